//! Updates the record of each group from the reports of the nodes.
//!
//! The *directory* is the Raft group that stores the cluster's metadata, with one record per group. Its leader runs this code in each
//! tick. In a record and in a report, `nodes` lists the group's voters, and `other_members` lists the remaining members.
//!
//! Nodes report two things about groups:
//! - A group's leader reports the group's membership and progress, in a `Sighting`. The record follows that membership.
//! - A node reports a *missing replica*: the record lists the node as a member, but the node has no replica. That voter is replaced.
//!
//! The directory's planner changes voters by *moves*. A move adds the node `to`, first as a learner, and removes the node `from`. Id 0
//! in either field means none. The operator places the voters of a *pinned* group by hand, so such a group has no moves.
//!
//! A *quorum recovery* forces a group that has lost its quorum to continue with its surviving members. The members that it leaves out
//! are *outcasts*. If they return, they may continue a *rival* history of the same group, so that two leaders report. A report is
//! *credible* if it refers to the current record, and comes from the history that the record should follow (see `histories.rs`).

use std::collections::BTreeMap;

use multiraft_proto::cluster::group_record::State;
use multiraft_proto::cluster::r#move::Reason;
use multiraft_proto::cluster::{GroupRecord, Move, Policy, Sighting};
use tonic::Status;

use super::Directory;
use super::fences::without_pending_fence;
use super::histories::record_outcasts_and_epoch;
use crate::{Change, FIRST_GROUP_ID, is_live, same_group};

/// Whether the reported membership shows that a move has ended. That requires both of these conditions:
/// - `other_members` is empty, so the move's learner is gone.
/// - `to` has joined the voters, and `from` has left them. A move that is being rolled back (`is_undone`) is exempt, because either
///   set of voters is possible: the move may have completed before the group's leader learnt of the rollback.
fn has_ended(replica_move: Move, sighting: &Sighting) -> bool {
    let only_removes = replica_move.to == 0;
    let has_target_joined = only_removes || sighting.nodes.contains(&replica_move.to);
    let has_source_left = !sighting.nodes.contains(&replica_move.from);
    sighting.other_members.is_empty()
        && (replica_move.is_undone || (has_target_joined && has_source_left))
}

/// Returns a new record for a group that an operator has bootstrapped by hand, or `None` if its id is outside the range for such groups.
fn record_for_adoption(group: &Sighting) -> Option<GroupRecord> {
    (1..FIRST_GROUP_ID)
        .contains(&group.group_id)
        .then(|| GroupRecord {
            group_id: group.group_id,
            tenant_id: group.group_id,
            name: group.name.clone(),
            state: State::Active.into(),
            voters: u32::try_from(group.nodes.len()).unwrap_or(u32::MAX),
            nodes: group.nodes.clone(),
            other_members: group.other_members.clone(),
            configuration: group.configuration,
            epoch: group.epoch,
            is_pinned: true,
            awaits_bootstraps: !group.has_met_all,
            policy: Some(Policy {
                port: group.port,
                ..Policy::default()
            }),
            ..GroupRecord::default()
        })
}

impl Directory {
    /// Creates the record of a group that an operator has bootstrapped by hand, without waiting for its leader's report.
    pub fn register(&self, group: &Sighting) -> Result<Change, Status> {
        let id = group.group_id;
        let mut change = Change::default();
        match self.catalog.group(id) {
            None => change.groups.extend(record_for_adoption(group)),
            Some(record) if same_group(record, group) => {}
            Some(_) => {
                return Err(Status::already_exists(format!(
                    "the id {id} belongs to another group of the cluster"
                )));
            }
        }
        Ok(change)
    }

