//! A node whose wall clock is days ahead or behind.
#![cfg(target_os = "linux")]

use std::fs;
use std::process::Command;

use multiraft_server_backup::time::Time;

use super::backup::with_bucket;
use crate::support::pages::{page, until_page};

const LIBRARY: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../tests/cluster/src/campaign/clock.c"
);
const AGREES: &str = "multiraft_clock_difference_seconds 0.0";

#[tokio::test]
async fn a_wrong_clock_is_reported_and_outvoted() {
    let dir = tempfile::tempdir().unwrap();
    let (library, offset) = (dir.path().join("clock.so"), dir.path().join("offset"));
    let built = Command::new("cc")
        .args(["-shared", "-fPIC", LIBRARY, "-o"])
        .arg(&library)
        .status();
    assert!(built.unwrap().success());
    let mut shell = with_bucket(dir.path());
    let mut nodes = shell.found("node", 3, &[]).await;
    shell.done("group create orders");
    shell.put_each("orders", "a");
    shell.done("backup now");
    let good = Time::now();
    let node = &mut nodes[2];
    assert_eq!(node.stop(), Some(0));
    node.launch_with(
        node.command()
            .env("LD_PRELOAD", library)
            .env("CAMPAIGN_CLOCK", &offset),
    );
    until_page(node, "/readyz", "200 OK").await;
    for (seconds, words) in [("-800000", "222 h behind"), ("800000", "222 h ahead")] {
        std::os::unix::fs::symlink(seconds, &offset).unwrap();
        shell
            .awaits("top", &format!("Node 3 has a clock that is {words}"))
            .await;
        assert!(!page(node, "/metrics").contains(AGREES));
        shell
            .awaits("group transfer orders --to 3", "node 3 leads")
            .await;
        let before = Time::now();
        shell.put_each("orders", "b");
        shell.done("backup now");
        let stamp: Time = shell.json("backup verify orders")["time"]
            .as_str()
            .unwrap()
            .parse()
            .unwrap();
        assert!(
            (before.0..before.0 + 3_600_000).contains(&stamp.0),
            "{stamp}"
        );
        fs::remove_file(&offset).unwrap();
        until_page(node, "/metrics", AGREES).await;
    }
    assert_eq!(shell.letters_of(&format!("orders --at {good}")), "a");
}
