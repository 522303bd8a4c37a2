//! Ordinary clients whose traffic resembles an attack: bursts of frames, compression, invalid authorities.

use std::io::Write;

use flate2::Compression;
use flate2::write::GzEncoder;
use multiraft_proto::etcdserverpb::kv_client::KvClient;
use multiraft_proto::etcdserverpb::lease_client::LeaseClient;
use multiraft_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use multiraft_proto::etcdserverpb::watch_client::WatchClient;
use multiraft_proto::etcdserverpb::watch_request::RequestUnion;
use multiraft_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, MoveLeaderRequest, PutRequest, WatchCreateRequest,
    WatchRequest,
};
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::codec::CompressionEncoding::Gzip;
use tonic::{Code, Status};

use super::{Deaf, OPENING, frame, request, stranger};
use crate::support::{Cluster, PATIENCE, all};

async fn start() -> Cluster {
    let cluster = Cluster::start_with(1, &["--default-group=1"]);
    cluster.bootstrap_on(&[1], 1..=2).await;
    for group in 1..=2 {
        all(cluster.nodes[0].channel().await, group).await.unwrap();
    }
    cluster
}

fn message(bytes: &[u8]) -> Vec<u8> {
    let length = u32::try_from(bytes.len()).unwrap().to_be_bytes();
    [&[0][..], &length, bytes].concat()
}

#[tokio::test]
async fn bursts_of_small_frames_keep_their_connection() {
    let cluster = start().await;
    for (method, bytes, count) in [
        ("Lease/LeaseKeepAlive", &b"\x08\x07"[..], 15_000),
        ("Watch/Watch", b"\x0a\x03\x0a\x01k", 4000),
    ] {
        let stream = stranger(cluster.nodes[0].api_port).await;
        let mut builder = h2::client::Builder::new();
        let connected = builder.data_frame_budget(usize::MAX).handshake(stream);
        let (mut client, connection) = connected.await.unwrap();
        tokio::spawn(connection);
        let (response, mut body) = client.send_request(request(method), false).unwrap();
        let one = bytes::Bytes::from(message(bytes));
        body.send_data(one.clone(), false).unwrap();
        let mut responses = response.await.unwrap().into_body();
        for _ in 1..count {
            body.send_data(one.clone(), false).unwrap();
        }
        let (mut unread, mut received) = (Vec::new(), 0);
        while received < count {
            let data = timeout(PATIENCE, responses.data()).await.unwrap();
            let data = data.unwrap().expect(method);
            let flow = responses.flow_control();
            flow.release_capacity(data.len()).unwrap();
            unread.extend(data);
            while let Some(&length) = unread.get(4)
                && unread.len() >= 5 + usize::from(length)
            {
                unread.drain(..5 + usize::from(length));
                received += 1;
            }
        }
    }
}

/// The HEADERS of a put. `authority` is that field in HPACK.
fn put_headers(stream: u32, authority: &[u8]) -> Vec<u8> {
    let rest = b"\x04\x14/etcdserverpb.KV/Put\x0f\x10\x10application/grpc";
    frame(1, 4, stream, &[b"\x83\x86", authority, rest].concat())
}

/// Completes a put, and returns whether its response has a message. The connection and the stream must stay open until then.
async fn finish_put(connection: &mut TcpStream, stream: u32, key: &str) -> bool {
    let put = PutRequest {
        key: key.to_owned().into(),
        ..PutRequest::default()
    };
    let data = frame(0, 1, stream, &message(&put.encode_to_vec()));
    connection.write_all(&data).await.unwrap();
    loop {
        let head = timeout(PATIENCE, connection.read_u32()).await.unwrap();
        let head = head.unwrap();
        let flags = connection.read_u8().await.unwrap();
        let is_ours = connection.read_u32().await.unwrap() == stream;
        let mut payload = vec![0; head as usize >> 8];
        connection.read_exact(&mut payload).await.unwrap();
        match head & 0xff {
            0 if is_ours => return true,
            1 if is_ours && flags & 1 != 0 => return false,
            3 if is_ours => panic!("{key}: RST_STREAM {payload:?}"),
            7 => panic!("GOAWAY {}", String::from_utf8_lossy(&payload)),
            _ => {}
        }
    }
}

#[tokio::test]
async fn a_burst_of_cancelled_calls_keeps_its_connection() {
    let cluster = start().await;
    let mut burst = [OPENING, &put_headers(1, b"")].concat();
    for stream in (3..10_000).step_by(2) {
        burst.extend(put_headers(stream, b""));
        burst.extend(frame(3, 0, stream, &[0, 0, 0, 8]));
    }
    let mut connection = stranger(cluster.nodes[0].api_port).await;
    connection.write_all(&burst).await.unwrap();
    assert!(finish_put(&mut connection, 1, "k").await);
}