    /// Returns the group's new record if the report changes it.
    pub(super) fn record_after_sighting(&mut self, sighting: &Sighting) -> Option<GroupRecord> {
        let Some(old) = self.catalog.group(sighting.group_id) else {
            return record_for_adoption(sighting);
        };
        let old = &old.clone();
        // Only a credible report is applied. If a report that is not credible shows a rival history, the voters in the record are
        // asked to prove their quorum by committing an entry.
        if !self.is_credible(old, sighting) {
            return self.challenge_recorded_voters(old, sighting);
        }
        let mut new = old.clone();
        // The record follows the reported history from now on. The nodes that belong only to another history become outcasts. The
        // record's epoch, which each quorum recovery raises, is updated too.
        record_outcasts_and_epoch(&mut new, sighting, self.rivals.remove(&sighting.group_id));
        if old.state() == State::Creating {
            new.set_state(State::Active);
        }
        // Every member has started its replica, so the list of initial members (`founders`) is no longer needed.
        if sighting.has_met_all {
            new.founders.clear();
            new.awaits_bootstraps = false;
        }
        new.r#move.take_if(|current| has_ended(*current, sighting));
        // Every node has to fetch each change of a record. During a move, the membership is therefore copied only when the voters
        // change, and not when the move's temporary learner is added.
        if new.r#move.is_none() || new.nodes != sighting.nodes {
            new.nodes.clone_from(&sighting.nodes);
            new.other_members.clone_from(&sighting.other_members);
            new.configuration = sighting.configuration;
        }
        // For a pinned group, the wanted number of voters follows the actual number.
        if new.is_pinned {
            let voters = u32::try_from(new.nodes.len()).unwrap_or(u32::MAX);
            self.set_voters(&mut new, voters);
        }
        let now = self.monotonic_now();
        if let Some(progress) = self.moves.get_mut(&sighting.group_id) {
            if sighting.percent > progress.percent {
                progress.advanced_at = now;
            }
            progress.percent = sighting.percent;
            progress.waits_for.clone_from(&sighting.waits_for);
        }
        // A *fence* is an entry in the group's own log that makes a rename or deletion take effect. The record lists the fence as pending
        // until a report confirms that the entry is committed (`is_fenced`).
        //
        // A restore from a backup also uses a fence, to close the old group to clients before the restored group (`successor`) replaces
        // it. The old group is *live* (not deleted) until then. Its fence stays pending here, because `finish_sealed_replacement` clears
        // it in the transaction that swaps the two groups.
        let is_being_replaced = old.successor != 0 && is_live(old);
        if sighting.is_fenced && !is_being_replaced {
            new = without_pending_fence(new);
        }
        (new != *old).then_some(new)
    }

    /// Handles the reports of missing replicas.
    ///
    /// - An outcast without a replica is taken off the list of outcasts, so that its node may join the group again.
    /// - A voter without a replica is removed by a move. A later move adds a new voter.
    pub(super) fn handle_missing_replicas(&mut self, changed: &mut BTreeMap<u32, GroupRecord>) {
        for ((id, node), reported_revision) in std::mem::take(&mut self.missing_replicas) {
            let Some(old) = changed.get(&id).or(self.catalog.group(id)) else {
                continue;
            };
            // A new report counts only if the record still has the revision that the reporting node has seen. A report that an earlier
            // tick has accepted and kept (see below) has no revision, and skips this check.
            let is_outdated = reported_revision.is_some_and(|revision| revision != old.revision);
            if is_outdated || old.state() == State::Purged {
                continue;
            }
            let mut new = old.clone();
            new.outcasts.retain(|outcast| *outcast != node);
            // The voter is removed only if at least two voters remain, and the planner manages the group and is not paused.
            let may_shrink = old.nodes.len() > 2 && !old.is_pinned && !self.cluster().is_paused;
            if may_shrink && old.nodes.contains(&node) {
                let removal = Move {
                    from: node,
                    reason: Reason::Resize.into(),
                    ..Move::default()
                };
                // A group has one move at a time. A current move that removes this voter continues. Any other move is undone, because
                // it may never get a majority without this voter.
                let current_move = old.r#move.map(|current| Move {
                    is_undone: current.is_undone || current.from != node,
                    ..current
                });
                new.r#move = current_move.or(Some(removal));
                // The report is kept until the undone move has ended. Otherwise the planner could start that move again before the
                // node's next report, and the move would be started and undone for ever.
                // The kept report has no revision (`None`), because undoing the move changes the record's revision.
                if current_move.is_some_and(|current| current.from != node) {
                    self.missing_replicas.insert((id, node), None);
                }
            }
            if new != *old {
                changed.insert(id, new);
            }
        }
    }
}
