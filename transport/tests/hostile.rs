//! Ends that break the rules: none of them is believed, none of them costs more than itself.

use std::net::SocketAddr;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use crate::support::messages::{decode, every_item, frame};
use crate::support::raw::{Hello, MESSAGES, SNAPSHOTS, greet, greeting, rest};
use crate::support::store::MemoryStore;
use crate::support::{Observer, PATIENCE, Seen, id};
use bytes::{BufMut, Bytes, BytesMut};
use multiraft_engine::raft::message::{Envelope, Message};
use multiraft_engine::traits::{ConnectionKind, ConnectionState, PeerAddress, Transport};
use multiraft_engine::types::{GroupId, Term};
use multiraft_transport::handshake::VERSION;
use multiraft_transport::{Config, TcpTransport};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::runtime::Handle;

struct End {
    transport: Arc<TcpTransport>,
    seen: mpsc::Receiver<Seen>,
}

/// Node 5 of cluster 1, whose timeouts never fire unless a test shortens them.
async fn five(change: impl FnOnce(&mut Config)) -> End {
    let mut config = Config {
        handshake_timeout: 10 * PATIENCE,
        ping_period: Duration::from_millis(50),
        silence_timeout: 10 * PATIENCE,
        ..Config::new(1, id(5), 1)
    };
    change(&mut config);
    let transport = TcpTransport::bind(config, MemoryStore::default().shared(), Handle::current())
        .await
        .unwrap();
    let (sender, seen) = mpsc::channel();
    transport.set_observer(Arc::new(Observer(sender)));
    End { transport, seen }
}

impl End {
    async fn call(&self) -> TcpStream {
        let address = self.transport.local_addr();
        TcpStream::connect(address).await.unwrap()
    }

    fn next(&self) -> Seen {
        self.seen.recv_timeout(PATIENCE).expect("seen in time")
    }

    fn next_is(&self, node: u32, state: ConnectionState) {
        assert_eq!(
            self.next(),
            Seen::Connection(id(node), ConnectionKind::Messages, state)
        );
    }

    /// What is seen of the connection of a node that says the right hello.
    async fn met(&self, node: u32) -> TcpStream {
        let mut stream = self.call().await;
        greet(&mut stream, node, 5).await.unwrap();
        let up = Seen::Connection(
            id(node),
            ConnectionKind::Messages,
            ConnectionState::Established,
        );
        let closed = Seen::Connection(id(node), ConnectionKind::Messages, ConnectionState::Closed);
        let first = self.next();
        // The connection whose place this one takes, if there was one, is closed first.
        let seen = if first == closed {
            assert_eq!(self.next(), Seen::Down(id(node)), "it may have restarted");
            self.next()
        } else {
            first
        };
        assert_eq!(seen, up);
        stream
    }

    async fn refuses_each(&self, hellos: impl IntoIterator<Item = (&str, Vec<u8>)>) {
        for (count, (what, bytes)) in (1..).zip(hellos) {
            let mut stream = self.call().await;
            stream.write_all(&bytes).await.unwrap();
            self.wait_refused(count).await;
            let mut rest = Vec::new();
            let ended = tokio::time::timeout(PATIENCE, stream.read_to_end(&mut rest)).await;
            assert!(ended.is_ok(), "{what}: still connected");
        }
    }

