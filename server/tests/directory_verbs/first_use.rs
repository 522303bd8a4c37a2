//! What the command line tells a new operator.

use multiraft_proto::etcdserverpb::alarm_request::AlarmAction;
use multiraft_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use multiraft_proto::etcdserverpb::{AlarmRequest, AlarmType};

use super::backup::with_bucket;
use super::{Shell, api};
use crate::support::cli::{multiraft, until};
use crate::support::{Cluster, retried};

#[test]
fn config_print_warns_of_each_unreadable_file() {
    let dir = tempfile::tempdir().unwrap();
    let shell = with_bucket(dir.path());
    assert_eq!(shell.run("config print --node 1").2, "");
    let files = [
        "backup-key-file=a",
        "cert-file=b",
        "key-file=c",
        "token-file=.",
        "cluster-secret-file=d",
    ];
    let (code, _, warnings) = shell.run(&format!("config print --node 1 --{}", files.join(" --")));
    assert_eq!(code, Some(0), "{warnings}");
    assert_eq!(warnings.lines().count(), files.len(), "{warnings}");
    for file in files {
        let warning = file.replace('=', ": this user cannot read ");
        assert!(warnings.contains(&warning), "{warnings}");
    }
}

#[test]
fn a_repeated_compaction_and_an_old_read_get_their_own_advice() {
    let (cluster, dir) = (Cluster::start(1), tempfile::tempdir().unwrap());
    let shell = Shell::at(dir.path(), &cluster.nodes[0]);
    for line in ["group create 1", "kv put a 1", "kv compact"] {
        shell.done(line);
    }
    shell.says("kv compact", 1, "is already compacted");
    shell.says("kv get a --rev 1", 1, "name a later revision");
}

#[test]
fn a_node_logs_its_console_and_a_next_step() {
    let mut cluster = Cluster::start(1);
    let node = &mut cluster.nodes[0];
    node.until_logged(&format!("http://{}/", api(node)));
    node.until_logged(&format!("multiraft cluster init --endpoint {}", api(node)));
    node.restart_with(&[]);
    node.until_logged("multiraft cluster status --endpoint");
}

#[tokio::test]
async fn the_tables_of_groups_show_size_and_quota() {
    let (mut cluster, dir) = (Cluster::start(1), tempfile::tempdir().unwrap());
    let shell = Shell::at(dir.path(), &cluster.nodes[0]);
    shell.done("group create orders");
    shell.done(&format!("kv put --group orders a {}", "v".repeat(50 << 10)));
    shell.done("group compact-log orders");
    assert_eq!(cluster.nodes[0].stop(), Some(0));
    cluster.nodes[0].start();
    shell.awaits("group list", "KiB ┆ 2.00 GiB").await;
    shell.done("cluster init");
    shell.done("group set orders --quota 1MiB");
    for line in ["group list", "group status orders"] {
        shell.awaits(line, "KiB ┆ 1.00 MiB").await;
        shell.says(line, 0, "┆ 50.");
    }
    assert_eq!(shell.group("orders")["quotaBytes"], "1048576");
}

#[tokio::test]
async fn the_check_fails_while_a_group_takes_no_writes() {
    let (mut cluster, dir) = (Cluster::start(2), tempfile::tempdir().unwrap());
    let shell = Shell::at(dir.path(), &cluster.nodes[0]);
    let ends_with = async |want: i32, words: &str| {
        until("the check's result", || {
            let (code, out, error) = shell.run("cluster status --check");
            (code == Some(want) && error.contains(words), out + &error)
        })
        .await;
    };
    cluster.bootstrap(1).await;
    shell.done("cluster init");
    shell.done(&format!("kv put --group 1 a {}", "v".repeat(50 << 10)));
    shell.done("group set 1 --quota 40KiB");
    ends_with(1, "1 group cannot take writes").await;
    shell.done("group set 1 --quota 1MiB");
    ends_with(0, "").await;
    let mut maintenance = MaintenanceClient::new(cluster.nodes[0].channel().await);
    for alarm in [AlarmType::Nospace, AlarmType::Corrupt] {
        let request = |action: AlarmAction| AlarmRequest {
            action: action.into(),
            member_id: 1,
            alarm: alarm.into(),
        };
        retried(async || maintenance.alarm(request(AlarmAction::Activate)).await).await;
        ends_with(1, "1 group cannot take writes").await;
        shell.awaits("cluster status", "etcdctl alarm disarm").await;
        retried(async || maintenance.alarm(request(AlarmAction::Deactivate)).await).await;
        ends_with(0, "").await;
    }
    cluster.nodes[1].kill();
    ends_with(1, "1 group cannot take writes").await;
    shell.done("cluster status");
}

#[tokio::test]
async fn the_check_looks_beyond_an_endpoint_that_is_cut_off() {
    let mut cluster = Cluster::start(3);
    cluster.bootstrap(1).await;
    cluster.nodes[0].restart_with(&["--refuse-node", "2,3"]);
    let (nodes, check): (Vec<_>, _) = (
        cluster.nodes.iter().collect(),
        ["cluster", "status", "--check"],
    );
    until("the first node sees an outage", || {
        let (_, text) = multiraft(&nodes[..1], &check);
        (text.contains("cannot take writes"), text)
    })
    .await;
    until("the check passes", || multiraft(&nodes, &check)).await;
}
