//! A node whose disk fails or fills up: it says so, promises nothing, and loses nothing.

mod sick_member;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use multiraft_engine::types::NodeId;
use multiraft_logdb::sim::SimDisk;
use multiraft_proto::admin::admin_client::AdminClient;
use multiraft_proto::admin::{NodeCondition, StatusRequest};
use multiraft_proto::etcdserverpb::kv_client::KvClient;
use multiraft_proto::etcdserverpb::{PutRequest, RangeRequest};
use multiraft_proto::node::member_config::Role;
use multiraft_proto::node::node_client::NodeClient;
use multiraft_proto::node::{BootstrapRequest, GroupConfig, MemberConfig};
use multiraft_server_service::config::Config;
use multiraft_server_service::node::Node;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use crate::support::wait;

/// Long beyond anything that works.
const PATIENCE: Duration = Duration::from_secs(30);

/// A node whose log's segments are on a simulated disk, which forgets what a failed sync did not write.
async fn start(dir: &Path, disk: &Arc<SimDisk>) -> (Node, Channel) {
    start_node(1, dir, disk).await
}

async fn start_node(id: u32, dir: &Path, disk: &Arc<SimDisk>) -> (Node, Channel) {
    let config = Config {
        api_port: 0,
        raft_port: 0,
        metrics_port: None,
        data_dir: dir.to_owned(),
        ..Config::new(NodeId::new(id).unwrap())
    };
    let disk = Arc::<SimDisk>::clone(disk);
    let node = Node::start_on(disk, &config).await.unwrap();
    let endpoint = format!("http://{}", node.about().api_address);
    let channel = Channel::from_shared(endpoint).unwrap().connect().await;
    (node, channel.unwrap())
}

async fn bootstrap(channel: &Channel, group_id: u32) -> Result<(), Status> {
    let member = MemberConfig {
        node_id: 1,
        host: "127.0.0.1".to_owned(),
        port: 5000,
        role: Role::Member.into(),
    };
    let group = GroupConfig {
        group_id,
        members: vec![member],
    };
    let request = BootstrapRequest { group: Some(group) };
    let mut client = NodeClient::new(channel.clone());
    client.bootstrap(request).await.map(|_| ())
}

async fn put(channel: &Channel, key: &str) -> Result<(), Status> {
    let request = PutRequest {
        key: key.to_owned().into(),
        value: "v".to_owned().into(),
        ..PutRequest::default()
    };
    KvClient::new(channel.clone())
        .put(request)
        .await
        .map(|_| ())
}

async fn count(channel: &Channel) -> Result<i64, Status> {
    let request = RangeRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        ..RangeRequest::default()
    };
    let answer = KvClient::new(channel.clone()).range(request).await?;
    Ok(answer.into_inner().count)
}

async fn is_serving(health: &mut HealthClient<Channel>) -> bool {
    let answer = health.check(HealthCheckRequest::default()).await.unwrap();
    answer.into_inner().status().as_str_name() == "SERVING"
}

/// Takes all free space, and writes until the node has noticed. Its log looks after each MiB.
async fn fill(channel: &Channel, disk: &SimDisk) {
    disk.set_free_bytes(0);
    let large = PutRequest {
        key: "more".into(),
        value: vec![0; 1 << 20].into(),
        ..PutRequest::default()
    };
    wait::until("a small put is refused", async || {
        drop(KvClient::new(channel.clone()).put(large.clone()).await);
        let code = put(channel, "more").await.err().map(|status| status.code());
        wait::require(code == Some(Code::ResourceExhausted), code)
    })
    .await;
}

