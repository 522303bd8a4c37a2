//! The handshake that opens every connection between two nodes. Each end sends a *hello* with its identity and the kind of
//! connection.
//!
//! ```text
//! hello: "MRFT" | u16 major | u16 minor | u64 cluster | u32 from | u32 to | u64 incarnation
//!        | u32 kind: 1 messages, 2 snapshots, 3 introduction, 4 inquiry | u32 crc32
//! ```
//! `from` and `to` are node ids. The *incarnation* is the random id of the sender's data on disk. It changes if the disk is wiped.
//!
//! The dialler (the end that connects) sends its hello first. The acceptor responds with its own even if it refuses the connection,
//! so that both ends can log the reason. Another major version is refused. Within a major version the hello keeps its length, and a
//! newer minor version must understand the older ones.
//!
//! | Kind | Dialled by | Carries |
//! |---|---|---|
//! | Messages | The lower node id of each pair | Raft messages in both directions |
//! | Snapshots | The sender, which may open several | A snapshot file |
//! | Introduction | The higher node id, if its peer does not connect | The address that the peer should dial ([`crate::introduce`]) |
//! | Inquiry | Either node | One request and its response, outside Raft ([`crate::inquiry`]) |
//!
//! With TLS, each end's certificate must name the node in its hello ([`crate::credentials`]). A node that has a cluster secret
//! sets the highest bit of the kind. Both ends then prove that they know the secret, directly after the hellos
//! ([`crate::secret`]).
//!
//! The complete handshake has these steps. The dialler's side starts in the `connect_*` functions, and the acceptor's side in `accept`.
//! An older minor version omits some steps (see the list below).
//!
//! 1. The hellos.
//! 2. The proofs of the cluster secret, if there is one.
//! 3. Each end's process id and directory id, each a u64. The dialler sends first. The next section explains both ids.
//! 4. The dialler's own address, if the kind is Messages or Introduction.
//! 5. The address at which each end serves clients, if the kind is Messages.
//!
//! # Who may connect
//!
//! The module `admission` decides which peers may connect. The handshake exchanges the data for two of its rules:
//!
//! - Two processes must not run under one node id, for example on copies of one disk, because both would vote as that node. Such
//!   processes are *twins*. Each process has a random *process id*, which distinguishes it from a twin. If a twin of the dialler is
//!   already connected, the acceptor sends 0 as its process id, and closes the connection.
//! - A cluster may register its nodes in a Raft group for metadata. That group is the *directory* (as in "phone directory"), and a node
//!   that is registered there is *enrolled*. A node that is not enrolled sends 0 as its *directory id*. An enrolled node has a
//!   [`Roster`](multiraft_engine::enrolment::Roster), which lists the enrolled nodes and their incarnations. It accepts only the
//!   peers that its roster admits, except for inquiries.
//!
//! # Minor versions
//!
//! Each minor version adds a feature, which is used only if both ends have that version:
//!
//! 1. Introductions.
//! 2. The dialler's own address on a connection for messages, encoded as in an introduction. The acceptor might otherwise know only
//!    the connection's ephemeral source port.
//! 3. The addresses for clients, in the same encoding, with port 0 for none. The transport only stores them, for callers that list
//!    the members of a group.
//! 4. An idle group may pause its heartbeats (`codec.rs`).
//! 5. A group's preferred leader requests a leadership transfer (`codec.rs`).
//! 6. Inquiries, and process ids.
//! 7. A directory id after each process id. The hello of an inquiry may also have 0 in `to`, which matches any node.
//! 8. Each end of a connection for messages sends a frame at least every 200 ms.
#![cfg_attr(
    not(test),
    deny(clippy::indexing_slicing, clippy::expect_used, clippy::panic)
)]

use std::net::IpAddr;
use std::num::NonZeroU64;

use bytes::{Buf, BufMut};
use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::NodeId;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

