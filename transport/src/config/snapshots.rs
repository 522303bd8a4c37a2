//! The limits of snapshot transfers. `tests/simulation/wire` compiles this file too.

use std::time::Duration;

use crate::snapshot::wire::MAX_CHUNK_BYTES;

/// The most chunks that a transfer may have under way.
const MAX_WINDOW_CHUNKS: usize = 1024;

/// How snapshots travel between nodes, each on a connection of its own.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotLimits {
    /// Bytes of a file in one chunk, which is acknowledged as a whole; default 1 MiB, at most
    /// [`MAX_CHUNK_BYTES`].
    pub chunk_bytes: usize,
    /// Chunks of one transfer that may be under way without acknowledgement; default 4.
    pub window_chunks: usize,
    /// Transfers from here at once; default 4. More wait: peers take turns, and none has all places.
    pub parallel_sends: usize,
    /// Transfers that may wait for one peer; default 1,024. One more is postponed at once.
    pub queued_sends: usize,
    /// Partial files here at once; default 16. Further senders are told to come again, unless there
    /// is a file whose sender has gone: that is deleted in favour of the new one. One peer is served on half as many
    /// connections, at least two.
    pub parallel_receives: usize,
    /// A partial file that did not grow for so long is deleted; default 2 minutes, and not less than
    /// `stall_timeout`, so that a sender that still tries finds it.
    pub partial_retention: Duration,
    /// Bytes a second of all transfers from here together; default 0, no limit.
    ///
    /// So slow that a transfer's chunk could not pass within half of `stall_timeout` when all others
    /// send too is refused: each would be given up for the limit's sake.
    pub bytes_per_second: u64,
    /// A transfer is given up when nothing was acknowledged for so long, over all connections that it
    /// tried; default 30 s. There is no limit for the whole.
    pub stall_timeout: Duration,
    /// When a receiver has all bytes it checks and syncs the file; that may take so long, as long as
    /// it shows that it is alive; default 10 minutes.
    pub finish_timeout: Duration,
}

impl Default for SnapshotLimits {
    fn default() -> Self {
        Self {
            chunk_bytes: 1 << 20,
            window_chunks: 4,
            parallel_sends: 4,
            queued_sends: 1024,
            parallel_receives: 16,
            partial_retention: Duration::from_secs(120),
            bytes_per_second: 0,
            stall_timeout: Duration::from_secs(30),
            finish_timeout: Duration::from_secs(600),
        }
    }
}

impl SnapshotLimits {
    /// What could not work.
    pub(super) fn find_problem(&self) -> Option<&'static str> {
        if self.chunk_bytes == 0 || self.chunk_bytes > MAX_CHUNK_BYTES {
            Some("snapshots.chunk_bytes must be at least 1 and at most 8 MiB")
        } else if self.window_chunks == 0 || self.window_chunks > MAX_WINDOW_CHUNKS {
            Some("snapshots.window_chunks must be at least 1 and at most 1024")
        } else if self.parallel_sends == 0 || self.queued_sends == 0 || self.parallel_receives == 0
        {
            Some("snapshots: parallel_sends, queued_sends and parallel_receives must be at least 1")
        } else if self.stall_timeout.is_zero()
            || self.finish_timeout < self.stall_timeout
            || self.partial_retention < self.stall_timeout
        {
            Some(
                "snapshots: stall_timeout must be above zero, finish_timeout and \
                 partial_retention not below it",
            )
        } else if self.is_rate_too_low() {
            Some(
                "snapshots.bytes_per_second must let every transfer's chunk pass in half a stall_timeout",
            )
        } else {
            None
        }
    }

    fn is_rate_too_low(&self) -> bool {
        self.bytes_per_second != 0 && self.bytes_per_second < self.min_bytes_per_second()
    }

    /// The lowest limit of the rate with which every transfer's chunk passes in half a
    /// [`Self::stall_timeout`] when all send; bytes a second.
    pub fn min_bytes_per_second(&self) -> u64 {
        let round = self.chunk_bytes as u128 * self.parallel_sends as u128;
        let needed = (2000 * round).div_ceil(self.stall_timeout.as_millis().max(1));
        u64::try_from(needed).unwrap_or(u64::MAX)
    }
}
