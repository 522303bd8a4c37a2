//! The settings for sending snapshot files between nodes. A file is sent in chunks, and a transfer can resume after a reconnection.
//!
//! The simulation in `tests/simulation/wire` also includes this file as a module.

use std::time::Duration;

use crate::snapshot::wire::MAX_CHUNK_BYTES;

/// The upper bound for `window_chunks`.
const MAX_WINDOW_CHUNKS: usize = 1024;

/// The limits of snapshot transfers between nodes. Each transfer has its own connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotLimits {
    /// The size of a chunk in bytes; default 1 MiB, at most [`MAX_CHUNK_BYTES`]. The receiver acknowledges whole chunks.
    pub chunk_bytes: usize,
    /// The maximum number of unacknowledged chunks in one transfer; default 4.
    pub window_chunks: usize,
    /// The maximum number of concurrent outgoing transfers; default 4. Further transfers are queued, and peers are served round
    /// robin. If the limit is above 1, the transfers to a single peer never take all of these slots.
    pub parallel_sends: usize,
    /// The maximum number of queued transfers for one peer; default 1,024. A further transfer is not queued, and must be retried.
    pub queued_sends: usize,
    /// The maximum number of partly received files; default 16. At the limit, a file whose sender has disconnected is deleted
    /// in favour of a new one. If there is no such file, the new sender must retry later.
    ///
    /// This setting also limits the incoming snapshot connections of one peer, to `max(parallel_receives / 2, 2)`.
    pub parallel_receives: usize,
    /// A partial file is deleted when it has not grown for this long; default 2 minutes. It must be at least `stall_timeout`,
    /// so that a sender that is still retrying can resume.
    pub partial_retention: Duration,
    /// The rate limit for all outgoing transfers together, in bytes per second; default 0, which means no limit.
    ///
    /// A rate below [`Self::min_bytes_per_second`] is rejected, because the limit itself would make transfers time out.
    pub bytes_per_second: u64,
    /// A transfer is aborted when nothing has been acknowledged for this long, even across reconnections; default 30 s. The
    /// total duration has no limit.
    pub stall_timeout: Duration,
    /// How long a receiver may take to verify and sync the complete file; default 10 minutes, at least `stall_timeout`. The receiver
    /// must keep sending keepalives during that time.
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
    /// Returns a description of the first invalid setting.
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

    /// Returns the lowest valid rate limit, in bytes per second. At this rate, each of the concurrent transfers sends one chunk
    /// within half of [`Self::stall_timeout`].
    pub fn min_bytes_per_second(&self) -> u64 {
        let one_chunk_each_bytes = self.chunk_bytes as u128 * self.parallel_sends as u128;
        // The factor is 1000 milliseconds per second, times 2 because only half of the timeout is available.
        let needed = (2000 * one_chunk_each_bytes).div_ceil(self.stall_timeout.as_millis().max(1));
        u64::try_from(needed).unwrap_or(u64::MAX)
    }
}
