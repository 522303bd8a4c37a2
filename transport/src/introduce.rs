//! Introductions: a node sends its address to a peer that must dial it.
//!
//! Two nodes share one connection for Raft messages. A node's *link* to a peer holds that connection, and is *down* without one.
//! The node with the lower id dials. That rule alone fails if only the node with the higher id knows the other's address:
//!
//! 1. Node 7 wants to join the group of nodes 1 to 3, and has their addresses.
//! 2. They would learn its address from the membership change.
//! 3. Node 7's request for this change never arrives, because no node dials node 7.
//!
//! A node with a higher id that restarts on a new address has the same problem. A disconnected node therefore dials each peer
//! with a lower id, sends its own address, and waits to be dialled. A *hello* is each end's first message on a connection, and
//! states the kind of the connection:
//!
//! ```text
//! higher id                                lower id
//!   hello (kind 3: introduction)       ─▶
//!                                      ◀─  hello
//!   u16 port | u16 host length
//!   | host, UTF-8 | u32 crc32          ─▶  learns the address
//!                                      ◀─  closes
//!                                      ◀─  dials the address: hello (kind 1: messages)
//! ```
//! The checksum covers the port, the length and the host. An empty host stands for the source IP address of the introduction.
//!
//! Invariants:
//! - An introduction never ends an existing connection.
//! - A failed introduction does not count as a failure of the link. It is retried with backoff until the peer has dialled.
#![cfg_attr(
    not(test),
    deny(clippy::indexing_slicing, clippy::expect_used, clippy::panic)
)]

use bytes::{BufMut, Bytes, BytesMut};
use multiraft_engine::traits::{MAX_HOST_BYTES, PeerAddress};
use multiraft_engine::types::NodeId;
use tokio::io::{AsyncRead, AsyncReadExt};

use crate::error::Error;
use crate::handshake::{self, Kind};
use crate::link::{Common, Link};

/// The size of the port and the host's length, which precede the host.
const HEADER_BYTES: usize = 4;
const CRC_BYTES: usize = 4;

/// Introduces this node to a peer with a lower id whenever the link has been down for [`Config::introduce_after`], and repeats
/// that until the link is up. Returns when the peer has no address left to try.
///
/// [`Config::introduce_after`]: crate::Config::introduce_after
pub async fn introduce_forever(link: &Link) {
    let config = &link.common.config;
    loop {
        link.disconnected().await;
        let mut backoff = config.backoff();
        // The peer usually dials again soon without an introduction.
        let mut is_connected =
            wait_for_connection(link, tokio::time::sleep(config.introduce_after)).await;
        while !is_connected {
            let Some(address) = link.next_address() else {
                return;
            };
            introduce_once(link, &address).await;
            is_connected = wait_for_connection(link, backoff.pause()).await;
        }
    }
}

/// Sends one introduction to the peer at `address`, with a timeout. A failure makes the link move to the peer's next address.
async fn introduce_once(link: &Link, address: &PeerAddress) {
    let node = link.node;
    let introducing = introduce(&link.common, node, address);
    let result = tokio::time::timeout(link.common.config.handshake_timeout, introducing).await;
    match result.unwrap_or(Err(Error::Silent)) {
        Ok(()) => tracing::debug!(%node, %address, "introduced itself"),
        Err(error) => {
            tracing::debug!(%node, %address, %error, "could not introduce itself");
            link.on_not_introduced(address);
        }
    }
}

/// Waits until the link is connected or `pause` ends, and returns whether the link is connected.
async fn wait_for_connection(link: &Link, pause: impl Future<Output = ()>) -> bool {
    tokio::select! {
        biased;
        () = link.connected() => true,
        () = pause => false,
    }
}

/// Dials the peer at `address`, sends this node's own address, and waits until the peer closes the connection. The peer also closes
/// it after a refusal, so `Ok` does not prove that the peer has accepted the introduction.
async fn introduce(common: &Common, peer: NodeId, address: &PeerAddress) -> Result<(), Error> {
    let mut stream = handshake::connect_to_peer(common, peer, address, Kind::Introduction).await?;
    stream.writer.send(&encode(&common.own)).await?;
    match stream.reader.read(&mut [0]).await? {
        0 => Ok(()), // the end of the stream
        _ => Err(Error::Malformed("an answer to an introduction")),
    }
}

/// Encodes an address as it follows the hello of an introduction.
#[expect(clippy::expect_used, reason = "it encodes this node's own data")]
pub fn encode(address: &PeerAddress) -> Bytes {
    let host = address.host.as_bytes();
    let host_bytes = u16::try_from(host.len()).expect("Config::validate checks the length");
    let mut out = BytesMut::with_capacity(HEADER_BYTES + host.len() + CRC_BYTES);
    out.put_u16_le(address.port);
    out.put_u16_le(host_bytes);
    out.put_slice(host);
    out.put_u32_le(crc32fast::hash(&out));
    out.freeze()
}

/// Reads an address in the format of [`encode`]. The caller must interpret an empty host (the sender's IP address) and port 0 (no
/// address).
pub async fn read(reader: &mut (impl AsyncRead + Unpin)) -> Result<PeerAddress, Error> {
    let mut header = [0; HEADER_BYTES];
    reader.read_exact(&mut header).await?;
    let [port_low, port_high, length_low, length_high] = header;
    let port = u16::from_le_bytes([port_low, port_high]);
    let host_bytes = usize::from(u16::from_le_bytes([length_low, length_high]));
    if host_bytes > MAX_HOST_BYTES {
        return Err(Error::Malformed("the host of an introduction is too long"));
    }
    let mut host = vec![0; host_bytes];
    reader.read_exact(&mut host).await?;
    let crc = reader.read_u32_le().await?;
    if crc != crc32fast::hash(&[header.as_slice(), &host].concat()) {
        return Err(Error::Checksum);
    }
    let host = String::from_utf8(host)
        .map_err(|_| Error::Malformed("the host of an introduction is not UTF-8"))?;
    Some(PeerAddress { host, port })
        .filter(PeerAddress::is_well_formed)
        .ok_or(Error::Malformed("no host in an introduction"))
}
