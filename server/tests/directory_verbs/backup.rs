//! The continuous backup of real nodes, into a directory.

use std::fs;
use std::path::Path;

use multiraft_server_backup::time::Time;
use serde_json::Value;

use super::{Shell, api};
use crate::support::Process;
use crate::support::cli::until;
use crate::support::pages::{page, until_page};

/// Writes the key and the configuration file. Returns a shell that has them, and no node yet.
pub(super) fn with_bucket(dir: &Path) -> Shell<'_> {
    let variables = vec![
        ("MULTIRAFT_CONFIG", "backup.toml".to_owned()),
        ("MULTIRAFT_TIMEOUT", "60s".to_owned()),
    ];
    let (shell, path) = (Shell { dir, variables }, dir.display());
    shell.done("backup keygen key");
    let settings = format!(
        "backup-url = 'file://{path}/bucket'\nbackup-key-file = '{path}/key'\nbackup-interval = '200ms'\n"
    );
    fs::write(dir.join("backup.toml"), settings).unwrap();
    shell
}

impl Shell<'_> {
    /// Starts and founds a cluster, which the shell then talks to.
    pub(super) async fn found(&mut self, name: &str, size: u32, flags: &[String]) -> Vec<Process> {
        let flags = [
            flags,
            &[format!("--config={}/backup.toml", self.dir.display())],
        ]
        .concat();
        let mut nodes: Vec<_> = (1..=size)
            .map(|id| Process::new(id, self.dir.join(format!("{name}-{id}")), flags.clone()))
            .collect();
        nodes.iter_mut().for_each(Process::start);
        for node in &nodes {
            until_page(node, "/readyz", "200 OK").await;
        }
        self.variables.push((
            "MULTIRAFT_ENDPOINT",
            nodes.iter().map(api).collect::<Vec<_>>().join(","),
        ));
        self.done(&format!("cluster init --voters {size}"));
        nodes
    }

    async fn awaits_revision(&self, revision: u64) {
        self.awaits(
            "backup list orders --json",
            &format!(r#""lastRevision":{revision},"#),
        )
        .await;
    }

    #[track_caller]
    fn replace(&self, point: &str) -> u64 {
        self.json(&format!(
            "group restore orders --replace --confirm orders {point}"
        ))["newRevision"]
            .as_u64()
            .unwrap()
    }
}

fn metric(nodes: &[Process], name: &str) -> f64 {
    let value = |node| {
        let (page, name) = (page(node, "/metrics"), format!("multiraft_backup_{name} "));
        page.lines()
            .find_map(|line| line.strip_prefix(&name)?.parse::<f64>().ok())
            .unwrap()
    };
    nodes.iter().map(value).sum()
}

#[test]
fn wrong_input_is_refused_with_its_cause() {
    let dir = tempfile::tempdir().unwrap();
    let mut shell = with_bucket(dir.path());
    shell
        .variables
        .push(("MULTIRAFT_ENDPOINT", "127.0.0.1:1".to_owned()));
    for (line, code, words) in [
        ("group restore a", 2, "--as"),
        ("group restore a --replace", 2, "--confirm a"),
        ("group restore a --as 7", 2, "give a name"),
        (
            "group restore a --as b --at 2020-01-01T10:00:00",
            2,
            "has no time zone",
        ),
        (
            "cluster restore --at 2999-01-01T10:00:00Z",
            2,
            "is in the future",
        ),
        (
            "cluster restore --at 2999-01-01T10:00Z",
            2,
            "is in the future",
        ),
        ("backup export a a.db --at 15", 2, "15m"),
        ("backup export a a.db --timeline 1", 2, "--revision"),
        ("backup export a key", 1, "--force"),
        ("backup forget a", 2, "--confirm a"),
        ("group restore a --replace=false", 2, "--confirm a"),
        ("backup list --backup-url file://bucket", 2, "absolute"),
        (
            "backup list --backup-key-file backup.toml",
            1,
            "line 1 is not a key",
        ),
        ("backup list", 1, "No such file"),
        (
            "config print --node 1 --backup-keep 1ms",
            2,
            "--backup-interval",
        ),
    ] {
        shell.says(line, code, words);
    }
}

