//! Everything works again: what must come of it, and how soon.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use multiraft_engine::raft::RoleName;
use multiraft_engine::raft::conf_change::{Change, ConfChange, Transition};
use multiraft_engine::raft::membership::{Member, MemberRole, Membership};
use multiraft_engine::shard::{GroupStatus, ShardInput};
use multiraft_engine::state_machine::Withdrawal;
use multiraft_engine::types::{GroupId, Index, NodeId};
use parking_lot::Mutex;
use rand::RngExt;

use super::World;
use super::chaos::with_addresses;
use crate::sim::client::Ask;
use crate::sim::faults::FaultSet;
use crate::sim::machine::Command;
use crate::sim::trace::Kind;

/// Ten election timeouts of up to twenty ticks. Within this much after the heal every group serves, and from then on
/// something is better after each such time, until all replicas agree.
pub(super) const SETTLE_TICKS: u64 = 200;
/// However many memberships and disks were broken, and however many steps lead back.
const LONGEST_RETURN_TICKS: u64 = 20 * SETTLE_TICKS;
/// A transfer of leadership that was under way at the heal has ended after so many ticks.
const TRANSFER_TICKS: u64 = 20;
/// Writes and reads served by each group in the end.
const FINAL_OPERATIONS: usize = 10;

/// What is asked of each group in the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Final {
    Write,
    Read,
}

/// How patient clients are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Patience {
    /// There may be no leader yet: what is refused is asked again.
    Asks,
    /// Everything is settled: nothing is refused.
    Expects,
}

impl World {
    /// Everything works again. No process starts anew for it, but those whose log has failed: what is stuck in the
    /// memory of the others has to come loose by itself.
    pub(super) fn heal(&mut self) {
        self.note(None, Kind::Fault, || "everything heals".to_owned());
        self.faults = FaultSet::of(&[]);
        self.network.heal();
        self.end_requests();
        self.heal_enrolled();
        for at in 0..self.nodes.len() {
            if self.nodes[at].process.as_ref().is_some_and(|p| p.is_fenced) {
                self.crash(at);
            }
            let node = &mut self.nodes[at];
            for disk in [&node.disk, &node.snapshot_disk] {
                disk.set_free_bytes(1 << 30);
                disk.mend();
            }
            node.machine.mend();
            node.clock.rate = 1_000;
            (node.restart_at, node.paused_until, node.stuck_until) = (0, 0, 0);
        }
        self.notice_ended_connections();
    }

    /// Every group serves soon; memberships become as they were at the start, and all replicas agree; then every
    /// group serves without a refusal, and they agree again.
    pub(super) fn settle(&mut self) {
        self.finish_recoveries();
        let start = self.tick;
        self.serve_everybody(Final::Write, Patience::Asks);
        self.serve_everybody(Final::Read, Patience::Asks);
        self.healed_ticks = self.tick - start;
        assert!(
            self.healed_ticks <= SETTLE_TICKS,
            "all groups serve again only {} ticks after everything works",
            self.healed_ticks
        );
        // A preferred leader that hands over after `LeadAgain` rightly does not ask for its group.
        while self.tick < start + TRANSFER_TICKS {
            self.advance();
        }
        self.agree_anew();
        for _ in 0..FINAL_OPERATIONS {
            self.serve_everybody(Final::Write, Patience::Expects);
            self.serve_everybody(Final::Read, Patience::Expects);
        }
        self.agree_anew();
        self.answer_everybody();
        self.disturb_rests();
    }

    /// As [`Self::agree_soon`], and transfers that operators have asked for count no more.
    pub(super) fn agree_anew(&mut self) {
        for node in &mut self.nodes {
            node.push_all(|| ShardInput::LeadAgain); // somebody has asked for other leaders before
        }
        self.agree_soon();
    }

    /// All replicas agree, under the preferred leader.
    pub(super) fn agree_soon(&mut self) {
        self.forget_probations();
        let start = self.tick;
        let (mut progress, mut since) = (Vec::new(), start);
        loop {
            self.advance();
            if !self.tick.is_multiple_of(10) {
                continue;
            }
            self.restore_memberships();
            self.join_absent();
            let differences = self.differences();
            if differences.is_empty() {
                return;
            }
            let now = self.progress();
            if now != progress {
                (progress, since) = (now, self.tick);
            }
            assert!(
                self.tick < since + SETTLE_TICKS && self.tick < start + LONGEST_RETURN_TICKS,
                "not settled {} ticks after everything works again, and nothing has changed for {}: {differences:?}",
                self.tick - start,
                self.tick - since
            );
        }
    }

