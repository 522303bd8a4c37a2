//! The values that seed the checksums of a log's segments.
//!
//! Recovery and repair search the pages of a segment for batch headers, and those pages also hold the values that clients have stored. The
//! seed is therefore a *secret*: a random number that is stored only in the file `IDENTITY`. With a seed that a client can learn:
//!
//! 1. The client stores values that verify as batch headers.
//! 2. A crash tears the header of their batch, and recovery searches the following pages.
//! 3. Recovery takes a value for the proof that the batch was durable, and the node does not start.

use crate::format::Generation;
use crate::migrate;
use crate::segment::SegmentId;

/// A log's random numbers. The type has no `Debug`, so that no message can show the secret.
#[derive(Clone, Copy)]
pub(crate) struct Seeds {
    /// The public id of the log's directory.
    pub(crate) incarnation: u64,
    pub(crate) secret: u64,
    /// The first segment that `secret` seeds. [`migrate`] describes the earlier ones.
    pub(crate) secret_from: SegmentId,
}

impl Seeds {
    /// Draws the seeds of a new log.
    pub(crate) fn random() -> Self {
        Self {
            secret: rand::random(),
            ..Self::without_secret(rand::random_range(1..=u64::MAX))
        }
    }

    /// Returns the seeds of a simulated log, which has no identity file and must be reproducible.
    pub(crate) const fn without_secret(incarnation: u64) -> Self {
        Self {
            incarnation,
            secret: incarnation,
            secret_from: SegmentId(1),
        }
    }

    /// Returns what seeds the checksums of this segment and of its index file.
    pub(crate) fn generation(self, segment: SegmentId) -> Generation {
        let seed = migrate::inherited_seed(self, segment).unwrap_or(self.secret);
        Generation { seed, segment }
    }
}
