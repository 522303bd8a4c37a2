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
//!
//! A dialler with an older minor version omits steps 4 and 5, or parts of them.

use std::num::NonZeroU64;

use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::NodeId;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

use super::hello::{Hello, check_hello, check_secrets, encode, own_hello, read};
use super::peer_data::{
    read_address, read_directory, send_client_address, send_process_and_directory,
};
use super::{
    ADDRESS_SINCE_MINOR, ANY_NODE, Accepted, CLIENT_ADDRESS_SINCE_MINOR, INQUIRY, INTRODUCTION,
    MESSAGES, PROCESS_SINCE_MINOR, Purpose, REFUSED_AS_TWIN, SNAPSHOTS,
};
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
    check_hello(config, theirs)?;
    // The incarnation is the random id of a node's data on disk.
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
    // An enrolled node refuses diallers that its directory does not admit. An inquiry, a single request outside Raft, is exempt.
    if theirs.kind != INQUIRY {
        common
            .admission
            .check_enrolment(node, peer_info.incarnation, directory)?;
    }
    common.admission.on_authenticated(node, stream.remote);
    let purpose = read_purpose(&mut stream, theirs).await?;
    if theirs.kind == MESSAGES && theirs.minor >= CLIENT_ADDRESS_SINCE_MINOR {
        peer_info.client_address = read_address(&mut stream).await?;
        send_client_address(&mut stream, config).await?;
    }
    // The peer may have been banned, or its certificate revoked, during the handshake.
    common.admission.verify(credentials, node, &stream.chain)?;
    if let Purpose::Messages(Some(address)) | Purpose::Introduction(address) = &purpose {
        common.admission.address_book.on_announced(node, address); // the address book keeps the address for later dials
    }
    let accepted = Accepted {
        node,
        peer: peer_info,
        purpose,
    };
    Ok((stream, accepted))
}

/// Returns the purpose of a connection, and reads the dialler's address if that kind of connection has one.
async fn read_purpose(stream: &mut Stream, theirs: Hello) -> Result<Purpose, Error> {
    Ok(match theirs.kind {
        MESSAGES if theirs.minor >= ADDRESS_SINCE_MINOR => {
            Purpose::Messages(Some(read_dialler_address(stream).await?))
        }
        MESSAGES => Purpose::Messages(None),
        SNAPSHOTS => Purpose::Snapshots,
        INQUIRY => Purpose::Inquiry,
        INTRODUCTION => Purpose::Introduction(read_dialler_address(stream).await?),
        _ => return Err(Error::Malformed("an unknown kind of connection")),
    })
}

/// Returns the dialler's node id, if that node may dial this kind of connection.
///
/// Of two nodes, only the lower id dials for Raft messages. The higher id may send an *introduction*, which asks the lower id to dial.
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
