//! Clusters whose nodes are enrolled, and lose their disks at any time.
//!
//! A wiped node's id is lost for good. A new node takes its place ([`super::replacing`]). Meanwhile the wiped node may run
//! without `--join`: it is then unenrolled, and a careless operator bootstraps its groups there again.
//!
//! A wipe needs only that each group can bear it: a majority of each configuration that may decide keeps its data.
//!
//! `--enrolment unchecked` makes the same wipes, but no node checks its peers' enrolment. A test requires that such runs lose
//! entries, which shows that the check is what protects the others.
//!
//! The model has these limits:
//! - The operator does not bootstrap a group again if unenrolled nodes would then be a quorum of its initial members.
//! - No cluster is adopted by a directory, and no node starts on an old copy of its disk.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;

use multiraft_engine::enrolment::Roster;
use multiraft_engine::raft::membership::Membership;
use multiraft_engine::types::{GroupId, NodeId};
use rand::RngExt;

use super::World;
use crate::sim::Enrolment;
use crate::sim::faults::Fault;
use crate::sim::invariants::Loss;
use crate::sim::node::Node;

const DIRECTORY: NonZeroU64 = NonZeroU64::MIN;
/// Groups are founded in the first so many ticks, so wipes are more frequent then.
const EARLY_TICKS: u64 = 100;
/// Ticks, on average, between two wipes: early, and later.
const WIPE_TICKS: [u64; 2] = [40, 250];
/// Ticks, on average, until some node's roster is brought up to date.
const ROSTER_TICKS: u64 = 150;
/// Ticks within which a new node starts, and a late founder hears of its group.
const LATE_TICKS: u64 = 600;

/// How often the cases of an enrolled cluster happened.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Cases {
    /// Wipes of a member of a group that had committed nothing.
    pub early_wipes: u64,
    /// Wipes that an unenrolled cluster is spared, because they could lose data there.
    pub unsafe_wipes: u64,
    /// Groups that were bootstrapped again on a wiped node.
    pub second_bootstraps: u64,
    /// Such bootstraps that were left out, because unenrolled nodes would have been a quorum of the founders.
    pub spared_bootstraps: u64,
    /// Frames that a roster refused.
    pub refused_frames: u64,
    /// Requests to swap a learner for a voter.
    pub swaps: u64,
    /// Voters that were to move from a node that runs.
    pub moves: u64,
}

impl Cases {
    /// Adds another run's.
    pub fn add(&mut self, other: Self) {
        self.early_wipes += other.early_wipes;
        self.unsafe_wipes += other.unsafe_wipes;
        self.second_bootstraps += other.second_bootstraps;
        self.spared_bootstraps += other.spared_bootstraps;
        self.refused_frames += other.refused_frames;
        self.swaps += other.swaps;
        self.moves += other.moves;
    }
}

/// What the directory and the operators know. Empty in an unenrolled cluster.
#[derive(Default)]
pub(super) struct Directory {
    incarnations: BTreeMap<NodeId, u64>,
    /// The ids whose disks were wiped.
    pub lost: BTreeSet<NodeId>,
    /// Founders that do not hear of their group before a tick.
    late: BTreeMap<(GroupId, NodeId), u64>,
    pub cases: Cases,
}

impl World {
    pub(super) fn is_enrolled(&self) -> bool {
        self.plan.enrolment != Enrolment::Off
    }

    /// Enrols the first nodes. Some founders will be late, or absent until everything heals.
    pub(super) fn found_directory(&mut self) {
        if !self.is_enrolled() {
            return;
        }
        for at in 0..self.nodes.len() {
            self.enrol(at);
        }
        for (&group, founders) in &self.founders {
            for &id in founders.members.keys() {
                let until = match self.rng.random_range(0..8) {
                    0 => u64::MAX,
                    1 => self.rng.random_range(0..LATE_TICKS),
                    _ => continue,
                };
                self.directory.late.insert((group, id), until);
            }
        }
        if self.plan.faults.has(Fault::Wipe) && self.rng.random_bool(0.1) {
            let at = self.any_node();
            self.wipe(at);
        }
    }

    /// The node's first roster lists some of the earlier enrolments.
    fn enrol(&mut self, at: usize) {
        let own = (self.nodes[at].id, self.nodes[at].incarnation);
        let mut known = self.directory.incarnations.clone();
        known.retain(|_, _| self.rng.random());
        known.extend([own]);
        self.directory.incarnations.extend([own]);
        self.set_roster(at, known);
    }

    fn set_roster(&mut self, at: usize, known: BTreeMap<NodeId, u64>) {
        if self.plan.enrolment == Enrolment::On && !self.is_lost(self.nodes[at].id) {
            self.nodes[at].roster = Some(Roster::new(DIRECTORY, known));
        }
    }

    pub(super) fn is_lost(&self, id: NodeId) -> bool {
        self.directory.lost.contains(&id)
    }

    /// Whether a founder has not heard of its group yet.
    pub(super) fn is_late(&self, group: GroupId, id: NodeId) -> bool {
        self.directory.late.contains_key(&(group, id))
    }

    /// One tick of the directory and of the operators.
    pub(super) fn tend_enrolled(&mut self) {
        if !self.is_enrolled() {
            return;
        }
        if self.rng.random_range(0..ROSTER_TICKS) == 0 {
            let at = self.any_node();
            self.set_roster(at, self.directory.incarnations.clone());
        }
        self.tell_founders(self.tick);
        if self.plan.faults.has(Fault::Wipe) {
            let mean_ticks = WIPE_TICKS[usize::from(self.tick > EARLY_TICKS)];
            if self.rng.random_range(0..mean_ticks) == 0 {
                let at = self.any_node();
                self.wipe(at);
            }
            self.move_sometimes();
        }
    }