use crate::config::Config;
use crate::credentials::Credentials;
use crate::error::Error;
use crate::introduce;
use crate::link::Common;
use crate::secret::{RANDOM_BYTES, prove_as_acceptor, prove_as_dialler};
use crate::stream::Stream;

const MAGIC: &[u8; 4] = b"MRFT";
/// The first bytes of every TLS connection.
const TLS_HANDSHAKE: &[u8] = &[0x16, 0x03];
const MAJOR: u16 = 2;
const MINOR: u16 = 8;
/// The value of `to` in the hello of an inquiry that any node may answer.
const ANY_NODE: u32 = 0;
/// The acceptor sends this value instead of its process id to refuse a dialler whose twin is already connected.
const REFUSED_AS_TWIN: u64 = 0;
// The kinds of connection.
const MESSAGES: u32 = 1;
const SNAPSHOTS: u32 = 2;
const INTRODUCTION: u32 = 3;
const INQUIRY: u32 = 4;
/// The first minor version with inquiries ([`crate::inquiry`]).
const INQUIRIES_SINCE_MINOR: u16 = 6;
/// The first minor version with introductions.
const INTRODUCTIONS_SINCE_MINOR: u16 = 1;
/// The first minor version in which the dialler of a connection for messages sends its own address.
const ADDRESS_SINCE_MINOR: u16 = 2;
/// The first minor version in which both ends send their client address.
const CLIENT_ADDRESS_SINCE_MINOR: u16 = 3;
/// The first minor version in which both ends send their process id.
const PROCESS_SINCE_MINOR: u16 = 6;
/// The first minor version in which both ends send the id of their directory (the cluster's metadata group).
const DIRECTORY_SINCE_MINOR: u16 = 7;
/// The first minor version in which both ends send a frame at least every 200 ms.
pub(crate) const FREQUENT_PINGS_SINCE_MINOR: u16 = 8;
/// The flag in a hello's kind that shows that its sender has a cluster secret.
const HAS_SECRET: u32 = 1 << 31;
/// The size of a hello in bytes.
pub const HELLO_BYTES: usize = 40;

/// The first message of each end. The module's documentation has its layout.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Hello {
    major: u16,
    minor: u16,
    cluster_id: u64,
    from: u32,
    to: u32,
    incarnation: u64,
    kind: u32,
    has_secret: bool,
}

impl Hello {
    /// Returns the sender's data from this hello. Later steps of the handshake fill in the fields that are `None`.
    fn to_peer_info(self) -> Peer {
        Peer {
            incarnation: self.incarnation,
            minor: self.minor,
            client_address: None,
            process: None,
        }
    }
}

/// The data that a peer sends about itself in the handshake.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// The random id of the peer's data on disk.
    pub incarnation: u64,
    /// The peer's minor protocol version.
    pub minor: u16,
    /// The address at which the peer serves clients, if it has one and its version sends it.
    pub client_address: Option<PeerAddress>,
    /// The random id that the peer's process chose at its start, if its version sends it.
    pub process: Option<NonZeroU64>,
}

/// The result of an incoming handshake.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Accepted {
    /// The dialler's node id.
    pub node: NodeId,
    /// The dialler's data from the handshake.
    pub peer: Peer,
    /// The kind of connection.
    pub purpose: Purpose,
}

/// The kind of an accepted connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Purpose {
    /// Raft messages in both directions. Holds the dialler's address, if its version sends it.
    Messages(Option<PeerAddress>),
    /// A snapshot from the dialler.
    Snapshots,
    /// An introduction. Holds the dialler's address.
    Introduction(PeerAddress),
    /// One request and its response.
    Inquiry,
}

/// Returns this node's protocol version as `MAJOR.MINOR`.
pub fn version() -> String {
    format!("{MAJOR}.{MINOR}")
}

