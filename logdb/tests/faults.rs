//! A segment is truncated under its map. The kernel reports a bad block in the same two ways.
#![allow(
    missing_docs,
    clippy::unwrap_used,
    reason = "a test may stop where it stands"
)]

use std::fs::File;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::Command;

use multiraft_logdb::{Access, Disk, FsDisk, Map};
use rustix::process::{DumpableBehavior, set_dumpable_behavior};

/// Tells the child process its directory.
const CHILD_DIR: &str = "MULTIRAFT_FAULT_DIR";

/// A segment that was prepared under another name, as the log does it.
fn mapped(dir: &Path, name: &str) -> Map {
    let disk = FsDisk::new(dir, Access::ReadWrite);
    let file = disk.create("spare-0.seg", 1 << 20).unwrap();
    disk.rename("spare-0.seg", name).unwrap();
    file.map().unwrap().unwrap()
}

#[test]
fn a_fault_before_the_first_read_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let map = mapped(dir.path(), "1.seg");
    File::create(dir.path().join("1.seg")).unwrap();
    let error = map.get(0, 100).unwrap_err();
    assert_eq!(error.to_string(), "the device cannot read it");
}

#[test]
fn a_fault_in_borrowed_bytes_names_the_segment_and_aborts() {
    if let Some(dir) = std::env::var_os(CHILD_DIR) {
        set_dumpable_behavior(DumpableBehavior::NotDumpable).unwrap();
        let dir = Path::new(&dir);
        let maps = ["1.seg", "2.seg", "3.seg"].map(|name| mapped(dir, name));
        let bytes = maps[1].get(8192, 100).unwrap().unwrap();
        File::create(dir.join("2.seg")).unwrap();
        panic!("read {} from a truncated file", bytes[0]);
    }
    let dir = tempfile::tempdir().unwrap();
    let mut child = Command::new(std::env::current_exe().unwrap());
    child
        .arg("a_fault_in_borrowed_bytes")
        .env(CHILD_DIR, dir.path());
    let output = child.output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.signal(), Some(libc::SIGABRT), "{output:?}");
    assert!(said.contains("SIGBUS") && said.contains("/2.seg"), "{said}");
}

/// The compiler forbids it in the other crates. These numbers may only fall.
#[test]
fn unsafe_code_stays_in_the_mapping_module() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let (mut paths, mut found) = (vec![root.clone()], Vec::new());
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            paths.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
            continue;
        }
        let text = std::fs::read_to_string(&path).unwrap();
        let count = text.matches("unsafe ").count();
        if count > 0 || text.contains("unsafe_code") {
            found.push(format!(
                "{}: {count}",
                path.strip_prefix(&root).unwrap().display()
            ));
        }
    }
    found.sort();
    assert_eq!(found, ["map.rs: 1", "map/fault.rs: 2"]);
}
