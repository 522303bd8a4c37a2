//! The handshake of an incoming connection. The other end, which has opened the connection, is the *dialler*.
//!
//! `receive` runs step 1, and `respond` runs the others:
//!
//! 1. The dialler sends its *hello*, which has its node id, its protocol version and the kind of connection.
//! 2. This node sends its own hello, and checks the dialler's hello and any certificate.
//! 3. Both ends prove that they know the cluster's secret, if there is one.
//! 4. The ends exchange their random process ids, which reveal a *twin*: a second process under the same node id. They also exchange
//!    the ids of their *directories*. A directory is a cluster's optional registry of nodes, and a node in it is *enrolled*.
//! 5. The dialler sends its own address, and the ends exchange their addresses for clients. This depends on the kind of connection.

use std::num::NonZeroU64;

use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::NodeId;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

use super::hello::{Hello, check_hello, check_secrets, encode, own_hello, read};
use super::peer_data::{
    read_address, read_directory, send_client_address, send_process_and_directory,
};
use super::{ANY_NODE, Accepted, Kind, Peer, Purpose, REFUSED_AS_TWIN};
use crate::config::Config;
use crate::credentials::Credentials;
use crate::error::Error;
use crate::link::Common;
use crate::secret::{RANDOM_BYTES, prove_as_acceptor};
use crate::stream::Stream;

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
    let kind = check_hello(common, &stream, theirs)?;
    // The incarnation is the random id of a node's data on disk.
    let is_from_self = theirs.from == ours.from && theirs.incarnation == ours.incarnation;
    if is_from_self && theirs.to == ANY_NODE {
        // This node has dialled an address to learn who listens there, and has reached itself. The dialling side learns that from
        // the hello above, so the connection just ends.
        return Err(Error::Closed);
    }
    let node = check_dialler(config, theirs.from, kind)?;
    common.admission.check_not_refused(node)?;
    stream.check_identity(config.cluster_id, node)?;
    check_secrets(ours, theirs)?;
    if let Some(secret) = credentials.secret() {
        prove_as_acceptor(&mut stream, secret, [encode(theirs), our_hello], challenge).await?;
    }
    common.admission.other_versions.forget(theirs);
    let process = NonZeroU64::new(stream.reader.read_u64_le().await?);
    let process = process.ok_or(Error::Malformed("process 0"))?;
    let directory = read_directory(&mut stream).await?;
    // A process may replace its own connection. Another process with the same node id is a twin, and is refused.
    if connected_process(node).is_some_and(|existing| existing != process) {
        common.metrics.duplicates.inc();
        stream.writer.send(&REFUSED_AS_TWIN.to_le_bytes()).await?;
        return Err(Error::Duplicate(node));
    }
    send_process_and_directory(&mut stream, common).await?;
    if kind.needs_enrolment() {
        common
            .admission
            .check_enrolment(node, theirs.incarnation, directory)?;
    }
    common.admission.on_authenticated(node, stream.remote);
    let purpose = read_purpose(&mut stream, kind).await?;
    let mut client_address = None;
    if kind == Kind::Messages {
        client_address = read_address(&mut stream).await?;
        send_client_address(&mut stream, config).await?;
    }
    // The peer may have been banned, or its certificate revoked, during the handshake.
    common.admission.verify(credentials, node, &stream.chain)?;
    if let Purpose::Messages(address) | Purpose::Introduction(address) = &purpose {
        common.admission.address_book.on_announced(node, address); // the address book keeps the address for later dials
    }
    let accepted = Accepted {
        node,
        peer: Peer {
            incarnation: theirs.incarnation,
            client_address,
            process,
        },
        purpose,
    };
    Ok((stream, accepted))
}

/// Returns the purpose of a connection, and reads the dialler's address if that kind of connection has one.
async fn read_purpose(stream: &mut Stream, kind: Kind) -> Result<Purpose, Error> {
    Ok(match kind {
        Kind::Messages => Purpose::Messages(read_dialler_address(stream).await?),
        Kind::Snapshots => Purpose::Snapshots,
        Kind::Introduction => Purpose::Introduction(read_dialler_address(stream).await?),
        Kind::Inquiry => Purpose::Inquiry,
        Kind::Tunnel => Purpose::Tunnel,
        Kind::Discovery => Purpose::Discovery(read_dialler_address(stream).await?),
        Kind::Standby => Purpose::Standby,
    })
}

/// Returns the dialler's node id, if that node may dial this kind of connection.
///
/// Of two nodes, only the lower id dials for Raft messages. The higher id may send an *introduction*, which asks the lower id to dial.
fn check_dialler(config: &Config, from: u32, kind: Kind) -> Result<NodeId, Error> {
    let own = config.node.get();
    let may_dial = match kind {
        Kind::Messages => from < own,
        Kind::Introduction => from > own,
        Kind::Snapshots | Kind::Inquiry | Kind::Tunnel | Kind::Discovery | Kind::Standby => {
            from != own
        }
    };
    let node = NodeId::new(from).filter(|_| may_dial);
    node.ok_or(Error::Refused(
        "of two nodes the lower id dials for messages, the higher introduces itself, nobody dials \
         itself, and ids start at 1",
    ))
}

/// Reads the dialler's own address. Port 0, which means no address, is an error here.
async fn read_dialler_address(stream: &mut Stream) -> Result<PeerAddress, Error> {
    let address = read_address(stream).await?;
    address.ok_or(Error::Malformed("port 0 in the dialler's address"))
}
