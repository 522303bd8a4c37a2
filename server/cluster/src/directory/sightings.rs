//! Updates the directory's record of each group from the reports of the nodes. The directory is the cluster's metadata group.
//!
//! A group's leader reports the group's state in a `Sighting`. A node that lacks a recorded replica reports an *absence*.
//! A *move* is a planned change of one voter, from the node `from` to the node `to`.

use std::collections::BTreeMap;

use multiraft_proto::cluster::group_record::State;
use multiraft_proto::cluster::r#move::Reason;
use multiraft_proto::cluster::{GroupRecord, Move, Policy, Sighting};
use tonic::Status;

use super::Directory;
use super::fences::without_pending_fence;
use super::histories::record_recovery;
use crate::{Change, FIRST_GROUP_ID, is_live, same_group};

/// Whether the reported membership shows that a move has ended. A move that completed before its rollback has also ended.
fn has_ended(step: Move, group: &Sighting) -> bool {
    // A move with `to == 0` only removes a voter. `other_members` lists the non-voters, such as the learner of a move.
    let has_target_joined = step.to == 0 || group.nodes.contains(&step.to);
    let has_source_left = !group.nodes.contains(&step.from);
    group.other_members.is_empty() && (step.is_undone || (has_target_joined && has_source_left))
}

/// Returns a new record for a group that an operator has bootstrapped, or `None` if its id is outside the range for such groups.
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
    /// Creates the record of a group that an operator has bootstrapped, without waiting for its leader's report.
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
        // After a forced recovery from a lost quorum, two sets of nodes may report different histories of one group. A report from
        // the rival history is not applied. The group is instead challenged to commit an entry.
        if !self.is_credible(old, sighting) {
            return self.challenge(old, sighting);
        }
        let mut new = old.clone();
        // The nodes that this report proves to be in another history are recorded as outcasts.
        record_recovery(&mut new, sighting, self.rivals.remove(&sighting.group_id));
        if old.state() == State::Creating {
            new.set_state(State::Active);
        }
        // Every member has started its replica, so the list of initial members (`founders`) is no longer needed.
        if sighting.has_met_all {
            new.founders.clear();
        }
        new.r#move.take_if(|step| has_ended(*step, sighting));
        // The temporary learner of a move is not recorded, because every node would have to fetch that change.
        if new.r#move.is_none() || new.nodes != sighting.nodes {
            new.nodes.clone_from(&sighting.nodes);
            new.other_members.clone_from(&sighting.other_members);
            new.configuration = sighting.configuration;
        }
        // The operator chooses the members of a pinned group, so the wanted number of voters is set to the actual number.
        if new.is_pinned {
            let voters = u32::try_from(new.nodes.len()).unwrap_or(u32::MAX);
            self.set_voters(&mut new, voters);
        }
        if let Some(progress) = self.moves.get_mut(&sighting.group_id) {
            if sighting.percent > progress.percent {
                // `now.led` is the current time on the clock of the directory's leader.
                progress.since = self.now.led;
            }
            progress.percent = sighting.percent;
            progress.waits_for.clone_from(&sighting.waits_for);
        }
        // A fence is the entry with which a group logs its own rename or deletion. The record no longer waits for a logged fence.
        // If another group (`successor`) is replacing this one, `finish_sealed_replacement` handles the fence instead.
        if sighting.is_fenced && (old.successor == 0 || !is_live(old)) {
            new = without_pending_fence(new);
        }
        (new != *old).then_some(new)
    }

    /// Handles the reports of missing replicas.
    ///
    /// An outcast (a member that a quorum recovery has left out) may join again once its replica is gone. A voter without a
    /// replica is removed, and the planner then adds a new voter.
    pub(super) fn handle_missing_replicas(&mut self, changed: &mut BTreeMap<u32, GroupRecord>) {
        for ((id, node), revision) in std::mem::take(&mut self.missing_replicas) {
            // A report about an older revision of the record is ignored. `None` marks a report that was accepted earlier and kept.
            let old = changed.get(&id).or(self.catalog.group(id));
            let Some(old) = old.filter(|old| {
                revision.is_none_or(|it| it == old.revision) && old.state() != State::Purged
            }) else {
                continue;
            };
            let mut new = old.clone();
            new.outcasts.retain(|outcast| *outcast != node);
            let may_shrink = old.nodes.len() > 2 && !old.is_pinned && !self.cluster().is_paused;
            if may_shrink && old.nodes.contains(&node) {
                let removal = Move {
                    from: node,
                    reason: Reason::Resize.into(),
                    ..Move::default()
                };
                // Any other move is undone, because it may never get a majority without this voter.
                let current_move = old.r#move.map(|step| Move {
                    is_undone: step.is_undone || step.from != node,
                    ..step
                });
                new.r#move = current_move.or(Some(removal));
                // The report is kept until that move is gone. Otherwise: 1. the move is undone; 2. the planner starts it again
                // before the node's next report; 3. this repeats for ever.
                if current_move.is_some_and(|step| step.from != node) {
                    self.missing_replicas.insert((id, node), None);
                }
            }
            if new != *old {
                changed.insert(id, new);
            }
        }
    }
}
