//! Creates new groups, either empty (bootstrap) or from a snapshot (import).
//!
//! These calls create only this node's replica, on the shard (event loop) that runs the group. Each replica has a *description*,
//! which is its metadata in the log: its membership, and whether it is a member or still joining.
//!
//! A replica can *rejoin* after its disk was wiped: it is deleted, and an empty replica joins the group in its place.
//!
//! The caller gets its response when the replica's first write is durable, and the other voters have had the time to report that the
//! group exists already. Repeating a bootstrap call is not an error.

use std::time::Duration;

use super::replica::Replica;
use super::turn::Turn;
use super::{AdminResponse, BootstrapReply, Loaded, Shard};
use crate::description::{Description, Standing};
use crate::error::BootstrapError;
use crate::raft::effects::{Input, Snapshot};
use crate::raft::membership::Membership;
use crate::traits::{GroupWrite, StoredGroup};
use crate::types::{GroupId, HardState, Index, Term};

/// The longest time for which a bootstrap call waits for a voter's response.
const VOTER_PATIENCE: Duration = Duration::from_millis(500);
/// No timer keeps up with a shorter tick, so a count of such ticks would prolong the wait.
const SHORTEST_REAL_TICK: Duration = Duration::from_millis(1);

impl<P, R> Replica<P, R> {
    /// Makes the caller of a bootstrap wait until no peer is expected to report that the group exists.
    fn add_bootstrap_caller(&mut self, turn: &mut Turn<P, R>, reply: BootstrapReply) {
        let patience = if turn.is_sole_voter(self.raft.membership()) {
            turn.config.sole_voter_delay
        } else {
            VOTER_PATIENCE
        };
        let ticks = patience.as_nanos() / turn.config.tick.max(SHORTEST_REAL_TICK).as_nanos();
        let deadline = turn
            .ticks
            .saturating_add(ticks.try_into().unwrap_or(u64::MAX));
        self.transitions().bootstrap_callers.push((deadline, reply));
        self.respond_to_bootstrap_callers(turn);
    }

    /// Responds to the callers that have bootstrapped this replica, unless a peer may still object.
    pub(super) fn respond_to_bootstrap_callers(&mut self, turn: &mut Turn<P, R>) {
        let callers = self.transitions.as_ref().map(|it| &it.bootstrap_callers);
        let Some(&(deadline, _)) = callers.and_then(|callers| callers.first()) else {
            return;
        };
        if turn.ticks >= deadline || !self.raft.awaits_objection(|node| turn.silence.hears(node)) {
            let result = self.objection().map_or(Ok(()), Err);
            self.end_bootstrap_calls(turn, &result);
        }
    }

    /// Responds to the callers that have bootstrapped a replica that is now deleted. The node joins the group instead, or has left it.
    pub(super) fn release_bootstrap_callers(&mut self, turn: &mut Turn<P, R>) {
        let refusal = self
            .objection()
            .unwrap_or(BootstrapError::HasLeft(self.group));
        let result = self.raft.rejoin_target().is_some().ok_or(refusal);
        self.end_bootstrap_calls(turn, &result);
    }

    fn objection(&self) -> Option<BootstrapError> {
        Some(BootstrapError::ExistsElsewhere(
            self.group,
            self.raft.objector()?,
        ))
    }

    pub(super) fn end_bootstrap_calls(
        &mut self,
        turn: &mut Turn<P, R>,
        result: &Result<(), BootstrapError>,
    ) {
        for (_, reply) in self.transitions().bootstrap_callers.drain(..) {
            turn.respond(AdminResponse::Bootstrap(reply, result.clone()));
        }
    }
}

impl<P, R> Shard<P, R> {
    /// Passes the callers of bootstraps to their replicas, whose creation is durable.
    pub(super) fn on_bootstraps_durable(&mut self, callers: Vec<(GroupId, BootstrapReply)>) {
        for (group, reply) in callers {
            if let Some(replica) = self.groups.get_mut(&group) {
                replica.add_bootstrap_caller(&mut self.turn, reply);
            } else {
                let is_rejoining = self.membership_before_rejoin(group).is_some();
                let result = is_rejoining.ok_or(BootstrapError::HasLeft(group));
                self.turn.respond(AdminResponse::Bootstrap(reply, result));
            }
        }
    }

