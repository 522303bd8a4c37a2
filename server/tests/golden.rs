//! The stored data of every version opens and gives its recorded responses, and newer formats are refused.
//!
//! The sets are in `tests/releases`. The scripts in `tests/operations` record them from a running release.

mod client;
mod modes;
mod responses;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use lzma_rust2::XzReader;
use parking_lot::Mutex;
use serde_json::Value;
use tempfile::TempDir;

use crate::support::judge::source;
use crate::support::{Process, cli};

/// This release had keys and history alone.
const FIRST_RELEASE: &str = "ef8e1ed";
const CURRENT: &str = env!("CARGO_PKG_VERSION");

fn set(name: &str) -> PathBuf {
    source("releases").join(name)
}

/// The sets that have this file.
fn sets_with(file: &str) -> Vec<PathBuf> {
    let sets = fs::read_dir(set(""))
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let sets: Vec<_> = sets.filter(|set| set.join(file).exists()).collect();
    assert!(sets.contains(&set("e2537ba")), "{file}");
    sets
}

fn recorded(file: &Path) -> Value {
    serde_json::from_slice(&fs::read(file).unwrap()).unwrap()
}

fn decompress(file: &Path) -> impl Read + use<> {
    XzReader::new(BufReader::new(File::open(file).unwrap()), false)
}

fn unpack(archive: &Path, to: &Path) {
    // Decompression is slow in this build, and several cases use each archive.
    static ARCHIVES: Mutex<BTreeMap<PathBuf, Vec<u8>>> = Mutex::new(BTreeMap::new());
    let mut archives = ARCHIVES.lock();
    let bytes = archives.entry(archive.to_owned()).or_insert_with(|| {
        let mut bytes = Vec::new();
        decompress(archive).read_to_end(&mut bytes).unwrap();
        bytes
    });
    tar::Archive::new(&bytes[..]).unpack(to).unwrap();
}

/// The files and folders below `dir` whose names contain `part`.
fn find(dir: &Path, part: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        found.extend(find(&entry.path(), part));
        if entry.file_name().to_string_lossy().contains(part) {
            found.push(entry.path());
        }
    }
    found
}

fn assert_nothing_set_aside(dir: &Path) {
    assert_eq!(find(dir, "damaged"), [] as [PathBuf; 0]);
}

fn program(words: &[&str], path: &Path) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_multiraft"));
    command.args(words).arg(path).output().unwrap()
}

