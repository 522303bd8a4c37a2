//! The setting for automatic compaction.

use std::time::Duration;

/// How much history of each group is kept, whether somebody compacts it or not.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Retention {
    /// What has happened within this time.
    Time(Duration),
    /// So many revisions.
    Revisions(i64),
}
