//! The rules. Each compares the accounts and the verdicts with the model's true state.
//!
//! A node needs time to notice a change, so most rules fail only when they stay broken.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use multiraft_engine::space::Priority;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_server_cluster::internal::health::{Action, FreeSpace, Shift, Standing};

use crate::clients::{Call, Load, Outcome};
use crate::faults::Ailment;
use crate::volume::MIB;
use crate::world::{SECOND, World};

/// The most hand-overs of one node in an episode.
const MOST_HAND_OVERS: u32 = 16;
/// How long a cluster may take to be well again. It exceeds the longest delay after relapses.
const RECOVERY_TIME: Duration = Duration::from_secs(200);

/// A rule, and the seconds for which it may be broken.
type Rule = (&'static str, u32);

const OPTIONAL_WORK: Rule = ("spares and snapshots for peers cause no refusal", 0);
const FEW_FILES: Rule = ("a snapshot file is written when its transfer can start", 0);
const RESERVE: Rule = ("puts leave the reserve of a needed voter", 5);
const DELETIONS: Rule = ("a quorum above its last reserve takes deletions", 30);
const PUTS: Rule = ("a quorum with room takes puts", 30);
const READS: Rule = ("a group with a leader serves reads through each node", 30);
const USELESS: Rule = ("a node that cannot serve is not ready", 25);
const USEFUL: Rule = ("a node that serves all its groups is ready", 15);
const REPORTED: Rule = ("a voter without progress is reported", 45);
const UNBLAMED: Rule = ("a voter that works or waits is not stalled", 12);
const LOGGED: Rule = ("an outage or a refusal leaves a warning", 15);

/// A rule that is broken at a node, for one group or for all.
type Breach = (Rule, NodeId, Option<GroupId>);

/// What the judge remembers of one episode.
#[derive(Default)]
pub struct Judge {
    breaches: BTreeMap<Breach, Duration>,
    hand_overs: BTreeMap<NodeId, u32>,
    warned: BTreeSet<NodeId>,
    last_action: Option<Action>,
    /// The nodes that had room for puts at their last health step.
    had_room: BTreeSet<NodeId>,
}

impl Judge {
    pub fn on_action(&mut self, node: NodeId, action: &Action) {
        if let Action::Shift(Shift::TransferLeadership(_)) = action {
            let count = self.hand_overs.entry(node).or_default();
            *count += 1;
            assert!(
                *count <= MOST_HAND_OVERS,
                "no hand-over repeats without progress: node {node}"
            );
        }
        if matches!(action, Action::Log(change) if change.is_warning()) {
            self.warned.insert(node);
        }
        self.last_action = Some(action.clone());
    }

    /// A new process gets the whole time to notice a fault.
    pub fn on_restart(&mut self) {
        self.breaches.clear();
    }
}

impl World {
    pub fn check_rules(&mut self) {
        let mut breaches = Vec::new();
        for id in self.running() {
            let of_node = self
                .rules_of_space(id)
                .into_iter()
                .chain(self.rules_of_readiness(id));
            breaches.extend(broken(of_node).map(|rule| (rule, id, None)));
            for &group in self.groups.keys() {
                let of_group = self
                    .rules_of_calls(id, group)
                    .into_iter()
                    .chain(self.rules_of_voter(id, group));
                breaches.extend(broken(of_group).map(|rule| (rule, id, Some(group))));
            }
            let verdicts = self.nodes[&id].process.verdicts.clone();
            if !verdicts.lossy_peers.is_empty() {
                self.count("lossy peer");
            }
            if !verdicts.stalled_voters.is_empty() {
                self.count("stalled voter");
            }
        }
        let earlier = std::mem::take(&mut self.judge.breaches);
        for breach @ ((rule, seconds), node, group) in breaches {
            let since = earlier.get(&breach).copied().unwrap_or(self.now);
            if self.now > since + seconds * SECOND {
                self.trace_state();
                panic!("{rule}: node {node}, {group:?}, since {since:?}");
            }
            self.judge.breaches.insert(breach, since);
        }
    }

    /// The free bytes of a volume without its spares and its files of transfers.
    fn free_without_optional_work(&self, id: NodeId) -> u64 {
        let sent = self
            .transfers
            .iter()
            .filter(|it| it.from == id)
            .map(|it| it.file.bytes());
        let received = self
            .transfers
            .iter()
            .filter(|it| it.to == id)
            .filter_map(|it| it.received.as_ref());
        let files: u64 = sent.chain(received.map(|(file, _)| file.bytes())).sum();
        let volume = &self.nodes[&id].volume;
        volume.free_bytes() + volume.spares.bytes() + files
    }

    fn has_room(&self, id: NodeId, priority: Priority) -> bool {
        self.free_without_optional_work(id) >= self.nodes[&id].volume.account.floor(priority)
    }

    /// Records the true state that a node is about to report to its peers.
    pub fn note_room(&mut self, id: NodeId) {
        if self.has_room(id, Priority::Puts) {
            self.judge.had_room.insert(id);
        } else {
            self.judge.had_room.remove(&id);
        }
    }

    /// These functions give each rule, and whether it holds.
    fn rules_of_space(&self, id: NodeId) -> [(Rule, bool); 2] {
        let account = &self.nodes[&id].volume.account;
        let is_in_order = |priority| account.admits(priority) || !self.has_room(id, priority);
        let has_short_queue = |peer: &NodeId| {
            let queue = self
                .transfers
                .iter()
                .filter(|it| (it.from, it.to) == (id, *peer));
            let sizes: Vec<_> = queue.map(|it| it.file.bytes()).collect();
            sizes.iter().rev().skip(4).sum::<u64>() <= 16 * MIB
        };
        [
            (
                OPTIONAL_WORK,
                is_in_order(Priority::Puts) && is_in_order(Priority::Entries),
            ),
            (FEW_FILES, self.nodes.keys().all(has_short_queue)),
        ]
    }

    fn rules_of_readiness(&self, id: NodeId) -> [(Rule, bool); 3] {
        let node = &self.nodes[&id];
        let is_ready = node.process.verdicts.unready.is_none();
        let is_well = |peer: &NodeId| {
            self.nodes[peer].ailment.is_none() && self.has_room(*peer, Priority::Puts)
        };
        let is_useless = match node.ailment {
            None => false,
            Some(Ailment::Down | Ailment::CutOff | Ailment::Lossy) => true,
            Some(Ailment::Hung) => {
                self.has_room(id, Priority::Entries) && self.nodes.keys().any(is_well)
            }
        };
        let mut replicas = node.replicas.values();
        let is_in_service =
            replicas.all(|it| it.standing == Standing::Current && it.leader.is_some());
        let is_troubled = node.volume.free_space() != FreeSpace::Puts
            || node.replicas.values().any(|it| it.leader.is_none());
        [
            (USELESS, !(is_useless && is_ready)),
            (USEFUL, is_ready || !is_in_service || node.ailment.is_some()),
            (LOGGED, !is_troubled || self.judge.warned.contains(&id)),
        ]
    }

    fn rules_of_calls(&self, id: NodeId, group: GroupId) -> Vec<(Rule, bool)> {
        let node = &self.nodes[&id];
        if node.ailment.is_some()
            || node.process.verdicts.unready.is_some()
            || self.groups[&group].leader.is_none()
        {
            return Vec::new();
        }
        let is_served = |call| self.outcome(id, group, call) == Outcome::Served;
        let has_quorum_above = |priority| {
            self.groups[&group].has_quorum(|voter| {
                self.nodes[&voter].ailment.is_none()
                    && self.writes(voter, group)
                    && self.has_all_entries(voter, group)
                    && self.has_room(voter, priority)
            })
        };
        let has_room = has_quorum_above(Priority::Puts);
        // A connected voter shows its fault only when it misses an entry.
        // A voter at its floor may fall below it with each put, and get back above it by a compaction before its next step.
        let seems_to_have_room = self.groups[&group].has_quorum(|voter| {
            self.is_connected(id, voter)
                && self.has_all_entries(voter, group)
                && (self.has_room(voter, Priority::Puts) || self.judge.had_room.contains(&voter))
        });
        let mut rules = vec![(RESERVE, seems_to_have_room || !is_served(Call::Put))];
        let leader = self.groups[&group].leader.unwrap();
        if self.writes(leader, group) {
            rules.push((READS, is_served(Call::Read)));
        }
        // A full node with relapses keeps its groups for a while.
        if !self.may_have_relapses {
            rules.push((PUTS, !has_room || is_served(Call::Put)));
            rules.push((
                DELETIONS,
                !has_quorum_above(Priority::Entries) || is_served(Call::Delete),
            ));
        }
        rules
    }

    fn rules_of_voter(&self, id: NodeId, group: GroupId) -> Vec<(Rule, bool)> {
        let node = &self.nodes[&id];
        let (Some(replica), Some(leader)) = (node.replicas.get(&group), self.groups[&group].leader)
        else {
            return Vec::new();
        };
        let verdicts = &self.nodes[&leader].process.verdicts;
        let is_lossy = node.ailment == Some(Ailment::Lossy);
        let is_well = |id| self.nodes[&id].ailment.is_none() && self.has_room(id, Priority::Puts);
        let has_no_excuse =
            || is_well(id) && is_well(leader) && !self.needs_snapshot(leader, id, group);
        let is_due =
            !self.has_all_entries(id, group) && (is_lossy || (replica.is_deaf && has_no_excuse()));
        let is_stalled = verdicts
            .stalled_voters
            .get(&id)
            .is_some_and(|groups| groups.contains(&group));
        vec![
            (REPORTED, !is_due || !verdicts.is_working(group, id)),
            (UNBLAMED, !is_stalled || is_lossy || replica.is_deaf),
        ]
    }

    pub fn check_first_readiness(&mut self, id: NodeId) {
        let node = self.node(id);
        if node.process.verdicts.unready.is_some()
            || std::mem::replace(&mut node.process.has_been_ready, true)
        {
            return;
        }
        let (current, behind): (Vec<_>, Vec<_>) = node
            .replicas
            .values()
            .partition(|it| it.standing == Standing::Current);
        let can_catch_up = node.volume.free_space() == FreeSpace::Puts
            && behind.iter().any(|it| it.leader.is_some());
        assert!(
            !current.is_empty() && !can_catch_up,
            "a node is not ready before it has caught up: node {id}"
        );
    }

    /// A sole voter has replaced its snapshot. Small files may use the reserve.
    pub fn check_kept_file(&self, id: NodeId, free_before: u64) {
        let volume = &self.nodes[&id].volume;
        let least = free_before.min(volume.account.floor(Priority::Puts));
        assert!(
            volume.free_bytes() + volume.reserve_bytes() / 32 >= least,
            "a node's own snapshot leaves the room for deletions: node {id}"
        );
    }

    pub fn await_recovery(&mut self) {
        let end = self.now + RECOVERY_TIME;
        while let Some(remnant) = self.remnant() {
            if self.now > end {
                self.trace_state();
                panic!("all returns after the fault: {remnant}");
            }
            self.run_for(SECOND);
        }
        self.run_for(10 * SECOND);
    }

    /// Something that is not as it was before the faults.
    fn remnant(&self) -> Option<String> {
        for (&id, node) in &self.nodes {
            let verdicts = &node.process.verdicts;
            if verdicts.unready.is_some()
                || !verdicts.full_nodes.is_empty()
                || verdicts.reached.len() < self.nodes.len()
            {
                return Some(format!("{verdicts:?}"));
            }
            for (&group, state) in &self.groups {
                let is_well = state.leader == Some(state.voters[0])
                    && state.state_bytes() == state.entries[0].state_bytes
                    && state
                        .voters
                        .iter()
                        .all(|voter| self.has_all_entries(*voter, group))
                    && self.outcome(id, group, Call::Put) == Outcome::Served;
                if !is_well {
                    return Some(format!("group {group} at node {id}"));
                }
            }
        }
        None
    }

    pub fn check_idle(&mut self) {
        self.load = Load::Idle;
        self.run_for(30 * SECOND);
        self.judge.last_action = None;
        self.run_for(30 * SECOND);
        assert_eq!(
            self.judge.last_action, None,
            "an idle cluster takes no action"
        );
    }

    fn trace_state(&self) {
        for (id, node) in &self.nodes {
            let (free, reserve) = (
                node.volume.free_bytes() / MIB,
                node.volume.reserve_bytes() / MIB,
            );
            self.trace(format_args!(
                "node {id}: {free} MiB free, reserve {reserve}, {:?}",
                node.ailment
            ));
        }
        for (id, group) in &self.groups {
            let last = |voter: &NodeId| (voter.get(), self.nodes[voter].replicas[id].last);
            let logs: Vec<_> = group.voters.iter().map(last).collect();
            let size = group.state_bytes() / MIB;
            self.trace(format_args!(
                "group {id}: {size} MiB, leader {:?}, logs {logs:?}",
                group.leader
            ));
        }
    }
}

fn broken(rules: impl Iterator<Item = (Rule, bool)>) -> impl Iterator<Item = Rule> {
    rules.filter(|(_, holds)| !holds).map(|(rule, _)| rule)
}