/// Opens a connection for messages, and returns when the handshake is complete. `common` holds this node's settings, credentials and
/// admission rules, which all its connections share.
pub async fn connect_for_messages(
    common: &Common,
    peer: NodeId,
    address: &PeerAddress,
) -> Result<(Stream, Peer), Error> {
    let connecting = async {
        let (mut stream, mut peer_info) = dial(common, peer, address, MESSAGES).await?;
        if peer_info.minor >= ADDRESS_SINCE_MINOR {
            let own_address = introduce::encode(&common.own);
            stream.writer.send(&own_address).await?;
        }
        if peer_info.minor >= CLIENT_ADDRESS_SINCE_MINOR {
            send_client_address(&mut stream, &common.config).await?;
            peer_info.client_address = read_address(&mut stream).await?;
        }
        // The peer may have been banned, or its certificate revoked, during the handshake.
        common
            .admission
            .verify(&common.credentials, peer, &stream.chain)?;
        Ok((stream, peer_info))
    };
    let result = tokio::time::timeout(common.config.handshake_timeout, connecting).await;
    result.unwrap_or(Err(Error::Silent))
}

/// Opens a connection for sending a snapshot, and returns when the handshake is complete.
pub async fn connect_for_snapshot(
    common: &Common,
    peer: NodeId,
    address: &PeerAddress,
) -> Result<Stream, Error> {
    let connecting = dial(common, peer, address, SNAPSHOTS);
    let result = tokio::time::timeout(common.config.handshake_timeout, connecting).await;
    let (stream, _) = result.unwrap_or(Err(Error::Silent))?;
    Ok(stream)
}

/// Opens a connection for an introduction. The caller must then send this node's address, and must apply a timeout.
pub(crate) async fn connect_to_introduce(
    common: &Common,
    peer: NodeId,
    address: &PeerAddress,
) -> Result<Stream, Error> {
    let (stream, peer_info) = dial(common, peer, address, INTRODUCTION).await?;
    if peer_info.minor < INTRODUCTIONS_SINCE_MINOR {
        return Err(Error::Refused("its version knows no introductions"));
    }
    Ok(stream)
}

/// Opens a connection for an inquiry. The caller must apply a timeout.
pub(crate) async fn connect_to_inquire(
    common: &Common,
    peer: NodeId,
    address: &PeerAddress,
) -> Result<Stream, Error> {
    let (stream, peer_info) = dial(common, peer, address, INQUIRY).await?;
    (peer_info.minor >= INQUIRIES_SINCE_MINOR)
        .then_some(stream)
        .ok_or(Error::Refused("its version knows no inquiries"))
}

/// Opens a connection for an inquiry to whichever node listens at `address`, and also returns that node's id and data. The caller
/// must apply a timeout.
pub(crate) async fn connect_to_any(
    common: &Common,
    address: &PeerAddress,
) -> Result<(Stream, NodeId, Peer), Error> {
    dial_address(common, None, address, INQUIRY).await
}

/// Opens a connection that the caller then offers to the peer as a [standby connection](crate::standby): an idle connection that
/// the peer uses if it cannot dial this node. The offer is an inquiry, so the connection has that kind.
///
/// The caller must apply a timeout.
pub(crate) async fn connect_to_offer(
    common: &Common,
    peer: NodeId,
    address: &PeerAddress,
) -> Result<Stream, Error> {
    common.admission.check_not_refused(peer)?;
    let (stream, ..) = dial_address(common, Some(peer), address, INQUIRY).await?;
    Ok(stream)
}

/// Connects to a peer by any available route, and runs the dialler's side of the handshake.
///
/// The [address book](crate::address_book) has the last known addresses of enrolled peers, which are tried before `address`. If the
/// dial fails or is slow, the handshake runs on a standby connection instead, provided that the peer has offered one.
async fn dial(
    common: &Common,
    peer: NodeId,
    address: &PeerAddress,
    kind: u32,
) -> Result<(Stream, Peer), Error> {
    common.admission.check_not_refused(peer)?;
    let book = &common.admission.book;
    let connect = |address: PeerAddress| {
        Box::pin(async move {
            let (stream, _, peer_info) = dial_address(common, Some(peer), &address, kind).await?;
            // The book remembers the address only if the node there has the registered incarnation.
            if common.admission.is_in_roster(peer, peer_info.incarnation) {
                book.on_connected(peer, &address);
            }
            Ok((stream, peer_info))
        })
    };
    let direct = Box::pin(book.dial(peer, address, connect));
    let over_standby = |stream| {
        Box::pin(async move {
            let (stream, _, peer_info) = run_as_dialler(common, Some(peer), stream, kind).await?;
            Ok((stream, peer_info))
        })
    };
    common
        .admission
        .standbys
        .dial_with_fallback((peer, address), direct, over_standby)
        .await
}

