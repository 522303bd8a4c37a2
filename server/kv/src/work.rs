//! The measure of what `machine/reach` counts.

/// What applying a request takes on each replica.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Work {
    /// Keys and users that are looked at.
    pub looks: u64,
    /// Keys that are deleted.
    pub deleted: u64,
    /// Bytes of those keys.
    pub deleted_bytes: u64,
    /// Bytes of values and permissions that are read.
    pub read_bytes: u64,
    /// Bytes of values, users and roles that are written again.
    pub copied_bytes: u64,
}
