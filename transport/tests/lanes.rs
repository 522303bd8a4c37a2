//! What leaves first, and what never leaves: queues and frames towards one peer.

use crate::support::messages::frame;
use crate::support::node::{End, end, local};
use crate::support::raw::greet;
use crate::support::{PATIENCE, Seen, id};
use bytes::Bytes;
use multiraft_engine::raft::message::{Envelope, Message};
use multiraft_engine::traits::{ConnectionKind, ConnectionState, Transport};
use multiraft_engine::types::{GroupId, Index, Term};
use multiraft_transport::frame::{HEADER_BYTES, decode_body, decode_header};
use multiraft_transport::metrics::label;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const VALUE_BYTES: usize = 1_000_000;

fn envelope(from: u32, to: u32, group: u32, message: Message) -> Envelope {
    Envelope {
        group: GroupId(group),
        from: id(from),
        to: id(to),
        term: Term(0),
        incarnation: 0,
        message,
    }
}

/// Forwarded proposals of so many large values, by one message.
fn propose(from: u32, to: u32, first_request: u64, values: usize) -> Envelope {
    let payloads = vec![Bytes::from(vec![7; VALUE_BYTES]); values];
    let message = Message::Propose {
        first_request,
        payloads,
    };
    envelope(from, to, 1, message)
}

fn heartbeat(from: u32, to: u32) -> Envelope {
    let (commit, read_round) = (Index(1), 0);
    envelope(from, to, 2, Message::Heartbeat { commit, read_round })
}

fn is_heartbeat(message: &Message) -> bool {
    matches!(message, Message::Heartbeat { .. })
}

