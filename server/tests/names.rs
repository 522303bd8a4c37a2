//! Groups by name: made, found and deleted as their users do it.

mod member_urls;
mod streams;

use crate::support::cli::{add, bootstrap, done, make_leader, member, refused, until};
use crate::support::pages::http;
use crate::support::{Cluster, Process};
use multiraft_proto::admin::NameGroupRequest;
use multiraft_proto::admin::admin_client::AdminClient;
use multiraft_proto::etcdserverpb::cluster_client::ClusterClient;
use multiraft_proto::etcdserverpb::kv_client::KvClient;
use multiraft_proto::etcdserverpb::{MemberListRequest, RangeRequest};
use multiraft_tests_harness::free_ports;
use tonic::Code;
use tonic::transport::{Channel, Endpoint};

/// A connection to a node under a host name, as a client resolves it.
async fn under(host: &str, node: &Process) -> Channel {
    let address = format!("http://127.0.0.1:{}", node.api_port);
    let origin = format!("http://{host}:{}", node.api_port).parse().unwrap();
    let endpoint = Endpoint::from_shared(address).unwrap().origin(origin);
    endpoint.connect().await.unwrap()
}

async fn keys(channel: Channel) -> Result<i64, tonic::Status> {
    let request = RangeRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        ..RangeRequest::default()
    };
    let answer = KvClient::new(channel).range(request).await?;
    Ok(answer.into_inner().count)
}

/// Where clients reach the members, as a node tells whoever asks it under this host name.
async fn urls(host: &str, node: &Process) -> Vec<String> {
    let mut cluster = ClusterClient::new(under(host, node).await);
    let answer = cluster.member_list(MemberListRequest::default()).await;
    let members = answer.unwrap().into_inner().members;
    members
        .into_iter()
        .flat_map(|member| member.client_ur_ls)
        .collect()
}