/// Connects only to `address`, with or without TLS, and runs the handshake. If `expected` is `None`, any node may respond.
async fn dial_address(
    common: &Common,
    expected: Option<NodeId>,
    address: &PeerAddress,
    kind: u32,
) -> Result<(Stream, NodeId, Peer), Error> {
    let connect = |credentials: Credentials| {
        Box::pin(async move {
            let stream = Stream::dial(address, &credentials).await?;
            run_as_dialler(common, expected, stream, kind).await
        })
    };
    // `dialler` chooses between TLS and plain TCP, and passes the matching credentials to `connect`.
    common
        .admission
        .dialler
        .dial((expected, address), &common.credentials, connect)
        .await
}

/// Runs the dialler's side of the handshake. If `expected` is `None`, any node may respond. Returns the stream, and the id and the
/// data of the node that has responded.
async fn run_as_dialler(
    common: &Common,
    expected: Option<NodeId>,
    mut stream: Stream,
    kind: u32,
) -> Result<(Stream, NodeId, Peer), Error> {
    let Common {
        config,
        credentials,
        ..
    } = common;
    if let Some(peer) = expected {
        stream.check_identity(config.cluster_id, peer)?; // checks the TLS certificate
    }
    let ours = own_hello(common, expected.map_or(ANY_NODE, NodeId::get), kind);
    stream.writer.send(&encode(ours)).await?;
    let theirs = read(&mut stream).await?;
    check_hello(config, theirs)?;
    // The arms with `None` handle a dial to any node, in which only the acceptor's hello shows who has responded.
    let peer = match (expected, NodeId::new(theirs.from)) {
        (Some(peer), found) if found == Some(peer) => peer,
        // The acceptor has this node's id. It is this node itself if the incarnation is also the same, and a twin otherwise.
        (None, Some(peer)) if peer == config.node => {
            if theirs.incarnation != config.incarnation {
                common.admission.twin.on_twin_reached();
            }
            return Err(Error::Duplicate(peer));
        }
        // `ANY_NODE` came with the same minor version as the directory. An older acceptor refuses this node's hello.
        (None, Some(_)) if theirs.minor < DIRECTORY_SINCE_MINOR => {
            return Err(Error::Refused("its version knows no directory"));
        }
        // The peer's id was unknown before its hello, so these two checks could not run earlier.
        (None, Some(peer)) => {
            common.admission.check_not_refused(peer)?;
            stream.check_identity(config.cluster_id, peer)?;
            peer
        }
        _ => {
            return Err(Error::Node {
                expected: ours.to,
                found: theirs.from,
            });
        }
    };
    if theirs.kind != ours.kind {
        return Err(Error::Malformed("an answer for another kind of connection"));
    }
    check_secrets(ours, theirs)?;
    if let Some(secret) = credentials.secret() {
        prove_as_dialler(&mut stream, secret, [encode(ours), encode(theirs)]).await?;
    }
    let mut peer_info = theirs.to_peer_info();
    if peer_info.minor >= PROCESS_SINCE_MINOR {
        send_process_and_directory(&mut stream, common, &peer_info).await?;
        let process = NonZeroU64::new(stream.reader.read_u64_le().await?);
        // `None` stands for 0, which is `REFUSED_AS_TWIN`: a twin of this node is already connected to the acceptor.
        if process.is_none() {
            common.admission.twin.on_twin_detected();
            return Err(Error::Duplicate(config.node));
        }
        peer_info.process = process;
    }
    let directory = read_directory(&mut stream, &peer_info).await?;
    if kind != INQUIRY {
        (common.admission).check_enrolment(peer, peer_info.incarnation, directory)?;
    }
    common.admission.on_authenticated(peer, stream.remote);
    Ok((stream, peer, peer_info))
}

