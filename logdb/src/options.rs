//! The options of the write-ahead log, with their defaults and limits.
//!
//! All Raft groups of a node share this log. It is stored as a sequence of files, called *segments*.

use std::path::PathBuf;

use multiraft_engine::space::{RESERVE_BYTES, Volume};
use multiraft_engine::types::NodeId;

use crate::disk::Writes;
use crate::error::Error;
use crate::format::PAGE_BYTES;
use crate::pack::Compression;

/// The minimum segment size in bytes.
pub const MIN_SEGMENT_BYTES: u64 = 64 << 10;
/// The maximum segment size in bytes, which bounds the memory that recovery needs for one segment.
pub const MAX_SEGMENT_BYTES: u64 = 1 << 30;

const DEFAULT_SEGMENT_BYTES: u64 = 32 << 20;
/// The default of [`Options::max_spares`].
pub const DEFAULT_SPARES: u32 = 8;

/// The cluster and node that own a log. The identity of a log's directory never changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Identity {
    /// The cluster; nodes of different clusters never share data.
    pub cluster_id: u64,
    /// The node.
    pub node: NodeId,
}

/// How to open a log.
#[derive(Debug, Clone)]
pub struct Options {
    /// The log's own directory, created if it is missing.
    pub dir: PathBuf,
    /// The expected owner of the log. A new directory records it, and an existing one must match it.
    pub identity: Identity,
    /// The size of a segment file; default 32 MiB. It must be a multiple of 4 KiB from 64 KiB to 1 GiB. On a volume below 1 GiB,
    /// it is capped at 1/32 of the volume's size.
    pub segment_bytes: u64,
    /// The maximum number of *spares*; default 8, at most 64. A spare is an unused segment file that is kept for reuse. At this limit,
    /// a freed segment is deleted instead. The log also keeps one file ready as its next segment, which does not count as a spare.
    pub max_spares: u32,
    /// The number of spares that are allocated in advance, so that a growing log does not wait for new files; at most
    /// `max_spares`; default 0.
    pub preallocated: u32,
    /// The size limit of a *batch* in bytes; default 4 MiB, from 4 KiB to 1 GiB. A batch combines the writes of many groups into one
    /// disk write. One group's write must be atomic, so it is not split even if it exceeds the limit.
    pub batch_bytes: u64,
    /// The size in bytes of the cache of the newest batches; default 4 MiB. Batches that are not yet durable are always in memory.
    pub cache_bytes: u64,
    /// If the file system has fewer free bytes than this, [`has_room`](multiraft_engine::traits::Log::has_room) is false, and new
    /// entries are refused; default 256 MiB. On a volume below 1 GiB, the threshold shrinks in proportion to the volume's size.
    pub min_free_bytes: u64,
    /// Whether batches are written with direct I/O or through the page cache; default [`Writes::Direct`].
    pub writes: Writes,
    /// The compression of entries; default [`Compression::None`]. May be changed at each start.
    pub compression: Compression,
}

impl Options {
    /// Returns the default options for this directory and identity.
    pub fn new(dir: impl Into<PathBuf>, identity: Identity) -> Self {
        Self {
            dir: dir.into(),
            identity,
            segment_bytes: DEFAULT_SEGMENT_BYTES,
            max_spares: DEFAULT_SPARES,
            preallocated: 0,
            batch_bytes: 4 << 20,
            cache_bytes: 4 << 20,
            min_free_bytes: RESERVE_BYTES,
            writes: Writes::default(),
            compression: Compression::default(),
        }
    }

    /// Reduces the segment size on a small volume. The result is rounded down to a power of two, so that it usually stays the same
    /// when the volume's size varies a little.
    pub(crate) fn fit_to(&mut self, volume: Volume) {
        // On a small volume, `limit` caps the setting at the default size, scaled down in proportion to the volume.
        let max_bytes = volume.limit(self.segment_bytes, DEFAULT_SEGMENT_BYTES);
        if max_bytes < self.segment_bytes {
            self.segment_bytes = 1 << max_bytes.max(MIN_SEGMENT_BYTES).ilog2();
        }
    }

    /// Checks the limits stated at each field.
    ///
    /// # Errors
    /// `Error::Options` names the first option out of range.
    pub fn validate(&self) -> Result<(), Error> {
        let in_range = (MIN_SEGMENT_BYTES..=MAX_SEGMENT_BYTES).contains(&self.segment_bytes);
        if !in_range || !self.segment_bytes.is_multiple_of(PAGE_BYTES) {
            return Err(Error::Options {
                option: "segment_bytes",
                value: self.segment_bytes,
                allowed: "a multiple of 4096 from 65536 to 1073741824",
            });
        }
        if !(PAGE_BYTES..=MAX_SEGMENT_BYTES).contains(&self.batch_bytes) {
            return Err(Error::Options {
                option: "batch_bytes",
                value: self.batch_bytes,
                allowed: "from 4096 to 1073741824",
            });
        }
        if self.max_spares > 64 {
            return Err(Error::Options {
                option: "max_spares",
                value: self.max_spares.into(),
                allowed: "at most 64",
            });
        }
        if self.preallocated > self.max_spares {
            return Err(Error::Options {
                option: "preallocated",
                value: self.preallocated.into(),
                allowed: "at most the number of spare segments",
            });
        }
        Ok(())
    }
}
