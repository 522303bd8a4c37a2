//! Starts replica moves, tracks their progress, and undoes the stalled ones. A move adds a voter to a group, removes one, or both.
//!
//! This runs on the leader of the directory, which is the Raft group that stores a record for each node and group. This leader passes
//! the records to the planner, which decides on the moves, and writes each move into the group's record. The group's own leader reads
//! the move from there, carries it out, and reports its progress.
//!
//! An operator can override the planner in two ways. A group's `destination` lists the nodes that its voters must move to. A
//! pinned group is never moved by the planner.

use std::collections::BTreeMap;
use std::time::Duration;

use multiraft_proto::cluster::group_record::State;
use multiraft_proto::cluster::r#move::Reason;
use multiraft_proto::cluster::node_record::Wish;
use multiraft_proto::cluster::{GroupRecord, Move};
use multiraft_server_planner::{self as planner, Hold, Step};

use super::Directory;
use super::replacement::is_import;
use crate::is_directory;

/// A move that makes no progress for this long is undone. The planner may try again after a further period of this length.
const STALL_TIMEOUT: Duration = Duration::from_secs(180);
/// The directory has five voters if the cluster has at least this many nodes.
const MIN_NODES_FOR_FIVE_VOTERS: usize = 7;

/// Each reason for a move, as a record stores it and as the planner names it.
const REASONS: [(Reason, planner::Reason); 7] = [
    (Reason::Heal, planner::Reason::Heal),
    (Reason::Resize, planner::Reason::Resize),
    (Reason::Requested, planner::Reason::Requested),
    (Reason::Zones, planner::Reason::Zones),
    (Reason::Drain, planner::Reason::Drain),
    (Reason::Disk, planner::Reason::Disk),
    (Reason::Balance, planner::Reason::Balance),
];

/// The progress of a move, as the group's leader has last reported it.
#[derive(Debug, Default)]
pub(super) struct MoveProgress {
    /// The revision of the record that describes the move.
    revision: u64,
    pub percent: u32,
    /// A text for operators that says what the move is waiting for.
    pub waits_for: String,
    /// When the move started, or when `percent` last rose.
    pub advanced_at: Duration,
}

/// Converts a planner's move to its form in a record, where node id 0 means no node.
pub(super) fn to_recorded_move(planned: planner::Move) -> Move {
    let reason = REASONS.iter().find(|(_, reason)| *reason == planned.reason);
    Move {
        from: planned.from.unwrap_or(0),
        to: planned.to.unwrap_or(0),
        reason: reason.map_or(Reason::Balance, |(reason, _)| *reason).into(),
        ..Move::default()
    }
}

/// Converts a recorded move to the planner's form.
fn to_planner_move(recorded: Move) -> planner::Move {
    let reason = REASONS
        .iter()
        .find(|(reason, _)| *reason == recorded.reason());
    planner::Move {
        from: Some(recorded.from).filter(|node| *node != 0),
        to: Some(recorded.to).filter(|node| *node != 0),
        reason: reason.map_or(planner::Reason::Balance, |(_, reason)| *reason),
    }
}

impl Directory {
    /// Adapts the directory's number of voters to the cluster's size. The directory never shrinks below three voters, because
    /// the next smaller size is one voter, on one disk.
    ///
    /// Here and below, `changed` collects the group records that the current tick will write, by group id.
    pub(super) fn resize_directory(&self, changed: &mut BTreeMap<u32, GroupRecord>) {
        let Some(old) = self.catalog.directory() else {
            return;
        };
        // A node's `wish` is the state that the operator has requested for it.
        let staying = self
            .unretired_nodes()
            .filter(|node| node.wish() != Wish::Leaving);
        let voters = match staying.count() {
            MIN_NODES_FOR_FIVE_VOTERS.. => 5,
            3.. => 3,
            _ => old.voters.min(3),
        };
        if voters != old.voters {
            let record = changed.entry(old.group_id).or_insert_with(|| old.clone());
            record.voters = voters;
        }
    }

    /// Clears a group's `destination` if it lists a node that is dead, leaving or retired, or a voter whose replica has failed. The
    /// planner then chooses the nodes again.
    ///
    /// The destination is also cleared if its length differs from the group's number of voters. Otherwise, a group with five voters
    /// could inherit a destination of three nodes through a restore, and the planner would keep it two voters short. The directory's
    /// own group is exempt from this second rule.
    pub(super) fn clear_invalid_destinations(&self, changed: &mut BTreeMap<u32, GroupRecord>) {
        let is_unusable = |group: &GroupRecord, node| {
            let has_failed = self.planner.has_failed(group.group_id, node);
            !self.planner.is_staying(node) || (has_failed && group.nodes.contains(&node))
        };
        let has_invalid_destination = |group: &&GroupRecord| {
            let is_resized = group.destination.len() != group.voters as usize;
            (is_resized && !is_directory(group.group_id))
                || group
                    .destination
                    .iter()
                    .any(|node| is_unusable(group, *node))
        };
        let groups = self
            .groups_with_destination
            .iter()
            .filter_map(|id| self.catalog.group(*id));
        for old in groups.filter(has_invalid_destination) {
            let record = changed.entry(old.group_id).or_insert_with(|| old.clone());
            record.destination.clear();
        }
    }

