//! The cost of applying a request. `machine/cost.rs` estimates it before the request is proposed, so that an expensive request can
//! be refused or charged to the rate limit.

/// The work that applying a request takes on each replica.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Work {
    /// The number of lookups: visits of keys, users and roles.
    pub looks: u64,
    /// The number of keys that are deleted.
    pub deleted: u64,
    /// The total length of the deleted keys, in bytes.
    pub deleted_bytes: u64,
    /// The bytes of values and permissions that are read.
    pub read_bytes: u64,
    /// The bytes of values, users and roles that are rewritten.
    pub copied_bytes: u64,
}
