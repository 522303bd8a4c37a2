//! Decides whether a replica stops leading or serving when its log contradicts the logs of some peers.
//!
//! A group that is bootstrapped twice, or restored from old disks, can have two contradictory logs: two **histories**. A peer with
//! the other history is a **rival**. `Conflict::rivals` holds a replica's rivals, each with the membership that it has reported.
//!
//! A node's **incarnation** is the random id of its data directory, and changes when the disk is wiped. A membership records the
//! incarnation of each member.

use super::Conflict;
use crate::raft::Group;
use crate::raft::membership::Membership;
use crate::types::{Index, NodeId};

/// Election timeouts without a leader after which a replica with rivals stops serving.
const LEADERLESS_TIMEOUTS: u32 = 3;

impl Conflict {
    /// Returns the membership of the other history, if a quorum of its voters are rivals and have all reported that membership. For
    /// example, the rivals B and C both report a membership with the voters A, B and C.
    ///
    /// A membership's `index` is the log index of its last change. One with index zero is ignored, because zero means one of two things:
    ///
    /// - The rival has reported no membership.
    /// - The membership is an initial one, which no committed change has confirmed.
    pub(super) fn membership_of_rival_quorum(&self) -> Option<&Membership> {
        let mut memberships = self.rivals.values().map(|rival| &rival.membership);
        memberships.find(|reported| {
            let reports_same = |id| {
                let rival = self.rivals.get(&id);
                rival.is_some_and(|rival| rival.membership == **reported)
            };
            reported.index > Index::ZERO && reported.configuration().has_quorum_of(reports_same)
        })
    }
}

impl Group {
    /// Whether the replica has stopped serving because of its rivals. It stops if it has no leader, and one of these holds:
    ///
    /// - The voters that are not rivals form no quorum.
    /// - It has been without a leader for `LEADERLESS_TIMEOUTS` election timeouts.
    /// - The other history takes precedence.
    pub(crate) fn is_stopped_by_conflict(&self) -> bool {
        let Some(conflict) = &self.history.conflict else {
            return false;
        };
        let shares_history = |id| !conflict.rivals.contains_key(&id);
        let lacks_quorum_without_rivals = !self.configuration.has_quorum_of(shares_history);
        let is_leaderless_too_long =
            self.election.leaderless_ticks >= LEADERLESS_TIMEOUTS * self.limits.election_ticks;
        self.leader.is_none()
            && (lacks_quorum_without_rivals
                || is_leaderless_too_long
                || self.yields_to_other_history())
    }

    /// Whether the other history takes precedence, so that this replica must not lead. Without this rule, both could accept writes:
    ///
    /// 1. Node A creates a group alone. B and C join, and the group records the incarnations of all three.
    /// 2. A is wiped and bootstrapped again, or restored from a copy of its disk that was made before the joins.
    /// 3. A's membership lists only A again, so A leads alone. B and C are a quorum too, and elect their own leader.
    ///
    /// The other history takes precedence in each of three cases, which are named as in the code:
    ///
    /// - `rival_quorum_lists_this_node`: A quorum of the other history lists this node as a member.
    /// - `rival_joined_later`: This replica's state dates from before a rival joined the group, as A's state does in step 3.
    /// - `rival_knows_earlier_disk`: This replica was bootstrapped on an empty disk, and a rival has recorded another incarnation of
    ///   this node.
    pub(in crate::raft) fn yields_to_other_history(&self) -> bool {
        let Some(conflict) = &self.history.conflict else {
            return false;
        };
        let own = &*self.membership;
        // Whether the present members in `own` differ from the group's initial members (its founders), which `own` also remembers.
        // The result is false if the initial members are unknown.
        let has_changed_members = own.founders_differ_from(own);
        // This replica's state dates from before the rival's join if all of these hold:
        // - The rival has recorded an incarnation of this node, so the two nodes were once in the same group.
        // - This replica has recorded no incarnation of the rival.
        // - This replica's membership still consists of the initial members.
        let rival_joined_later = |rival_node: &NodeId, reported: &Membership| {
            let rival_knows_this_node = reported.incarnations.contains_key(&self.node);
            let this_node_knows_rival = own.incarnations.contains_key(rival_node);
            rival_knows_this_node && !this_node_knows_rival && !has_changed_members
        };
        let rival_knows_earlier_disk = |reported: &Membership| {
            self.is_new_initial_member
                && reported.has_other_incarnation(self.node, self.incarnation)
        };
        let rival_quorum_lists_this_node = conflict
            .membership_of_rival_quorum()
            .is_some_and(|reported| reported.members.contains_key(&self.node));
        rival_quorum_lists_this_node
            || conflict.rivals.iter().any(|(node, rival)| {
                rival_joined_later(node, &rival.membership)
                    || rival_knows_earlier_disk(&rival.membership)
            })
    }
}
