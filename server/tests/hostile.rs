//! Clients that take all they can: the node stays small, and serves the others.
#![allow(
    missing_docs,
    clippy::unwrap_used,
    reason = "a test may stop where it stands"
)]

mod support;

use std::future::poll_fn;
use std::time::Duration;

use bytes::Bytes;
use support::{Cluster, PATIENCE, Process, put};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;
use tonic::{Code, Status};

const MOST_MIB: u64 = 512;

/// A connection from another address than that of the healthy client.
async fn stranger(port: u16) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind(([127, 0, 0, 2], 0).into()).unwrap();
    let connected = timeout(PATIENCE, socket.connect(([127, 0, 0, 1], port).into())).await;
    connected.expect("the node accepts").unwrap()
}

fn txn() -> hyper::Request<()> {
    let request = hyper::Request::post("http://localhost/etcdserverpb.KV/Txn");
    request
        .header("content-type", "application/grpc")
        .body(())
        .unwrap()
}

/// A new client writes a large value.
async fn serves(node: &Process) {
    let value = "v".repeat(1 << 20);
    let written = async { put(node.channel().await, 1, "k", &value).await };
    timeout(PATIENCE, written).await.unwrap().unwrap();
    assert!(node.peak_mib() < MOST_MIB, "{} MiB", node.peak_mib());
}

#[tokio::test]
async fn more_connections_than_files_keep_no_client_out() {
    const FILES: u32 = 1024;
    let own_files = multiraft_logdb::raise_open_files().unwrap();
    let each = (own_files / 8).min(2000);
    let mut cluster = Cluster::start(1);
    cluster.bootstrap(1).await;
    let node = &mut cluster.nodes[0];
    node.restart_with_files(FILES);
    serves(node).await;
    let mut held = Vec::new();
    for (port, said) in [
        (node.api_port, ""),
        (node.api_port, "P"),
        (node.api_port, "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"),
        (node.metrics_port, "GET /"),
        (node.raft_port, "MR"),
    ] {
        for count in 0..each {
            let mut stream = stranger(port).await;
            drop(stream.write_all(said.as_bytes()).await); // it may be closed already
            held.push(stream);
            if count % 50 == 0 {
                // A connection that finds the kernel's queue full is tried again only a second later.
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
        serves(node).await;
    }
    let log = node.log();
    assert!(
        log.lines().count() < 1000 && !log.contains("Too many open files"),
        "{log}"
    );
}

/// Each call lacks its last byte, or its end. Together they are more than the node may have.
#[tokio::test]
async fn unfinished_requests_are_refused_beyond_their_budget() {
    const LENGTH: u32 = 3 << 20;
    let cluster = Cluster::start(1);
    cluster.bootstrap(1).await;
    let node = &cluster.nodes[0];
    let (mut client, connection) = h2::client::handshake(stranger(node.api_port).await)
        .await
        .unwrap();
    tokio::spawn(connection);
    let message = b"\x0a\0".repeat(LENGTH as usize / 2); // empty comparisons: 150 MB when decoded
    let whole = Bytes::from([&[0][..], &LENGTH.to_be_bytes(), &message].concat());
    let mut calls = Vec::new();
    for call in 0..200 {
        client = client.ready().await.unwrap();
        let (answer, mut body) = client.send_request(txn(), false).unwrap();
        let mut left = whole.slice(..whole.len() - call % 2);
        body.reserve_capacity(left.len());
        while !left.is_empty()
            && let Some(Ok(room)) = poll_fn(|cx| body.poll_capacity(cx)).await
            && body
                .send_data(left.split_to(room.min(left.len())), false)
                .is_ok()
        {}
        calls.push((answer, body));
    }
    serves(node).await;
    let (last, _body) = calls.pop().unwrap();
    let answer = timeout(PATIENCE, last).await.unwrap().unwrap();
    assert_eq!(
        Status::from_header_map(answer.headers()).unwrap().code(),
        Code::ResourceExhausted
    );
}

#[tokio::test]
async fn unread_answers_of_transactions_are_refused_beyond_their_budget() {
    const READ_K: &[u8] = b"\0\0\0\0\x07\x12\x05\x0a\x03\x0a\x01k";
    let cluster = Cluster::start(1);
    cluster.bootstrap(1).await;
    let node = &cluster.nodes[0];
    serves(node).await;
    let stream = stranger(node.api_port).await;
    stream.set_nodelay(true).unwrap();
    let (mut client, connection) = h2::client::handshake(stream).await.unwrap();
    tokio::spawn(connection);
    let mut unread = Vec::new();
    let refusal = loop {
        client = client.ready().await.unwrap();
        let (answer, mut body) = client.send_request(txn(), false).unwrap();
        body.send_data(Bytes::from_static(READ_K), true).unwrap();
        let answer = timeout(PATIENCE, answer).await.unwrap().unwrap();
        if let Some(refusal) = Status::from_header_map(answer.headers()) {
            break refusal;
        }
        unread.push(answer);
        assert!(unread.len() < 400, "each holds a MiB");
    };
    assert_eq!(refusal.code(), Code::ResourceExhausted);
}
