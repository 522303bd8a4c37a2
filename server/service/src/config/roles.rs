//! The roles of clients on a node.

use std::collections::BTreeMap;

/// A client's rights on the node. Each role includes the rights of the preceding roles.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// Read access to status, events and metrics.
    Read,
    /// Maintenance that neither loses nor reveals data: leadership transfers, drains, snapshots and log compactions.
    Write,
    /// Full control of members, groups and their data.
    Operate,
}

/// The role of each client name. A client gets its name from its certificate or token.
pub type Roles = BTreeMap<String, Role>;

impl Role {
    /// Returns the flag of `serve` that assigns this role.
    pub fn flag(self) -> &'static str {
        match self {
            Self::Read => "--reader",
            Self::Write => "--writer",
            Self::Operate => "--operator",
        }
    }
}
