//! Damage to a stopped node's files.
#![allow(
    clippy::unwrap_used,
    dead_code,
    reason = "shared by tests that each use a part"
)]

use std::fs;
use std::path::PathBuf;

use super::Process;

/// Flips a bit of a value in each file of the log that holds it; returns these files.
pub fn rot_log(node: &Process, value: &str) -> Vec<PathBuf> {
    let files = fs::read_dir(node.data_dir.join("log")).unwrap();
    let mut rotten = Vec::new();
    for path in files.map(|file| file.unwrap().path()) {
        let mut bytes = fs::read(&path).unwrap();
        let found = bytes
            .windows(value.len())
            .position(|w| w == value.as_bytes());
        if let Some(at) = found {
            bytes[at] ^= 0x10;
            fs::write(&path, &bytes).unwrap();
            rotten.push(path);
        }
    }
    assert!(!rotten.is_empty(), "the log does not hold {value}");
    rotten
}

/// The directory of a group's tree in a node's store.
pub fn tree_of(node: &Process, group: u32) -> PathBuf {
    let trees = fs::read_dir(node.data_dir.join("kv/groups")).unwrap();
    let is_own = |tree: &fs::DirEntry| {
        tree.file_name()
            .to_str()
            .unwrap()
            .starts_with(&format!("{group}."))
    };
    trees.flatten().find(is_own).unwrap().path()
}

/// Flips a bit of this text in the tables and value files of a stopped node's group.
pub fn rot_store(node: &Process, group: u32, text: &str) {
    let mut hurt = 0;
    let tree = tree_of(node, group);
    let folders = ["tables", "blobs"].map(|folder| fs::read_dir(tree.join(folder)).unwrap());
    for file in folders.into_iter().flatten() {
        let path = file.unwrap().path();
        let mut bytes = fs::read(&path).unwrap();
        if let Some(at) = bytes
            .windows(text.len())
            .position(|part| part == text.as_bytes())
        {
            bytes[at] ^= 1;
            fs::write(path, bytes).unwrap();
            hurt += 1;
        }
    }
    assert!(hurt > 0, "no file has {text}");
}