    fn tell_founders(&mut self, tick: u64) {
        let due = (self.directory.late.iter()).filter(|(_, until)| **until <= tick);
        for (group, id) in due.map(|(&founder, _)| founder).collect::<Vec<_>>() {
            self.directory.late.remove(&(group, id));
            self.bootstrap_group(group, id);
        }
    }

    /// All founders hear of their groups, and the unenrolled nodes are stopped.
    pub(super) fn heal_enrolled(&mut self) {
        self.tell_founders(u64::MAX);
        for id in self.directory.lost.clone() {
            self.retire(id.get() as usize - 1);
        }
    }

    fn retire(&mut self, at: usize) {
        self.crash(at);
        self.nodes[at].is_retired = true;
    }

    /// Loses an enrolled node's disk, if each of its groups can bear it. An unenrolled node is stopped instead.
    pub(super) fn wipe_enrolled(&mut self, at: usize) {
        let id = self.nodes[at].id;
        if self.is_lost(id) {
            return self.retire(at);
        }
        let is_in = |group: &GroupId| {
            self.groups[group].members.contains_key(&id) || self.invariants.may_count(id, *group)
        };
        let groups: Vec<GroupId> = self.groups.keys().copied().filter(is_in).collect();
        if !groups
            .iter()
            .all(|&group| self.can_bear(group, Loss::Everything(id)))
        {
            return;
        }
        let is_early = |&group: &GroupId| !self.invariants.has_committed(group);
        let is_unsafe = |&group: &GroupId| !self.can_begin_again(group, id);
        let (is_early, is_unsafe) = (groups.iter().any(is_early), groups.iter().any(is_unsafe));
        self.directory.cases.early_wipes += u64::from(is_early);
        self.directory.cases.unsafe_wipes += u64::from(is_unsafe);
        self.crash(at);
        self.nodes[at].wipe();
        self.invariants.on_wipe(id);
        self.directory.lost.insert(id);
        self.missing.retain(|&(_, node)| node != id);
        // With `--join` the directory refuses its id, and it does not run.
        let runs = self.rng.random_bool(0.7);
        self.nodes[at].is_retired = !runs;
        let heir = self.add_node(at);
        let keeps_address = !runs && self.rng.random();
        for group in groups {
            self.hurry_founders(group);
            self.note_pending_join(group, id);
            self.replace(group, id, heir, keeps_address);
        }
        self.fault(Fault::Wipe, Some(id), || format!("n{heir} replaces it"));
    }

    /// The worst time for late founders to arrive is just after a wipe, and behind a partition.
    fn hurry_founders(&mut self, group: GroupId) {
        let late = self.directory.late.keys().filter(|late| late.0 == group);
        for id in late.map(|late| late.1).collect::<Vec<_>>() {
            if self.rng.random() {
                self.directory.late.insert((group, id), self.tick + 1);
                if self.plan.faults.has(Fault::Partition) {
                    self.cut_links(Fault::Partition, id);
                    self.fault(Fault::Partition, Some(id), String::new);
                }
            }
        }
    }

    /// A blank node with the next id and with the limits of the one at `at`.
    fn add_node(&mut self, at: usize) -> NodeId {
        let count = u32::try_from(self.nodes.len()).expect("few");
        let id = NodeId::new(count + 1).expect("not zero");
        let limits = self.nodes[at].config.limits;
        let mut node = Node::new(id, &mut self.rng, limits.reads);
        node.config.limits = limits;
        let longest = [10, LATE_TICKS][self.rng.random_range(0..2)];
        node.restart_at = self.tick + self.rng.random_range(1..longest);
        self.nodes.push(node);
        self.enrol(count as usize);
        id
    }

    /// Whether the operator bootstraps a group again on a wiped node.
    ///
    /// Unenrolled nodes admit each other. A quorum of the founders among them would be a second group under the same id
    /// (scenario `limit_unenrolled_founders`), so that one bootstrap is left out.
    pub(super) fn begins_unenrolled(&mut self, group: GroupId, id: NodeId) -> bool {
        let voters = self.founders[&group].configuration().voters;
        let has_begun = |&&voter: &&NodeId| {
            let runs = !self.nodes[voter.get() as usize - 1].is_retired;
            voter == id || (runs && self.begins_again.contains(&(group, voter)))
        };
        let is_minority = 2 * voters.iter().filter(has_begun).count() <= voters.len();
        if is_minority {
            self.begins_again.insert((group, id));
            self.directory.cases.second_bootstraps += 1;
        } else {
            self.directory.cases.spared_bootstraps += 1;
        }
        is_minority
    }

    /// Whether an enrolled founder has to bootstrap its group, and may not join it.
    ///
    /// A joiner's vote counts only together with those of all other voters. A group that needs the founder's vote would stay
    /// without a leader (scenario `limit_joining_founder`), so the steward of an enrolled node bootstraps it too.
    pub(super) fn is_founding(&self, group: GroupId, id: NodeId) -> bool {
        let is_founder = |founders: &Membership| founders.members.contains_key(&id);
        self.is_enrolled()
            && self.founders.get(&group).is_some_and(is_founder)
            && self.invariants.is_blank(id, group)
    }
}