/// Reads frames and fragments up to the frame with a heartbeat, and returns the bytes before it.
async fn read_to_heartbeat(stream: &mut TcpStream) -> usize {
    let mut before = 0;
    loop {
        let (is_fragment, bytes) = read_piece(stream).await;
        if !is_fragment && messages_of(&bytes).iter().any(is_heartbeat) {
            return before;
        }
        before += bytes.len();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_heartbeat_does_not_wait_behind_a_queue_of_data() {
    let five = end(5, |config| config.silence_timeout = PATIENCE).await;
    let mut slow = connect(&five).await;
    let data = (0..60).map(|request| propose(5, 1, request, 1));
    five.transport.send(data.collect());
    five.transport.send(vec![heartbeat(5, 1)]);
    // What the kernel holds is before it, and a frame: far less than the 60 MB that waited.
    let reading = read_to_heartbeat(&mut slow);
    let before = tokio::time::timeout(PATIENCE, reading).await.unwrap();
    assert!(before < 30 * VALUE_BYTES, "{before} bytes came first");
}

/// Counts forwarded values until all came; nothing else may be seen.
fn wait_values(end: &End, count: usize) {
    let mut arrived = 0;
    while arrived < count {
        let Seen::Messages(envelopes) = end.next() else {
            panic!("the connection did not hold");
        };
        for envelope in envelopes {
            let Message::Propose { payloads, .. } = envelope.message else {
                panic!("not a proposal");
            };
            arrived += payloads.len();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_proposals_of_many_clients_do_not_break_the_connection() {
    let (one, two) = (end(1, |_| {}).await, end(2, |_| {}).await);
    one.transport.set_peer(id(2), vec![local(two.port())]);
    for (end, peer) in [(&one, 2), (&two, 1)] {
        let (kind, state) = (ConnectionKind::Messages, ConnectionState::Established);
        assert_eq!(end.next(), Seen::Connection(id(peer), kind, state));
    }
    // 64 clients at once, in messages of one value and of a few.
    let alone = (0..32).map(|request| propose(2, 1, request, 1));
    let merged = (0..8).map(|at| propose(2, 1, 32 + 4 * at, 4));
    two.transport.send(alone.chain(merged).collect());
    wait_values(&one, 64);
    // No frame can carry this one: it is dropped and counted, and the next ones pass.
    two.transport.send(vec![propose(2, 1, 64, 10)]);
    two.transport.send(vec![propose(2, 1, 74, 1)]);
    wait_values(&one, 1);
    let oversized = &two.transport.metrics().oversized;
    assert_eq!(oversized.get_or_create(&label(id(1))).get(), 1);
}

/// Connects as node 1.
async fn connect(five: &End) -> TcpStream {
    let mut stream = TcpStream::connect(five.transport.local_addr())
        .await
        .unwrap();
    greet(&mut stream, 1, 5).await.unwrap();
    assert!(matches!(five.next(), Seen::Connection(..)));
    stream
}

/// Reads a frame or a fragment. Returns whether it is a fragment, and its bytes; those of a frame include its header.
async fn read_piece(stream: &mut TcpStream) -> (bool, Vec<u8>) {
    let mut header = [0; HEADER_BYTES];
    stream.read_exact(&mut header).await.unwrap();
    let field = |at: usize| u32::from_le_bytes(header[at..at + 4].try_into().unwrap()) as usize;
    let mut body = vec![0; field(0) + field(4)];
    stream.read_exact(&mut body).await.unwrap();
    let is_fragment = field(12) == 2;
    let header = if is_fragment { &[][..] } else { &header };
    (is_fragment, [header, &body].concat())
}

fn messages_of(frame: &[u8]) -> Vec<Message> {
    let (header, body) = frame.split_first_chunk().unwrap();
    let items = decode_body(decode_header(header).unwrap(), Bytes::copy_from_slice(body));
    items.unwrap().into_iter().map(|it| it.message).collect()
}

fn fragment(bytes: &[u8]) -> Vec<u8> {
    let length = (bytes.len() as u64).to_le_bytes();
    let (crc, marker) = (crc32fast::hash(&length), 2_u32);
    [
        &length[..],
        &crc.to_le_bytes(),
        &marker.to_le_bytes(),
        bytes,
    ]
    .concat()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_heartbeat_overtakes_the_rest_of_one_long_frame() {
    let five = end(5, |config| config.silence_timeout = PATIENCE).await;
    let mut slow = connect(&five).await;
    let long = propose(5, 1, 0, 7);
    five.transport.send(vec![long.clone()]);
    let (mut frame, mut is_overtaken): (Vec<u8>, _) = (Vec::new(), false);
    while frame.len() < 7 * VALUE_BYTES || decode_whole_length(&frame) > frame.len() {
        let (is_fragment, bytes) = read_piece(&mut slow).await;
        if !is_fragment {
            is_overtaken |= messages_of(&bytes).iter().any(is_heartbeat);
            continue;
        }
        if frame.is_empty() {
            five.transport.send(vec![heartbeat(5, 1)]);
        }
        frame.extend(bytes);
    }
    assert!(is_overtaken);
    assert_eq!(messages_of(&frame), [long.message]);
}

fn decode_whole_length(frame: &[u8]) -> usize {
    let header = decode_header(frame.first_chunk().unwrap()).unwrap();
    HEADER_BYTES + header.meta_bytes + header.block_bytes
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fragments_count_as_life_and_frames_between_them_arrive_first() {
    let five = end(5, |config| config.silence_timeout = PATIENCE).await;
    let mut one = connect(&five).await;
    let (long, short) = (propose(1, 5, 0, 1), heartbeat(1, 5));
    let two_frames = frame(&[long.clone().into()]).repeat(2);
    let (first, rest) = two_frames.split_at(5);
    let pulses = five.transport.pulses();
    one.write_all(&fragment(first)).await.unwrap();
    let has_pulsed = async {
        while five.transport.pulses() == pulses {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(PATIENCE, has_pulsed).await.unwrap();
    one.write_all(&frame(&[short.clone().into()]))
        .await
        .unwrap();
    for part in rest.chunks(300_000) {
        one.write_all(&fragment(part)).await.unwrap();
    }
    for want in [&short, &long, &long] {
        let Seen::Messages(envelopes) = five.next() else {
            panic!("the connection did not hold");
        };
        assert!(envelopes.iter().map(|it| &it.message).eq([&want.message]));
    }
}