/// Sends this process's id, followed by the directory's id if the peer's version expects it. A node that is not enrolled sends 0
/// as the directory's id.
async fn send_process_and_directory(
    stream: &mut Stream,
    common: &Common,
    peer_info: &Peer,
) -> Result<(), Error> {
    let mut bytes = common.process.get().to_le_bytes().to_vec();
    if peer_info.minor >= DIRECTORY_SINCE_MINOR {
        bytes.put_u64_le(common.admission.directory().map_or(0, NonZeroU64::get));
    }
    Ok(stream.writer.send(&bytes).await?)
}

/// Reads the id of the directory in which the peer is enrolled. Returns `None` if it is not enrolled, or if its version sends no id.
async fn read_directory(
    stream: &mut Stream,
    peer_info: &Peer,
) -> Result<Option<NonZeroU64>, Error> {
    if peer_info.minor < DIRECTORY_SINCE_MINOR {
        return Ok(None);
    }
    Ok(NonZeroU64::new(stream.reader.read_u64_le().await?))
}

/// Runs the handshake on an incoming connection. The dialler gets a hello even if it is refused.
///
/// `connected_process` is called with the dialler's node id. It returns the id of the process that already has a connection for
/// messages to this node under that node id, if there is one.
pub async fn accept(
    stream: TcpStream,
    common: &Common,
    connected_process: impl FnOnce(NodeId) -> Option<NonZeroU64>,
) -> Result<(Stream, Accepted), Error> {
    respond(
        receive(stream, &common.credentials).await?,
        common,
        connected_process,
    )
    .await
}

/// Runs the first part of `accept`: the TLS handshake, if there is one, and the read of the dialler's hello.
pub(crate) async fn receive(
    stream: TcpStream,
    credentials: &Credentials,
) -> Result<(Stream, Hello), Error> {
    let mut stream = Stream::accept(stream, credentials).await?;
    let theirs = read(&mut stream).await?;
    Ok((stream, theirs))
}