fn printed(words: &[&str], path: &Path) -> String {
    let output = program(words, path);
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn empty_node() -> (TempDir, Process) {
    let dir = tempfile::tempdir().unwrap();
    let node = Process::new(
        1,
        dir.path().join("node"),
        vec!["--segment-size=64KiB".to_owned()],
    );
    (dir, node)
}

#[derive(Debug)]
enum Part {
    Store,
    Snapshots,
}

fn node_of(set: &Path, without: &[Part]) -> (TempDir, Process) {
    let (dir, node) = empty_node();
    unpack(&set.join("data.tar.xz"), &node.data_dir);
    for part in without {
        match part {
            Part::Store => fs::remove_dir_all(node.data_dir.join("kv")).unwrap(),
            Part::Snapshots => find(&node.data_dir, ".snap")
                .iter()
                .try_for_each(fs::remove_file)
                .unwrap(),
        }
    }
    (dir, node)
}

fn check_responses(set: &Path, mut node: Process) {
    let found = if set.ends_with(FIRST_RELEASE) {
        responses::of_first_release(&node)
    } else {
        responses::of_orders(&node)
    };
    assert_eq!(
        found,
        recorded(&set.join("answers.json")),
        "{}",
        set.display()
    );
    assert_nothing_set_aside(&node.data_dir);
    assert_eq!(node.stop(), Some(0));
}

#[tokio::test]
#[ignore = "takes long"]
async fn the_data_directory_of_every_version_opens() {
    assert!(
        set(CURRENT).exists(),
        "this version has no set: run write_golden.py"
    );
    for set in sets_with("data.tar.xz") {
        // The last writes are in the log alone. The first ones are not, so store and snapshot must each give them.
        let (_dir, node) = node_of(&set, &[]);
        let log = printed(&["log", "dump"], &node.data_dir);
        assert!(
            log.contains("key/log") && !log.contains("key/snapshot"),
            "{log}"
        );
        for without in [&[][..], &[Part::Snapshots], &[Part::Store]] {
            println!("{} without {without:?}", set.display());
            let (_dir, mut node) = node_of(&set, without);
            node.start();
            node.channel().await;
            check_responses(&set, node);
        }
    }
}

#[tokio::test]
#[ignore = "takes long"]
async fn the_backup_of_every_version_is_imported() {
    for set in sets_with("backup.db.xz") {
        let (dir, mut node) = empty_node();
        let backup = dir.path().join("backup.db");
        std::io::copy(
            &mut decompress(&set.join("backup.db.xz")),
            &mut File::create(&backup).unwrap(),
        )
        .unwrap();
        node.start();
        node.channel().await;
        cli::done(
            &[&node],
            &["group", "import", "orders", backup.to_str().unwrap()],
        );
        check_responses(&set, node);
    }
}

#[test]
fn the_settings_of_every_version_keep_their_meaning() {
    let check = |flags: &[&str], file: &Path, expected: &str| {
        let words = [&["config", "print"], flags, &["--config"]].concat();
        let found: toml::Table = printed(&words, file).parse().unwrap();
        for (name, value) in expected.parse::<toml::Table>().unwrap() {
            assert_eq!(found[&name], value, "{}: {name}", file.display());
        }
    };
    for set in sets_with("settings.toml") {
        for file in [set.join("settings.toml"), set.join("insecure.toml")] {
            check(&[], &file, &fs::read_to_string(&file).unwrap());
        }
    }
    let expected = "heartbeat-period = '0.050s'
        election-timeout = '2s'
        snapshot-entry-threshold = 7
        compaction-retain-entries = 8
        data-dir = 'd'";
    check(
        &["--node=1"],
        &set(FIRST_RELEASE).join("settings.json"),
        expected,
    );
}

fn newer_log(data: &mut Vec<u8>) {
    let mut identity: Value = serde_json::from_slice(data).unwrap();
    identity["format"] = 200.into();
    *data = identity.to_string().into();
}

fn newer_snapshot(data: &mut [u8]) {
    data[8..12].copy_from_slice(&200_u32.to_le_bytes());
    let length = u32::from_le_bytes(data[32..36].try_into().unwrap()) as usize;
    let checksum = crc32fast::hash(&[&data[..36], &data[40..40 + length]].concat());
    data[36..40].copy_from_slice(&checksum.to_le_bytes());
}

#[test]
fn newer_formats_are_refused_and_left_alone() {
    let check = |file: fn(&Path) -> PathBuf, change: fn(&mut Vec<u8>), cause: &str| {
        let (_dir, mut node) = node_of(&set(CURRENT), &[]);
        let file = file(&node.data_dir);
        let mut data = fs::read(&file).unwrap();
        change(&mut data);
        fs::write(&file, &data).unwrap();
        node.launch();
        let (code, log) = (node.exit_code(), node.log());
        assert_eq!(code, Some(1), "{log}");
        assert!(log.contains(cause) && !log.contains("panicked"), "{log}");
        assert!(
            fs::read(&file).unwrap() == data,
            "{} was changed",
            file.display()
        );
    };
    check(|dir| dir.join("log/IDENTITY"), newer_log, "format 200");
    check(
        |dir| find(dir, ".snap").remove(0),
        |data| newer_snapshot(data),
        "format 200",
    );
    check(
        |dir| dir.join("kv/version"),
        |data| *data = b"FJL\xc8".into(),
        "another version",
    );

    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("newer.toml");
    let settings = fs::read_to_string(set(CURRENT).join("settings.toml")).unwrap();
    fs::write(&file, format!("setting-of-the-future = 1\n{settings}")).unwrap();
    let output = program(&["config", "print", "--config"], &file);
    assert!(matches!(output.status.code(), Some(1 | 2)), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("setting-of-the-future"));
}

#[tokio::test]
async fn a_lone_replica_without_store_and_snapshot_reports_its_loss() {
    let (_dir, mut node) = node_of(&set(CURRENT), &[Part::Store, Part::Snapshots]);
    node.start();
    cli::until("the loss is shown", || {
        let (_, text) = cli::multiraft(&[&node], &["top"]);
        (text.contains("damaged replica"), text)
    })
    .await;
}
