//! A node that nobody can dial says where it is.
//!
//! Of a pair the lower id dials. If only the higher one knows where the other is, nobody does:
//! 1. node 7 shall join the group of nodes 1 to 3, and is told their addresses; 2. they learn that of
//!    node 7 with the change of the membership; 3. node 7's request for this change never arrives.
//!
//! The same befalls a higher id that comes back on another address. So a node that has no connection
//! for messages with a lower id dials it, says where it can itself be reached, and is dialled:
//!
//! ```text
//! higher id                                lower id
//!   hello, kind 3                      ─▶
//!                                      ◀─  hello
//!   u16 port | u16 host bytes
//!   | host, UTF-8 | u32 crc32          ─▶  learns the address
//!                                      ◀─  closes
//!                                      ◀─  dials it: hello, kind 1
//! ```
//! The checksum is that of the bytes before it, from the port on. An empty host stands for the IP
//! address that the introduction comes from. A peer that answers with minor version 0 is not sent the
//! address: it would not understand it.
//!
//! Invariants: an introduction never ends a connection; an introduction that fails is nobody's
//! failure, and is told to nobody: it comes again, ever less often, until the lower id has dialled.
#![cfg_attr(
    not(test),
    deny(clippy::indexing_slicing, clippy::expect_used, clippy::panic)
)]

use bytes::{BufMut, Bytes, BytesMut};
use multiraft_engine::traits::{MAX_HOST_BYTES, PeerAddress};
use multiraft_engine::types::NodeId;
use tokio::io::{AsyncRead, AsyncReadExt};

use crate::error::Error;
use crate::handshake;
use crate::link::{Common, Link};

const HEADER_BYTES: usize = 4;
const CRC_BYTES: usize = 4;

/// Introduces this node to a peer with a lower id whenever it has been without a connection for
/// [`Config::introduce_after`], until it has one. Ends when there is no address to try any more.
pub async fn introduce_forever(link: &Link) {
    let config = &link.common.config;
    loop {
        link.disconnected().await;
        let mut backoff = config.backoff();
        // By itself the lower id dials again soon.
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

/// Returns whether the link is connected.
async fn wait_for_connection(link: &Link, pause: impl Future<Output = ()>) -> bool {
    tokio::select! {
        biased;
        () = link.connected() => true,
        () = pause => false,
    }
}

/// Returns when the peer has taken the address, or refused it: it closes in both cases.
async fn introduce(common: &Common, peer: NodeId, address: &PeerAddress) -> Result<(), Error> {
    let mut stream = handshake::connect_to_introduce(common, peer, address).await?;
    stream.writer.send(&encode(&common.own)).await?;
    match stream.reader.read(&mut [0]).await? {
        0 => Ok(()),
        _ => Err(Error::Malformed("an answer to an introduction")),
    }
}

/// What follows the hello of an introduction.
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

/// Reads what [`encode`] wrote. The host may be empty, and the port 0.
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
