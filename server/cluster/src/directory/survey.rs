//! Builds the responses of the directory's leader to requests for the cluster's status (a survey) and for the planner's next steps.
//!
//! The directory is the Raft group that stores the records of all nodes and groups, in its catalog. Its planner decides which
//! replicas move to which nodes. A group is blocked if it needs a move that cannot start.

use std::cmp::Reverse;

use multiraft_proto::cluster::group_record::State;
use multiraft_proto::cluster::node_state::Health as DisplayedHealth;
use multiraft_proto::cluster::{
    Blocked, GroupRecord, Move, MoveState, PlanRequest, PlanResponse, SurveyResponse,
};
use multiraft_server_planner::{self as planner, Health, Step, WhatIf};
use tonic::Status;

use super::Directory;
use super::moves::to_recorded_move;
use super::replacement::is_import;
use crate::record::{is_directory, label};

/// The maximum number of moves, and of blocked groups, that a survey lists.
const MAX_LISTED: usize = 1000;

fn saturating_u32(length: usize) -> u32 {
    u32::try_from(length).unwrap_or(u32::MAX)
}

impl Directory {
    /// Returns the cluster's status. `leader` is the id of this node.
    pub fn survey(&self, leader: u32) -> SurveyResponse {
        let mut survey = self.catalog.survey();
        for node in &mut survey.nodes {
            let id = node.record.as_ref().map_or(0, |record| record.node_id);
            // `health` rates a node by how long it has not reported: `Up`, `Late`, `Silent`, `Absent`, then `Dead`.
            node.set_health(match (self.health(id), self.last_report(id)) {
                (Health::Late, None) => DisplayedHealth::Unknown,
                // A node with a failed disk is shown as silent, so that a restore does not send its data there.
                (Health::Late, _) if self.has_failed_disk(id) => DisplayedHealth::Silent,
                (Health::Up | Health::Late, _) => DisplayedHealth::Up,
                (Health::Silent | Health::Absent, _) => DisplayedHealth::Silent,
                (Health::Dead, _) => DisplayedHealth::Dead,
            });
            node.silence_millis =
                u64::try_from(self.time_since_report(id).as_millis()).unwrap_or(u64::MAX);
            if let Some(report) = self.last_report(id) {
                node.leaders = if node.health() == DisplayedHealth::Up {
                    report.leaders
                } else {
                    0
                };
                node.capacity_bytes = report.capacity_bytes;
                node.used_bytes = report.used_bytes;
            }
        }
        let mut blocked: Vec<_> = self.describe_blocked(&self.planner.blocked()).collect();
        if blocked.len() > MAX_LISTED {
            // The list is cut below. Imports (groups that are being restored) and the newest groups come first, because a command
            // that waits for such a group looks for it here.
            blocked.sort_by_cached_key(|entry| {
                let is_import = self.catalog.group(entry.group_id).is_some_and(is_import);
                Reverse((is_import, entry.group_id))
            });
        }
        SurveyResponse {
            leader,
            move_count: saturating_u32(self.moves.len()),
            moves: self.moves_in_progress().take(MAX_LISTED).collect(),
            blocked_count: saturating_u32(blocked.len()),
            blocked: blocked.into_iter().take(MAX_LISTED).collect(),
            // A cell is a set of nodes that share groups. A cell is guarded if so many of its nodes have failed at once that the
            // planner has stopped replacing and balancing its replicas.
            guarded_cells: self.planner.guarded_cells(),
            ..survey
        }
    }

    /// Returns the current moves, the planner's next steps, and the blocked groups. The plan assumes that the nodes in
    /// `without_nodes` are dead.
    pub fn plan(&self, request: PlanRequest) -> Result<PlanResponse, Status> {
        let without_nodes = request.without_nodes;
        if let Some(node) = without_nodes
            .iter()
            .find(|id| self.catalog.node(**id).is_none())
        {
            return Err(Status::not_found(format!("the cluster has no node {node}")));
        }
        let plan = self.planner.plan(&WhatIf { without_nodes });
        let describe_step = |step: &Step| match *step {
            Step::Start(group, planned) => Some(self.move_state(group, to_recorded_move(planned))),
            Step::Undo(group) => {
                let mut current_move = self.catalog.group(group)?.r#move?;
                current_move.is_undone = true;
                Some(self.move_state(group, current_move))
            }
        };
        Ok(PlanResponse {
            moves: self.moves_in_progress().collect(),
            steps: plan.steps.iter().filter_map(describe_step).collect(),
            blocked: self.describe_blocked(&plan.blocked).collect(),
        })
    }

    /// Returns a group's display name, or an empty string if it has none.
    fn display_name(&self, group: u32) -> String {
        let has_name =
            |group: &&GroupRecord| is_directory(group.group_id) || !group.name.is_empty();
        self.catalog
            .group(group)
            .filter(has_name)
            .map_or_default(label)
    }

    fn move_state(&self, group_id: u32, replica_move: Move) -> MoveState {
        MoveState {
            group_id,
            name: self.display_name(group_id),
            r#move: Some(replica_move),
            bytes: self.group_bytes.get(&group_id).copied().unwrap_or(0),
            ..MoveState::default()
        }
    }

    fn moves_in_progress(&self) -> impl Iterator<Item = MoveState> {
        self.moves.iter().filter_map(|(&id, progress)| {
            let waits_for = match progress.waits_for.as_str() {
                "" => "the group's leader",
                reported => reported,
            };
            Some(MoveState {
                percent: progress.percent,
                waits_for: waits_for.to_owned(),
                ..self.move_state(id, self.catalog.group(id)?.r#move?)
            })
        })
    }

    /// Converts the planner's blocked groups for a response. A deleted group is omitted, unless its replica prevents a node from
    /// leaving the cluster.
    fn describe_blocked(&self, groups: &[planner::Blocked]) -> impl Iterator<Item = Blocked> {
        groups.iter().filter_map(|blocked| {
            let obstacle = match (self.catalog.group(blocked.group)?.state(), blocked.reason) {
                (State::Deleted, planner::Reason::Drain) => format!(
                    "the group is deleted, and its data cannot move: drop it with `multiraft group delete {} --now`",
                    blocked.group
                ),
                (State::Deleted, _) => return None,
                _ => blocked.obstacle.to_string(),
            };
            Some(Blocked {
                group_id: blocked.group,
                name: self.display_name(blocked.group),
                r#move: Some(to_recorded_move(planner::Move {
                    from: blocked.from,
                    to: None,
                    reason: blocked.reason,
                })),
                obstacle,
            })
        })
    }
}
