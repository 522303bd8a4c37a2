//! Inquiries: one request to a peer and its response, on a connection of their own.
//!
//! Like every connection, an inquiry begins with a handshake. Each side sends a *hello*, which states its cluster id and node id.
//!
//! ```text
//! caller                                  peer
//!   hello (kind 4: inquiry)           ─▶
//!                                     ◀─  hello
//!   request                           ─▶
//!                                     ◀─  response
//!
//! request, response = | u32 length | u32 crc32 | bytes |
//! ```
//! The application serves the requests, and uses them to monitor other nodes. The client API cannot serve that purpose, because a node
//! has the credentials of a peer, but not those of a client.
//!
//! A node that is started with the command `multiraft etcd` may have to query its peers before it has a node id. Such a caller is a
//! *visitor*, and uses the id `u32::MAX`. It may not know the peer's cluster id and node id either, and learns them as follows:
//!
//! 1. The visitor sends a hello with guessed ids.
//! 2. The peer rejects a wrong guess, but still sends its own hello.
//! 3. The visitor retries with the ids from that hello.

#![deny(clippy::indexing_slicing, clippy::expect_used, clippy::panic)]

use std::time::{Duration, Instant};

use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::NodeId;
use parking_lot::Mutex;
use tokio::io::AsyncReadExt;
use tokio::sync::{mpsc, oneshot};

use crate::config::Config;
use crate::credentials::Credentials;
use crate::error::Error;
use crate::handshake::{self, Kind};
use crate::link::Common;
use crate::ports::PeerPorts;
use crate::slots::Slots;
use crate::stream::Stream;

const MAX_REQUEST_BYTES: u32 = 4 << 10;
pub(crate) const MAX_RESPONSE_BYTES: u32 = 2 << 20;
/// The maximum number of inquiries that are served concurrently, in total and for one peer.
const MAX_OPEN: usize = 64;
const MAX_OPEN_PER_PEER: usize = 8;
/// The time limit for serving one inquiry.
pub const INQUIRY_TIME: Duration = Duration::from_secs(70);

/// A request from a peer.
#[derive(Debug)]
pub struct Inquiry {
    /// The peer that sent the request.
    pub from: NodeId,
    /// The request's bytes.
    pub question: Vec<u8>,
    /// The channel for the response. It is closed when the peer stops waiting.
    pub answer: oneshot::Sender<Vec<u8>>,
}

/// The serving side of inquiries.
pub(crate) struct Inquiries {
    /// Limits the number of concurrent inquiries.
    slots: Slots,
    /// The channel that passes requests to the application. `None` until `listen` is called.
    to_application: Mutex<Option<mpsc::Sender<Inquiry>>>,
}

impl Inquiries {
    pub fn new() -> Self {
        Self {
            slots: Slots::new(MAX_OPEN, MAX_OPEN_PER_PEER),
            to_application: Mutex::default(),
        }
    }

    /// Returns the channel of incoming requests, which replaces any earlier one.
    pub fn listen(&self) -> mpsc::Receiver<Inquiry> {
        let (sender, receiver) = mpsc::channel(MAX_OPEN);
        *self.to_application.lock() = Some(sender);
        receiver
    }

    /// Serves one inquiry of the node `from`. `common` is the state that all connections of this node share.
    pub async fn serve(
        &self,
        common: &Common,
        from: NodeId,
        mut stream: Stream,
    ) -> Result<(), Error> {
        let _slot = self
            .slots
            .take(from)
            .ok_or(Error::Refused("too many inquiries"))?;
        let peer_certificates = stream.chain.clone();
        let serving = async {
            // The request has a shorter time limit than the whole inquiry. A peer that vanishes before its request arrives would
            // otherwise occupy the slot for all of `INQUIRY_TIME`.
            let reading = read_message(&mut stream, MAX_REQUEST_BYTES);
            let request = tokio::time::timeout(common.config.handshake_timeout, reading).await;
            let request = request.unwrap_or(Err(Error::Silent))?;
            let Some(to_application) = self.to_application.lock().clone() else {
                tracing::debug!(%from, "an inquiry is dropped: the node may still be starting");
                return Ok(());
            };
            let (response_sender, response_receiver) = oneshot::channel();
            to_application
                .send(Inquiry {
                    from,
                    question: request,
                    answer: response_sender,
                })
                .await
                .map_err(|_| Error::Closed)?;
            tokio::select! {
                response = response_receiver => write_message(&mut stream, &response.map_err(|_| Error::Closed)?).await?,
                // The peer sends nothing more, so this read ends when it closes the connection.
                _ = stream.reader.read_u8() => {}
            }
            Ok(())
        };
        tokio::select! {
            biased;
            // The inquiry ends early if the peer is banned, or its certificate no longer verifies.
            error = common.admission.revoked(&common.credentials, from, &peer_certificates) => Err(error),
            served = tokio::time::timeout(INQUIRY_TIME, serving) => served.unwrap_or(Err(Error::Silent)),
        }
    }
}

