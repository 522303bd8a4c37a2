//! The configuration changes with which a leader records the members' incarnations.
//!
//! A node's **incarnation** is the random id of its data directory. Once the membership records that id, the group can detect that the
//! node has lost its disk, and with it its votes and entries. Incarnation 0 means that the node has none.

use std::collections::BTreeMap;

use crate::raft::conf_change::{Change, ConfChange, Transition};
use crate::raft::{Group, Role};
use crate::types::NodeId;

impl Group {
    /// Returns a copy of the change. The copy also records this leader's incarnation, unless the membership has it already, or
    /// the change is empty.
    ///
    /// The record protects a group that starts with a single member:
    ///
    /// 1. Node A, the only member, adds node B in its first tick, before it has recorded any incarnation.
    /// 2. A is restored from a copy of its disk that precedes the addition. A thus takes itself for the only member, and leads alone.
    /// 3. A finds its own incarnation in B's membership, which proves that the group has grown since the copy was made. A therefore
    ///    steps down (`raft/extensions/conflict.rs`).
    ///
    /// Without the record, step 3 would not happen, and A would continue to lead alone.
    pub(in crate::raft) fn with_own_incarnation(&self, change: &ConfChange) -> ConfChange {
        let mut change = change.clone();
        if !self.is_own_incarnation_recorded() && !change.changes.is_empty() {
            change.incarnations.insert(self.node, self.incarnation);
        }
        change
    }

    /// Appends a change that records the incarnations that the membership lacks. Called at each tick of a leader.
    ///
    /// The leader learns a peer's incarnation from that peer's responses. It appends the change as soon as it knows all missing
    /// incarnations. Until then, it records the known ones once in each election timeout.
    pub(in crate::raft) fn record_incarnations(&mut self) {
        let Role::Leader(leader) = &self.role else {
            return;
        };
        let may_append_change = !self.has_all_incarnations()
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
