//! Tunnels: an opaque byte stream to a peer, on a connection of its own. Nodes use them to forward gRPC calls.
//!
//! 1. The two nodes run the handshake, and authenticate each other as on any other connection.
//! 2. The peer accepts the tunnel with the byte 1, or closes the connection.
//! 3. Bytes flow in both directions, until one side closes, the peer is banned, or its certificate no longer verifies.

use std::net::SocketAddr;

use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::NodeId;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, DuplexStream, copy, duplex, split};
use tokio::sync::mpsc;

use crate::error::Error;
use crate::handshake::{self, Kind};
use crate::link::Common;
use crate::slots::Slots;
use crate::stream::Stream;

/// The byte with which the peer accepts a tunnel.
const ACCEPTED: u8 = 1;
/// Bytes that are buffered in each direction.
const BUFFER_BYTES: usize = 64 << 10;
/// The maximum number of incoming tunnels, in total and from one peer.
const MAX_OPEN: usize = 4096;
const MAX_OPEN_PER_PEER: usize = 8;

/// A tunnel that a peer has opened.
#[derive(Debug)]
#[non_exhaustive]
pub struct Tunnel {
    /// The address of the peer's connection.
    pub from: SocketAddr,
    /// The byte stream. Dropping it closes the tunnel.
    pub stream: DuplexStream,
}

/// The receiving side of tunnels: the limits on their number, and the channel that passes them to the application.
pub(crate) struct Tunnels {
    slots: Slots,
    to_application: Mutex<Option<mpsc::Sender<Tunnel>>>,
}

impl Tunnels {
    pub fn new() -> Self {
        Self {
            slots: Slots::new(MAX_OPEN, MAX_OPEN_PER_PEER),
            to_application: Mutex::default(),
        }
    }

    /// Returns the channel of incoming tunnels, which replaces any earlier one. Tunnels are refused until this is called.
    pub fn listen(&self) -> mpsc::Receiver<Tunnel> {
        let (sender, receiver) = mpsc::channel(MAX_OPEN);
        *self.to_application.lock() = Some(sender);
        receiver
    }

    /// Passes an incoming tunnel to the application, and relays its bytes until it ends.
    pub async fn serve(
        &self,
        common: &Common,
        (peer, from): (NodeId, SocketAddr),
        mut connection: Stream,
    ) -> Result<(), Error> {
        let slot = self.slots.take(peer);
        let _slot = slot.ok_or(Error::Refused("too many tunnels"))?;
        let to_application = self.to_application.lock().clone();
        let (relay_end, stream) = stream_pair();
        to_application
            .and_then(|sender| sender.try_send(Tunnel { from, stream }).ok())
            .ok_or(Error::Refused("this node accepts no tunnels"))?;
        connection.writer.send(&[ACCEPTED]).await?;
        relay(common, peer, connection, relay_end).await;
        Ok(())
    }
}

/// Opens a tunnel's connection, and returns when the peer has accepted the tunnel.
pub(crate) async fn dial(
    common: &Common,
    peer: NodeId,
    address: &PeerAddress,
) -> Result<Stream, Error> {
    let mut connection = handshake::connect_to_peer(common, peer, address, Kind::Tunnel).await?;
    match connection.reader.read_u8().await? {
        ACCEPTED => Ok(connection),
        _ => Err(Error::Malformed("an unknown response to a tunnel")),
    }
}

/// Returns the two ends of an in-memory stream: one for [`relay`], and one for the tunnel's user.
pub(crate) fn stream_pair() -> (DuplexStream, DuplexStream) {
    duplex(BUFFER_BYTES)
}

/// Copies bytes in both directions between the network `connection` and the in-memory `relay_end`, until either closes.
pub(crate) async fn relay(
    common: &Common,
    peer: NodeId,
    connection: Stream,
    relay_end: DuplexStream,
) {
    let Stream {
        mut reader,
        mut writer,
        chain,
        ..
    } = connection;
    let (mut outgoing, mut incoming) = split(relay_end);
    let sending = async {
        let mut buffer = Vec::with_capacity(BUFFER_BYTES);
        while outgoing.read_buf(&mut buffer).await? > 0 {
            writer.send(&buffer).await?;
            buffer.clear();
        }
        Ok(())
    };
    let ended = tokio::select! {
        biased;
        // `chain` is the peer's certificate chain. The future completes when the peer is no longer trusted.
        error = common.admission.revoked(&common.credentials, peer, &chain) => Err(error),
        sent = sending => sent,
        received = copy(&mut reader, &mut incoming) => received.map(drop).map_err(Error::from),
    };
    if let Err(error) = ended {
        tracing::debug!(%peer, %error, "a tunnel has failed");
    }
}
