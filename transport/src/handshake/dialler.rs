//! The side of the handshake that connects (the *dialler*). The other side is the *acceptor*.
//!
//! All `connect_*` functions end in `run_as_dialler`, which has these steps:
//!
//! 1. Both ends send a *hello*. It has the node id, the kind of connection, and the protocol version. It also has the node's
//!    *incarnation*, the random id of its data on disk.
//! 2. Both ends prove that they know the cluster secret, if there is one.
//! 3. Both ends send a random process id. It reveals a *twin*: another process that runs under the same node id.
//! 4. Both ends send the id of their *directory*, which is the cluster's registry of nodes. A node in that registry is *enrolled*,
//!    and the *roster* is the list of enrolled nodes.

use std::num::NonZeroU64;

use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::NodeId;
use tokio::io::AsyncReadExt;

use super::hello::{Hello, check_hello, check_secrets, encode, own_hello, read};
use super::peer_data::{
    read_address, read_directory, send_client_address, send_process_and_directory,
};
use super::{ANY_NODE, Kind, Peer};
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
        let (mut stream, mut peer_info) = dial(common, peer, address, Kind::Messages).await?;
        stream.writer.send(&introduce::encode(&common.own)).await?;
        send_client_address(&mut stream, &common.config).await?;
        peer_info.client_address = read_address(&mut stream).await?;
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
    let connecting = dial(common, peer, address, Kind::Snapshots);
    let result = tokio::time::timeout(common.config.handshake_timeout, connecting).await;
    let (stream, _) = result.unwrap_or(Err(Error::Silent))?;
    Ok(stream)
}

/// Opens a connection to a peer by any available route. The caller must send this node's address if the kind has one, and must apply
/// a timeout.
pub(crate) async fn connect_to_peer(
    common: &Common,
    peer: NodeId,
    address: &PeerAddress,
    kind: Kind,
) -> Result<Stream, Error> {
    let (stream, _) = dial(common, peer, address, kind).await?;
    Ok(stream)
}

/// Like [`connect_to_peer`], but dials only `address`.
pub(crate) async fn connect_directly(
    common: &Common,
    peer: NodeId,
    address: &PeerAddress,
    kind: Kind,
) -> Result<Stream, Error> {
    common.admission.check_not_refused(peer)?;
    let (stream, ..) = dial_address(common, Some(peer), address, kind).await?;
    Ok(stream)
}

/// Opens a connection to whichever node listens at `address`, and also returns that node's id and data. The caller must apply a timeout.
pub(crate) async fn connect_to_any(
    common: &Common,
    address: &PeerAddress,
    kind: Kind,
) -> Result<(Stream, NodeId, Peer), Error> {
    dial_address(common, None, address, kind).await
}

/// Connects to a peer by any available route, and runs the dialler's side of the handshake.
///
/// The [address book](crate::address_book) has the last known addresses of enrolled peers, which are tried before `address`. If the
/// dial fails or is slow, the handshake runs on a standby connection instead, provided that the peer has offered one.
async fn dial(
    common: &Common,
    peer: NodeId,
    address: &PeerAddress,
    kind: Kind,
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
    kind: Kind,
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
    kind: Kind,
) -> Result<(Stream, NodeId, Peer), Error> {
    let Common {
        config,
        credentials,
        ..
    } = common;
    if let Some(peer) = expected {
        stream.check_identity(config.cluster_id, peer)?; // checks the TLS certificate
    }
    let ours = own_hello(common, expected.map_or(ANY_NODE, NodeId::get), kind as u32);
    stream.writer.send(&encode(ours)).await?;
    let theirs = read(&mut stream).await?;
    let their_kind = check_hello(common, &stream, theirs)?;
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
    if their_kind != kind {
        return Err(Error::Malformed("an answer for another kind of connection"));
    }
    check_secrets(ours, theirs)?;
    if let Some(secret) = credentials.secret() {
        prove_as_dialler(&mut stream, secret, [encode(ours), encode(theirs)]).await?;
    }
    common.admission.other_versions.forget(theirs);
    send_process_and_directory(&mut stream, common).await?;
    let process = read_acceptor_process(&mut stream, common).await?;
    let directory = read_directory(&mut stream).await?;
    if kind.needs_enrolment() {
        common
            .admission
            .check_enrolment(peer, theirs.incarnation, directory)?;
    }
    common.admission.on_authenticated(peer, stream.remote);
    let peer_info = Peer {
        incarnation: theirs.incarnation,
        client_address: None,
        process,
    };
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
