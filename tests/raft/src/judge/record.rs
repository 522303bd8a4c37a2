//! What the judge knows of each node.

use multiraft_engine::description::{Certainty, Standing};
use multiraft_engine::raft::{Group, RoleName};
use multiraft_engine::types::{Index, NodeId, Term};

use super::elections::Promise;
use super::{End, Nodes};
use crate::model::Replica;

/// A replica in memory, or on its disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct View {
    pub role: RoleName,
    pub standing: Standing,
    pub certainty: Certainty,
    pub term: Term,
    pub vote: Option<NodeId>,
    pub end: End,
    pub commit: Index,
    pub applied: Index,
    /// The index of its configuration.
    pub membership: Index,
    /// The configuration by which it has been told that another incarnation is the member.
    pub uncounted: Option<Index>,
}

impl View {
    pub(super) const ABSENT: Self = Self {
        role: RoleName::Follower,
        standing: Standing::Left,
        certainty: Certainty::Sure,
        term: Term::ZERO,
        vote: None,
        end: (Term::ZERO, Index::ZERO),
        commit: Index::ZERO,
        applied: Index::ZERO,
        membership: Index::ZERO,
        uncounted: None,
    };

    pub fn is_in_doubt(self) -> bool {
        self.standing != Standing::Left && self.certainty != Certainty::Sure
    }

    pub fn is_newcomer(self) -> bool {
        self.standing != Standing::Left && self.certainty == Certainty::Newcomer
    }

    pub(super) fn of_disk(replica: &Replica) -> Self {
        let (description, log) = (&replica.disk.description, &replica.disk.log);
        let has_evidence = replica.disk.may_have_forgotten || replica.disk.is_proven_outdated;
        let known = log.hard_state.commit.max(description.membership.index);
        Self {
            role: RoleName::Follower,
            standing: description.standing,
            certainty: if has_evidence && description.certainty != Certainty::Newcomer {
                Certainty::InDoubt
            } else {
                description.certainty
            },
            term: log.hard_state.term,
            vote: log.hard_state.vote,
            end: (log.last_term(), log.last()),
            commit: known.min(log.last()).max(log.compacted.0),
            applied: replica.storage.contents().durable.applied,
            membership: description.membership.index,
            uncounted: None,
        }
    }

    pub(super) fn of_core(raft: &Group) -> Self {
        let log = raft.log();
        Self {
            role: raft.role(),
            standing: raft.standing(),
            certainty: raft.certainty(),
            term: raft.term(),
            vote: raft.vote(),
            end: (log.last_term(), log.last()),
            commit: log.commit(),
            applied: log.applied(),
            membership: raft.membership().index,
            uncounted: raft.reported_uncounted_index(),
        }
    }
}

/// What the judge knows of one node.
#[derive(Debug, Clone, Copy)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub(crate) struct Record {
    /// That of its disk while it is down.
    pub memory: View,
    pub disk: View,
    /// The last entry that its apply stage was given.
    pub(super) handed: Index,
    /// The highest index that it has applied in its present role. The loss of a state lowers the applied index itself.
    pub(super) max_applied: Index,
    /// The last snapshot that this process has installed.
    pub(super) installed: Index,
    /// The last entry that an append, a snapshot or an account may have named to this process.
    pub(super) offered: Index,
    /// The last entry of the newest snapshot that it had at its start.
    pub(super) found_snapshot: Index,
    /// The newest configuration that any of its disks has stored.
    pub(super) described: Index,
    /// The newest configuration that has this node, and that any of its disks has stored.
    pub(super) joined: Index,
    /// The last configuration without it that was sent to it since its last deletion.
    pub(super) told_removal: Option<Index>,
    pub(super) was_deleted: bool,
    /// The first configuration without the life of this node that has lost its disk. The largest index: none is committed yet.
    pub(super) counted_from: Index,
    /// The step in which it last lost its log.
    pub(super) forgot_in: u64,
    pub(super) incarnation: u64,
    pub(super) is_wiped: bool,
    /// It has been given a cause for doubt.
    pub(super) is_suspected: bool,
    /// The nodes that have responded to a question of its process in doubt.
    pub(super) told_terms: Nodes,
    /// It has gone back to an earlier state, and has not stored the end of its doubt.
    pub(super) has_forgotten: bool,
    pub(super) is_dead: bool,
    /// Its replica has stopped for an export, and is not deleted yet.
    pub(super) is_set_aside: bool,
    /// The log has forgotten such a replica, and its state may still wait for its deletion.
    pub(super) was_set_aside: bool,
    /// A fault has taken its state or a snapshot.
    pub(super) has_lost_data: bool,
    /// Its log has been that of a witness.
    pub(super) was_witness: bool,
    pub(super) promise: Promise,
}

impl Record {
    pub(super) const NEW: Self = Self {
        memory: View::ABSENT,
        max_applied: Index::ZERO,
        disk: View::ABSENT,
        handed: Index::ZERO,
        installed: Index::ZERO,
        offered: Index::ZERO,
        found_snapshot: Index::ZERO,
        described: Index::ZERO,
        counted_from: Index::ZERO,
        joined: Index::ZERO,
        told_removal: None,
        was_deleted: false,
        forgot_in: 0,
        incarnation: 0,
        is_wiped: false,
        is_suspected: false,
        told_terms: Nodes::NONE,
        has_forgotten: false,
        is_dead: false,
        is_set_aside: false,
        was_set_aside: false,
        has_lost_data: false,
        was_witness: false,
        promise: Promise::NONE,
    };
}