#[tokio::test]
#[ignore = "takes long"]
async fn a_tenant_goes_back_despite_an_outage_and_a_new_leader() {
    let dir = tempfile::tempdir().unwrap();
    let mut shell = with_bucket(dir.path());
    let nodes = shell.found("node", 3, &[]).await;
    shell.done("group create orders --quota 1GiB --label team=shop");
    shell.done("group transfer orders --to 1");
    shell.done("kv put --group orders k good");
    shell.awaits_revision(2).await;
    let (good, old) = (Time::now(), shell.group("orders"));

    let (bucket, away) = (dir.path().join("bucket"), dir.path().join("away"));
    shell.done("backup now");
    until("an idle cluster makes no request in five intervals", || {
        let before = metric(&nodes, "requests_total");
        std::thread::sleep(std::time::Duration::from_secs(1));
        (
            metric(&nodes, "requests_total") <= before && metric(&nodes, "lag_seconds") <= 0.0,
            before.to_string(),
        )
    })
    .await;
    fs::rename(&bucket, &away).unwrap();
    shell.done("kv put --group orders k bad");
    shell.says("backup now", 1, "No such file");
    shell.done("group transfer orders --to 2");
    shell.done("kv put --group orders k worse");
    shell.awaits("top", "is late with its backup").await;
    fs::rename(&away, &bucket).unwrap();
    shell.awaits_revision(4).await;
    shell.awaits("top", "All is well").await;

    shell.done("backup keygen other");
    for (flags, words) in [
        ("--backup-key-file other", "which the key file lacks"),
        ("--revision 5", "is after the newest"),
        ("--at 1d", "is before the oldest"),
        ("--revision 2 --timeline 1", "no such timeline"),
    ] {
        shell.says(
            &format!("group restore orders --replace --confirm orders {flags}"),
            1,
            words,
        );
    }
    shell.says("group restore orders --as orders", 1, "is taken");
    assert_eq!(
        shell.json("group list")["groups"].as_array().unwrap().len(),
        1
    );
    assert_eq!(
        shell.json("group restore orders --revision 3 --as copy")["newRevision"],
        3
    );
    assert_eq!(shell.done("kv get --group copy k"), "bad");

    let worse = Time::now();
    for (time, revision, value) in [
        (good, 1_000_000_004, "good"),
        (worse, 2_000_000_004, "worse"),
    ] {
        assert_eq!(shell.replace(&format!("--at {time}")), revision);
        assert_eq!(shell.done("kv get --group orders k"), value);
    }
    for field in ["tenantId", "policy", "labels"] {
        assert_eq!(shell.group("orders")[field], old[field]);
    }
    shell.done("backup now --base");
    shell.says("backup forget copy --confirm copy", 1, "as purged");
    shell.done("group delete copy --confirm copy --now");
    shell.done("backup now");
    shell.done("backup forget copy --confirm copy");
    drop(nodes);
    shell.says("backup export copy copy.db", 1, "is missing");
    assert_eq!(
        shell.json("backup export orders orders.db --revision 3")["revision"],
        3
    );
    shell.says("backup verify --all", 0, "3 groups");
}

