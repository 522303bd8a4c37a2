//! Runs a planning round, which decides the replica moves to start or to undo.
//!
//! The nodes are divided into *cells*, and a group's replicas move within one cell. A round examines only the groups and cells that
//! have changed. `Planner::round` takes three steps:
//! 1. It makes a decision (a `Verdict`) for each changed group.
//! 2. It starts the needed moves, the most urgent first. The number of concurrent moves at a node is limited, so a move may wait.
//! 3. It moves replicas off full disks, and evens out the load, in each cell whose load has changed.
//!
//! Dry runs (`plan`) and reports (`blocked`) use the same verdicts.

use rustc_hash::FxHashSet;

use crate::cell::Guard;
use crate::choice::tie_breaker;
use crate::config::{PLAN_ROUNDS, PLAN_ROUNDS_PER_GROUP};
use crate::index::Entry;
use crate::verdict::Verdict;
use crate::{Blocked, Group, Health, Move, Plan, Planner, Reason, Step, WhatIf, Wish};

/// The decisions of the current round so far.
#[derive(Debug, Default)]
pub(crate) struct Round {
    steps: Vec<Step>,
    /// The target nodes that a move is waiting for. Less urgent moves avoid these nodes. Otherwise small moves could keep a node
    /// busy, and a large group's move to that node would never start.
    pub reserved: Vec<u32>,
    /// The voters of each group whose move waits because its leader is sending too many snapshots. The cells of these nodes are not
    /// balanced in this round, because balancing could make that leader send even more.
    voters_waiting_for_leader: FxHashSet<u32>,
}

impl Round {
    /// Keeps less urgent moves away from a target node for the rest of this round.
    pub fn reserve(&mut self, node: u32) {
        if !self.reserved.contains(&node) {
            self.reserved.push(node);
        }
    }
}

impl Planner {
    /// Returns the steps that are due. The planner records each step as in progress. That record lasts until the caller describes the
    /// group differently with `set_group`.
    pub fn round(&mut self) -> Vec<Step> {
        if !std::mem::take(&mut self.needs_round) {
            return Vec::new();
        }
        let mut round = Round::default();
        let changed = self.changed_groups();
        self.queued = FxHashSet::default();
        self.cells
            .values_mut()
            .for_each(|cell| cell.is_stale = false);
        // The first pass ranks the groups that need a move. The second pass decides each of those groups again, because
        // the moves that start earlier count against the limits on concurrent moves.
        let mut groups_to_move = Vec::new();
        for id in changed {
            // No target node is reserved yet.
            match self.verdict(id, &[]) {
                Verdict::Start(Move { reason, .. })
                | Verdict::WaitForLeader(reason)
                | Verdict::WaitForTarget(reason, _) => {
                    groups_to_move.push(self.urgency(id, reason));
                }
                verdict @ (Verdict::Idle
                | Verdict::Undo
                | Verdict::Blocked(_)
                | Verdict::BlockedBySpace(_)) => self.apply(id, verdict, &mut round),
            }
        }
        groups_to_move.sort_unstable();
        for (.., id) in groups_to_move {
            let verdict = self.verdict(id, &round.reserved);
            self.apply(id, verdict, &mut round);
        }
        let cells_with_changed_load = self
            .cells
            .iter_mut()
            .filter_map(|(id, cell)| std::mem::take(&mut cell.has_load_changed).then_some(*id));
        for cell in cells_with_changed_load.collect::<Vec<_>>() {
            self.relieve_and_balance(cell, &mut round);
        }
        round.steps
    }

    /// Simulates rounds until no move remains, assuming that each move succeeds. Returns all steps, and the groups that stay
    /// blocked.
    pub fn plan(&self, what_if: &WhatIf) -> Plan {
        let mut planner = self.clone();
        // The simulation treats these nodes as dead. A *host* is the planner's entry for a node: its description and its replicas.
        for id in &what_if.without_nodes {
            if let Some(host) = self.hosts.get(id).filter(|host| host.is_known()) {
                let mut node = host.node.clone();
                node.health = Health::Dead;
                // `wish` is the state that the operator has requested. A node in maintenance would keep its replicas even if dead.
                if node.wish == Wish::Maintenance {
                    node.wish = Wish::Active;
                }
                planner.set_node(*id, node);
            }
        }
        let in_progress = self
            .groups
            .iter()
            .filter(|(_, entry)| entry.group.moving.is_some());
        let mut moving_groups: Vec<u32> = in_progress.map(|(id, _)| *id).collect();
        let mut steps = Vec::new();
        for _ in 0..PLAN_ROUNDS + PLAN_ROUNDS_PER_GROUP * self.groups.len() {
            let new_steps = planner.round();
            moving_groups.extend(
                new_steps
                    .iter()
                    .map(|(Step::Start(id, _) | Step::Undo(id))| *id),
            );
            steps.extend(new_steps);
            if moving_groups.is_empty() {
                break;
            }
            for id in moving_groups.drain(..) {
                planner.finish(id);
            }
        }
        Plan {
            steps,
            blocked: planner.blocked(),
        }
    }

