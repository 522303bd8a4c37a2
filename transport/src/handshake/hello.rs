//! The *hello*, which is the first message of each end of a connection: its encoding, and the checks that both ends apply to it.
//!
//! ```text
//! hello: "MRFT" | u16 major | u16 minor | u64 cluster | u32 from | u32 to | u64 incarnation
//!        | u32 kind: 1 messages, 2 snapshots, 3 introduction, 4 inquiry | u32 crc32
//! ```
//! All integers are little-endian. `major` and `minor` are the protocol version, and `from` and `to` are node ids. The *incarnation* is
//! the random id of the sender's data on disk. It changes if the disk is wiped.
//!
//! `kind` is the connection's purpose. An *introduction* asks the peer to dial back, and an *inquiry* is one request with its response.
//! The highest bit of `kind` is a separate flag, `HAS_SECRET`.

use bytes::{Buf, BufMut};
use tokio::io::AsyncReadExt;

use super::{ANY_NODE, INQUIRY, MAJOR, MINOR, Peer};
use crate::config::Config;
use crate::error::Error;
use crate::link::Common;
use crate::stream::Stream;

const MAGIC: &[u8; 4] = b"MRFT";
/// The first bytes of every TLS connection.
const TLS_HANDSHAKE: &[u8] = &[0x16, 0x03];
/// The bit of the encoded `kind` that is set if the sender has a *secret*, the shared key with which a cluster's nodes authenticate.
const HAS_SECRET: u32 = 1 << 31;
/// The size of a hello in bytes.
pub const HELLO_BYTES: usize = 40;

/// The first message of each end. The module's documentation has its layout.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Hello {
    major: u16,
    pub(super) minor: u16,
    cluster_id: u64,
    pub(super) from: u32,
    pub(super) to: u32,
    pub(super) incarnation: u64,
    pub(super) kind: u32,
    pub(super) has_secret: bool,
}

impl Hello {
    /// Returns the sender's data from this hello. Later steps of the handshake fill in the fields that are `None`.
    pub(super) fn to_peer_info(self) -> Peer {
        Peer {
            incarnation: self.incarnation,
            minor: self.minor,
            client_address: None,
            process: None,
        }
    }
}

pub(super) fn own_hello(common: &Common, to: u32, kind: u32) -> Hello {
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
pub(super) fn check_hello(config: &Config, theirs: Hello) -> Result<(), Error> {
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

/// Checks that either both ends have a secret, or neither.
pub(super) fn check_secrets(ours: Hello, theirs: Hello) -> Result<(), Error> {
    match (ours.has_secret, theirs.has_secret) {
        (true, false) => Err(Error::Secret("the peer has none: give it to all nodes")),
        (false, true) => Err(Error::Secret(
            "the peer has one, and this node none: give it to all nodes",
        )),
        (true, true) | (false, false) => Ok(()),
    }
}

pub(super) fn encode(hello: Hello) -> [u8; HELLO_BYTES] {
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
