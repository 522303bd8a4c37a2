//! Clients that take all they can: the node stays small, and serves the others.

mod multiplied;
mod ordinary;
mod random;
mod slow;
mod streams;
mod unpaid;

use std::future::poll_fn;
use std::time::Duration;

use bytes::Bytes;
use h2::client::{ResponseFuture, SendRequest};
use multiraft_proto::etcdserverpb::watch_client::WatchClient;
use multiraft_proto::etcdserverpb::watch_request::RequestUnion;
use multiraft_proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tonic::{Code, Status};

use crate::support::cli::done;
use crate::support::{Cluster, PATIENCE, Process, all, put};

const MOST_MIB: u64 = 512;
/// The preface of HTTP/2, and empty settings.
const OPENING: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

fn frame(kind: u8, flags: u8, stream: u32, body: &[u8]) -> Vec<u8> {
    let head = [0, 0, body.len().try_into().unwrap(), kind, flags];
    [&head[..], &stream.to_be_bytes(), body].concat()
}

/// A connection from another address than that of the healthy client.
async fn stranger(port: u16) -> TcpStream {
    connect_from(2, port).await
}

async fn connect_from(host: u8, port: u16) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind(([127, 0, 0, host], 0).into()).unwrap();
    let connected = timeout(PATIENCE, socket.connect(([127, 0, 0, 1], port).into())).await;
    connected.expect("the node accepts").unwrap()
}

fn request(method: &str) -> hyper::Request<()> {
    let request = hyper::Request::post(format!("http://localhost/etcdserverpb.{method}"));
    request
        .header("content-type", "application/grpc")
        .body(())
        .unwrap()
}

/// A new client writes a large value. The node has never been large.
async fn serves(node: &Process) {
    let value = "v".repeat(1 << 20);
    let written = async { put(node.channel().await, 1, "k", &value).await };
    timeout(PATIENCE, written).await.unwrap().unwrap();
    println!("{} MiB", node.peak_mib());
    assert!(node.peak_mib() < MOST_MIB, "{} MiB", node.peak_mib());
}