/// Puts until the answer is this code.
async fn put_until(channel: &Channel, wanted: Code) {
    wait::until(&format!("a put gives {wanted}"), async || {
        let outcome = put(channel, "more").await;
        let code = outcome.map_or_else(|status| status.code(), |()| Code::Ok);
        wait::require(code == wanted, code)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_failed_sync_nothing_is_accepted_and_everything_acknowledged_is_kept() {
    let dir = tempfile::tempdir().unwrap();
    let disk = SimDisk::new();
    let (mut node, mut channel) = start(dir.path(), &disk).await;
    bootstrap(&channel, 1).await.unwrap();
    for key in ["a", "b", "c"] {
        put(&channel, key).await.unwrap();
    }
    disk.fail_next_sync();
    // The one under way is told at once that nobody knows what becomes of it.
    let mut lost = put(&channel, "lost").await.unwrap_err();
    // A write of the log's own can meet the failure first, and the put is then never under way.
    for _ in 0..10 {
        if !lost.message().contains("log or store failed") {
            break;
        }
        node.shut_down().await.unwrap();
        (node, channel) = start(dir.path(), &disk).await;
        put_until(&channel, Code::Ok).await;
        disk.fail_next_sync();
        lost = put(&channel, "lost").await.unwrap_err();
    }
    assert_eq!(lost.message(), "etcdserver: request timed out");
    // The disk works again, and is not believed: its pages are gone.
    put_until(&channel, Code::Unavailable).await;
    let refused = bootstrap(&channel, 2).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unavailable, "{refused}");
    let mut admin = AdminClient::new(channel.clone());
    let status = admin.status(StatusRequest::default()).await.unwrap();
    let status = status.into_inner();
    assert_eq!(status.groups.len(), 1, "the process lives on");
    assert_eq!(status.condition(), NodeCondition::Failed);
    let mut health = HealthClient::new(channel.clone());
    wait::until("the health check fails", async || {
        wait::require(!is_serving(&mut health).await, ())
    })
    .await;
    node.shut_down().await.unwrap();

    let (node, channel) = start(dir.path(), &disk).await;
    let found = wait::until("the group serves", async || count(&channel).await).await;
    assert!(found >= 3, "{found} keys, three were acknowledged");
    put(&channel, "d").await.unwrap();
    node.shut_down().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_disk_refuses_writes_serves_reads_and_recovers_by_itself() {
    let dir = tempfile::tempdir().unwrap();
    let disk = SimDisk::new();
    let (node, channel) = start(dir.path(), &disk).await;
    bootstrap(&channel, 1).await.unwrap();
    put(&channel, "a").await.unwrap();
    fill(&channel, &disk).await;
    let refused = bootstrap(&channel, 2).await.unwrap_err();
    assert_eq!(refused.code(), Code::ResourceExhausted, "{refused}");
    assert!(count(&channel).await.unwrap() >= 1, "reads go on");
    disk.set_free_bytes(1 << 30);
    put_until(&channel, Code::Ok).await;
    bootstrap(&channel, 2).await.unwrap();
    node.shut_down().await.unwrap();
}

/// Group 1 on one node for each role.
async fn start_group(dir: &Path, roles: &[Role]) -> Vec<(Node, Channel, Arc<SimDisk>)> {
    let (mut nodes, mut members) = (Vec::new(), Vec::new());
    for (node_id, role) in (1..).zip(roles) {
        let disk = SimDisk::new();
        let (node, channel) = start_node(node_id, &dir.join(node_id.to_string()), &disk).await;
        let (host, port) = node.about().raft_address.rsplit_once(':').unwrap();
        members.push(MemberConfig {
            node_id,
            host: host.to_owned(),
            port: port.parse().unwrap(),
            role: (*role).into(),
        });
        nodes.push((node, channel, disk));
    }
    for (_, channel, _) in &nodes {
        let (group_id, members) = (1, members.clone());
        let group = Some(GroupConfig { group_id, members });
        let mut client = NodeClient::new(channel.clone());
        client.bootstrap(BootstrapRequest { group }).await.unwrap();
    }
    nodes
}

/// The connection of a client whose calls are forwarded without a directory.
async fn as_etcd_client(node: &Node) -> Channel {
    let endpoint = Channel::from_shared(format!("http://{}", node.about().api_address));
    let endpoint = endpoint.unwrap().user_agent("grpc-go/1.77.0").unwrap();
    endpoint.connect().await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_node_forwards_writes() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = start_group(dir.path(), &[Role::Member; 3]).await;
    let (failing, channel, disk) = &nodes[2];
    put_until(channel, Code::Ok).await;
    disk.fail_next_sync();
    let (mut health, began) = (HealthClient::new(channel.clone()), Instant::now());
    while is_serving(&mut health).await {
        assert!(began.elapsed() < PATIENCE);
        drop(put(channel, "more").await);
    }
    put_until(&nodes[0].1, Code::Ok).await;
    let forwarded = as_etcd_client(failing).await;
    put_until(&forwarded, Code::Ok).await;
    for key in 0..20 {
        put(&forwarded, &key.to_string()).await.unwrap();
    }
    assert_eq!(count(&forwarded).await.unwrap(), 21);
    for (node, ..) in nodes {
        drop(node.shut_down().await);
    }
}
