//! The first bytes of a connection between nodes, which anybody can send who reaches the port.
//!
//! ```text
//! input: u8 flags | piece piece …        piece: u8 length | u8 odd: its checksum follows it | bytes
//! ```
//! The checksums are computed here: an attacker does that too, and a fuzzer hardly finds them.

use std::num::NonZeroU64;
use std::sync::LazyLock;

use multiraft_engine::enrolment::Roster;
use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::NodeId;
use multiraft_transport::credentials::Credentials;
use multiraft_transport::handshake::{self, HELLO_BYTES, Peer, Purpose, VERSION};
use multiraft_transport::link::Common;
use multiraft_transport::{Config, Secret};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};

const CLUSTER: u64 = 1;
const OWN: u32 = 3;
/// The node has a connection with the process [`PROCESS`] of this peer.
const CONNECTED: u32 = 1;
const REFUSED: u32 = 2;
const DIALLED: u32 = 4;
const PROCESS: u64 = 9;
/// A flag: the node dials, and the input is the answer.
const DIALS: u8 = 1;
/// A flag: the node has a secret, which no input can know.
const HAS_SECRET: u8 = 2;
/// A flag: the node is enrolled in [`DIRECTORY`]. Its roster lists [`CONNECTED`] with [`INCARNATION`].
const IS_ENROLLED: u8 = 4;
const DIRECTORY: u64 = 11;
const INCARNATION: u64 = 77;
// The kinds of connection.
const MESSAGES: u32 = 1;
const SNAPSHOTS: u32 = 2;
const INTRODUCTION: u32 = 3;
const INQUIRY: u32 = 4;
const TUNNEL: u32 = 5;
const DISCOVERY: u32 = 6;
const STANDBY: u32 = 7;
/// A socket takes so many bytes without a reader.
const MOST_BYTES: usize = 4096;

/// A handshake ends, and lets in only a peer that the rules allow, as the node that its hello names.
pub fn handshake(data: &[u8]) {
    static PORT: LazyLock<(Runtime, TcpListener)> = LazyLock::new(|| {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        (runtime, listener)
    });
    if let Some((&flags, pieces)) = data.split_first() {
        PORT.0.block_on(is_let_in(&PORT.1, flags, &join(pieces)));
    }
}

/// Honest peers of each kind, at a node without a secret, at one with a secret, and at an enrolled one.
pub fn handshake_seeds() -> Vec<Vec<u8>> {
    let piece = |bytes: &[u8], is_sealed: bool| {
        let head = [u8::try_from(bytes.len()).unwrap(), is_sealed.into()];
        [&head, bytes].concat()
    };
    let address = piece(b"\x4d\x1d\x09\x00localhost", true);
    let seed = |(flags, from, kind): (u8, u32, u32)| {
        let hello = [
            &b"MRFT"[..],
            &VERSION.to_le_bytes(),
            &[0; 2],
            &CLUSTER.to_le_bytes(),
            &from.to_le_bytes(),
            &OWN.to_le_bytes(),
            &INCARNATION.to_le_bytes(),
            &kind.to_le_bytes(),
        ];
        let process = piece(&PROCESS.to_le_bytes(), false);
        let directory = piece(&DIRECTORY.to_le_bytes(), false);
        let hello = piece(&hello.concat(), true);
        [
            &[flags][..],
            &hello,
            &process,
            &directory,
            &address.repeat(4),
        ]
        .concat()
    };
    let peers = [
        (0, CONNECTED, MESSAGES),
        (0, DIALLED, SNAPSHOTS),
        (0, DIALLED, INTRODUCTION),
        (0, DIALLED, INQUIRY),
        (0, DIALLED, TUNNEL),
        (0, DIALLED, DISCOVERY),
        (0, DIALLED, STANDBY),
        (DIALS, DIALLED, MESSAGES),
        (IS_ENROLLED, CONNECTED, MESSAGES),
        (IS_ENROLLED, DIALLED, SNAPSHOTS),
        (IS_ENROLLED, DIALLED, INQUIRY),
        (IS_ENROLLED | DIALS, DIALLED, MESSAGES),
        (HAS_SECRET, CONNECTED, MESSAGES | 1 << 31),
        (HAS_SECRET | DIALS, DIALLED, MESSAGES | 1 << 31),
    ];
    peers.map(seed).into()
}

/// The bytes on the wire.
fn join(mut pieces: &[u8]) -> Vec<u8> {
    let mut said = Vec::new();
    while let Some((&[length, seal], rest)) = pieces.split_first_chunk() {
        let piece;
        (piece, pieces) = rest.split_at(rest.len().min(length.into()));
        said.extend(piece);
        if seal % 2 == 1 {
            said.extend(crc32fast::hash(piece).to_le_bytes());
        }
    }
    said.truncate(MOST_BYTES);
    said
}