/// A page of a node, as a tool without gRPC gets it.
fn page(node: &Process, host: &str, path: &str) -> String {
    http(node, &format!("GET {path} HTTP/1.1\r\nHost: {host}"), &[])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_is_made_found_renamed_and_deleted_by_name() {
    let cluster = Cluster::start(3);
    let [a, b, c] = &cluster.nodes[..] else {
        unreachable!()
    };
    done(&[a, b, c], &["group", "create", "orders"]);
    done(&[a, b, c], &["group", "create", "orders"]); // repeating it is safe
    assert!(done(&[b], &["group", "list"]).contains("orders"));
    done(&[b], &["kv", "put", "--group", "orders", "a", "1"]);
    assert_eq!(keys(under("orders.localhost", c).await).await.unwrap(), 1);
    let unknown = keys(under("ordres.localhost", c).await).await.unwrap_err();
    assert_eq!(unknown.code(), Code::NotFound);
    assert!(unknown.message().contains("group create"), "{unknown}");

    // The nodes know each other now: one endpoint is enough.
    done(&[a], &["group", "create", "bills"]);
    let ports = [a, b, c].map(|node| node.api_port);
    let told = ports.map(|port| format!("http://orders.localhost:{port}"));
    assert_eq!(urls("orders.localhost", a).await, told);
    let refusal = refused(&[a], &["group", "create", "bills", "--nodes", "1,2"]);
    assert!(refusal.contains("is there already"), "{refusal}");

    done(&[a], &["group", "rename", "orders", "sales"]);
    until("the new name is known", || {
        let list = done(&[c], &["group", "list"]);
        (list.contains("sales") && !list.contains("orders"), list)
    })
    .await;
    assert_eq!(keys(under("sales.localhost", c).await).await.unwrap(), 1);

    let refusal = refused(&[a], &["group", "delete", "sales"]);
    assert!(refusal.contains("--confirm sales"), "{refusal}");
    done(&[a], &["group", "delete", "sales", "--confirm", "sales"]);
    until("its data is gone everywhere", || {
        let list = done(&[a, b, c], &["group", "list"]);
        (!list.contains("sales") && list.contains("bills"), list)
    })
    .await;
    done(&[a, b, c], &["group", "create", "sales"]); // a new one, without keys
    let missing = refused(&[b], &["kv", "get", "--group", "sales", "a"]);
    assert!(missing.contains("no key"), "{missing}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pages_are_where_etcds_tools_look_for_them() {
    let cluster = Cluster::start_with(1, &["--default-group=1"]);
    let node = &cluster.nodes[0];
    done(&[node], &["group", "create", "orders"]);
    let version = page(node, "127.0.0.1", "/version");
    assert!(version.contains(r#""etcdserver":"3."#), "{version}");
    let health = page(node, "orders.localhost", "/health");
    assert!(
        health.starts_with("HTTP/1.1 200") && health.contains(r#""health":"true""#),
        "{health}"
    );
    let unhealthy = page(node, "127.0.0.1", "/health"); // there is no group 1
    assert!(unhealthy.starts_with("HTTP/1.1 503"), "{unhealthy}");
    let metrics = page(node, "127.0.0.1", "/metrics");
    assert!(metrics.contains("multiraft_engine"), "{metrics}");

    // What the script of a web page can send commands nobody's node.
    let drain =
        "POST /multiraft.admin.v1.Admin/Drain HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Type: ";
    for content in ["text/plain", "application/grpc"] {
        let refused = http(node, &format!("{drain}{content}"), &[0; 5]);
        assert!(refused.starts_with("HTTP/1.1 415"), "{refused}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_name_is_given_once() {
    let cluster = Cluster::start(3);
    let [a, b, c] = &cluster.nodes[..] else {
        unreachable!()
    };
    done(&[a, b, c], &["group", "create", "orders", "--nodes", "1"]);
    let create = ["group", "create", "orders", "--nodes", "2,3"];
    let refusal = refused(&[a, b, c], &create);
    assert!(refusal.contains("is there already"), "{refusal}");
    done(&[a, b], &["group", "create", "7", "--nodes", "1,2"]);
    done(&[a, b], &["group", "rename", "7", "bills"]);
    let create = ["group", "create", "orders", "--nodes", "2"];
    let refusal = refused(&[b], &create); // which knows the first by the group that they share
    assert!(refusal.contains("is there already"), "{refusal}");
    let refusal = refused(&[b], &["group", "rename", "bills", "orders"]);
    assert!(refusal.contains("is called orders already"), "{refusal}");

    // So says the node to whoever did not look.
    let mut admin = AdminClient::new(a.channel().await);
    let request = NameGroupRequest {
        group_id: 7,
        name: "orders".to_owned(),
        replaces: "bills".to_owned(),
    };
    let status = admin.name_group(request).await.unwrap_err();
    assert_eq!(status.code(), Code::AlreadyExists, "{status}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_are_compared_watched_and_compacted() {
    let cluster = Cluster::start(1);
    let node = &[&cluster.nodes[0]];
    done(node, &["group", "create", "1"]);
    let claim = [
        "kv",
        "txn",
        "--if",
        "version(owner) = 0",
        "--then",
        "put owner me",
        "--else",
        "get owner",
    ];
    assert_eq!(done(node, &claim), "then, revision 2\nOK\n");
    assert_eq!(done(node, &claim), "else, revision 2\nowner\tme\n");
    let mut quoted = claim;
    quoted[3] = r#"version("owner") = 0"#;
    assert_eq!(done(node, &quoted), "else, revision 2\nowner\tme\n");
    done(node, &["kv", "put", "owner", "you"]);
    assert_eq!(done(node, &["kv", "get", "owner", "--rev", "2"]), "me");
    let compacted = done(node, &["kv", "compact"]);
    assert!(compacted.contains("revision 3"), "{compacted}");
    let gone = refused(node, &["kv", "watch", "owner", "--rev", "2"]);
    assert!(gone.contains("--rev 3"), "{gone}");
}

/// Waits until none of these nodes has anything of a group.
async fn have_no_groups(nodes: &[&Process]) {
    until("the groups are gone", || {
        let status = done(nodes, &["node", "status", "--json"]);
        (!status.contains("\"groupId\""), status)
    })
    .await;
}

/// Each call draws another id, and would leave another group behind.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_that_one_node_refuses_is_taken_back_from_the_others() {
    let cluster = Cluster::start(3);
    let [a, b, c] = &cluster.nodes[..] else {
        unreachable!()
    };
    let nobody = format!("--member=9=127.0.0.1:{}", free_ports(1)[0]);
    let members = [member(a), member(b), nobody];
    let members = members.each_ref().map(String::as_str);
    for (nodes, members) in [
        (&[a, b, c][..], &members[..]), // two of three have begun it when node 3 refuses
        (&[a, c], &members[..2]),       // one of two: there never was a leader
    ] {
        let create = [&["group", "create", "orders"][..], members].concat();
        let refusal = refused(nodes, &create);
        assert!(refusal.contains("not among the members"), "{refusal}");
        assert!(!refusal.contains("is left"), "{refusal}");
        have_no_groups(&[a, b, c]).await;
    }
    done(&[a, b], &["group", "create", "orders"]);
    done(&[a], &["kv", "put", "--group", "orders", "a", "1"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_is_left_by_name_as_often_as_one_likes() {
    let cluster = Cluster::start(2);
    let [a, b] = &cluster.nodes[..] else {
        unreachable!()
    };
    done(&[a, b], &["group", "create", "orders"]);
    until("node 2 knows the name", || {
        let list = done(&[b], &["group", "list"]);
        (list.contains("orders"), list)
    })
    .await;
    for _ in 0..2 {
        done(&[b], &["group", "leave", "orders"]);
    }
    let unknown = refused(&[b], &["group", "leave", "ordres"]);
    assert!(unknown.contains("there is no group ordres"), "{unknown}");
    assert!(done(&[a], &["group", "list"]).contains("orders"));
    for _ in 0..2 {
        done(&[a], &["group", "leave", "orders", "--delete-group"]);
    }
}

/// The last voter with data cannot be removed, only leave.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_is_deleted_through_any_member_or_not_at_all() {
    let mut cluster = Cluster::start(3);
    let [a, b, c] = [0, 1, 2].map(|at| &cluster.nodes[at]);
    for (group, role) in [(1, "observer"), (2, "witness")] {
        let id = group.to_string();
        bootstrap(&[a, b], &id);
        add(&[a], group, c, role);
        done(&[c], &["group", "delete", &id, "--confirm", &id]);
        have_no_groups(&[a, b, c]).await;
    }

    // One of three is down: the other two can end the group as long as they are a quorum.
    bootstrap(&[a, b, c], "3");
    make_leader(a, 3);
    let reaches = |node: &Process, count: usize| {
        let status = done(&[node], &["node", "status", "--json"]);
        let connected = status.matches("\"connected\":true").count();
        (connected == count, status)
    };
    until("node 1 reaches both", || reaches(a, 2)).await;
    cluster.nodes[2].kill();
    let [a, b] = [0, 1].map(|at| &cluster.nodes[at]);
    until("node 1 knows that node 3 is down", || reaches(a, 1)).await;
    done(&[a], &["group", "delete", "3", "--confirm", "3"]);
    have_no_groups(&[a, b]).await;

    // Without a voter that answers, nothing is begun.
    bootstrap(&[a], "4");
    add(&[a], 4, b, "observer");
    cluster.nodes[0].kill();
    let delete = ["group", "delete", "4", "--confirm", "4"];
    let refusal = refused(&[&cluster.nodes[1]], &delete);
    assert!(refusal.contains("nothing was deleted"), "{refusal}");
    assert!(refusal.ends_with("such a node: 1\n"), "{refusal}");
    cluster.nodes[0].start();
    let [a, b] = [0, 1].map(|at| &cluster.nodes[at]);
    a.channel().await;
    done(&[b, a], &delete);
    have_no_groups(&[a, b]).await;
}

#[tokio::test]
async fn a_repeated_create_does_not_found_a_group_again_on_wiped_nodes() {
    let mut cluster = Cluster::start(3);
    for group in ["orders", "7"] {
        let all: Vec<_> = cluster.nodes.iter().collect();
        done(&all, &["group", "create", group]);
        done(&all[..1], &["kv", "put", "k", "v", "--group", group]);
    }
    for node in &mut cluster.nodes[1..] {
        node.kill();
        std::fs::remove_dir_all(&node.data_dir).unwrap();
        node.start();
    }
    cluster.ready().await;
    let all: Vec<_> = cluster.nodes.iter().collect();
    for arguments in [&["orders"][..], &["7"], &["7", "--nodes=2,3"]] {
        let refusal = refused(&all, &[&["group", "create"], arguments].concat());
        assert!(refusal.contains("has data already"), "{refusal}");
    }
    assert!(crate::support::group_status(all[1], 7).await.is_none());
}
