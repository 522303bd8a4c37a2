//! The log's options, with their defaults and limits.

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
    /// The identity that the directory must have. A new directory gets it.
    pub identity: Identity,
    /// The size of a segment file; default 32 MiB. It must be a multiple of 4 KiB from 64 KiB to 1 GiB. On a volume below 1 GiB,
    /// it is capped at 1/32 of the volume's size.
    pub segment_bytes: u64,
    /// The maximum number of spares, which are unused segment files that are kept for reuse; default 8. The file that is prepared
    /// as the next segment does not count. Further freed segments are deleted.
    pub max_spares: u32,
    /// The number of spares that are allocated in advance, so that a growing log does not wait for new files; at most
    /// `max_spares`; default 0.
    pub preallocated: u32,
    /// The size in bytes at which a new batch starts; default 4 MiB. A batch combines the writes of many groups into one disk
    /// write. A larger write of one group is not split, because it must be atomic.
    pub batch_bytes: u64,
    /// Bytes of the newest batches that stay in memory; default 4 MiB. Batches that are not yet
    /// durable are always in memory.
    pub cache_bytes: u64,
    /// The free bytes of the file system below which [`has_room`](multiraft_engine::traits::Log::has_room) is false, so that new
    /// entries are refused; default 256 MiB. It shrinks in proportion on a volume below 1 GiB.
    pub min_free_bytes: u64,
    /// How batches are written; default [`Writes::Direct`].
    pub writes: Writes,
    /// How blocks of entries are stored; default [`Compression::None`]. May be changed at each start.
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
        let max_bytes = volume.limit(self.segment_bytes, DEFAULT_SEGMENT_BYTES);
        if max_bytes < self.segment_bytes {
            self.segment_bytes = 1 << max_bytes.max(MIN_SEGMENT_BYTES).ilog2();
        }
    }

    /// Checks the limits stated at each field.
    ///
    /// # Errors
    /// [`Error::Options`] names the first option out of range.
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