async fn is_let_in(listener: &TcpListener, flags: u8, said: &[u8]) -> bool {
    let address = PeerAddress {
        host: "127.0.0.1".to_owned(),
        port: listener.local_addr().unwrap().port(),
    };
    let common = node(flags, address.clone());
    let met = if flags & DIALS == 0 {
        let dialled = TcpStream::connect(listener.local_addr().unwrap()).await;
        let _open = say(dialled.unwrap(), said).await;
        accept(listener, &common).await
    } else {
        let dialled = NodeId::new(DIALLED).unwrap();
        let answer = async { say(listener.accept().await.unwrap().0, said).await };
        let dial = handshake::connect_for_messages(&common, dialled, &address);
        let (met, _open) = tokio::join!(dial, answer);
        met.ok().map(|(_, peer)| (dialled, peer))
    };
    let Some((node, peer)) = met else {
        return false;
    };
    assert_eq!(flags & HAS_SECRET, 0, "a peer is in without the secret");
    check_peer(said, node, &peer);
    if flags & IS_ENROLLED != 0 && [MESSAGES, SNAPSHOTS, INTRODUCTION].contains(&kind(said)) {
        check_enrolment(said, node, &peer);
    }
    true
}

fn node(flags: u8, own: PeerAddress) -> Common {
    let config = Config {
        refused_nodes: vec![NodeId::new(REFUSED).unwrap()],
        ..Config::new(CLUSTER, NodeId::new(OWN).unwrap(), 5)
    };
    let credentials = if flags & HAS_SECRET == 0 {
        Credentials::None
    } else {
        Credentials::Secret(Secret::new(&[7; 32]).unwrap())
    };
    let common = Common::new(config, credentials, own);
    if flags & IS_ENROLLED != 0 {
        let listed = [(NodeId::new(CONNECTED).unwrap(), INCARNATION)];
        let roster = Roster::new(NonZeroU64::new(DIRECTORY).unwrap(), listed.into());
        common.admission.set_roster(roster);
    }
    common
}

/// The peer says all at once and then falls silent. Its connection is reset in the end: a closed one would keep its port for a minute.
async fn say(mut stream: TcpStream, said: &[u8]) -> TcpStream {
    stream.set_zero_linger().unwrap();
    stream.write_all(said).await.unwrap();
    stream.shutdown().await.unwrap();
    stream
}

async fn accept(listener: &TcpListener, common: &Common) -> Option<(NodeId, Peer)> {
    let (stream, _) = listener.accept().await.unwrap();
    stream.set_zero_linger().unwrap();
    let connected = |node: NodeId| NonZeroU64::new(PROCESS).filter(|_| node.get() == CONNECTED);
    let (_, accepted) = handshake::accept(stream, common, connected).await.ok()?;
    let node = accepted.node.get();
    match &accepted.purpose {
        Purpose::Messages(address) => {
            assert!(node < OWN, "the higher id has dialled");
            check_address(address);
        }
        Purpose::Introduction(address) => {
            assert!(node > OWN, "the lower id has introduced itself");
            check_address(address);
        }
        Purpose::Discovery(address) => check_address(address),
        Purpose::Snapshots | Purpose::Inquiry | Purpose::Tunnel | Purpose::Standby => {}
    }
    Some((accepted.node, accepted.peer))
}

fn check_peer(said: &[u8], node: NodeId, peer: &Peer) {
    let (hello, checksum) = said[..HELLO_BYTES].split_at(HELLO_BYTES - 4);
    assert_eq!(checksum, crc32fast::hash(hello).to_le_bytes());
    let is_for_anybody = [INQUIRY, DISCOVERY].contains(&kind(said)) && hello[20..24] == [0; 4];
    let to = if is_for_anybody { 0 } else { OWN };
    let expected = [
        &b"MRFT"[..],
        &VERSION.to_le_bytes(),
        &hello[6..8], // unused
        &CLUSTER.to_le_bytes(),
        &node.get().to_le_bytes(),
        &to.to_le_bytes(),
        &peer.incarnation.to_le_bytes(),
    ];
    assert!(hello.starts_with(&expected.concat()), "{node}: {peer:?}");
    assert!(![OWN, REFUSED].contains(&node.get()), "node {node} is in");
    assert_ne!(peer.incarnation, 0);
    if node.get() == CONNECTED {
        assert_eq!(
            peer.process.get(),
            PROCESS,
            "a second process of a node is in"
        );
    }
    peer.client_address.iter().for_each(check_address);
}

fn kind(said: &[u8]) -> u32 {
    u32::from_le_bytes(said[32..36].try_into().unwrap())
}

/// An enrolled node lets in a peer that it lists with this incarnation, or an unlisted one that names its directory.
fn check_enrolment(said: &[u8], node: NodeId, peer: &Peer) {
    let directory = u64::from_le_bytes(*said[HELLO_BYTES + 8..].first_chunk().unwrap());
    if node.get() == CONNECTED {
        assert_eq!(peer.incarnation, INCARNATION, "another disk is in");
        assert!([0, DIRECTORY].contains(&directory), "directory {directory}");
    } else {
        assert_eq!(
            directory, DIRECTORY,
            "node {node} is in without its enrolment"
        );
    }
}

/// An address is dialled later, and stands in logs.
fn check_address(address: &PeerAddress) {
    let PeerAddress { host, port } = address;
    assert!(*port != 0 && (1..=255).contains(&host.len()), "{address:?}");
    assert!(!host.contains(char::is_control), "{address:?}");
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A target whose every input is refused at the first byte would find nothing.
    #[tokio::test]
    async fn the_seeds_get_in_unless_the_node_has_a_secret() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        for seed in handshake_seeds() {
            let is_in = is_let_in(&listener, seed[0], &join(&seed[1..])).await;
            assert_eq!(is_in, seed[0] & HAS_SECRET == 0, "{seed:?}");
        }
    }
}