/// Dials a peer, sends it a request, and returns its response.
pub(crate) async fn inquire(
    common: &Common,
    peer: NodeId,
    address: &PeerAddress,
    request: &[u8],
) -> Result<Vec<u8>, Error> {
    let mut stream = handshake::connect_to_peer(common, peer, address, Kind::Inquiry).await?;
    exchange(&mut stream, request).await
}

/// Measures the time from sending a request to receiving its response, without the handshake.
pub(crate) async fn round_trip(
    common: &Common,
    peer: NodeId,
    address: &PeerAddress,
    request: &[u8],
) -> Result<Duration, Error> {
    let mut stream = handshake::connect_to_peer(common, peer, address, Kind::Inquiry).await?;
    let started = Instant::now();
    exchange(&mut stream, request).await?;
    Ok(started.elapsed())
}

/// Sends a request for a caller that has no node id yet. Returns the responding node's cluster id and its response.
///
/// `guess` holds the cluster id and node id that the caller expects at `address`. If they are wrong, the request is repeated with
/// the ids from the node's hello.
///
/// The caller will later listen on `ports`. A caller with certificates may dial without TLS only if one of those ports has no TLS.
pub async fn visit(
    (credentials, ports): (&Credentials, &PeerPorts),
    (mut cluster_id, mut peer): (u64, NodeId),
    address: &PeerAddress,
    request: &[u8],
) -> Result<(u64, Vec<u8>), Error> {
    let visitor = NodeId::new(u32::MAX).ok_or(Error::Closed)?; // never fails: only id 0 is invalid
    // The cluster id and the node id may each need one correction.
    let mut corrections_left = 2;
    loop {
        // The visitor has no incarnation, but the handshake refuses 0, so it sends a placeholder.
        let config = Config::new(cluster_id, visitor, /* incarnation */ u64::MAX);
        let mut common = without_transport(config, credentials.clone(), address);
        common.admission.scheme_selector.ports = ports.clone();
        match inquire(&common, peer, address, request).await {
            Err(Error::Cluster { theirs, .. }) if corrections_left > 0 => {
                corrections_left -= 1;
                cluster_id = theirs;
            }
            Err(Error::Node { found, .. }) if corrections_left > 0 => {
                corrections_left -= 1;
                peer = NodeId::new(found).ok_or(Error::Malformed("a hello of node 0"))?;
            }
            response => return Ok((cluster_id, response?)),
        }
    }
}

/// Sends a request to whichever node listens at `address`. The caller identifies itself by `config`, and needs no transport.
pub async fn inquire_at(
    config: Config,
    address: &PeerAddress,
    request: &[u8],
) -> Result<Vec<u8>, Error> {
    let credentials = Credentials::open(&config.authentication, config.cluster_id, config.node)?;
    let common = without_transport(config, credentials, address);
    let (mut stream, ..) = handshake::connect_to_any(&common, address, Kind::Inquiry).await?;
    exchange(&mut stream, request).await
}

/// Returns the state for one inquiry to `address`, by a caller that has no transport.
fn without_transport(config: Config, credentials: Credentials, address: &PeerAddress) -> Common {
    // An inquiry's handshake does not send the caller's own address, so `address` serves as a placeholder for it.
    let mut common = Common::new(config, credentials, address.clone());
    // This state ends with the inquiry, so each retry would log the warning again.
    common.admission.other_versions.is_quiet = true;
    common
}

/// Sends a request on an established connection, and reads the response.
async fn exchange(stream: &mut Stream, request: &[u8]) -> Result<Vec<u8>, Error> {
    write_message(stream, request).await?;
    read_message(stream, MAX_RESPONSE_BYTES).await
}

/// Writes a request or a response, after its length and its checksum.
pub(crate) async fn write_message(stream: &mut Stream, bytes: &[u8]) -> Result<(), Error> {
    // A length that does not fit becomes `u32::MAX`, which exceeds the receiver's limit.
    let length = u32::try_from(bytes.len()).unwrap_or(u32::MAX).to_le_bytes();
    let message = [&length, &crc32fast::hash(bytes).to_le_bytes(), bytes].concat();
    Ok(stream.writer.send(&message).await?)
}

/// Reads a request or a response, and verifies its checksum.
pub(crate) async fn read_message(stream: &mut Stream, max_bytes: u32) -> Result<Vec<u8>, Error> {
    let length = stream.reader.read_u32_le().await?;
    let crc = stream.reader.read_u32_le().await?;
    if length > max_bytes {
        return Err(Error::Malformed("an inquiry or its answer is too long"));
    }
    let mut bytes = Vec::new();
    (&mut stream.reader)
        .take(length.into())
        .read_to_end(&mut bytes)
        .await?;
    if crc32fast::hash(&bytes) == crc {
        Ok(bytes)
    } else {
        Err(Error::Checksum)
    }
}
