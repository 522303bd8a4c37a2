//! A cluster whose volumes are all set back to earlier copies, while its bucket stays.

use std::fs;
use std::process::Command;

use multiraft_server_backup::time::Time;

use super::Shell;
use super::backup::with_bucket;
use crate::support::Process;
use crate::support::pages::until_page;

async fn start(node: &mut Process) {
    node.start();
    until_page(node, "/readyz", "200 OK").await;
}

/// Stops the node, and sets its volume back to the copy.
fn roll_back(node: &mut Process) {
    node.kill();
    fs::remove_dir_all(&node.data_dir).unwrap();
    fs::rename(node.data_dir.with_extension("copy"), &node.data_dir).unwrap();
}

impl Shell<'_> {
    /// Founds a node, and copies its volume when `orders` has the key `a`.
    async fn found_and_copy(&mut self) -> Process {
        let mut node = self.found("node", 1, &[]).await.remove(0);
        self.done("group create orders");
        self.put_each("orders", "a");
        assert_eq!(node.stop(), Some(0));
        let paths = [&node.data_dir, &node.data_dir.with_extension("copy")];
        assert!(
            Command::new("cp")
                .arg("-a")
                .args(paths)
                .status()
                .unwrap()
                .success()
        );
        start(&mut node).await;
        node
    }

    /// Each letter is a key.
    pub(super) fn put_each(&self, group: &str, keys: &str) {
        for key in keys.chars() {
            self.done(&format!("kv put --group {group} {key} value"));
        }
    }

    fn letters(&self, group: &str) -> String {
        let keys = self.done(&format!("kv get --group {group} --keys-only"));
        keys.split_whitespace().collect()
    }

    /// The keys of a point, by a clone.
    #[track_caller]
    pub(super) fn letters_of(&self, point: &str) -> String {
        self.done(&format!("group restore {point} --as clone"));
        let keys = self.letters("clone");
        self.done("group delete clone --confirm clone --now");
        keys
    }
}

/// `later` has the keys that `orders` gets after the rollback. `away` may take the bucket's place meanwhile.
async fn check_rollback(later: &str, away: Option<fn(&std::path::Path)>) {
    let dir = tempfile::tempdir().unwrap();
    let path = |name| dir.path().join(name);
    let mut shell = with_bucket(dir.path());
    let mut node = shell.found_and_copy().await;
    shell.put_each("orders", "bc");
    shell.done("group create bank");
    shell.put_each("bank", "s");
    shell.done("backup now");
    let (time, bank) = (Time::now(), shell.group("bank")["groupId"].as_u64());
    roll_back(&mut node);
    if let Some(replace) = away {
        fs::rename(path("bucket"), path("away")).unwrap();
        replace(&path("bucket"));
    }
    start(&mut node).await;
    shell.put_each("orders", later);
    shell.done("group create shop");
    shell.put_each("shop", "i");
    assert!(shell.group("shop")["groupId"].as_u64() > bank);
    if away.is_some() {
        // Uploads into the substitute end before the swap.
        shell.run("backup now");
        node.freeze();
        fs::rename(path("bucket"), path("substitute")).unwrap();
        fs::rename(path("away"), path("bucket")).unwrap();
        node.resume();
    }
    shell.put_each("orders", "z");
    shell.awaits("backup list orders", "timeline 1").await;
    shell.done("backup now");
    shell.done("backup verify --all");
    shell.says("backup list bank", 0, "dropped by a rollback");
    shell.says(
        "group restore bank --replace --confirm bank",
        1,
        "with --as",
    );
    assert_eq!(shell.letters_of("bank"), "s");
    assert_eq!(shell.letters_of(&format!("orders --at {time}")), "abc");
    assert_eq!(shell.letters_of("orders --revision 3 --timeline 0"), "ab");
    assert_eq!(node.stop(), Some(0));

    let _nodes = shell.found("new", 1, &[]).await;
    shell.says("cluster restore", 0, "a rollback has dropped");
    assert_eq!(shell.letters("orders"), format!("a{later}z"));
    assert_eq!(shell.letters("shop"), "i");
    assert!(shell.group("bank").is_null());
}

#[tokio::test]
async fn a_cluster_that_is_behind_its_bucket_begins_new_timelines() {
    check_rollback("", None).await;
}

#[tokio::test]
async fn a_cluster_that_overtakes_an_unreachable_bucket_begins_new_timelines() {
    check_rollback("klmnop", Some(|path| fs::write(path, "no folder").unwrap())).await;
}

#[tokio::test]
async fn a_bucket_that_is_mounted_late_gets_new_timelines() {
    check_rollback("kl", Some(|path| fs::create_dir(path).unwrap())).await;
}

#[tokio::test]
async fn an_undone_replacement_has_its_own_time_and_no_later_one() {
    let dir = tempfile::tempdir().unwrap();
    let mut shell = with_bucket(dir.path());
    let mut node = shell.found_and_copy().await;
    let first = shell.json("group restore orders --replace --confirm orders");
    shell.put_each("orders", "b");
    shell.done("backup now");
    let time = Time::now();
    roll_back(&mut node);
    start(&mut node).await;
    shell.put_each("orders", "c");
    shell.done("backup now");
    assert_eq!(shell.letters_of("orders"), "ac");
    assert_eq!(shell.letters_of(&format!("orders --at {time}")), "ab");
    let second = shell.json("group restore orders --replace --confirm orders");
    assert!(second["newRevision"].as_u64().unwrap() > first["newRevision"].as_u64().unwrap() + 1);
}

#[tokio::test]
async fn a_restart_after_a_compaction_keeps_the_timeline_and_the_ids() {
    let dir = tempfile::tempdir().unwrap();
    let mut shell = with_bucket(dir.path());
    let mut node = shell.found_and_copy().await;
    shell.put_each("orders", "aa");
    shell.done("backup now");
    shell.done("kv compact --group orders 4");
    node.kill();
    start(&mut node).await;
    shell.put_each("orders", "b");
    shell.done("backup now");
    assert_eq!(shell.json("backup list orders")["timeline"], 0);
    shell.done("backup verify --all");
    shell.done("group create next");
    assert_eq!(shell.group("next")["groupId"], 1_000_000_001);
    assert!(!node.log().contains("another history"));
}
