//! The checks before a quorum recovery, which shrinks a group to its remaining members, the **survivors**.
//!
//! The operator first inspects the survivors, and then confirms the recovery. The replica refuses if its log or membership has
//! changed in between ([`Seen`]), or if no recovery is needed.
//!
//! Some survivors cannot lead a recovery: a *witness*, which is a voter that stores no data, and a replica that lacks the group's
//! *state*, which is the data of its state machine.

use std::collections::BTreeSet;

use crate::raft::Group;
use crate::raft::membership::MemberRole;
use crate::raft::terms::MAX_TERM;
use crate::types::{Index, NodeId, Term};

/// A replica's membership and last entry, as the operator has seen them when deciding on a quorum recovery.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Seen {
    /// The [index](crate::raft::membership::Membership::index) of the replica's applied membership.
    pub membership: Index,
    /// The index and term of the last entry in its log.
    pub last: (Index, Term),
}

/// The reason why a replica refuses a quorum recovery.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages name the fields")]
pub enum RecoveryRefusal {
    #[error(
        "node {0} leads the group in this node's eyes: it needs no recovery, or try again later"
    )]
    HasLeader(NodeId),
    #[error("node {0} is no member of the group, so it cannot be a survivor")]
    NotAMember(NodeId),
    #[error(
        "the survivors are a quorum: they elect a leader by themselves, which can remove the others; if they cannot, leave out witnesses and \
         nodes that wait for the group's state"
    )]
    HasQuorum,
    #[error("this node is not among the survivors")]
    NotASurvivor,
    #[error("this node is a witness: it has no data to go on with; ask a survivor that has")]
    NoData,
    #[error("this node waits for the group's state itself; ask a survivor that has it")]
    NoState,
    #[error("this node's log ends with its own removal; ask another survivor")]
    Leaving,
    #[error("this node has not applied a change of the membership yet: try again")]
    Changing,
    #[error("the replica has changed since it was looked at: look again")]
    Changed,
    /// The term has reached its maximum, so a recovery cannot raise it.
    #[error("the group's term has come to its end")]
    LastTerm,
}

impl Group {
    /// Returns the facts that an operator must confirm for a quorum recovery on this replica.
    pub fn recovery_basis(&self) -> Seen {
        Seen {
            membership: self.membership.index,
            last: (self.log.last(), self.log.last_term()),
        }
    }

    /// Checks whether this replica may recover the group with only these members. `basis` is what the operator has confirmed.
    ///
    /// # Errors
    /// The [`RecoveryRefusal`] for the first precondition that does not hold.
    pub fn check_recovery(
        &self,
        survivors: &BTreeSet<NodeId>,
        basis: Seen,
    ) -> Result<(), RecoveryRefusal> {
        if let Some(leader) = self.leader {
            return Err(RecoveryRefusal::HasLeader(leader));
        }
        let members = &self.membership.members;
        let is_non_member = |id: &&NodeId| !members.contains_key(id);
        if let Some(&non_member) = survivors.iter().find(is_non_member) {
            return Err(RecoveryRefusal::NotAMember(non_member));
        }
        if !survivors.contains(&self.node) {
            return Err(RecoveryRefusal::NotASurvivor);
        }
        if self.is_recovery_unnecessary(survivors) {
            return Err(RecoveryRefusal::HasQuorum);
        }
        let role = members.get(&self.node).map(|member| member.role);
        if role == Some(MemberRole::Witness) {
            return Err(RecoveryRefusal::NoData);
        }
        // A replica lacks the state while it joins, while it cannot apply entries, and after its disk was wiped. A wipe shows in the id
        // of the node's data directory (its incarnation), which then differs from the one that the group has recorded.
        if self.must_join() || self.cannot_apply() || self.group_has_other_incarnation() {
            return Err(RecoveryRefusal::NoState);
        }
        // `next` is the configuration that results from a change in the log that is not applied yet.
        let pending = self.pending_configuration();
        if pending.is_some_and(|(_, next)| !next.contains(self.node)) {
            return Err(RecoveryRefusal::Leaving);
        }
        // The checks above use the applied membership, so no committed change may still wait to be applied.
        if self.log.has_waiting_conf_change(self.applied_conf_index) {
            return Err(RecoveryRefusal::Changing);
        }
        if basis != self.recovery_basis() {
            return Err(RecoveryRefusal::Changed);
        }
        if self.hard_state.term >= MAX_TERM {
            return Err(RecoveryRefusal::LastTerm);
        }
        Ok(())
    }

    /// Whether the group can continue without a recovery. That holds in two cases:
    ///
    /// - The other survivors can elect a leader without this node, for example after a crash near the end of an earlier recovery.
    ///   That election may already be running, and its winner could overwrite the entries that this recovery commits.
    /// - All voters are survivors, including the old voters of a joint configuration.
    fn is_recovery_unnecessary(&self, survivors: &BTreeSet<NodeId>) -> bool {
        let is_other_survivor = |id: NodeId| id != self.node && survivors.contains(&id);
        let may_lead = |&id: &NodeId| is_other_survivor(id) && self.configuration.may_lead(id);
        let others_can_elect =
            self.configuration.has_quorum_of(is_other_survivor) && survivors.iter().any(may_lead);
        let halves = self.configuration.halves();
        others_can_elect || halves.into_iter().all(|half| half.is_subset(survivors))
    }
}
