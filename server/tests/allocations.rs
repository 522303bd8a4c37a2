//! The allocations of a put and of a linearizable get, on three nodes together.

use std::alloc::System;
use std::io::{Read, Write};
use std::net::TcpStream;

use multiraft_engine::types::NodeId;
use multiraft_proto::etcdserverpb::{PutRequest, RangeRequest};
use multiraft_proto::node::member_config::Role;
use multiraft_proto::node::node_client::NodeClient;
use multiraft_proto::node::{BootstrapRequest, GroupConfig, MemberConfig};
use multiraft_server_service::config::Config;
use multiraft_server_service::node::Node;
use prost::Message;
use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};

use crate::MACHINE;

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
/// The calls of one connection, which stay within HTTP/2's first window.
const CALLS: u32 = 100;

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// A call whose headers enter HPACK's table with the first stream, as those of a real client do.
fn request(stream: u32, method: &str, message: &[u8]) -> Vec<u8> {
    let mut head = vec![0x83, 0x86]; // POST, http
    let path = format!("/etcdserverpb.KV/{method}");
    for (name, value, entry) in [
        (4, &*path, 64),
        (1, "127.0.0.1", 63),
        (31, "application/grpc", 62),
    ] {
        if stream == 1 {
            head.extend([0x40 | name, u8::try_from(value.len()).unwrap()]);
            head.extend(value.bytes());
        } else {
            head.push(0x80 | entry);
        }
    }
    let body = [
        &[0],
        &u32::try_from(message.len()).unwrap().to_be_bytes()[..],
        message,
    ]
    .concat();
    [
        frame(HEADERS, END_HEADERS, stream, &head),
        frame(DATA, END_STREAM, stream, &body),
    ]
    .concat()
}

/// Reads a response without an allocation. Returns whether it has a message.
fn read_response(socket: &mut TcpStream) -> bool {
    let (mut head, mut payload, mut has_message) = ([0; 9], [0; 1024], false);
    while (head[3], head[4] & END_STREAM) != (HEADERS, END_STREAM) {
        socket.read_exact(&mut head).unwrap();
        let length = u16::from_be_bytes([head[1], head[2]]);
        socket.read_exact(&mut payload[..length.into()]).unwrap();
        has_message |= head[3] == DATA;
    }
    has_message
}

/// The lower quartile of lone calls. Timers and elections only add to single calls.
fn allocations(node: &Node, method: &str, message: &impl Message) -> usize {
    let mut socket = TcpStream::connect(&node.about().api_address).unwrap();
    socket.set_nodelay(true).unwrap();
    socket
        .write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        .unwrap();
    socket.write_all(&frame(SETTINGS, 0, 0, &[])).unwrap();
    let call = |nth| {
        let request = request(2 * nth + 1, method, &message.encode_to_vec());
        let region = Region::new(ALLOCATOR);
        socket.write_all(&request).unwrap();
        read_response(&mut socket)
            .then(|| region.change().allocations + region.change().reallocations)
    };
    let mut counts: Vec<_> = (0..CALLS).filter_map(call).collect();
    counts.sort_unstable();
    counts[CALLS as usize / 4]
}

fn member(node: &Node) -> MemberConfig {
    let (host, port) = node.about().raft_address.rsplit_once(':').unwrap();
    MemberConfig {
        node_id: node.about().node.get(),
        host: host.to_owned(),
        port: port.parse().unwrap(),
        role: Role::Member.into(),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_put_and_a_get_take_few_allocations() {
    let _alone = MACHINE.write().await;
    let (dir, mut nodes) = (tempfile::tempdir().unwrap(), Vec::new());
    for id in 1..=3 {
        let config = Config {
            api_port: 0,
            raft_port: 0,
            metrics_port: None,
            data_dir: dir.path().join(id.to_string()),
            ..Config::new(NodeId::new(id).unwrap())
        };
        nodes.push(Node::start(&config).await.unwrap());
    }
    let url = |node: &Node| format!("http://{}", node.about().api_address);
    for node in &nodes {
        let group = Some(GroupConfig {
            group_id: 1,
            members: nodes.iter().map(member).collect(),
        });
        let mut client = NodeClient::connect(url(node)).await.unwrap();
        client.bootstrap(BootstrapRequest { group }).await.unwrap();
    }
    let put = PutRequest {
        key: "key".into(),
        value: vec![7; 256].into(),
        ..PutRequest::default()
    };
    let get = RangeRequest {
        key: "key".into(),
        ..RangeRequest::default()
    };
    // The leader takes the fewest.
    let put = nodes
        .iter()
        .map(|node| allocations(node, "Put", &put))
        .min()
        .unwrap();
    let get = nodes
        .iter()
        .map(|node| allocations(node, "Range", &get))
        .min()
        .unwrap();
    println!("a put takes {put} allocations, and a get {get}");
    assert!(put <= 95 && get <= 50);
    for node in nodes {
        node.shut_down().await.unwrap();
    }
}