    /// Adds to `changed` the records of the groups whose moves start or are undone in this tick.
    pub(super) fn plan_moves(&mut self, changed: &mut BTreeMap<u32, GroupRecord>) {
        self.allow_due_retries(changed);
        let mut steps: Vec<Step> = self
            .mark_stalled_moves()
            .into_iter()
            .map(Step::Undo)
            .collect();
        // The planner waits for the nodes' first reports, because it would otherwise avoid healthy nodes.
        if !self.awaits_reports() {
            steps.extend(self.planner.round());
        }
        for step in steps {
            let (Step::Start(id, _) | Step::Undo(id)) = step;
            let Some(old) = changed.get(&id).or(self.catalog.group(id)) else {
                continue;
            };
            let new_move = match step {
                Step::Start(_, planned) => Some(Move {
                    // The flag records that the replica to remove has failed, although its node is up.
                    is_unfit: planned
                        .from
                        .is_some_and(|node| self.planner.has_failed(id, node)),
                    ..to_recorded_move(planned)
                }),
                Step::Undo(_) => old.r#move.map(|current| Move {
                    is_undone: true,
                    ..current
                }),
            };
            if new_move != old.r#move {
                let mut new = old.clone();
                new.r#move = new_move;
                changed.insert(id, new);
            }
        }
    }

    /// Lets the planner move a group again once the retry delay after its stalled move has passed.
    fn allow_due_retries(&mut self, changed: &BTreeMap<u32, GroupRecord>) {
        let now = self.monotonic_now();
        let due = self
            .stalled_moves
            .iter()
            .filter(|(_, retry_at)| **retry_at <= now);
        let due_groups: Vec<u32> = due.map(|(group, _)| *group).collect();
        for group in due_groups {
            self.stalled_moves.remove(&group);
            // `update_planner_group` passes the committed record to the planner. A group in `changed` is skipped, because the planner
            // already has a newer record of it.
            if !changed.contains_key(&group) {
                self.update_planner_group(group);
            }
        }
    }

    /// Returns the groups whose move has just stalled, and schedules their retries. A retry avoids the stalled move's target node.
    fn mark_stalled_moves(&mut self) -> Vec<u32> {
        let now = self.monotonic_now();
        let mut stalled_groups = Vec::new();
        for (&group, progress) in &mut self.moves {
            if progress.advanced_at + STALL_TIMEOUT <= now {
                progress.advanced_at = now;
                self.stalled_moves.insert(group, now + STALL_TIMEOUT);
                stalled_groups.push(group);
            }
        }
        for &group in &stalled_groups {
            let stalled_move = self.catalog.group(group).and_then(|record| record.r#move);
            self.avoid_node(group, stalled_move.unwrap_or_default().to);
        }
        stalled_groups
    }

    /// Passes a group's committed record to the planner.
    pub(super) fn update_planner_group(&mut self, id: u32) {
        if let Some(record) = self.catalog.group(id).cloned() {
            self.update_planner_record(&record);
        }
    }

    /// Passes a record to the planner, and updates the tracking of its move and its deletion.
    pub(super) fn update_planner_record(&mut self, group: &GroupRecord) {
        let id = group.group_id;
        // Each new revision of the record restarts the tracking of its move. A purged group has no data left to move.
        if group.r#move.is_none() || group.state() == State::Purged {
            self.moves.remove(&id);
        } else if self
            .moves
            .get(&id)
            .is_none_or(|progress| progress.revision != group.revision)
        {
            let progress = MoveProgress {
                revision: group.revision,
                advanced_at: self.monotonic_now(),
                ..MoveProgress::default()
            };
            self.moves.insert(id, progress);
        }
        if group.destination.is_empty() {
            self.groups_with_destination.remove(&id);
        } else {
            self.groups_with_destination.insert(id);
        }
        self.track_deletion(group);
        // A `Hold` is a reason why the planner must not move the group's replicas.
        let hold = match group.state() {
            State::Purged => {
                self.group_bytes.remove(&id);
                return self.planner.remove_group(id);
            }
            State::Creating => Some(Hold::Creating),
            _ if group.is_pinned => Some(Hold::Pinned),
            _ => self
                .stalled_moves
                .contains_key(&id)
                .then_some(Hold::Stalled),
        };
        let planner_group = planner::Group {
            wanted: group.voters as usize,
            voters: group.nodes.clone(),
            moving: group.r#move.map(to_planner_move),
            destination: group.destination.clone(),
            bytes: self.group_bytes.get(&id).copied().unwrap_or(0),
            hold,
            is_essential: is_directory(id),
        };
        self.planner.set_group(id, planner_group);
        // A restore imports its data into a new group, and waits until that group has enough voters. Such an *awaited* group gets
        // its moves even while the planner is paused.
        self.planner.set_awaited(id, is_import(group));
    }
}
