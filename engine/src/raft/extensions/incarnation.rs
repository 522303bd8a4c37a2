//! Incarnations, which keep a node that has lost its disk from voting under its old id.
//!
//! Raft assumes that a member keeps its votes and acknowledged entries. A wiped node breaks that assumption:
//!
//! 1. In a group of three, leader 2 and node 3 commit an entry.
//! 2. Node 3 loses its disk, and the group is bootstrapped there again.
//! 3. Leader 2 is partitioned away. Node 1 campaigns, and the empty node 3 votes for it. The entry is lost.
//!
//! Each data directory therefore gets a random id when it is created: its **incarnation**. Each connection carries that id. A
//! leader records the incarnation of each member with a configuration change. From then on, each replica counts only that
//! incarnation's responses, and votes only for that incarnation. Incarnation 0 means that a node has none, and disables the checks.
//!
//! A replica is **uncounted** if its group has recorded another incarnation of its node. Peers that have applied that record ignore the
//! replica's votes and acknowledgements. A candidate with an older configuration would still count its vote, so a replica that knows of
//! the record restricts itself:
//!
//! - If the record is in its own applied membership, the replica does not campaign. It votes only for a candidate with a newer
//!   configuration.
//! - If a peer reports the record, the same two rules apply. The replica also stops serving, and joins the group again.
//!
//! The protection has a known gap: until a replica has applied the record of a member's incarnation, it accepts a wiped node as
//! that member. `docs/internals/membership.md` lists the cases.
//!
//! This file has the queries about incarnations. The submodules are:
//!
//! | Part | Subject |
//! |---|---|
//! | `incarnation/record.rs` | The configuration changes that record incarnations |
//! | `incarnation/senders.rs` | The check of each message's sender, and its exceptions for an outdated membership |
//! | `incarnation/rejoin.rs` | The return of a wiped node |

mod record;
mod rejoin;
mod senders;

use super::formats::FIRST_FORMAT;
use crate::raft::membership::Membership;
use crate::raft::message::VoteRequest;
use crate::raft::{Group, Role};
use crate::types::NodeId;

/// The identity of a node and of its data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Identity {
    /// The node's id.
    pub node: NodeId,
    /// The random id of the node's data directory, by which a group detects a wiped node. The value 0 disables that check.
    pub incarnation: u64,
    /// The newest version of the state machine's command format that the node supports.
    /// See [`Formats`](crate::raft::formats::Formats).
    pub format: u32,
}

impl Identity {
    /// Returns an identity without an incarnation and with the first command format, for tests.
    pub fn new(node: NodeId) -> Self {
        Self {
            node,
            incarnation: 0,
            format: FIRST_FORMAT,
        }
    }
}

impl Group {
    /// Returns the incarnation that the group has recorded for a member. If there is none, a leader returns the incarnation that it has
    /// seen in the member's responses.
    pub(in crate::raft) fn incarnation_of(&self, node: NodeId) -> Option<u64> {
        let unrecorded = || match &self.role {
            Role::Leader(leader) => leader.unrecorded_incarnations.get(&node),
            Role::Follower | Role::PreCandidate(_) | Role::Candidate(_) => None,
        };
        self.membership
            .incarnations
            .get(&node)
            .or_else(unrecorded)
            .copied()
    }

    /// Whether this replica's incarnation may vote for the candidate. The result is true unless the replica knows that it is uncounted.
    ///
    /// An uncounted replica votes only if the candidate's configuration is newer than the one that records the other incarnation:
    /// - A candidate with an older configuration may lack the record, and would then count the vote as the original member's.
    /// - A candidate with a newer configuration may need the vote, because the group may have added this node again.
    ///
    /// `request.configuration` is the index of the candidate's last applied configuration change.
    pub(in crate::raft) fn own_incarnation_may_vote(&self, request: VoteRequest) -> bool {
        if !self.group_has_other_incarnation() {
            return true;
        }
        // The membership that records the other incarnation is one that a peer has reported, or else the applied one.
        let reported = self.report_of_other_incarnation();
        let excluding_membership = reported.unwrap_or(&self.membership);
        request.configuration > excluding_membership.index
    }

    /// Whether the applied membership has recorded this node's current incarnation. It is always true if this node has none (0).
    pub(in crate::raft) fn is_own_incarnation_recorded(&self) -> bool {
        let recorded = self.membership.incarnations.get(&self.node);
        self.incarnation == 0 || recorded == Some(&self.incarnation)
    }

    /// Whether this replica knows that it is uncounted: its applied membership, or one that a peer has reported, records another
    /// incarnation of this node.
    ///
    /// The result can be true outside `Phase::Uncounted`, because a replica enters that phase only after a peer's report.
    pub(in crate::raft) fn group_has_other_incarnation(&self) -> bool {
        self.membership
            .has_other_incarnation(self.node, self.incarnation)
            || self.report_of_other_incarnation().is_some()
    }

    /// Whether the group has recorded the incarnation of each member. It is always true if this node has none (0).
    pub(in crate::raft) fn has_all_incarnations(&self) -> bool {
        let recorded = &self.membership.incarnations;
        let mut members = self.membership.members.keys();
        self.incarnation == 0 || members.all(|id| recorded.contains_key(id))
    }
}

impl Membership {
    /// Whether this incarnation of `node` is a member: the node is listed, and no other incarnation of it is recorded.
    pub(in crate::raft) fn lists_incarnation(&self, node: NodeId, incarnation: u64) -> bool {
        self.addresses().any(|(id, _)| id == node) && !self.has_other_incarnation(node, incarnation)
    }

    /// Whether the recorded incarnation of `node` differs from this one. It is false if none is recorded, or this one is 0 (none).
    pub(in crate::raft) fn has_other_incarnation(&self, node: NodeId, incarnation: u64) -> bool {
        let recorded = self.incarnations.get(&node);
        incarnation != 0 && recorded.is_some_and(|&recorded| recorded != incarnation)
    }
}

#[cfg(test)]
mod tests;
