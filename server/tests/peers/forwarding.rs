//! Calls at a node that cannot serve their group.

use std::path::Path;

use multiraft_proto::etcdserverpb::kv_client::KvClient;
use multiraft_proto::etcdserverpb::watch_client::WatchClient;
use multiraft_proto::etcdserverpb::{PutRequest, WatchRequest};
use multiraft_proto::node::GroupConfig;
use multiraft_proto::node::member_config::Role;
use tokio::task::JoinSet;
use tonic::metadata::MetadataValue;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Identity};
use tonic::{Code, Request, Status};

use super::{Secure, done};
use crate::support::load::put_soon;
use crate::support::{Cluster, all, bootstrap, cli, wait};

const AGENT: &str = "program/1.0 grpc-go/1.77.0";

fn connect(port: u16) -> Channel {
    let endpoint = Channel::from_shared(format!("http://127.0.0.1:{port}")).unwrap();
    endpoint.user_agent(AGENT).unwrap().connect_lazy()
}

fn request(group: &str, key: &str, bytes: usize) -> Request<PutRequest> {
    let mut request = Request::new(PutRequest {
        key: key.to_owned().into(),
        value: vec![b'v'; bytes].into(),
        ..PutRequest::default()
    });
    if !group.is_empty() {
        let group = group.parse().unwrap();
        request.metadata_mut().insert("multiraft-group", group);
    }
    request
}

/// Returns the member that has served the put.
async fn put(channel: Channel, request: Request<PutRequest>) -> Result<u64, Status> {
    let response = KvClient::new(channel).put(request).await?;
    Ok(response.into_inner().header.unwrap().member_id)
}