#[tokio::test]
async fn the_default_group_comes_back_and_an_emptied_bucket_is_filled_again() {
    let dir = tempfile::tempdir().unwrap();
    let mut shell = with_bucket(dir.path());
    let flags = ["--backup-interval=1h".to_owned()];
    let nodes = shell.found("node", 1, &flags).await;
    shell.done(&format!(
        "group create 1 --member 1=127.0.0.1:{}",
        nodes[0].raft_port
    ));
    shell.awaits("group list --json", r#""groupId":1,"#).await;
    shell.done("kv put k good");
    for is_deleted in [false, true] {
        shell.done("kv put k bad");
        shell.done("backup now");
        if is_deleted {
            let id = &shell.json("group list")["groups"][0]["groupId"];
            shell.done(&format!("group delete {id} --confirm {id}"));
        }
        let restored = shell.json("group restore 1 --revision 2 --replace --confirm 1");
        assert_eq!(shell.done("kv get k"), "good");
        let exported = shell.json("backup export 1 newest.db --force");
        assert_eq!(exported["revision"], restored["newRevision"]);
    }
    fs::rename(dir.path().join("bucket"), dir.path().join("lost")).unwrap();
    shell.done("backup now --base");
    shell.done("backup export 1 newest.db --force");
}

#[tokio::test]
async fn a_node_with_another_key_or_bucket_ships_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let mut shell = with_bucket(dir.path());
    let nodes = shell.found("node", 1, &[]).await;
    shell.done("backup now");
    shell.done("backup keygen other");
    let path = dir.path().display();
    for (id, flag, words) in [
        (
            2,
            format!("--backup-key-file={path}/other"),
            "which the key file lacks",
        ),
        (
            3,
            format!("--backup-url=file://{path}/elsewhere"),
            "has no records",
        ),
    ] {
        // The directory stays on the first node.
        shell.done("cluster pause");
        let flags = [
            &nodes[0].arguments[..],
            &[flag, format!("--join=127.0.0.1:{}", nodes[0].raft_port)],
        ]
        .concat();
        let mut node = Process::new(id, dir.path().join(format!("node-{id}")), flags);
        node.start();
        shell.awaits("top --json", words).await;
        shell.done(&format!(
            "group create {id} --member {id}=127.0.0.1:{} --endpoint {}",
            node.raft_port,
            api(&node)
        ));
        shell
            .awaits("group list --json", &format!(r#""groupId":{id},"#))
            .await;
        shell.says(&format!("backup now {id}"), 1, words);
        shell.says(&format!("backup verify {id}"), 1, "is missing");
        assert!(metric(&[node], "uploaded_bytes_total") <= 0.0);
    }
}

#[tokio::test]
async fn certificates_and_revocations_outlast_deletions_and_the_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let mut shell = with_bucket(dir.path());
    for verb in ["init", "node --node 1", "client --name multiraft-operator"] {
        shell.done(&format!("certs {verb}"));
    }
    let file = |name: &str| format!("{}/certs/{name}", dir.path().display());
    let flags = [
        ("cert", "node-1.pem"),
        ("key", "node-1.key"),
        ("trusted-ca", "ca.pem"),
    ]
    .map(|(flag, name)| format!("--{flag}-file={}", file(name)));
    shell.variables.extend([
        ("MULTIRAFT_CACERT", file("ca.pem")),
        ("MULTIRAFT_CERT", file("client-multiraft-operator.pem")),
        ("MULTIRAFT_KEY", file("client-multiraft-operator.key")),
    ]);
    let nodes = shell.found("old", 1, &flags).await;
    shell.done("group create orders billing");
    shell.done("kv put --group orders k of-orders");
    shell.done("group credentials orders --out revoked");
    shell.done("backup now");
    let before_revocation = Time::now();
    shell.done("group credentials orders --rotate --out valid");
    shell.done("group credentials orders --revoke-older");
    let get = |name: &str| format!("kv get k --cert {name}/client.crt --key {name}/client.key");
    let check = |shell: &Shell| {
        assert_eq!(shell.done(&get("valid")), "of-orders");
        shell.says(&get("revoked"), 1, "is revoked");
    };
    for purge in ["", "--now"] {
        shell.done("backup now");
        shell.done(&format!("group delete orders --confirm orders {purge}"));
        shell.replace("");
        check(&shell);
    }
    shell.says("group undelete 1000000000 --name again", 1, "was replaced");
    shell.done("backup now");
    shell.says("cluster restore", 1, "own backup");
    drop(nodes);

    let _nodes = shell.found("new", 1, &flags).await;
    // This group has the id that the old certificates name.
    shell.done("group create billing");
    shell.says(&get("valid"), 1, "another cluster");
    shell.says("cluster restore --dry-run", 1, "the name billing is taken");
    shell.says("cluster restore --dry-run", 1, "group ids 1000000000 too");
    assert_eq!(shell.group("orders"), Value::Null);
    shell.says(
        &format!("cluster restore --at {before_revocation}"),
        1,
        "the name billing is taken",
    );
    check(&shell);
    shell.done("group rename billing stranger");
    shell.says("cluster restore --dry-run", 0, "would get revision");
    shell.says("cluster restore", 0, "is in the cluster already");
    assert_ne!(shell.group("billing"), Value::Null);
    let first: u64 = shell.group("orders")["firstRevision"]
        .as_str()
        .unwrap()
        .parse()
        .unwrap();
    assert!(first > 3_000_000_002);
    assert_eq!(shell.replace(""), first + 1_000_000_000);
    check(&shell);
    shell.done("group credentials orders --out later");
    assert_eq!(shell.done(&get("later")), "of-orders");
    shell.says("backup list", 1, "--directory");
}

#[tokio::test]
async fn no_group_id_is_given_out_again_after_restores_in_a_row() {
    let dir = tempfile::tempdir().unwrap();
    let mut shell = with_bucket(dir.path());
    let (mut highest, mut source) = (0, String::new());
    for (round, line) in [
        "group create orders",
        "cluster restore",
        "group restore orders --as orders",
    ]
    .into_iter()
    .enumerate()
    {
        let _nodes = shell
            .found(
                &format!("site{round}"),
                1,
                &["--backup-interval=1h".to_owned()],
            )
            .await;
        shell.done(&format!("{line} {source}"));
        shell.done("group create purged");
        let id = |name| shell.group(name)["groupId"].as_u64().unwrap();
        assert!(id("orders").min(id("purged")) > highest, "{line}");
        shell.done("group delete purged --confirm purged --now");
        shell.done("backup now");
        let own = shell.json("node list")["cluster"]["directoryId"].to_string();
        source = format!("--directory {}", own.trim_matches('"'));
        shell.done("group create unrecorded");
        highest = id("unrecorded");
    }
}

#[test]
fn git_ignores_a_key_file_of_any_name() {
    let dir = tempfile::tempdir().unwrap();
    let shell = with_bucket(dir.path());
    for name in ["key", "backup.key", "#keys[1]"] {
        shell.done(&format!("backup keygen {name}"));
    }
    let rules = fs::read_to_string(dir.path().join(".gitignore")).unwrap();
    assert_eq!(rules, "/key\n*.key\n/#keys\\[1]\n");
}