    pub(super) fn on_bootstrap(
        &mut self,
        group: GroupId,
        mut membership: Membership,
        reply: BootstrapReply,
    ) {
        if let Err(error) = self.check_bootstrap(group, &membership) {
            self.turn
                .respond(AdminResponse::Bootstrap(reply, Err(error)));
            return;
        }
        if self.membership_of(group).is_some() {
            // The group exists and `check_bootstrap` has passed, so this call repeats the one that created the group. The first call's
            // write may still be pending, so the reply waits until all writes so far are durable.
            self.repeated_bootstraps.push((group, reply));
            return;
        }
        if self.turn.supervision.has_state(group) {
            let refusal = Err(BootstrapError::HasState(group));
            self.turn.respond(AdminResponse::Bootstrap(reply, refusal));
            return;
        }
        membership.record_founders(); // the initial members, by which a repeated call is recognized
        let description = Description {
            certainty: self.turn.certainty_at_founding(group, &membership),
            ..Description::member(membership, self.turn.config.node)
        };
        // The replica replaces no earlier one, so its term and vote are empty.
        self.create(group, description, HardState::default(), Some(reply));
    }

    /// Creates a group from a snapshot of another group. One write creates the group, starts its log after the snapshot, and
    /// stores its membership. A crash therefore leaves either all of these or none.
    pub(super) fn on_import(&mut self, group: GroupId, snapshot: Snapshot, reply: BootstrapReply) {
        let checked = if self.membership_of(group).is_some() {
            Err(BootstrapError::Exists(group))
        } else {
            self.check_bootstrap(group, &snapshot.membership)
        };
        if let Err(error) = checked {
            self.turn
                .respond(AdminResponse::Bootstrap(reply, Err(error)));
            return;
        }
        // The replica counts as joining until the snapshot is installed. It gets data, so it is not a witness (a voter without data).
        let mut membership = Membership {
            index: Index::ZERO, // marks the initial membership, which no log entry has produced
            ..*snapshot.membership.clone()
        };
        membership.record_founders();
        let description = Description::new(Standing::Joining, membership);
        self.create(group, description, HardState::default(), Some(reply));
        self.with_replica(group, |replica, turn| {
            replica.record_snapshot(snapshot.clone());
            replica.step(turn, Input::Import(snapshot));
        });
    }

    /// Creates a replica with an empty log and no state. `hard_state` is the term and vote of this node's earlier replica, if any.
    pub(super) fn create(
        &mut self,
        group: GroupId,
        mut description: Description,
        hard_state: HardState,
        reply: Option<BootstrapReply>,
    ) {
        description.rollbacks = self.turn.rollbacks;
        let meta = description.encode();
        let stored = StoredGroup {
            group,
            meta: meta.clone(),
            hard_state,
            compacted: (Index::ZERO, Term::ZERO),
            terms: Vec::new(),
            may_have_forgotten: false,
        };
        // The replica is inserted as if a restart had read `stored` and `loaded` from disk. It has applied nothing, and has no snapshot.
        // The last three fields of `Loaded` all concern snapshots.
        let loaded = Loaded {
            description,
            applied: Index::ZERO,
            newest: None,
            recovered: None,
            is_renewed: false,
        };
        self.insert(&stored, loaded);
        let write = GroupWrite {
            meta: Some(meta),
            ..GroupWrite::new(group)
        };
        self.creation_writes.push((write, reply));
    }

    /// Returns the group's membership, if this node has a replica of the group. That includes a replica that is being deleted for a
    /// rejoin.
    fn membership_of(&self, group: GroupId) -> Option<&Membership> {
        let existing = self
            .groups
            .get(&group)
            .map(|replica| replica.raft.membership());
        existing.or_else(|| self.membership_before_rejoin(group))
    }

    /// Checks that the group can be created with these members, or that the call repeats the one that created it.
    fn check_bootstrap(
        &self,
        group: GroupId,
        membership: &Membership,
    ) -> Result<(), BootstrapError> {
        if let Some(error) = &self.turn.fatal_error {
            return Err(BootstrapError::Fenced(error.clone())); // the shard has stopped permanently
        }
        membership.check()?;
        if !membership.members.contains_key(&self.turn.config.node) {
            return Err(BootstrapError::NotAMember);
        }
        // A group that this node is leaving or has left cannot be bootstrapped again. A deletion for a rejoin is not a leave.
        let is_rejoining = self.membership_before_rejoin(group).is_some();
        if self.is_being_removed(group) && !is_rejoining {
            return Err(BootstrapError::Leaving(group));
        }
        if self.left_groups.contains_key(&group) && !is_rejoining {
            return Err(BootstrapError::HasLeft(group));
        }
        match self.membership_of(group) {
            Some(existing) if !existing.is_repeated_by(membership) => {
                Err(BootstrapError::Exists(group))
            }
            None if !self.turn.log.has_room() => Err(BootstrapError::DiskFull),
            Some(_) | None => Ok(()), // a repeated call, or a new group with enough disk space
        }
    }
}