    async fn wait_refused(&self, count: u64) {
        let began = Instant::now();
        while self.transport.metrics().refused.get() < count {
            assert!(began.elapsed() < PATIENCE, "not refused");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}

fn hello(version: u16, cluster: u64, from: u32, to: u32, kind: u32) -> Vec<u8> {
    Hello { from, to, kind }.encode_as(version, cluster)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_hello_is_refused_and_the_next_good_one_is_served() {
    let five = five(|_| {}).await;
    let mut torn = hello(VERSION, 1, 2, 5, MESSAGES);
    torn[9] ^= 1;
    let mut lifeless = hello(VERSION, 1, 2, 5, MESSAGES)[..36].to_vec();
    lifeless[24..32].fill(0);
    lifeless.put_u32_le(crc32fast::hash(&lifeless));
    let wrong = [
        ("incarnation 0", lifeless),
        ("another version", hello(VERSION + 1, 1, 2, 5, MESSAGES)),
        ("another cluster", hello(VERSION, 9, 2, 5, MESSAGES)),
        ("meant for another node", hello(VERSION, 1, 2, 6, MESSAGES)),
        ("no node id", hello(VERSION, 1, 0, 5, MESSAGES)),
        ("our own id", hello(VERSION, 1, 5, 5, MESSAGES)),
        (
            "an id that should be dialled",
            hello(VERSION, 1, 6, 5, MESSAGES),
        ),
        (
            "a kind of connection that is none",
            hello(VERSION, 1, 2, 5, 8),
        ),
        (
            "our own id, with snapshots",
            hello(VERSION, 1, 5, 5, SNAPSHOTS),
        ),
        ("a changed byte", torn),
    ];
    five.refuses_each(wrong).await;
    five.met(2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unfinished_hello_is_given_up_and_a_good_one_is_served() {
    let five = five(|config| config.handshake_timeout = Duration::from_millis(300)).await;
    let unfinished = [
        (
            "another protocol",
            b"GET / HTTP/1.1\r\nHost: multiraft\r\n\r\n".to_vec(),
        ),
        ("nothing at all", vec![]),
        (
            "half a hello",
            hello(VERSION, 1, 2, 5, MESSAGES)[..20].to_vec(),
        ),
    ];
    five.refuses_each(unfinished).await;
    // A stalled machine makes a good hello late too.
    let served = async {
        loop {
            let mut stream = five.call().await;
            if greet(&mut stream, 2, 5).await.is_ok() {
                return stream;
            }
        }
    };
    let _open = tokio::time::timeout(PATIENCE, served).await.unwrap();
    five.next_is(2, ConnectionState::Established);
}

/// A connection from this address of the machine that says nothing.
async fn silent(from: [u8; 4], to: SocketAddr) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind((from, 0).into()).unwrap();
    socket.connect(to).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stranger_with_many_silent_connections_keeps_no_peer_out() {
    let five = five(|config| {
        config.pending_handshakes = 8;
    })
    .await;
    let address = five.transport.local_addr();
    let mut held = Vec::new();
    for (peer, stranger) in [(2, [127, 0, 0, 2]), (3, [127, 0, 0, 1])] {
        for _ in 0..100 {
            held.push(silent(stranger, address).await);
        }
        let met = tokio::time::timeout(PATIENCE, five.met(peer)).await;
        held.push(met.expect("met at once"));
    }
    // All others have lost their places, and nobody holds them for ever.
    five.wait_refused(200 - 8).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_that_falls_silent_is_given_up_and_reported() {
    let five = five(|config| config.silence_timeout = Duration::from_millis(400)).await;
    let _held_open = five.met(2).await;
    five.next_is(2, ConnectionState::Broken);
    assert_eq!(five.next(), Seen::Down(id(2)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bytes_that_are_no_frame_end_the_connection_and_wake_the_groups() {
    let five = five(|_| {}).await;
    let mut oversized = BytesMut::new();
    for word in [u32::MAX, u32::MAX, 0, 1] {
        oversized.put_u32_le(word);
    }
    for bytes in [&oversized[..], &[0xA5; 64][..]] {
        let mut stream = five.met(2).await;
        stream.write_all(bytes).await.unwrap();
        five.next_is(2, ConnectionState::Broken);
        assert_eq!(five.next(), Seen::Down(id(2)));
    }
    five.met(2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_newer_of_two_connections_of_a_node_stays() {
    let five = five(|_| {}).await;
    let older = five.met(2).await;
    let mut newer = five.met(2).await;
    rest(older).await;
    newer.read_exact(&mut [0; 16]).await.expect("a ping");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_that_does_not_read_fills_a_bounded_queue() {
    let limit = 1 << 20;
    let five = five(|config| {
        config.queue_bytes = limit;
    })
    .await;
    let _deaf = five.met(2).await;
    let payload = Bytes::from(vec![7; 64 << 10]);
    let message = |first_request| Envelope {
        group: GroupId(1),
        from: id(5),
        to: id(2),
        term: Term(1),
        incarnation: 0,
        message: Message::Propose {
            first_request,
            payloads: vec![payload.clone()],
        },
    };
    let metrics = five.transport.metrics().clone();
    let label = multiraft_transport::metrics::PeerLabel { peer: 2 };
    let began = Instant::now();
    let mut request = 0;
    while metrics.dropped.get_or_create(&label).get() < 100 {
        assert!(began.elapsed() < PATIENCE, "nothing is dropped");
        five.transport.send(vec![message(request)]);
        request += 1;
        let queued = metrics.queue_bytes.get_or_create(&label).get();
        assert!(
            usize::try_from(queued).unwrap() <= limit,
            "{queued} bytes wait"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failing_connections_are_tried_ever_less_often() {
    let five = five(|config| {
        config.backoff_min = Duration::from_millis(200);
        config.backoff_max = Duration::from_secs(60);
    })
    .await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let host = "127.0.0.1".to_owned();
    five.transport
        .set_peer(id(6), vec![PeerAddress { host, port }]);
    drop(
        tokio::time::timeout(PATIENCE, listener.accept())
            .await
            .unwrap(),
    );
    let mut calls = 1;
    let calling = async {
        loop {
            drop(listener.accept().await.unwrap());
            calls += 1;
        }
    };
    // Pauses of at least 100, 200, 400 and 800 ms: a slow machine can only make it fewer calls.
    let _elapsed = tokio::time::timeout(Duration::from_millis(1400), calling).await;
    assert!(calls <= 4, "{calls} calls");
    five.next_is(6, ConnectionState::Failed);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ten_thousand_connections_from_many_addresses_do_not_displace_a_known_peer() {
    let five = five(|config| {
        config.pending_handshakes = 8;
    })
    .await;
    let _known = five.met(2).await;
    let mut slow = five.call().await;
    let mut held = Vec::new();
    for round in 1..=100 {
        let previous = std::mem::take(&mut held);
        for host in 1..=100 {
            held.push(silent([127, 1, round, host], five.transport.local_addr()).await);
        }
        five.wait_refused(100 * u64::from(round) - 7).await;
        drop(previous);
    }
    greet(&mut slow, 2, 5).await.expect("it has kept its place");
}

/// The header of a frame with this many bytes of blocks.
fn announce(block_bytes: u32) -> Vec<u8> {
    [12, block_bytes, 0, 1].map(u32::to_le_bytes).concat()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frame_that_trickles_in_is_given_up() {
    let five = five(|config| config.silence_timeout = Duration::from_millis(150)).await;
    let mut stream = five.met(2).await;
    let trickle = async {
        let mut bytes = announce(1 << 20);
        while stream.write_all(&bytes).await.is_ok() {
            bytes = vec![0];
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(PATIENCE, trickle)
        .await
        .expect("closed");
    five.next_is(2, ConnectionState::Broken);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unfinished_frames_of_all_peers_share_one_budget() {
    let five = five(|config| {
        config.receive_bytes = 80 << 20;
    })
    .await;
    let mut greedy = [five.met(1).await, five.met(2).await];
    let mut healthy = five.met(3).await;
    let part = vec![0; 45 << 20];
    for stream in &mut greedy {
        stream.write_all(&announce(70 << 20)).await.unwrap();
        drop(stream.write_all(&part).await); // one of them is cut off
    }
    assert!(
        matches!(five.next(), Seen::Connection(node, _, ConnectionState::Broken) if node < id(3))
    );
    healthy.write_all(&frame(&every_item())).await.unwrap();
    while !matches!(five.next(), Seen::Messages(_)) {}
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forged_frame_with_a_good_checksum_delivers_nothing() {
    let five = five(|_| {}).await;
    // Before any hello, a frame is no proof of anything.
    let mut stranger = five.call().await;
    stranger.write_all(&frame(&every_item())).await.unwrap();
    five.wait_refused(1).await;
    let mut forged = frame(&every_item()[..1]);
    forged[16..20].fill(0xFF); // four billion heartbeats
    let crc = crc32fast::hash(&[&forged[..8], &forged[16..]].concat());
    forged[8..12].copy_from_slice(&crc.to_le_bytes());
    assert!(
        decode(&forged)
            .unwrap_err()
            .to_string()
            .contains("a count beyond")
    );
    let mut peer = five.met(2).await;
    peer.write_all(&forged).await.unwrap();
    five.next_is(2, ConnectionState::Broken);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_so_many_peers_connect_that_no_group_names() {
    let five = five(|config| {
        config.introduce_after = 10 * PATIENCE;
        config.unnamed_peers = 2;
    })
    .await;
    let _held = [five.met(1).await, five.met(2).await];
    let mut third = five.call().await;
    third.write_all(&greeting(3, 5)).await.unwrap();
    five.wait_refused(1).await;
    five.transport
        .set_peer(id(3), vec![crate::support::node::local(1)]);
    five.met(3).await;
}
