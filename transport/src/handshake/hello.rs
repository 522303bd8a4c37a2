//! The *hello*, which is the first message of each end of a connection: its encoding, and the checks that both ends apply to it.
//!
//! ```text
//! hello: "MRFT" | u16 version | u16 unused | u64 cluster | u32 from | u32 to | u64 incarnation
//!        | u32 kind | u32 crc32
//! ```
//! All integers are little-endian. `from` and `to` are node ids. The *incarnation* is the random id of the sender's data on disk. It
//! changes if the disk is wiped. `kind` is the code of a [`Kind`], and its highest bit is a separate flag, `HAS_SECRET`.
//!
//! This layout is the same in every version of the protocol, so that two nodes that refuse each other can name both versions.

use bytes::{Buf, BufMut};
use tokio::io::AsyncReadExt;

use super::{ANY_NODE, Kind, VERSION};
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
    pub(super) version: u16,
    pub(super) cluster_id: u64,
    pub(super) from: u32,
    pub(super) to: u32,
    pub(super) incarnation: u64,
    /// The undecoded kind, because a hello of another version may have an unknown one.
    pub(super) kind: u32,
    pub(super) has_secret: bool,
}

pub(super) fn own_hello(common: &Common, to: u32, kind: u32) -> Hello {
    let Config {
        cluster_id,
        node,
        incarnation,
        ..
    } = common.config;
    Hello {
        version: VERSION,
        cluster_id,
        from: node.get(),
        to,
        incarnation,
        kind,
        has_secret: common.credentials.secret().is_some(),
    }
}

/// Checks the version, cluster, incarnation, kind and receiver in the hello that a peer has sent on `stream`. Returns the kind.
pub(super) fn check_hello(common: &Common, stream: &Stream, theirs: Hello) -> Result<Kind, Error> {
    let config = &common.config;
    common
        .admission
        .other_versions
        .check(theirs, stream.remote)?;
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
    let kind = Kind::decode(theirs.kind)?;
    let is_for_any_node = theirs.to == ANY_NODE && kind.may_address_any_node();
    if theirs.to != config.node.get() && !is_for_any_node {
        return Err(Error::Node {
            expected: theirs.to,
            found: config.node.get(),
        });
    }
    Ok(kind)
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
    rest.put_u16_le(hello.version);
    rest.put_u16_le(0);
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
    let (version, _unused) = (fields.get_u16_le(), fields.get_u16_le());
    let mut hello = Hello {
        version,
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
