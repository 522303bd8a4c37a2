//! `cluster init` succeeds only if it has enrolled each of its nodes.

use multiraft_proto::cluster::directory_client::DirectoryClient;
use multiraft_proto::cluster::{InitRequest, SurveyRequest};

use crate::support::cli::{done, refused};
use crate::support::{Cluster, Process};

#[tokio::test]
async fn concurrent_calls_at_one_node_enrol_the_nodes_of_both() {
    let cluster = Cluster::start(3);
    let mut directory = DirectoryClient::new(cluster.nodes[0].channel().await);
    let init = async |other: &Process| {
        let request = InitRequest {
            raft_addresses: vec![format!("127.0.0.1:{}", other.raft_port)],
            host: "127.0.0.1".to_owned(),
            ..InitRequest::default()
        };
        directory.clone().init(request).await.unwrap();
    };
    tokio::join!(init(&cluster.nodes[1]), init(&cluster.nodes[2]));
    let survey = directory.survey(SurveyRequest {}).await.unwrap();
    let nodes = survey.into_inner().nodes.into_iter();
    let ids: Vec<_> = nodes.map(|node| node.record.unwrap().node_id).collect();
    assert_eq!(ids, [1, 2, 3]);
}

#[test]
fn two_nodes_with_one_id_are_refused_and_a_repeated_endpoint_is_not() {
    let (cluster, dir) = (Cluster::start(2), tempfile::tempdir().unwrap());
    let (first, second) = (&cluster.nodes[0], &cluster.nodes[1]);
    for id in [1, 2] {
        let twin = Process::spawn(id, dir.path().join(format!("twin-{id}")), Vec::new());
        let text = refused(&[first, second, &twin], &["cluster", "init"]);
        assert!(text.contains(&format!("both have the id {id}")), "{text}");
    }
    let text = done(&[first, second, first, second], &["cluster", "init"]);
    assert!(text.contains("1 2 are enrolled"), "{text}");
}
