//! The peer protocol against the bytes in `golden/`. A change of these bytes after a release needs a new protocol version.

use std::time::Duration;

use crate::support::messages::{decode, every_item, frame};
use crate::support::node::{End, arrived, end, local};
use crate::support::raw::{IDS, Place, rest};
use crate::support::{PATIENCE, Seen, described, file, id, install};
use multiraft_engine::traits::Transport;
use multiraft_engine::types::{GroupId, Term};
use multiraft_transport::Config;
use multiraft_transport::credentials::Credentials;
use multiraft_transport::handshake::connect_for_messages;
use multiraft_transport::link::Common;
use multiraft_transport::snapshot::{Frame, Offer, Refusal, wire};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const FILES: [&str; 3] = [
    include_str!("golden/handshake.txt"),
    include_str!("golden/messages.txt"),
    include_str!("golden/snapshots.txt"),
];

fn find(name: &str) -> Option<Vec<u8>> {
    let mut lines = FILES.iter().flat_map(|file| file.lines());
    let hex = lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))?;
    let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
    Some((0..hex.len()).step_by(2).map(byte).collect())
}

fn golden(name: &str) -> Vec<u8> {
    find(name).expect(name)
}

/// Compares; the failure shows the lines to add for new samples.
fn assert_golden(samples: impl IntoIterator<Item = (String, Vec<u8>)>) {
    let differing = samples
        .into_iter()
        .filter(|(name, bytes)| find(name).as_ref() != Some(bytes));
    let lines: Vec<String> = differing
        .map(|(name, bytes)| format!("{name} {:x}", bytes::Bytes::from(bytes)))
        .collect();
    assert!(lines.is_empty(), "new or changed:\n{}", lines.join("\n"));
}

/// The variant's name and the sample's number.
fn name(number: usize, sample: &impl std::fmt::Debug) -> String {
    let text = format!("{sample:?}");
    format!("{}-{number}", text.split(['(', ' ']).next().unwrap())
}

#[test]
fn each_message_keeps_its_bytes() {
    let mut samples = vec![
        ("ping".to_owned(), Vec::new()),
        ("all".to_owned(), every_item()),
    ];
    let items = every_item().into_iter().enumerate();
    samples.extend(items.map(|(number, item)| (name(number, &item.message), vec![item])));
    assert_golden(
        samples
            .iter()
            .map(|(name, items)| (name.clone(), frame(items))),
    );
    for (name, items) in samples {
        assert_eq!(decode(&golden(&name)).unwrap(), items, "{name}");
    }
}

#[test]
fn each_snapshot_frame_keeps_its_bytes() {
    let offer = Offer {
        group: GroupId(1),
        term: Term(3),
        snapshot: described(7),
        bytes: 20,
        checksum: crc32fast::hash(&file(20)),
    };
    let frames = [
        Frame::Offer(offer),
        Frame::Resume { offset: 0 },
        Frame::Chunk {
            offset: 0,
            bytes: file(20).into(),
        },
        Frame::Ack { offset: 20 },
        Frame::Done,
        Frame::Alive,
        Frame::Refuse(Refusal::Busy),
        Frame::Refuse(Refusal::NoRoom),
        Frame::Refuse(Refusal::Damaged),
        Frame::Refuse(Refusal::Failed),
    ];
    let samples = frames
        .iter()
        .enumerate()
        .map(|(number, frame)| (name(number, frame), frame));
    assert_golden(
        samples
            .clone()
            .map(|(name, frame)| (name, wire::encode(frame).to_vec())),
    );
    for (name, frame) in samples {
        assert_eq!(&wire::decode(golden(&name).into()).unwrap(), frame);
    }
}

/// A real node that sends pings only where the protocol demands them.
async fn node(node: u32, introduce_after: Duration) -> End {
    end(node, |config| {
        config.advertise = Some(local(1));
        config.client_address = Some(local(2));
        config.ping_period = 10 * PATIENCE;
        config.silence_timeout = 30 * PATIENCE;
        config.introduce_after = introduce_after;
    })
    .await
}

async fn say(stream: &mut TcpStream, name: &str) {
    stream.write_all(&golden(name)).await.unwrap();
}

async fn hear(stream: &mut TcpStream, name: &str) {
    let mut bytes = vec![0; golden(name).len()];
    let read = tokio::time::timeout(PATIENCE, stream.read_exact(&mut bytes)).await;
    read.expect(name).expect(name);
    assert_eq!(bytes, golden(name), "{name}");
}

/// Plays the handshake of node `played` up to the ids; the real node is the other one of nodes 1 and 2.
async fn greet(stream: &mut TcpStream, kind: &str, played: u32) {
    say(stream, &format!("{kind}-{played}")).await;
    hear(stream, &format!("{kind}-{}", 3 - played)).await;
    stream.write_all(&IDS).await.unwrap();
    assert_ne!(stream.read_u64_le().await.unwrap(), 0, "its process");
    assert_eq!(stream.read_u64_le().await.unwrap(), 0, "no directory");
}

