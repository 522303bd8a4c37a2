//! The configuration changes with which a leader records the members' incarnations.
//!
//! A node's **incarnation** is the random id of its data directory.

use std::collections::BTreeMap;

use crate::raft::conf_change::{Change, ConfChange, Transition};
use crate::raft::{Group, Role};
use crate::types::NodeId;

impl Group {
    /// Returns a copy of the change. If the change adds a member, the copy also records this leader's incarnation, unless that one
    /// is already recorded. Without this rule:
    ///
    /// 1. A group with one initial member adds others in its first tick, before it has recorded any incarnation.
    /// 2. The initial member is restored from an earlier copy of its disk, in which it is the only member.
    /// 3. The restored member would step down for peers that have its incarnation on record, because that record proves that its
    ///    group has grown (`conflict.rs`). The other members have no such record, so the restored member leads alone again.
    pub(in crate::raft) fn with_own_incarnation(&self, change: &ConfChange) -> ConfChange {
        let adds_member = |item: &Change| !self.configuration.contains(item.node());
        let mut change = change.clone();
        if !self.is_own_incarnation_recorded() && change.changes.iter().any(adds_member) {
            change.incarnations.insert(self.node, self.incarnation);
        }
        change
    }

    /// Appends a change that records the missing incarnations.
    ///
    /// The leader does so as soon as it knows all of them. Until then, it records the known ones once in each election timeout.
    pub(in crate::raft) fn record_incarnations(&mut self) {
        let Role::Leader(leader) = &self.role else {
            return;
        };
        let may_append_change = self.incarnation != 0
            && self.may_append_conf_change()
            && !self.configuration.is_joint()
            && self.configuration.contains(self.node);
        if !may_append_change {
            return;
        }
        let recorded = &self.membership.incarnations;
        let members = self.membership.members.keys().copied();
        let unrecorded_members: Vec<NodeId> =
            members.filter(|id| !recorded.contains_key(id)).collect();
        let remembered_from_responses = leader.unrecorded_incarnations.iter();
        let incarnations: BTreeMap<NodeId, u64> = remembered_from_responses
            .map(|(&id, &incarnation)| (id, incarnation))
            .chain([(self.node, self.incarnation)])
            .filter(|(id, _)| unrecorded_members.contains(id))
            .collect();
        let knows_all = incarnations.len() == unrecorded_members.len();
        let election_ticks = u64::from(self.limits.election_ticks);
        let is_due = knows_all || leader.ticks.is_multiple_of(election_ticks);
        if incarnations.is_empty() || !is_due {
            return;
        }
        // `Change::Update` leaves the member's role unchanged.
        let updates = incarnations.keys().copied().map(Change::Update).collect();
        let change = ConfChange {
            incarnations,
            ..ConfChange::new(Transition::Auto, updates)
        };
        if let Err(reason) = self.append_conf_change(&change) {
            tracing::debug!(group = %self.id, %reason, "cannot record the members' incarnations yet");
        }
    }
}