    /// What changes on the way back to the memberships of the start: one step each.
    fn progress(&mut self) -> Vec<(GroupId, usize, Index, bool, RoleName)> {
        let statuses = self.statuses();
        let replicas = statuses.iter().flatten();
        let step = |(at, status): &(usize, GroupStatus)| {
            (
                status.group,
                *at,
                status.membership.index,
                status.is_joining,
                status.role,
            )
        };
        replicas.map(step).collect()
    }

    /// One operation of every group, at any node, until it is answered.
    fn serve_everybody(&mut self, kind: Final, patience: Patience) {
        let first = self.clients.next_value();
        self.clients.refused.clear();
        let mut waiting: BTreeSet<GroupId> = self.groups.keys().copied().collect();
        let start = self.tick;
        while !waiting.is_empty() {
            for &group in &waiting {
                if self.clients.open_in(group) == 0 {
                    let at = self.any_member(group);
                    let ask = match kind {
                        Final::Write => Ask::Write(Command::Put(0, self.clients.next_value())),
                        Final::Read => Ask::Read(0),
                    };
                    self.begin(at, group, ask);
                }
            }
            self.advance();
            if self.tick.is_multiple_of(10) && patience == Patience::Asks {
                self.repeat_imports();
                self.leave_explicit(); // nobody joins before
                self.join_absent(); // a group may wait for the vote of a node that has left
            }
            waiting.retain(|&group| self.clients.last_answered_in(group) < first);
            if self.tick >= start + SETTLE_TICKS {
                let (open, differences) = (self.clients.open(), self.differences());
                panic!(
                    "operations are not answered by a healthy cluster: groups {waiting:?}, open {open:?}, \
                     {differences:?}"
                );
            }
        }
        let refused = self
            .clients
            .refused
            .iter()
            .filter(|(group, _)| !self.may_be_offered(**group));
        let refused: u64 = refused.map(|(_, count)| count).sum();
        assert!(
            patience == Patience::Asks || refused == 0,
            "a settled cluster refused {refused} operations: {:?}",
            self.clients.last_refusal
        );
    }

    /// A member that has the group's data: a witness refuses, and a replica that has forgotten everything waits for
    /// its operators, while nobody answers what it passes on. A member that is being replaced serves until its successor has joined.
    fn any_member(&mut self, group: GroupId) -> usize {
        let with_data = |membership: &Membership| -> Vec<NodeId> {
            let members = membership.members.iter();
            let members = members.filter(|(_, member)| member.role != MemberRole::Witness);
            members.map(|(&id, _)| id).collect()
        };
        let joined = |mut members: Vec<NodeId>| {
            members.retain(|&id| self.invariants.is_back(id, group));
            (!members.is_empty()).then_some(members)
        };
        let wanted = with_data(&self.groups[&group]);
        let members = joined(wanted.clone())
            .or_else(|| joined(with_data(&self.joiners(group))))
            .unwrap_or(wanted);
        let id = members[self.rng.random_range(0..members.len())];
        id.get() as usize - 1
    }

    /// Ends the joint configurations that somebody began and has to end.
    fn leave_explicit(&mut self) {
        for (at, status) in self.statuses().into_iter().flatten() {
            let joint = status.membership.joint.as_ref();
            if status.role == RoleName::Leader && joint.is_some_and(|joint| !joint.auto_leave) {
                self.ask_change(at, status.group, ConfChange::default());
            }
        }
    }

    /// Asks the leaders for the memberships of the start, one step at a time.
    pub(super) fn restore_memberships(&mut self) {
        for replicas in self.statuses() {
            self.discard_formers(&replicas);
            let Some(leader) = replicas.iter().find(|(_, s)| s.role == RoleName::Leader) else {
                continue;
            };
            let (at, status) = (leader.0, leader.1.clone());
            if self.replace_former((at, &status), &replicas) {
                continue;
            }
            let wanted = &self.groups[&status.group].members;
            let present = &status.membership;
            let is_attended = |id: NodeId| {
                let mut own = replicas.iter().filter(|(at, _)| self.nodes[*at].id == id);
                !self.will_be_unattended(id, status.group)
                    && !own.any(|(_, status)| self.is_unattended(id, status))
            };
            // Voters first: the last one with data cannot become anything else before.
            let is_wrong = |(id, m): &(&NodeId, &Member)| {
                present.members.get(id).map(|p| p.role) != Some(m.role) && is_attended(**id)
            };
            let wrong = wanted.iter().filter(is_wrong);
            let wrong = wrong.min_by_key(|(_, m)| m.role != MemberRole::Voter);
            let forgotten = self.forgotten_member(present).filter(|&id| is_attended(id));
            let change = match (forgotten, wrong) {
                _ if present.joint.is_some() => ConfChange::default(),
                (Some(id), _) => ConfChange::new(Transition::Auto, vec![Change::Remove(id)]),
                (None, Some((&id, member))) => {
                    let change = match member.role {
                        MemberRole::Voter => Change::Voter(id),
                        MemberRole::Learner => Change::Learner(id),
                        MemberRole::Witness => Change::Witness(id),
                    };
                    with_addresses(wanted, ConfChange::new(Transition::Auto, vec![change]))
                }
                (None, None) => continue,
            };
            self.ask_change(at, status.group, change);
        }
    }