/// Repeats a put until it succeeds: a node may be starting, or a group electing.
async fn put_eventually(channel: &Channel, group: &str) -> u64 {
    wait::until(&format!("{group} takes a put"), async || {
        put(channel.clone(), request(group, "k", 1)).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_at_a_witness_and_at_a_former_member_are_applied_once() {
    let mut cluster = Cluster::start_with(3, &["--default-group=1"]);
    cluster.bootstrap(1).await;
    let mut members = cluster.members();
    members[2].role = Role::Witness.into();
    for node in &cluster.nodes {
        let (group_id, members) = (2, members.clone());
        let group = GroupConfig { group_id, members };
        bootstrap(node, group).await.unwrap();
    }
    put_soon(&cluster.nodes[0], 2, "k", "v").await;
    cli::done(&[&cluster.nodes[0]], &["group", "rename", "2", "orders"]);
    cli::done(&[&cluster.nodes[2]], &["group", "leave", "1"]);
    for round in 1..=2 {
        let channel = connect(cluster.nodes[2].api_port);
        for (id, group) in [(1, ""), (2, "orders")] {
            assert_ne!(put_eventually(&channel, group).await, 3);
            let revision = async || {
                let mut first = KvClient::new(cluster.nodes[0].channel().await);
                let response = first.put(request(group, "k", 1)).await.unwrap();
                response.into_inner().header.unwrap().revision
            };
            let before = revision().await;
            let puts = (0..50).map(|key| {
                let bytes = if key == 0 { 300_000 } else { 1 };
                put(
                    channel.clone(),
                    request(group, &format!("{round} {key}"), bytes),
                )
            });
            for served in puts.collect::<JoinSet<_>>().join_all().await {
                assert_ne!(served.unwrap(), 3);
            }
            assert_eq!(revision().await, before + 51);
            let keys = all(channel.clone(), id).await.unwrap();
            assert_eq!(keys.len(), 1 + 50 * round);
        }
        let invalid = put(channel.clone(), request("", "", 1)).await.unwrap_err();
        assert_eq!(invalid.message(), "etcdserver: key is not provided");
        let opening = request("orders", "", 0).map(|_| tokio_stream::pending::<WatchRequest>());
        let watch = WatchClient::new(channel.clone()).watch(opening).await;
        drop(watch.unwrap());
        let opening = request("bills", "", 0).map(|_| tokio_stream::pending::<WatchRequest>());
        let watch = WatchClient::new(channel.clone()).watch(opening).await;
        assert_eq!(watch.unwrap_err().code(), Code::Unavailable);
        let unknown = put(channel, request("bills", "k", 1)).await.unwrap_err();
        assert_eq!(unknown.code(), Code::NotFound, "{unknown}");
        if round == 1 {
            cluster.nodes[2].restart_with(&["--default-group=1"]);
        }
    }

    // Node 2 names node 1 as a member, and node 3 names both. The call must not circle.
    cli::done(&[&cluster.nodes[1]], &["group", "leave", "1"]);
    let channel = connect(cluster.nodes[2].api_port);
    assert_eq!(put_eventually(&channel, "1").await, 1);
    cluster.nodes[0].kill();
    let refused = put(channel, request("1", "k", 1)).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unavailable, "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_reach_a_member_whose_handshakes_are_slow() {
    let mut cluster = Cluster::start(2);
    let link = cluster.nodes[0].advertise_proxy(None).await;
    cluster.nodes[0].kill();
    cluster.nodes[0].start();
    let (group_id, mut members) = (1, cluster.members());
    members[1].role = Role::Witness.into();
    for node in &cluster.nodes {
        let members = members.clone();
        let group = GroupConfig { group_id, members };
        bootstrap(node, group).await.unwrap();
    }
    put_soon(&cluster.nodes[0], 1, "k", "v").await;

    // The handshake takes longer than the 2 s that a call waits for a member. A later call must use that connection.
    link.delay_openings(std::time::Duration::from_secs(3));
    let witness = connect(cluster.nodes[1].api_port);
    assert_eq!(put_eventually(&witness, "1").await, 1);
}

fn sign_clients(cluster: &Secure) {
    let sign = ["certs", "client", "--dir", &cluster.certs, "--name"];
    let hosts: Vec<_> = (0..900)
        .map(|n| format!("--host=h{n:048}.example.com"))
        .collect();
    let mut large = vec!["large", "--host=orders.localhost"];
    large.extend(hosts.iter().map(String::as_str));
    for name in [
        &large[..],
        &["bundle", "--host", "orders.localhost"],
        &["shop", "--host", "orders.localhost"],
        &["gone", "--host", "gone.localhost"],
        &["near"],
        &["far"],
    ] {
        done(&[&sign[..], name].concat());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forwarded_call_has_the_rights_of_its_client_on_both_nodes() {
    let mut cluster = Secure::start();
    let certs = Path::new(&cluster.certs).to_owned();
    sign_clients(&cluster);
    for (node, client) in cluster.nodes.iter_mut().zip(["far", "far", "near"]) {
        node.kill();
        node.arguments.push(format!("--client={client}"));
        node.start();
    }
    for node in 0..3 {
        cluster.done(node, &["node", "status"]);
    }
    let ports = cluster.nodes.iter().map(|node| node.api_port);
    let endpoints: Vec<_> = ports.map(|port| format!("localhost:{port}")).collect();
    for name in ["orders", "bills"] {
        let created = cluster.ask(&endpoints.join(","), &["group", "create", name]);
        assert!(created.status.success(), "{created:?}");
        cluster.done(2, &["kv", "put", "--group", name, "k", "v"]);
        cluster.done(2, &["group", "leave", name]);
    }
    let read = |file: String| std::fs::read(certs.join(file)).unwrap();
    let connect = |name: &str| {
        let own = Identity::from_pem(
            read(format!("client-{name}.pem")),
            read(format!("client-{name}.key")),
        );
        let authority = Certificate::from_pem(read("ca.pem".to_owned()));
        let tls = ClientTlsConfig::new().ca_certificate(authority);
        let endpoint = Channel::from_shared(format!("https://{}", endpoints[2])).unwrap();
        let endpoint = endpoint.user_agent(AGENT).unwrap();
        endpoint
            .tls_config(tls.identity(own))
            .unwrap()
            .connect_lazy()
    };
    assert_ne!(put_eventually(&connect("shop"), "").await, 3);
    assert_ne!(
        put_eventually(&connect("multiraft-operator"), "bills").await,
        3
    );

    // The heads that a member takes are forwarded too.
    let bundle = [
        read("client-bundle.pem".to_owned()),
        read("ca.pem".to_owned()).repeat(120),
    ];
    std::fs::write(certs.join("client-bundle.pem"), bundle.concat()).unwrap();
    for (name, token_bytes) in [("bundle", 1), ("shop", 15_700), ("large", 15_700)] {
        let mut request = request("", "k", 1);
        request
            .metadata_mut()
            .insert("token", "t".repeat(token_bytes).parse().unwrap());
        assert_ne!(put(connect(name), request).await.expect(name), 3);
    }

    let operator = read("client-multiraft-operator.pem".to_owned());
    let operator = x509_parser::pem::parse_x509_pem(&operator).unwrap().1;
    for (name, code) in [
        ("shop", Code::PermissionDenied),
        ("gone", Code::NotFound), // the node's own refusal: a member would decline
        ("far", Code::PermissionDenied), // only the members list it
        ("near", Code::Unavailable), // only the forwarding node lists it
    ] {
        let mut request = request("bills", name, 1);
        let claim = MetadataValue::from_bytes(&operator.contents);
        let metadata = request.metadata_mut();
        metadata.insert_bin("multiraft-certificate-bin", claim);
        let refused = put(connect(name), request).await.unwrap_err();
        assert_eq!(refused.code(), code, "{name}: {refused}");
    }
    let keys = cluster.done(0, &["kv", "get", "--group", "bills", "--prefix", ""]);
    assert!(
        !["shop", "gone", "far", "near"]
            .iter()
            .any(|name| keys.contains(name)),
        "{keys}"
    );

    // Members whose API has no authority cannot check a certificate.
    for node in &mut cluster.nodes[..2] {
        node.kill();
        node.arguments.retain(|flag| flag != "--client=far");
        let at = node
            .arguments
            .iter()
            .position(|flag| flag == "--trusted-ca-file");
        node.arguments.drain(at.unwrap()..at.unwrap() + 2);
        node.start();
    }
    for node in 0..2 {
        cluster.done(node, &["kv", "put", "--group", "bills", "k", "v"]);
    }
    for (name, code) in [
        ("gone", Code::NotFound),
        ("multiraft-operator", Code::Unavailable),
    ] {
        let refused = put(connect(name), request("bills", name, 1)).await;
        assert_eq!(refused.unwrap_err().code(), code, "{name}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_without_a_quorum_is_passed_over() {
    let mut cluster = Cluster::start(4);
    cluster.bootstrap(1).await;
    put_soon(&cluster.nodes[0], 1, "k", "v").await;
    cli::done(&[&cluster.nodes[3]], &["group", "leave", "1"]);
    cluster.nodes[0].restart_with(&["--refuse-node=2", "--refuse-node=3"]);
    cluster.nodes[0].channel().await;
    // Without connections, node 4 tries the members in the order of their ids.
    cluster.nodes[3].restart_with(&[]);
    let channel = connect(cluster.nodes[3].api_port);
    for _ in 0..10 {
        assert_ne!(put_eventually(&channel, "1").await, 1);
    }
}
