//! Decides which peers a node accepts, so that a voter that has lost its disk cannot return under its old id.
//!
//! Raft assumes that a voter never loses its disk. A group cannot check this on its own: two initial members that have lost their
//! disks look exactly like two initial members of a new group.
//!
//! A cluster therefore registers its nodes in a Raft group for metadata. That group is called the *directory*, and is unrelated to
//! a node's data directory on disk.
//!
//! Each node's disk has a random id, its *incarnation*. The directory permanently binds each node id to one incarnation. A node that
//! has stored its binding is *enrolled*, and admits only peers that the same directory has bound.
//!
//! Both ends of a connection check their peer in the handshake. `docs/internals/cluster.md#enrolment` lists which connections
//! are checked, and which peers are admitted.

use std::collections::BTreeMap;
use std::num::NonZeroU64;

use crate::types::NodeId;

/// A node's copy of the directory's bindings. It may lack recent ones.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Roster {
    /// The id of the directory, which differs from cluster to cluster.
    directory: NonZeroU64,
    /// The incarnation to which each node id is bound.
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
    /// Creates the roster of the directory with this id.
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

    /// Whether the roster binds `node` to an incarnation other than `incarnation`.
    pub fn contradicts(&self, node: NodeId, incarnation: u64) -> bool {
        let known = self.incarnations.get(&node);
        known.is_some_and(|known| *known != incarnation)
    }

    /// Checks whether a peer may connect. `directory` is the id of the directory by which the peer claims to be enrolled.
    ///
    /// A peer in the roster is admitted even if it names no directory: it was enrolled while it was running, and may not know that
    /// yet. A peer that names this directory is admitted even if it is not in the roster, because the roster may be out of date.
    pub fn admit(
        &self,
        node: NodeId,
        incarnation: u64,
        directory: Option<NonZeroU64>,
    ) -> Result<(), NotAdmitted> {
        match directory {
            Some(peer_directory) if peer_directory != self.directory => {
                Err(NotAdmitted::OtherDirectory(node))
            }
            _ if self.contradicts(node, incarnation) => Err(NotAdmitted::OtherIncarnation(node)),
            None if !self.incarnations.contains_key(&node) => Err(NotAdmitted::NotEnrolled(node)),
            _ => Ok(()),
        }
    }
}
