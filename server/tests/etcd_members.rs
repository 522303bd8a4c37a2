//! Who belongs to a group, as an operator of an etcd changes it; and where clients are sent that a group has left behind.

mod leases;
mod series;

use multiraft_proto::etcdserverpb::cluster_client::ClusterClient;
use multiraft_proto::etcdserverpb::{
    Member, MemberAddRequest, MemberListRequest, MemberUpdateRequest,
};
use tonic::{Code, Status};

use crate::support::cli::{bootstrap, done};
use crate::support::{Cluster, Process, all, put, to_group, wait};

const GROUP: u32 = 7;

async fn add(asked: &Process, url: String, is_learner: bool) -> Result<Member, Status> {
    let request = MemberAddRequest {
        peer_ur_ls: vec![url],
        is_learner,
    };
    let mut client = ClusterClient::new(asked.channel().await);
    let added = client.member_add(to_group(GROUP, request)).await?;
    let added = added.into_inner();
    let member = added.member.unwrap();
    assert!(added.members.contains(&member));
    Ok(member)
}

async fn members(asked: &Process) -> Vec<Member> {
    let mut client = ClusterClient::new(asked.channel().await);
    let request = to_group(GROUP, MemberListRequest { linearizable: true });
    client
        .member_list(request)
        .await
        .unwrap()
        .into_inner()
        .members
}

fn url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_node_is_added_by_its_address_and_found_at_another() {
    let cluster = Cluster::start(3);
    let [one, two, three] = &cluster.nodes[..] else {
        panic!("three nodes");
    };
    bootstrap(&[one], &GROUP.to_string());
    put(one.channel().await, GROUP, "k", "v").await.unwrap();

    let observer = add(one, url(two.api_port), true).await.unwrap();
    assert_eq!((observer.id, observer.is_learner), (2, true));
    assert_eq!(observer.peer_ur_ls, [url(two.raft_port)]);
    let voter = add(one, url(three.api_port), false).await.unwrap();
    assert_eq!(voter.id, 3);
    wait::until("the learner gets a vote", async || {
        let members = members(one).await;
        wait::require(!members[2].is_learner, members)
    })
    .await;
    let data = [("k".to_owned(), "v".to_owned())];
    assert_eq!(all(three.channel().await, GROUP).await.unwrap(), data);

    let nobody = one.metrics_port + 1;
    for (url, code, text) in [
        (
            url(three.raft_port),
            Code::FailedPrecondition,
            "Peer URLs already exists",
        ),
        (
            url(three.api_port),
            Code::FailedPrecondition,
            "Peer URLs already exists",
        ),
        (
            url(0),
            Code::InvalidArgument,
            "given member URLs are invalid",
        ),
        (
            "three".to_owned(),
            Code::InvalidArgument,
            "given member URLs are invalid",
        ),
    ] {
        let refused = add(one, url, false).await.unwrap_err();
        assert_eq!(refused.code(), code, "{refused}");
        assert!(refused.message().contains(text), "{refused}");
    }

    let update = |id, port| {
        to_group(
            GROUP,
            MemberUpdateRequest {
                id,
                peer_ur_ls: vec![url(port)],
            },
        )
    };
    let mut client = ClusterClient::new(one.channel().await);
    client.member_update(update(2, nobody)).await.unwrap();
    let known = members(one).await;
    assert_eq!(known[1].peer_ur_ls, [url(nobody)], "{known:?}");
    let taken = client.member_update(update(2, three.raft_port)).await;
    assert_eq!(taken.unwrap_err().code(), Code::FailedPrecondition);
    let unknown = client.member_update(update(9, nobody)).await;
    assert_eq!(unknown.unwrap_err().code(), Code::NotFound);
    client
        .member_update(update(2, two.raft_port))
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_remembers_which_groups_went_on_without_it() {
    let mut cluster = Cluster::start(2);
    cluster.bootstrap(GROUP).await;
    put(cluster.nodes[1].channel().await, GROUP, "k", "v")
        .await
        .unwrap();
    done(
        &[&cluster.nodes[1]],
        &["group", "leave", &GROUP.to_string()],
    );
    for is_restarted in [false, true] {
        if is_restarted {
            assert_eq!(cluster.nodes[1].stop(), Some(0));
            cluster.nodes[1].start();
        }
        for (group, code) in [(GROUP, Code::Unavailable), (GROUP + 1, Code::NotFound)] {
            let refused = all(cluster.nodes[1].channel().await, group)
                .await
                .unwrap_err();
            assert_eq!(refused.code(), code, "{refused}");
        }
    }
}
