//! Which peers an enrolled node exchanges Raft messages with.
//!
//! A cluster's directory binds each node id to one [incarnation](crate::raft::incarnation) for ever. A node that has
//! stored this binding is enrolled. An enrolled node admits only peers that the same directory has bound. No voter that it
//! counts has therefore lost its disk, which is what Raft assumes.
//!
//! A group cannot establish this alone: two founders that have lost their disks hold exactly what two founders of a new
//! group hold.
//!
//! Both ends of a connection check their peer in the handshake. `docs/internals/cluster.md#enrolment` lists which connections
//! are checked, and which peers are admitted.

use std::collections::BTreeMap;
use std::num::NonZeroU64;

use crate::types::NodeId;

/// The enrolments that a node knows of. The list may lack recent ones.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Roster {
    directory: NonZeroU64,
    incarnations: BTreeMap<NodeId, u64>,
}

/// Why an enrolled node refuses a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NotAdmitted {
    /// The peer's id belongs to another disk.
    #[error(
        "node {0} was enrolled with another data directory: start it under a new id with --join"
    )]
    OtherIncarnation(NodeId),
    /// The peer was enrolled by another directory.
    #[error("node {0} belongs to another cluster's directory")]
    OtherDirectory(NodeId),
    /// The peer is not enrolled.
    #[error("node {0} is not enrolled: start it with --join, or run `multiraft cluster adopt`")]
    NotEnrolled(NodeId),
}

impl Roster {
    /// The enrolments of the directory with this id.
    pub fn new(directory: NonZeroU64, incarnations: BTreeMap<NodeId, u64>) -> Self {
        Self {
            directory,
            incarnations,
        }
    }

    /// The id of the directory.
    pub fn directory(&self) -> NonZeroU64 {
        self.directory
    }

    /// Whether the node's id is bound to another incarnation.
    pub fn contradicts(&self, node: NodeId, incarnation: u64) -> bool {
        let known = self.incarnations.get(&node);
        known.is_some_and(|known| *known != incarnation)
    }

    /// Checks a peer. `directory` is the one that the peer says has enrolled it.
    ///
    /// A listed peer passes without one: it was adopted while it ran, and may not know that yet.
    pub fn admit(
        &self,
        node: NodeId,
        incarnation: u64,
        directory: Option<NonZeroU64>,
    ) -> Result<(), NotAdmitted> {
        match directory {
            Some(theirs) if theirs != self.directory => Err(NotAdmitted::OtherDirectory(node)),
            _ if self.contradicts(node, incarnation) => Err(NotAdmitted::OtherIncarnation(node)),
            None if !self.incarnations.contains_key(&node) => Err(NotAdmitted::NotEnrolled(node)),
            _ => Ok(()),
        }
    }
}
