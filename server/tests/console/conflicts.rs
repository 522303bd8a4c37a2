//! Groups that were founded twice, or share a name.

use multiraft_proto::admin::NameGroupRequest;
use multiraft_proto::admin::admin_client::AdminClient;
use multiraft_proto::console::GroupRequest;
use multiraft_proto::console::console_client::ConsoleClient;

use super::top_shows;
use crate::support::cli::{add, done};
use crate::support::{Cluster, Process, overview};

async fn titles_of_group(node: &Process, group: &str) -> Vec<String> {
    let group = group.to_owned();
    let response = ConsoleClient::new(node.channel().await)
        .group(GroupRequest { group })
        .await;
    let problems = response.unwrap().into_inner().problems;
    problems.into_iter().map(|problem| problem.title).collect()
}

#[tokio::test]
async fn groups_founded_apart_are_reported_until_they_are_resolved() {
    let cluster = Cluster::start(2);
    let (one, two) = (&cluster.nodes[0], &cluster.nodes[1]);
    cluster.bootstrap(1).await;
    for (node, named) in [(one, 8), (two, 9)] {
        cluster
            .bootstrap_on(&[node.id], [7, named].into_iter())
            .await;
        let request = NameGroupRequest {
            group_id: named,
            name: "orders".to_owned(),
            ..NameGroupRequest::default()
        };
        let mut admin = AdminClient::new(node.channel().await);
        admin.name_group(request).await.unwrap();
    }
    let twice = "Group 7 has members that disagree about its identity";
    let shared = "Groups 8 and 9 have the same name, orders";
    top_shows(one, &[twice, shared, "on nodes 1 and 2", "D 3 damaged"]).await;
    assert!(titles_of_group(one, "7").await.contains(&twice.to_owned()));
    assert_eq!(titles_of_group(one, "9").await, [shared]);

    let problems = overview(one).await.problems;
    let advice = &problems
        .iter()
        .find(|problem| problem.title == shared)
        .unwrap()
        .remedies[0];
    let rename = format!(
        "multiraft group rename 9 NEW-NAME --endpoint 127.0.0.1:{}",
        two.api_port
    );
    assert_eq!(advice.command, rename);
    done(&[two], &["group", "rename", "9", "bills"]);
    done(
        &[one, two],
        &["group", "leave", "7", "--node=2", "--delete-group"],
    );
    add(&[one], 7, two, "member");
    top_shows(one, &["All is well"]).await;
}
