//! Updates the record of each group from the reports of the nodes. This runs in each tick of the leader of the directory, which is
//! the Raft group that stores the cluster's metadata.
//!
//! Nodes report two things about groups:
//! - A group's leader reports the group's membership and progress, in a `Sighting`. The record follows that membership.
//! - A node reports a missing replica, which the record lists for that node but the node does not have. That voter is replaced.
//!
//! A *move* is a planned change of one voter, from the node `from` to the node `to`. The operator places the voters of a *pinned*
//! group by hand, so such a group has no moves. An *outcast* is a former member that a forced quorum recovery has left out.

use std::collections::BTreeMap;

use multiraft_proto::cluster::group_record::State;
use multiraft_proto::cluster::r#move::Reason;
use multiraft_proto::cluster::{GroupRecord, Move, Policy, Sighting};
use tonic::Status;

use super::Directory;
use super::fences::without_pending_fence;
use super::histories::record_outcasts_and_epoch;
use crate::{Change, FIRST_GROUP_ID, is_live, same_group};

/// Whether the reported membership shows that a move has ended. The move's learner must be gone in any case. A move that is being
/// undone needs nothing more, whether it was rolled back or has completed before the leader learnt of the rollback.
fn has_ended(replica_move: Move, sighting: &Sighting) -> bool {
    let only_removes = replica_move.to == 0;
    let has_target_joined = only_removes || sighting.nodes.contains(&replica_move.to);
    let has_source_left = !sighting.nodes.contains(&replica_move.from);
    // `nodes` lists the voters, and `other_members` the rest, such as the learner of a move.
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
        // After a forced recovery from a lost quorum, two sets of nodes may report different histories of one group. A report from the
        // rival history is not applied. The recorded voters are instead asked to prove their quorum by committing an entry.
        if !self.is_credible(old, sighting) {
            return self.challenge_recorded_voters(old, sighting);
        }
        let mut new = old.clone();
        // The nodes that this report proves to be in another history are recorded as outcasts.
        record_outcasts_and_epoch(&mut new, sighting, self.rivals.remove(&sighting.group_id));
        if old.state() == State::Creating {
            new.set_state(State::Active);
        }
        // Every member has started its replica, so the list of initial members (`founders`) is no longer needed.
        if sighting.has_met_all {
            new.founders.clear();
        }
        new.r#move.take_if(|current| has_ended(*current, sighting));
        // During a move, the members are recorded only when the voters change. The move's temporary learner is thus left out, because
        // every node would have to fetch that change.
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
        // A fence is the entry with which a group logs its own rename or deletion. Once it is logged, the record stops waiting for it.
        // The fence of a group that a restore is replacing is handled by `finish_sealed_replacement` instead.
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
        for ((id, node), revision) in std::mem::take(&mut self.missing_replicas) {
            let Some(old) = changed.get(&id).or(self.catalog.group(id)) else {
                continue;
            };
            // A report that was kept from an earlier tick has no revision, because it was checked then.
            let is_outdated = revision.is_some_and(|revision| revision != old.revision);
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
                // The report is kept until the undone move has ended. Otherwise: 1. the move is undone; 2. the planner starts it
                // again before the node's next report; 3. this repeats for ever.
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
