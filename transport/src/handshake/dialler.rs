//! The side of the handshake that connects (the *dialler*). The other side is the *acceptor*.
//!
//! Each kind of connection has a `connect_*` function, and all of them end in `run_as_dialler`, which has these steps:
//!
//! 1. Both ends send a *hello*. It has the node id, the kind of connection, and the protocol version. It also has the node's
//!    *incarnation*, the random id of its data on disk.
//! 2. Both ends prove that they know the cluster secret, if there is one.
//! 3. Both ends send a random process id. It reveals a *twin*: another process that runs under the same node id.
//! 4. Both ends send the id of their *directory*, which is the cluster's registry of nodes. A node in that registry is *enrolled*,
//!    and the *roster* is the list of enrolled nodes.
//!
//! A peer with an older minor version lacks some features. Each `*_SINCE_MINOR` constant is the first minor version with one feature.

use std::num::NonZeroU64;

use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::NodeId;
use tokio::io::AsyncReadExt;

use super::hello::{Hello, check_hello, check_secrets, encode, own_hello, read};
use super::peer_data::{
    read_address, read_directory, send_client_address, send_process_and_directory,
};
use super::{
    ADDRESS_SINCE_MINOR, ANY_NODE, CLIENT_ADDRESS_SINCE_MINOR, DIRECTORY_SINCE_MINOR,
    INQUIRIES_SINCE_MINOR, INQUIRY, INTRODUCTION, INTRODUCTIONS_SINCE_MINOR, MESSAGES,
    PROCESS_SINCE_MINOR, Peer, SNAPSHOTS,
};
use crate::credentials::Credentials;
use crate::error::Error;
use crate::introduce;
use crate::link::Common;
use crate::secret::prove_as_dialler;
use crate::stream::Stream;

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

/// Opens a connection for an *introduction*, which asks the peer to dial this node. The caller must then send this node's address, and
/// must apply a timeout.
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

/// Opens a connection for an *inquiry*: one request and its response, outside Raft. The caller must apply a timeout.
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

/// Opens a [standby connection](crate::standby): an idle connection that the peer uses if it cannot dial this node. The connection
/// starts as an inquiry, in which the caller offers it to the peer.
///
/// The caller must apply a timeout.
pub(crate) async fn connect_for_standby(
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
    let book = &common.admission.address_book;
    let connect = |address: PeerAddress| {
        Box::pin(async move {
            let (stream, _, peer_info) = dial_address(common, Some(peer), &address, kind).await?;
            // The book remembers the address only if the directory lists the node there with this incarnation.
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
    // The selector chooses between TLS and plain TCP, and passes the matching credentials to `connect`.
    common
        .admission
        .scheme_selector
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
    let peer = match (expected, NodeId::new(theirs.from)) {
        (Some(peer), found) if found == Some(peer) => peer,
        (None, Some(peer)) => {
            check_discovered_peer(common, &stream, peer, theirs)?;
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
        peer_info.process = Some(read_acceptor_process(&mut stream, common).await?);
    }
    let directory = read_directory(&mut stream, &peer_info).await?;
    if kind != INQUIRY {
        common
            .admission
            .check_enrolment(peer, peer_info.incarnation, directory)?;
    }
    common.admission.on_authenticated(peer, stream.remote);
    Ok((stream, peer, peer_info))
}

/// Checks the node that has responded to a dial to any node. Its id `peer` was unknown before its hello, so these checks could not
/// run earlier.
fn check_discovered_peer(
    common: &Common,
    stream: &Stream,
    peer: NodeId,
    theirs: Hello,
) -> Result<(), Error> {
    let config = &common.config;
    // An acceptor with this node's id is this node itself if the incarnation is also the same, and a twin otherwise.
    if peer == config.node {
        if theirs.incarnation != config.incarnation {
            common.admission.twin.on_twin_reached();
        }
        return Err(Error::Duplicate(peer));
    }
    // This node's hello is addressed to `ANY_NODE`, which an acceptor understands only from `DIRECTORY_SINCE_MINOR` on. An older
    // acceptor refuses that hello.
    if theirs.minor < DIRECTORY_SINCE_MINOR {
        return Err(Error::Refused("its version knows no directory"));
    }
    common.admission.check_not_refused(peer)?;
    stream.check_identity(config.cluster_id, peer)?;
    Ok(())
}

/// Reads the acceptor's process id. The acceptor sends 0 instead if a twin of this node is already connected to it, and the call fails.
async fn read_acceptor_process(stream: &mut Stream, common: &Common) -> Result<NonZeroU64, Error> {
    let Some(process) = NonZeroU64::new(stream.reader.read_u64_le().await?) else {
        common.admission.twin.on_twin_detected();
        return Err(Error::Duplicate(common.config.node));
    };
    Ok(process)
}
