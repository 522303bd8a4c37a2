//! The warning before a cluster gives up a zone.

use super::{Shell, api};
use crate::support::Cluster;
use crate::support::cli::until;

#[tokio::test]
async fn only_the_last_running_node_of_a_zone_is_decommissioned_with_a_warning() {
    let mut cluster = Cluster::new(5);
    for (node, zone) in cluster.nodes.iter_mut().zip(["a", "b", "c", "a", "c"]) {
        node.arguments.push(format!("--zone={zone}"));
        node.start();
    }
    let dir = tempfile::tempdir().unwrap();
    let shell = Shell::at(dir.path(), &cluster.nodes[1]);
    let all: Vec<_> = cluster.nodes.iter().map(api).collect();
    shell.done(&format!("cluster init --endpoint {}", all.join(",")));
    shell.done("group create orders --nodes 1,2,3");
    // The directory grows one voter at a time, and would lose its quorum with one of two.
    until("the directory has three voters", || {
        let list = shell.json("node list");
        (list["directory"]["nodes"][2].is_number(), list.to_string())
    })
    .await;
    cluster.nodes[4].kill();
    shell.awaits("node list --json", "SILENT").await;
    for (node, warns) in [(1, false), (3, true)] {
        let (code, _, notes) = shell.run(&format!("node decommission {node} --no-wait"));
        assert_eq!(
            (code, notes.contains("zones falls to 2")),
            (Some(0), warns),
            "{notes}"
        );
    }
}