#[tokio::test]
async fn the_authorities_of_older_clients_choose_their_group() {
    let cluster = start().await;
    let node = &cluster.nodes[0];
    let long = format!("#initially=[{}g2.localhost:1]", "[::1]:2379;".repeat(12));
    for (authority, group) in [
        ("http://127.0.0.1:2379", Some(1)),
        ("https://g2.localhost:2379/", Some(2)),
        ("http://[::1]:2379", Some(1)),
        ("dns:///g2.localhost:2379", Some(2)),
        ("#initially=[127.0.0.1:1;127.0.0.1:2]", Some(1)),
        ("#initially=[g2.localhost:2379]", Some(2)),
        ("#initially=[127.0.0.1:1;http://g2.localhost:2]", Some(2)),
        (&long, Some(2)),
        ("127.0.0.1:1,127.0.0.1:2", Some(1)),
        ("[::1]:1,[::1]:2,g2.localhost:3", Some(2)),
        ("127.0.0.1:1%2Cg2.localhost%3A2", Some(2)),
        ("/run/my etcd.sock", Some(1)),
        ("g1.localhost:1,g2.localhost:2", None),
        ("#initially=[g1.localhost:1;g2.localhost:2]", None),
        ("http://unknown.localhost:2379", None),
    ] {
        let mut coded = Vec::new();
        httlib_huffman::encode(authority.as_bytes(), &mut coded).unwrap();
        let mut literal = vec![0x41, 0x80 | u8::try_from(coded.len().min(127)).unwrap()];
        literal.extend(u8::try_from(coded.len()).unwrap().checked_sub(127));
        literal.extend(coded);
        let mut connection = stranger(node.api_port).await;
        connection.write_all(OPENING).await.unwrap();
        // The second call refers to the table entry of the first.
        for (stream, field) in [(1, &literal[..]), (3, b"\xbe"), (5, &literal)] {
            let key = format!("{stream} {authority}");
            let headers = put_headers(stream, field);
            connection.write_all(&headers).await.unwrap();
            let is_done = finish_put(&mut connection, stream, &key).await;
            assert_eq!(is_done, group.is_some(), "{key}");
            for id in 1..=2 {
                let keys = all(node.channel().await, id).await.unwrap();
                let is_there = keys.iter().any(|(stored, _)| *stored == key);
                assert_eq!(is_there, group == Some(id), "{key} in group {id}");
            }
        }
    }
}

#[tokio::test]
async fn every_kind_of_service_accepts_gzip() {
    let cluster = start().await;
    let channel = cluster.nodes[0].channel().await;
    let value: String = (0..100_000).map(|number| number.to_string()).collect();
    let put = PutRequest {
        key: "k".into(),
        value: value.clone().into(),
        ..PutRequest::default()
    };
    let mut keys = KvClient::new(channel.clone()).send_compressed(Gzip);
    keys.put(put).await.unwrap();
    assert!(all(channel.clone(), 1).await.unwrap() == [("k".to_owned(), value)]);

    let mut leases = LeaseClient::new(channel.clone()).send_compressed(Gzip);
    let grant = LeaseGrantRequest { ttl: 600, id: 7 };
    leases.lease_grant(grant).await.unwrap();
    let renewals = tokio_stream::iter([LeaseKeepAliveRequest { id: 7 }; 100]);
    let renewed = leases.lease_keep_alive(renewals).await;
    let mut renewed = renewed.unwrap().into_inner();
    for _ in 0..100 {
        assert!(renewed.message().await.unwrap().unwrap().ttl > 0);
    }

    let create = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest {
            key: "k".into(),
            ..WatchCreateRequest::default()
        })),
    };
    let mut watches = WatchClient::new(channel.clone()).send_compressed(Gzip);
    let events = watches.watch(tokio_stream::once(create)).await;
    let first = events.unwrap().into_inner().message().await;
    assert!(first.unwrap().unwrap().created);

    // The audit decodes this request too.
    let mut maintenance = MaintenanceClient::new(channel).send_compressed(Gzip);
    let to_itself = MoveLeaderRequest { target_id: 1 };
    maintenance.move_leader(to_itself).await.unwrap();
}

#[tokio::test]
async fn a_gzip_bomb_is_refused_at_the_size_limit() {
    let cluster = start().await;
    let node = &cluster.nodes[0];
    let mut member = GzEncoder::new(Vec::new(), Compression::default());
    member.write_all(&vec![0; 1 << 20]).unwrap();
    let gibibyte = member.finish().unwrap().repeat(1 << 10);
    let (mut client, before) = (Deaf::connect(node).await, node.peak_mib());
    let mut put = request("KV/Put");
    let gzip = "gzip".parse().unwrap();
    put.headers_mut().insert("grpc-encoding", gzip);
    let response = client.send(put, 1, &gibibyte).await.await.unwrap();
    let status = Status::from_header_map(response.headers()).unwrap();
    assert_eq!(status.code(), Code::ResourceExhausted, "{status}");
    assert!(status.message().contains("without compression"), "{status}");
    assert!(node.peak_mib() < before + 100, "{} MiB", node.peak_mib());
}