async fn delivers_messages(stream: &mut TcpStream, node: &End) {
    say(stream, "all").await;
    loop {
        if let Seen::Messages(envelopes) = node.next() {
            let items: Vec<_> = envelopes.into_iter().map(Into::into).collect();
            return assert_eq!(frame(&items), golden("all"));
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_accepts_each_kind_of_connection() {
    let (one, two) = (node(1, PATIENCE).await, node(2, PATIENCE).await);
    let call = async |node: &End, kind, played| {
        let mut stream = TcpStream::connect(node.transport.local_addr())
            .await
            .unwrap();
        greet(&mut stream, kind, played).await;
        stream
    };
    let mut stream = call(&two, "messages", 1).await;
    say(&mut stream, "peer-address").await;
    say(&mut stream, "client-address").await;
    hear(&mut stream, "client-address").await;
    delivers_messages(&mut stream, &two).await;

    let mut stream = call(&one, "snapshots", 2).await;
    say(&mut stream, "Offer-0").await;
    hear(&mut stream, "Resume-1").await;
    say(&mut stream, "Chunk-2").await;
    hear(&mut stream, "Ack-3").await;
    hear(&mut stream, "Done-4").await;
    assert_eq!(one.wait_received(), arrived(1, 2, 1));

    let mut stream = call(&one, "introduction", 2).await;
    say(&mut stream, "peer-address").await;
    assert_eq!(rest(stream).await, []);
    assert!(
        matches!(one.next(), Seen::Connection(node, ..) if node == id(2)),
        "it dials"
    );

    let mut inquiries = two.transport.inquiries();
    let mut stream = call(&two, "inquiry", 1).await;
    say(&mut stream, "inquiry-message").await;
    let inquiry = inquiries.recv().await.unwrap();
    assert_eq!(inquiry.question, b"who");
    inquiry.answer.send(inquiry.question).unwrap();
    hear(&mut stream, "inquiry-message").await;

    let mut tunnels = two.transport.tunnels();
    let mut stream = call(&two, "tunnel", 1).await;
    hear(&mut stream, "tunnel-accepted").await;
    stream.write_u8(7).await.unwrap();
    let mut tunnel = tunnels.recv().await.unwrap();
    assert_eq!(tunnel.stream.read_u8().await.unwrap(), 7);

    let mut stream = call(&two, "discovery", 1).await;
    say(&mut stream, "peer-address").await;
    hear(&mut stream, "discovery-response").await;

    // A node that is not enrolled keeps no standby.
    hear(&mut call(&two, "standby", 1).await, "standby-declined").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_dials_each_kind_of_connection() {
    let called = async |node: &End, kind, played| {
        let place = Place::new().await;
        node.transport.set_peer(id(played), vec![local(place.port)]);
        if kind == "snapshots" {
            node.store.put(1, 7, file(20));
            node.transport.send_snapshot(install(1, 2, 1, 7));
        }
        let call = tokio::time::timeout(PATIENCE, place.listener.accept()).await;
        let (mut stream, _) = call.unwrap().unwrap();
        greet(&mut stream, kind, played).await;
        stream
    };
    let one = node(1, PATIENCE).await;
    let mut stream = called(&one, "messages", 2).await;
    hear(&mut stream, "peer-address").await;
    hear(&mut stream, "client-address").await;
    say(&mut stream, "client-address").await;
    delivers_messages(&mut stream, &one).await;
    one.transport.shut_down();

    let two = node(2, PATIENCE).await;
    let mut stream = called(&two, "snapshots", 1).await;
    hear(&mut stream, "Offer-0").await;
    say(&mut stream, "Resume-1").await;
    hear(&mut stream, "Chunk-2").await;
    two.transport.shut_down();

    let two = node(2, Duration::ZERO).await;
    hear(&mut called(&two, "introduction", 1).await, "peer-address").await;
    two.transport.shut_down();
}

/// The hello's layout is the same in all versions, so a recorded hello of any version names its sender.
#[tokio::test]
async fn a_recorded_hello_of_protocol_2_is_refused_with_both_versions() {
    let place = Place::new().await;
    let address = local(place.port);
    let common = Common::new(Config::new(1, id(1), 71), Credentials::None, local(1));
    let other = async { say(&mut place.called().await.0, "protocol-2").await };
    let (result, ()) = tokio::join!(connect_for_messages(&common, id(2), &address), other);
    assert_eq!(
        result.err().unwrap().to_string(),
        "the peer speaks protocol 2, this node 3: stop all nodes, upgrade them, and start them"
    );
}