#[tokio::test]
#[ignore = "takes long"]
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
    // Each kind has its own address: the kernel's search for a free port grows with the ports that one has taken.
    for (host, (port, said)) in (2..).zip([
        (node.api_port, ""),
        (node.api_port, "P"),
        (node.api_port, "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"),
        (node.metrics_port, "GET /"),
        (node.raft_port, "MR"),
    ]) {
        for count in 0..each {
            let mut stream = connect_from(host, port).await;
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
        let (answer, mut body) = client.send_request(request("KV/Txn"), false).unwrap();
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

/// A client that takes no byte of any answer.
struct Deaf(SendRequest<Bytes>, JoinHandle<Result<(), h2::Error>>);

impl Deaf {
    async fn connect(node: &Process) -> Self {
        Self::on(stranger(node.api_port).await).await
    }

    async fn on(stream: TcpStream) -> Self {
        stream.set_nodelay(true).unwrap();
        let (client, connection) = h2::client::Builder::new()
            .initial_window_size(0)
            .handshake(stream)
            .await
            .unwrap();
        Self(client, tokio::spawn(connection))
    }

    async fn send(
        &mut self,
        request: hyper::Request<()>,
        flag: u8,
        message: &[u8],
    ) -> ResponseFuture {
        poll_fn(|cx| self.0.poll_ready(cx)).await.unwrap();
        let (answer, mut body) = self.0.send_request(request, false).unwrap();
        let length = u32::try_from(message.len()).unwrap().to_be_bytes();
        body.send_data([&[flag][..], &length, message].concat().into(), true)
            .unwrap();
        answer
    }

    /// Makes the same call until it is refused, and keeps all open.
    async fn fill(
        &mut self,
        method: &str,
        message: &[u8],
        most: usize,
    ) -> (impl Sized + use<>, Status) {
        let mut unread = Vec::new();
        loop {
            let answer = timeout(PATIENCE, self.send(request(method), 0, message).await)
                .await
                .unwrap()
                .unwrap();
            if let Some(refusal) = Status::from_header_map(answer.headers()) {
                return (unread, refusal);
            }
            unread.push(answer);
            assert!(unread.len() <= most, "{method} is never refused");
        }
    }
}

const RANGE_K: &[u8] = b"\x0a\x01k";
const WATCH_K_FROM_1: &[u8] = b"\x0a\x05\x0a\x01k\x18\x01";

/// One node with the groups 1 and 2, and a MiB in the key `k` of the first, which is the default.
async fn start(arguments: &[&str]) -> Cluster {
    let mut cluster = Cluster::new(1);
    let arguments = arguments.iter().chain(&["--default-group=1"]);
    cluster.nodes[0].arguments = arguments.map(ToString::to_string).collect();
    cluster.nodes[0].start();
    cluster.bootstrap_on(&[1], 1..=2).await;
    serves(&cluster.nodes[0]).await;
    cluster
}

#[tokio::test]
async fn unread_answers_are_refused_beyond_their_budget() {
    const READ_K: &[u8] = b"\x12\x05\x0a\x03\x0a\x01k";
    let write_and_read = [READ_K, b"\x12\x05\x12\x03\x0a\x01w"].concat();
    for (method, message) in [
        ("KV/Range", RANGE_K),
        ("KV/Txn", READ_K),
        ("KV/Txn", &write_and_read),
    ] {
        let cluster = start(&[]).await;
        let node = &cluster.nodes[0];
        let (_unread, refusal) = Deaf::connect(node).await.fill(method, message, 240).await;
        assert!(
            refusal.code() == Code::ResourceExhausted
                && refusal.message().contains("too many requests"),
            "{refusal}"
        );
        serves(node).await;
        put(node.channel().await, 2, "k", &"v".repeat(1 << 20))
            .await
            .unwrap();
        assert_eq!(all(node.channel().await, 2).await.unwrap().len(), 1);
    }
}

#[tokio::test]
#[ignore = "takes long"]
async fn unread_watches_of_large_values_take_neither_all_calls_nor_all_memory() {
    // On a busy machine the client would be cut off before it has made all calls.
    let cluster = start(&["--client-timeout=1h"]).await;
    let node = &cluster.nodes[0];
    let (_unread, refusal) = Deaf::connect(node)
        .await
        .fill("Watch/Watch", WATCH_K_FROM_1, 25_000)
        .await;
    assert_eq!(refusal.code(), Code::ResourceExhausted);
    serves(node).await;
}

#[tokio::test]
async fn idle_streams_have_a_budget_of_their_own() {
    let cluster = start(&["--max-calls=100", "--max-streams=200"]).await;
    let node = &cluster.nodes[0];
    let mut idle = Vec::new();
    // One connection gets three quarters of the calls, and its address three quarters of the streams.
    for most in [75, 75, 0] {
        let mut client = Deaf::connect(node).await;
        let (streams, refusal) = client.fill("Watch/Watch", b"", most).await;
        assert_eq!(refusal.code(), Code::ResourceExhausted);
        idle.push((client, streams));
    }
    let backup = node.data_dir.with_extension("db");
    done(&[node], &["group", "export", "1", backup.to_str().unwrap()]);
    serves(node).await;
}

#[tokio::test]
async fn a_client_that_does_not_read_loses_its_connection() {
    let cluster = start(&["--client-timeout=1s"]).await;
    for (method, message) in [("KV/Range", RANGE_K), ("Watch/Watch", WATCH_K_FROM_1)] {
        let mut client = Deaf::connect(&cluster.nodes[0]).await;
        let _unread = client.send(request(method), 0, message).await;
        drop(timeout(PATIENCE, client.1).await.expect(method));
    }
}

#[tokio::test]
#[ignore = "needs a hard limit of 18,000 open files"]
async fn ten_thousand_connections_are_served_and_leave_the_node_small() {
    assert!(multiraft_logdb::raise_open_files().unwrap() >= 18_000);
    let cluster = start(&[]).await;
    let mut held = Vec::new();
    for host in (2..100).cycle().take(10_000) {
        let mut client = Deaf::on(connect_from(host, cluster.nodes[0].api_port).await).await;
        client
            .send(request("KV/Range"), 0, b"")
            .await
            .await
            .unwrap();
        held.push(client);
    }
    serves(&cluster.nodes[0]).await;
}

#[tokio::test]
async fn bombs_are_refused_before_they_take_memory() {
    let cluster = start(&["--answer-memory=16MiB"]).await;
    let node = &cluster.nodes[0];
    let (mut client, before) = (Deaf::connect(node).await, node.peak_mib());
    let comparisons = b"\x0a\0".repeat(2_000_000);
    let mut nested = comparisons.clone();
    for field in [4, 2] {
        prost::encoding::bytes::encode(field, &std::mem::take(&mut nested), &mut nested);
    }
    for (message, code) in [
        (comparisons, Code::InvalidArgument),
        (nested, Code::InvalidArgument),
        (vec![0; 5 << 20], Code::ResourceExhausted),
    ] {
        assert_eq!(client.fill("KV/Txn", &message, 0).await.1.code(), code);
    }
    let unknown_fields = [[0x0b; 50], [0x0c; 50]].concat().repeat(41_000);
    client
        .fill("Maintenance/Snapshot", &unknown_fields, 0)
        .await;
    let mut compressed = request("KV/Put");
    compressed
        .headers_mut()
        .insert("grpc-encoding", "gzip".parse().unwrap());
    let answer = client.send(compressed, 1, b"\x1f\x8b").await.await.unwrap();
    assert_eq!(
        Status::from_header_map(answer.headers()).unwrap().code(),
        Code::InvalidArgument
    );
    let mut wordy = request("KV/Put");
    wordy
        .headers_mut()
        .insert("padding", "x".repeat(20_000).parse().unwrap());
    assert!(
        !client
            .send(wordy, 0, b"")
            .await
            .await
            .is_ok_and(|answer| answer.status().is_success())
    );
    assert!(node.peak_mib() < before + 100, "{} MiB", node.peak_mib());
    for key in 0..13 {
        put(
            node.channel().await,
            1,
            &key.to_string(),
            &"v".repeat(1 << 20),
        )
        .await
        .unwrap();
    }
    assert!(
        all(node.channel().await, 1)
            .await
            .unwrap_err()
            .message()
            .contains("in pages")
    );
}

/// The first events of an honest watcher of a prefix of one letter.
async fn first_events(
    node: &Process,
    prefix: u8,
    start_revision: i64,
) -> Result<WatchResponse, Status> {
    let create = WatchCreateRequest {
        key: vec![prefix].into(),
        range_end: vec![prefix + 1].into(),
        start_revision,
        prev_kv: true,
        ..WatchCreateRequest::default()
    };
    let request = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    };
    let mut client = WatchClient::new(node.channel().await).max_decoding_message_size(usize::MAX);
    let mut told = client
        .watch(tokio_stream::once(request))
        .await?
        .into_inner();
    assert!(told.message().await?.unwrap().created);
    Ok(timeout(PATIENCE, told.message()).await.unwrap()?.unwrap())
}

#[tokio::test]
async fn unread_previous_values_are_bounded_and_silence_no_other_watcher() {
    const WATCH_P_WITH_PREVIOUS_FROM_33: &[u8] = b"\x0a\x0a\x0a\x01p\x12\x01q\x18\x21\x30\x01";
    let mut cluster = start(&["--client-timeout=1h"]).await;
    let node = &mut cluster.nodes[0];
    for key in 0..30 {
        put(
            node.channel().await,
            1,
            &format!("p{key}"),
            &"v".repeat(1 << 20),
        )
        .await
        .unwrap();
    }
    done(&[node], &["kv", "del", "--prefix", "p"]);
    let whole = first_events(node, b'p', 33).await.unwrap();
    assert_eq!(
        whole
            .events
            .iter()
            .filter(|event| event.prev_kv.is_some())
            .count(),
        30
    );
    let (mut client, mut unread) = (Deaf::connect(node).await, Vec::new());
    for _ in 0..40 {
        unread.push(
            client
                .send(request("Watch/Watch"), 0, WATCH_P_WITH_PREVIOUS_FROM_33)
                .await
                .await
                .unwrap(),
        );
    }
    put(node.channel().await, 1, "small", "v").await.unwrap();
    assert_eq!(first_events(node, b's', 1).await.unwrap().events.len(), 1);
    assert!(first_events(node, b'p', 33).await.unwrap().events == whole.events);
    serves(node).await;
    node.restart_with(&["--answer-memory=16MiB", "--default-group=1"]);
    serves(node).await;
    assert!(
        first_events(node, b'p', 33)
            .await
            .unwrap()
            .cancel_reason
            .contains("--answer-memory")
    );
}

/// CVE-2023-44487: a stream that is reset at once counts against no limit of streams.
#[tokio::test]
async fn a_flood_of_resets_leaves_the_node_small() {
    let cluster = start(&[]).await;
    let node = &cluster.nodes[0];
    let mut flood = OPENING.to_vec();
    let reset = |stream| frame(3, 0, stream, &u32::from(h2::Reason::CANCEL).to_be_bytes());
    for stream in (1..200_000).step_by(2) {
        flood.extend(frame(
            1,
            4,
            stream,
            b"\x83\x86\x04\x16/etcdserverpb.KV/Range\x0f\x10\x10application/grpc",
        ));
        flood.extend(reset(stream));
        // Resets of a closed stream cost little, so a slow machine also reads enough of them within the limit's period.
        if stream == 2001 {
            flood.extend(reset(1).repeat(15_000));
        }
    }
    let (mut reader, mut writer) = stranger(node.api_port).await.into_split();
    let mut told = Vec::new();
    let closed = async { tokio::join!(writer.write_all(&flood), reader.read_to_end(&mut told)) };
    drop(timeout(PATIENCE, closed).await.expect("the node closes"));
    assert!(String::from_utf8_lossy(&told).contains("too_many_resets"));
    serves(node).await;
}