    /// Returns the groups that need a move now and cannot get one, ordered by id.
    pub fn blocked(&self) -> Vec<Blocked> {
        let mut groups = self.changed_groups();
        groups.extend(&self.blocked_groups);
        groups.sort_unstable();
        groups.dedup();
        let report = |id| match self.verdict(id, &[]) {
            Verdict::Blocked(blocked) | Verdict::BlockedBySpace(blocked) => Some(blocked),
            // A group whose move is undone is reported only if it has lost its quorum.
            Verdict::Undo => self.lack_of_quorum(id),
            Verdict::Idle
            | Verdict::Start(_)
            | Verdict::WaitForLeader(_)
            | Verdict::WaitForTarget(..) => None,
        };
        groups.into_iter().filter_map(report).collect()
    }

    /// Records the start of a move, and adds it to the round's steps.
    pub(crate) fn start(&mut self, id: u32, moving: Move, round: &mut Round) {
        // If an earlier replica of this group has failed on the target node, that failure is forgotten, because the node gets a new
        // replica. For a move without a target, the id 0 stands for "no node", and matches no entry.
        self.failed.remove(&(id, moving.to.unwrap_or(0)));

        let group = Group {
            moving: Some(moving),
            ..self.groups[&id].group.clone()
        };
        // This call also queues the group for the next round.
        self.store_and_examine(
            id,
            Some(Entry {
                group,
                is_undoing: false,
            }),
        );
        round.steps.push(Step::Start(id, moving));
    }

    /// Returns the queued groups, and all groups of the *stale* cells. A cell becomes stale through a change that can affect any of
    /// its groups, such as that of a node's health. The result is ordered by id.
    fn changed_groups(&self) -> Vec<u32> {
        let stale = self.cells.values().filter(|cell| cell.is_stale);
        let groups = stale
            .flat_map(|cell| self.hosts_of(cell))
            .flat_map(|(_, host)| &host.groups);
        let mut groups: Vec<u32> = groups.chain(&self.queued).copied().collect();
        groups.sort_unstable();
        groups.dedup();
        groups
    }

    /// Returns a sort key that is lowest for the most urgent group. The order is: the cluster's metadata group, the most urgent
    /// reason, the fewest live voters, and a hash that breaks ties. The last element is the group's id.
    fn urgency(&self, id: u32, reason: Reason) -> (bool, Reason, usize, u64, u32) {
        let group = &self.groups[&id].group;
        (
            !group.is_essential,
            reason,
            self.live_voter_count(group),
            tie_breaker(id, 0),
            id,
        )
    }

    /// Carries out the decision for a group, and records when the group must be examined again.
    fn apply(&mut self, id: u32, verdict: Verdict, round: &mut Round) {
        self.blocked_groups.remove(&id);
        // An essential group, such as the cluster's metadata group, is examined in every round, because it can use the nodes of
        // all cells. A group that waits for other moves or for disk space is also examined again in the next round.
        if self.groups[&id].group.is_essential
            || matches!(
                verdict,
                Verdict::WaitForLeader(_) | Verdict::WaitForTarget(..) | Verdict::BlockedBySpace(_)
            )
        {
            self.queued.insert(id);
        }
        match verdict {
            // `blocked_groups` is for groups that are examined again only after a change. `BlockedBySpace` was queued above instead.
            Verdict::Idle | Verdict::BlockedBySpace(_) => {}
            Verdict::WaitForLeader(_) => round
                .voters_waiting_for_leader
                .extend(&self.groups[&id].group.voters),
            Verdict::WaitForTarget(_, target) => round.reserve(target),
            Verdict::Blocked(_) => _ = self.blocked_groups.insert(id),
            Verdict::Start(moving) => self.start(id, moving, round),
            Verdict::Undo => {
                let group = self.groups[&id].group.clone();
                self.store_and_examine(
                    id,
                    Some(Entry {
                        group,
                        is_undoing: true,
                    }),
                );
                round.steps.push(Step::Undo(id));
            }
        }
    }

    /// Moves replicas off a cell's full disks, and balances the cell unless a more urgent move waits there.
    fn relieve_and_balance(&mut self, cell_id: u32, round: &mut Round) {
        let cell = &self.cells[&cell_id];
        let nodes = cell.nodes.clone();
        // This is a closure because `relieve` below may reserve further nodes.
        let has_waiting_move = |round: &Round| {
            nodes.iter().any(|node| {
                round.reserved.contains(node) || round.voters_waiting_for_leader.contains(node)
            })
        };
        // The guard stops a cell's moves while many of its nodes fail at once.
        if self.is_paused || cell.guard != Guard::Clear {
            return;
        }
        // Balancing waits while a node is temporarily down. That node will either return or be replaced, and either outcome
        // changes the load that each node should have.
        let has_node_temporarily_down = self.hosts_of(cell).any(|(_, host)| {
            host.node.wish == Wish::Active && !host.is_live() && !host.needs_replacement()
        });
        // `relieve` moves the largest groups off the disks that are nearly full.
        self.relieve(&nodes, round);
        if !has_node_temporarily_down && !has_waiting_move(round) {
            self.balance(&nodes, round);
        }
    }

    /// Completes a group's move in a simulation, as the caller would.
    fn finish(&mut self, id: u32) {
        let entry = &self.groups[&id];
        let group = Group {
            voters: entry.planned_voters().collect(),
            moving: None,
            ..entry.group.clone()
        };
        self.set_group(id, group);
    }
}