/// Runs the remainder of `accept`, after the dialler's hello has been read.
pub(crate) async fn respond(
    (mut stream, theirs): (Stream, Hello),
    common: &Common,
    connected_process: impl FnOnce(NodeId) -> Option<NonZeroU64>,
) -> Result<(Stream, Accepted), Error> {
    let Common {
        config,
        credentials,
        ..
    } = common;
    let ours = own_hello(common, theirs.from, theirs.kind);
    // If both ends have a secret, the hello is followed by a random challenge for the dialler's proof.
    let challenge: [u8; RANDOM_BYTES] = rand::random();
    let our_hello = encode(ours);
    if ours.has_secret && theirs.has_secret {
        stream
            .writer
            .send(&[&our_hello[..], &challenge].concat())
            .await?;
    } else {
        stream.writer.send(&our_hello).await?;
    }
    check_hello(config, theirs)?;
    let is_from_self = theirs.from == ours.from && theirs.incarnation == ours.incarnation;
    if is_from_self && theirs.to == ANY_NODE {
        // This node has dialled an address to learn who listens there, and has reached itself. The dialling side learns that from
        // the hello above, so the connection just ends.
        return Err(Error::Closed);
    }
    let node = check_dialler(config, theirs)?;
    common.admission.check_not_refused(node)?;
    stream.check_identity(config.cluster_id, node)?;
    check_secrets(ours, theirs)?;
    if let Some(secret) = credentials.secret() {
        prove_as_acceptor(&mut stream, secret, [encode(theirs), our_hello], challenge).await?;
    }
    let (mut peer_info, mut directory) = (theirs.to_peer_info(), None);
    if theirs.minor >= PROCESS_SINCE_MINOR {
        let process = NonZeroU64::new(stream.reader.read_u64_le().await?);
        peer_info.process = Some(process.ok_or(Error::Malformed("process 0"))?);
        directory = read_directory(&mut stream, &peer_info).await?;
        // A process may replace its own connection. Another process with the same node id is a twin, and is refused.
        if connected_process(node).is_some_and(|existing| Some(existing) != process) {
            common.metrics.duplicates.inc();
            stream.writer.send(&REFUSED_AS_TWIN.to_le_bytes()).await?;
            return Err(Error::Duplicate(node));
        }
        send_process_and_directory(&mut stream, common, &peer_info).await?;
    }
    if theirs.kind != INQUIRY {
        (common.admission).check_enrolment(node, peer_info.incarnation, directory)?;
    }
    common.admission.on_authenticated(node, stream.remote);
    let purpose = match theirs.kind {
        MESSAGES if theirs.minor >= ADDRESS_SINCE_MINOR => {
            Purpose::Messages(Some(read_dialler_address(&mut stream).await?))
        }
        MESSAGES => Purpose::Messages(None),
        SNAPSHOTS => Purpose::Snapshots,
        INQUIRY => Purpose::Inquiry,
        INTRODUCTION => Purpose::Introduction(read_dialler_address(&mut stream).await?),
        _ => return Err(Error::Malformed("an unknown kind of connection")),
    };
    if theirs.kind == MESSAGES && theirs.minor >= CLIENT_ADDRESS_SINCE_MINOR {
        peer_info.client_address = read_address(&mut stream).await?;
        send_client_address(&mut stream, config).await?;
    }
    // The peer may have been banned, or its certificate revoked, during the handshake.
    common.admission.verify(credentials, node, &stream.chain)?;
    if let Purpose::Messages(Some(address)) | Purpose::Introduction(address) = &purpose {
        common.admission.book.on_announced(node, address);
    }
    let accepted = Accepted {
        node,
        peer: peer_info,
        purpose,
    };
    Ok((stream, accepted))
}

/// Checks that either both ends have a secret, or neither.
fn check_secrets(ours: Hello, theirs: Hello) -> Result<(), Error> {
    match (ours.has_secret, theirs.has_secret) {
        (true, false) => Err(Error::Secret("the peer has none: give it to all nodes")),
        (false, true) => Err(Error::Secret(
            "the peer has one, and this node none: give it to all nodes",
        )),
        (true, true) | (false, false) => Ok(()),
    }
}

/// Returns the dialler's node id, if that node may dial this kind of connection.
fn check_dialler(config: &Config, theirs: Hello) -> Result<NodeId, Error> {
    let own = config.node.get();
    let may_dial = match theirs.kind {
        MESSAGES => theirs.from < own,
        INTRODUCTION => theirs.from > own,
        _ => theirs.from != own,
    };
    let node = NodeId::new(theirs.from).filter(|_| may_dial);
    node.ok_or(Error::Refused(
        "of two nodes the lower id dials for messages, the higher introduces itself, nobody dials \
         itself, and ids start at 1",
    ))
}

/// Reads the dialler's own address. Port 0, which means no address, is an error here.
async fn read_dialler_address(stream: &mut Stream) -> Result<PeerAddress, Error> {
    let address = read_address(stream).await?;
    address.ok_or(Error::Malformed("port 0 in an introduction"))
}

/// Reads an address that the peer sends about itself. Returns `None` if the peer has no such address.
async fn read_address(stream: &mut Stream) -> Result<Option<PeerAddress>, Error> {
    Ok(to_dialable(
        introduce::read(&mut stream.reader).await?,
        stream.remote,
    ))
}

/// Replaces an empty host with the connection's remote IP address. Returns `None` for port 0, which means no address.
pub(crate) fn to_dialable(mut address: PeerAddress, remote: IpAddr) -> Option<PeerAddress> {
    if address.host.is_empty() {
        address.host = remote.to_canonical().to_string();
    }
    Some(address).filter(|address| address.port != 0)
}

