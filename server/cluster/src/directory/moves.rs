//! Starts replica moves, tracks their progress, and undoes the stalled ones.
//!
//! The directory is the Raft group that stores a record for each node and group. Its planner decides which replicas move to which
//! nodes. This module passes the records to the planner, and writes the planner's decisions back into the records.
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

/// A move that makes no progress for this long is undone. It is retried after the same time.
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
    /// When `percent` last rose.
    pub since: Duration,
}

/// Converts a planner's move to its form in a record, where node id 0 means no node.
pub(super) fn to_recorded_move(step: planner::Move) -> Move {
    let reason = REASONS.iter().find(|(_, reason)| *reason == step.reason);
    Move {
        from: step.from.unwrap_or(0),
        to: step.to.unwrap_or(0),
        reason: reason.map_or(Reason::Balance, |(reason, _)| *reason).into(),
        ..Move::default()
    }
}

/// Converts a recorded move to the planner's form.
fn to_planner_move(step: Move) -> planner::Move {
    let reason = REASONS.iter().find(|(reason, _)| *reason == step.reason());
    planner::Move {
        from: Some(step.from).filter(|node| *node != 0),
        to: Some(step.to).filter(|node| *node != 0),
        reason: reason.map_or(planner::Reason::Balance, |(_, reason)| *reason),
    }
}

impl Directory {
    /// Adapts the directory's number of voters to the cluster's size. The directory never shrinks below three voters, because
    /// that would leave it on one disk.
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

    /// Clears a group's requested `destination` if one of its nodes is dead, leaving or retired, or has a failed replica. The
    /// planner then chooses the nodes again.
    ///
    /// The destination is also cleared if its length differs from the group's number of voters. Otherwise, a group with five voters
    /// could inherit a destination of three nodes through a restore, and the planner would keep it two voters short.
    pub(super) fn clear_invalid_destinations(&self, changed: &mut BTreeMap<u32, GroupRecord>) {
        let is_unusable = |group: &GroupRecord, node| {
            let has_failed = self.planner.has_failed(group.group_id, node);
            !self.planner.is_staying(node) || (has_failed && group.nodes.contains(&node))
        };
        let has_invalid_destination = |group: &&GroupRecord| {
            let is_resized = group.destination.len() != group.voters as usize;
            (is_resized && !is_directory(group.group_id))
                || group.destination.iter().any(|it| is_unusable(group, *it))
        };
        // `groups_with_destination` has the ids of the groups with a destination.
        let groups = self
            .groups_with_destination
            .iter()
            .filter_map(|id| self.catalog.group(*id));
        for old in groups.filter(has_invalid_destination) {
            let record = changed.entry(old.group_id).or_insert_with(|| old.clone());
            record.destination.clear();
        }
    }

    /// Adds to `changed` the records of the groups whose moves start or are undone in this round.
    pub(super) fn plan_moves(&mut self, changed: &mut BTreeMap<u32, GroupRecord>) {
        // `led` is the time for which this node has led the directory.
        let now = self.now.led;
        let retryable = self
            .stalled_moves
            .iter()
            .filter(|(_, until)| **until <= now);
        for group in retryable.map(|(group, _)| *group).collect::<Vec<_>>() {
            self.stalled_moves.remove(&group);
            if !changed.contains_key(&group) {
                self.update_planner_group(group);
            }
        }
        let mut steps = Vec::new();
        for (&group, progress) in &mut self.moves {
            if progress.since + STALL_TIMEOUT <= now {
                progress.since = now;
                self.stalled_moves.insert(group, now + STALL_TIMEOUT);
                steps.push(Step::Undo(group));
            }
        }
        // So far, `steps` has only the undone moves. Their retries avoid the same target node.
        for &(Step::Start(id, _) | Step::Undo(id)) in &steps {
            let step = self.catalog.group(id).and_then(|group| group.r#move);
            self.avoid_node(id, step.unwrap_or_default().to);
        }
        // The planner waits for the nodes' first reports, because it would otherwise avoid healthy nodes.
        if !self.awaits_reports() {
            steps.extend(self.planner.round());
        }
        for step in steps {
            let (Step::Start(id, _) | Step::Undo(id)) = step;
            let Some(old) = changed.get(&id).or(self.catalog.group(id)) else {
                continue;
            };
            let step = match step {
                Step::Start(_, step) => Some(Move {
                    // The flag records that the replica to remove has failed, although its node is up.
                    is_unfit: step.from.is_some_and(|it| self.planner.has_failed(id, it)),
                    ..to_recorded_move(step)
                }),
                Step::Undo(_) => old.r#move.map(|step| Move {
                    is_undone: true,
                    ..step
                }),
            };
            if step != old.r#move {
                let mut new = old.clone();
                new.r#move = step;
                changed.insert(id, new);
            }
        }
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
        if group.r#move.is_none() || group.state() == State::Purged {
            self.moves.remove(&id);
        } else if self
            .moves
            .get(&id)
            .is_none_or(|known| known.revision != group.revision)
        {
            let progress = MoveProgress {
                revision: group.revision,
                since: self.now.led,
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
        // A restore waits until its imported group has its voters, so that group moves even while the planner is paused.
        self.planner.set_awaited(id, is_import(group));
    }
}
