//! The variants of the transport's `Error` that the shared files return.

use multiraft_engine::block::BlockError;
use multiraft_engine::types::NodeId;

/// Why a message or a snapshot transfer is refused.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The bytes do not follow the protocol.
    #[error("malformed frame: {0}")]
    Malformed(&'static str),
    /// A frame does not match its checksum.
    #[error("frame checksum mismatch")]
    Checksum,
    /// A block's bytes are damaged.
    #[error("damaged block in a frame: {0}")]
    Block(#[from] BlockError),
    /// The receiver of a snapshot has no free slot at the moment.
    #[error("the peer is busy with other snapshots")]
    Busy,
    /// A newer connection has replaced this one.
    #[error("replaced by a newer connection of node {0}")]
    Replaced(NodeId),
}