    /// Every replica of each group, by the node's place.
    pub(super) fn statuses(&mut self) -> Vec<Vec<(usize, GroupStatus)>> {
        let mut by_group: BTreeMap<GroupId, Vec<(usize, GroupStatus)>> = BTreeMap::new();
        for at in 0..self.nodes.len() {
            if self.is_lost(self.nodes[at].id) {
                continue; // it is no part of the cluster
            }
            let found = Arc::new(Mutex::new(Vec::new()));
            let count = self.nodes[at]
                .process
                .as_ref()
                .map_or(0, |p| p.shards.len());
            for shard in 0..count {
                let Some(process) = &mut self.nodes[at].process else {
                    continue;
                };
                let into = Arc::clone(&found);
                let reply = Box::new(move |status: Vec<GroupStatus>| into.lock().extend(status));
                let effects = process.shards[shard].turn([ShardInput::Status(Vec::new(), reply)]);
                self.carry_out(at, shard, effects);
            }
            for status in found.lock().drain(..) {
                by_group.entry(status.group).or_default().push((at, status));
            }
        }
        by_group.into_values().collect()
    }

    fn differences(&mut self) -> Vec<String> {
        let mut differences = Vec::new();
        let statuses = self.statuses();
        if statuses.len() < self.groups.len() {
            differences.push(format!(
                "{} groups of {}",
                statuses.len(),
                self.groups.len()
            ));
        }
        let full = self.nodes_at_their_limit(&statuses);
        for replicas in statuses {
            let Some((_, first)) = replicas.first() else {
                continue;
            };
            let group = first.group;
            let wanted = &self.groups[&group];
            let witnesses = wanted.configuration().witnesses;
            let leading = replicas.iter();
            let leading = leading.filter(|(_, s)| s.role == RoleName::Leader);
            let leading: Vec<NodeId> = leading.map(|(at, _)| self.nodes[*at].id).collect();
            let leaders = leading.len();
            let preferred = wanted.first_candidate(group.0);
            let preferred = preferred.filter(|&id| {
                let node = &self.nodes[id.get() as usize - 1];
                node.config.lead_again_ticks > 0 && !full.contains(&id)
            });
            let is_right = preferred.is_none_or(|id| leading.contains(&id));
            let ends: BTreeSet<_> = replicas.iter().map(|(_, s)| (s.last, s.applied)).collect();
            let states: BTreeSet<String> = replicas
                .iter()
                .filter(|(at, _)| !witnesses.contains(&self.nodes[*at].id))
                .map(|(at, _)| format!("{:?}", self.nodes[*at].machine.state(group).keys))
                .collect();
            let is_member = replicas.iter().all(|(_, s)| {
                s.membership.members == wanted.members
                    && s.failure != Some(Withdrawal::Uncounted.into())
                    && self.forgotten_member(&s.membership).is_none()
            });
            let ended = ends.iter().all(|(last, applied)| last == applied);
            if leaders != 1
                || ends.len() != 1
                || !ended
                || states.len() != 1
                || !is_member
                || !is_right
            {
                let replicas = replicas.iter().map(|(at, s)| {
                    let roles = s.membership.members.iter();
                    let roles: Vec<_> = roles.map(|(id, m)| (id.get(), m.role)).collect();
                    let joins = if s.is_joining { ", joins" } else { "" };
                    let index = s.membership.index;
                    format!(
                        "n{}: {:?} in term {}{joins}, members {roles:?} of {index}",
                        at + 1,
                        s.role,
                        s.term
                    )
                });
                differences.push(format!(
                    "g{group}: {leaders} leaders, (last, applied) {ends:?}, {} states, members as \
                     wanted: {is_member}, to be led by {preferred:?}, replicas {:?}",
                    states.len(),
                    replicas.collect::<Vec<_>>()
                ));
            }
            let count = wanted.members.len();
            if replicas.len() != count {
                differences.push(format!("g{group}: {} of {count} replicas", replicas.len()));
            }
        }
        differences
    }
}