async fn send_client_address(stream: &mut Stream, config: &Config) -> Result<(), Error> {
    let no_address = PeerAddress {
        host: String::new(),
        port: 0,
    };
    let address = config.client_address.as_ref().unwrap_or(&no_address);
    Ok(stream.writer.send(&introduce::encode(address)).await?)
}

fn own_hello(common: &Common, to: u32, kind: u32) -> Hello {
    let Config {
        cluster_id,
        node,
        incarnation,
        ..
    } = common.config;
    Hello {
        major: MAJOR,
        minor: MINOR,
        cluster_id,
        from: node.get(),
        to,
        incarnation,
        kind,
        has_secret: common.credentials.secret().is_some(),
    }
}

/// Checks the version, cluster, incarnation and receiver in a peer's hello.
fn check_hello(config: &Config, theirs: Hello) -> Result<(), Error> {
    if theirs.major != MAJOR {
        return Err(Error::Version {
            theirs: theirs.major,
            ours: MAJOR,
        });
    }
    if theirs.cluster_id != config.cluster_id {
        return Err(Error::Cluster {
            theirs: theirs.cluster_id,
            ours: config.cluster_id,
        });
    }
    // The Raft engine reads incarnation 0 as "unknown". It would then skip the check that detects a peer's wiped disk.
    if theirs.incarnation == 0 {
        return Err(Error::Malformed("a hello without an incarnation"));
    }
    let is_for_any_node = theirs.to == ANY_NODE && theirs.kind == INQUIRY;
    if theirs.to != config.node.get() && !is_for_any_node {
        return Err(Error::Node {
            expected: theirs.to,
            found: config.node.get(),
        });
    }
    Ok(())
}

fn encode(hello: Hello) -> [u8; HELLO_BYTES] {
    let mut out = [0; HELLO_BYTES];
    let mut rest = &mut out[..];
    rest.put_slice(MAGIC);
    rest.put_u16_le(hello.major);
    rest.put_u16_le(hello.minor);
    rest.put_u64_le(hello.cluster_id);
    rest.put_u32_le(hello.from);
    rest.put_u32_le(hello.to);
    rest.put_u64_le(hello.incarnation);
    let flag = if hello.has_secret { HAS_SECRET } else { 0 };
    rest.put_u32_le(hello.kind | flag);
    let (body, crc) = out.split_at_mut(HELLO_BYTES - 4);
    crc.copy_from_slice(&crc32fast::hash(body).to_le_bytes());
    out
}

/// Reads and decodes the peer's hello.
pub(crate) async fn read(stream: &mut Stream) -> Result<Hello, Error> {
    let mut bytes = [0; HELLO_BYTES];
    stream.reader.read_exact(&mut bytes).await?;
    decode(&bytes)
}

fn decode(bytes: &[u8; HELLO_BYTES]) -> Result<Hello, Error> {
    let (body, mut crc) = bytes.split_at(HELLO_BYTES - 4);
    if bytes.starts_with(TLS_HANDSHAKE) {
        return Err(Error::Malformed(
            "the other end speaks TLS, and this node does not: give certificates to all nodes, or to none",
        ));
    }
    if &bytes[..4] != MAGIC {
        return Err(Error::Malformed("the other end is no multiraft node"));
    }
    if crc.get_u32_le() != crc32fast::hash(body) {
        return Err(Error::Checksum);
    }
    let mut fields = &bytes[4..];
    let mut hello = Hello {
        major: fields.get_u16_le(),
        minor: fields.get_u16_le(),
        cluster_id: fields.get_u64_le(),
        from: fields.get_u32_le(),
        to: fields.get_u32_le(),
        incarnation: fields.get_u64_le(),
        kind: fields.get_u32_le(),
        has_secret: false,
    };
    hello.has_secret = hello.kind & HAS_SECRET != 0;
    hello.kind &= !HAS_SECRET;
    Ok(hello)
}
