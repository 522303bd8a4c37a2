//! The roles of clients on a node.

use std::collections::BTreeMap;

/// What a client may do with the node. Each role includes those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// Status, events and metrics.
    Read,
    /// Upkeep that loses nothing and shows no data: transfers, drains, snapshots, compactions of the log.
    Write,
    /// Everything: members, groups, their data.
    Operate,
}

/// The roles, by the names that certificates and tokens give.
pub type Roles = BTreeMap<String, Role>;

impl Role {
    /// The flag of `serve` that gives it.
    pub fn flag(self) -> &'static str {
        match self {
            Self::Read => "--reader",
            Self::Write => "--writer",
            Self::Operate => "--operator",
        }
    }
}
