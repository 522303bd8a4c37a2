//! The setting for automatic compaction.

use std::time::Duration;

/// How much history of each group automatic compaction keeps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Retention {
    /// The revisions that were written within this time.
    Time(Duration),
    /// This number of the newest revisions.
    Revisions(i64),
}
