//! Detects voters that have failed although their node is up. This runs on the leader of the directory, which is the Raft group
//! that stores the cluster's metadata.
//!
//! Nodes report a voter as *unfit* if it has no usable state, makes no progress, or cannot be reached by its group's leader. A voter
//! that stays unfit for `--dead-after` has *failed*. The planner, which places the replicas, then replaces that voter, provided that
//! another voter of the group works.
//!
//! For ten minutes after the last report of a failed voter, the planner places no replica of the group on that voter's node. The target
//! node of a stalled replica move is avoided in the same way, so it is tracked here like a failed voter.
//!
//! A group's leader cannot report an unreachable voter that is on the same node as the directory's leader. That case is handled
//! outside this module: the group's leader transfers its leadership to a voter that reaches both nodes.

use std::time::Duration;

use multiraft_proto::cluster::{Sighting, Voter};
use tonic::Status;

use super::Directory;
use crate::internal::follow::UNFIT_REPORT_PERIOD;
use crate::internal::recovery::refused;
use crate::record::label;
use crate::{Change, list};

/// A voter counts as fit again after this long without a report. The time allows for one lost report.
const REPORT_LIFETIME: Duration = Duration::from_secs(2 * UNFIT_REPORT_PERIOD.as_secs() + 2);
/// How long the planner keeps a group off a node on which the group's replica has failed.
const AVOIDANCE_TIME: Duration = Duration::from_secs(600);

/// An unbroken series of reports that one voter is unfit, or the note that a move to one node has stalled.
#[derive(Debug, Default)]
pub(super) struct UnfitVoter {
    /// The time of the first report, or `None` if the entry only records a stalled move.
    first_report_at: Option<Duration>,
    /// The time of the latest report or stalled move.
    last_report_at: Duration,
    /// Whether the voter's own node has reported that the replica has no usable state.
    lacks_state: bool,
    /// Whether the series has lasted for `--dead-after`, or a move to this node has stalled.
    has_failed: bool,
}

impl Directory {
    /// Records the unfit voters that the node `reporter` has reported.
    pub(super) fn observe_unfit(&mut self, reporter: u32, voters: Vec<Voter>) {
        let dead_after = Duration::from_millis(self.cluster().dead_after_millis);
        let now = self.monotonic_now();
        for Voter { group_id, node_id } in voters {
            let unfit = self.unfit.entry((group_id, node_id)).or_default();
            let first_report_at = *unfit.first_report_at.get_or_insert(now);
            unfit.last_report_at = now;
            unfit.lacks_state |= reporter == node_id;
            unfit.has_failed |= first_report_at + dead_after <= now;
        }
    }

    /// Makes a group avoid the target node of its stalled move.
    pub(super) fn avoid_node(&mut self, group: u32, node: u32) {
        let now = self.monotonic_now();
        let unfit = self.unfit.entry((group, node)).or_default();
        unfit.last_report_at = now;
        unfit.has_failed = true;
    }

    /// Expires old reports, and passes the failed voters to the planner. Reports about a node that is not up are dropped, because
    /// the planner acts on that node's health instead.
    pub(super) fn update_planner_unfit(&mut self) {
        let mut entries = std::mem::take(&mut self.unfit);
        entries.retain(|&(group, node), unfit| {
            // `record.nodes` has the group's voters.
            let record = self.catalog.group(group);
            let age = self.monotonic_now().saturating_sub(unfit.last_report_at);
            if record.is_some_and(|record| record.nodes.contains(&node)) {
                age < REPORT_LIFETIME && self.is_up(node)
            } else {
                // The node is not a voter: its failed replica was replaced, or a move to it has stalled. The group avoids the node for
                // `AVOIDANCE_TIME`, unless a new move to that node is under way. `is_undone` marks a move that is being rolled back.
                let current_move = record.and_then(|record| record.r#move);
                let is_move_target =
                    current_move.is_some_and(|current| current.to == node && !current.is_undone);
                age < AVOIDANCE_TIME && unfit.has_failed && !is_move_target
            }
        });
        let failed = entries.iter().filter(|(_, unfit)| unfit.has_failed);
        self.planner
            .set_failed(failed.map(|(voter, _)| *voter).collect());
        self.unfit = entries;
    }

    /// Checks a quorum recovery, which forces a group that has lost its quorum to continue with fewer voters.
    ///
    /// The recovery is refused if a majority of the voters still works, and it would leave out a working voter. Without this check:
    /// 1. one member loses its links to the others;
    /// 2. the operator recovers the group on that member;
    /// 3. the others are removed from the group, and their acknowledged writes are lost.
    ///
    /// `survivors` names the group, and the nodes that the recovery would keep. The check changes no record, so its `Change` is empty.
    pub fn check_recovery(&self, survivors: &Sighting) -> Result<Change, Status> {
        let record = self.catalog.find(&survivors.group_id.to_string())?;
        let mut working_voters = record.nodes.clone();
        working_voters.retain(|&node| {
            let unfit = self.unfit.get(&(record.group_id, node));
            self.is_up(node) && unfit.is_none_or(|unfit| !unfit.lacks_state)
        });
        let does_majority_work = 2 * working_voters.len() > record.nodes.len();
        let mut left_out = working_voters;
        left_out.retain(|node| !survivors.nodes.contains(node));
        if !does_majority_work || left_out.is_empty() {
            return Ok(Change::default());
        }
        let (name, ids) = (label(record), list(&left_out));
        Err(refused(format!(
            "the directory hears a majority of group {name}, so the nodes {ids} are not lost: repair the network, or stop them"
        )))
    }
}
