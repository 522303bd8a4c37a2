//! Groups that lose their quorum for good, and operators who let them go on with those who are left.

use std::collections::BTreeSet;

use multiraft_engine::raft::membership::MemberRole;
use multiraft_engine::shard::{GroupStatus, ShardInput};
use multiraft_engine::types::{NodeId, Term};
use rand::RngExt;
use rand::seq::SliceRandom;

use super::World;
use crate::sim::faults::Fault;

/// Ticks, on average, until the operators look at such a group again.
const LOOK_TICKS: u64 = 10;
/// Ticks after which they start a survivor's process again that leads without a quorum: if it does not check that it has
/// one, neither it nor those who follow it would ever believe it.
const PATIENCE_TICKS: u64 = 100;
/// Ticks within which all groups have recovered once nothing is broken any more.
const LONGEST_RECOVERY_TICKS: u64 = 1_000;

/// What the operators have decided.
pub(super) struct Recovery {
    /// It has all that was committed: who chooses another one loses entries, and is told so.
    heir: NodeId,
    survivors: BTreeSet<NodeId>,
    /// The latest term in which the operators have seen a survivor lead, and the tick of their first look in that term.
    leadership: Option<(Term, u64)>,
}

impl Recovery {
    /// Records that a survivor leads in `term`, and returns for how many ticks the operators have seen that.
    ///
    /// Each term counts from zero. A restart can outlast [`PATIENCE_TICKS`], and the next leader still needs time for its removals.
    fn observe_leader(&mut self, term: Term, tick: u64) -> u64 {
        self.leadership.take_if(|(known, _)| *known != term);
        let (_, since) = self.leadership.get_or_insert((term, tick));
        tick - *since
    }
}

impl World {
    /// So many members of a group forget it at once that the others are no quorum, but one of these has everything.
    pub(super) fn lose_quorum(&mut self) {
        let group = self.any_group();
        let is_calm = self.recoveries.is_empty() && !self.has_requests(group);
        let has_state = |id| self.has_state(group, id);
        let found = self.invariants.heir(group, has_state).filter(|_| is_calm);
        let Some((heir, mut others)) = found else {
            return;
        };
        others.shuffle(&mut self.rng);
        let quorum = others.len().div_ceil(2) + 1; // of all of them and the heir
        let left = self.rng.random_range(0..quorum - 1);
        let survivors: BTreeSet<NodeId> = others.drain(..left).chain([heir]).collect();
        for &id in &others {
            let at = id.get() as usize - 1;
            self.crash(at);
            let mut lost = self.node(id).lose(group, false);
            if lost.is_none() {
                self.crash(at); // its disk was about to fail: a member that is not lost would go on without its operators
                lost = self.node(id).lose(group, false);
            }
            if let Some(hard_state) = lost {
                self.invariants.on_lose(id, group, hard_state);
            }
            self.missing.insert((group, id));
        }
        self.fault(Fault::Recover, Some(heir), || {
            format!("g{group} with {survivors:?}")
        });
        self.invariants.on_quorum_lost(group, heir, &survivors);
        let recovery = Recovery {
            heir,
            survivors,
            leadership: None,
        };
        self.recoveries.insert(group, recovery);
    }

    /// The operators look again at the groups without a quorum. Not at one that has recovered: asked again, it would
    /// found a second quorum.
    pub(super) fn recover_sometimes(&mut self) {
        let invariants = &self.invariants;
        self.recoveries
            .retain(|&group, _| invariants.is_recovering(group));
        if !self.recoveries.is_empty() && self.rng.random_range(0..LOOK_TICKS) == 0 {
            self.recover();
        }
    }

    /// Everything works, but for the groups that wait for their operators.
    pub(super) fn finish_recoveries(&mut self) {
        let start = self.tick;
        while !self.recoveries.is_empty() {
            self.advance();
            self.recover_sometimes();
            assert!(
                self.tick < start + LONGEST_RECOVERY_TICKS,
                "groups {:?} do not recover",
                self.recoveries.keys().collect::<Vec<_>>()
            );
        }
    }

    fn recover(&mut self) {
        for replicas in self.statuses() {
            let group = replicas[0].1.group;
            let Some(recovery) = self.recoveries.get_mut(&group) else {
                continue;
            };
            // An heir that has crashed may lack entries that it had sent. A survivor with them refuses its vote, and takes over.
            let id_at = |at: usize| self.nodes[at].id;
            let end = |status: &GroupStatus| (status.seen.last.1, status.seen.last.0);
            let heirs = replicas.iter().filter(|(at, status)| {
                recovery.survivors.contains(&id_at(*at))
                    && status.member_role == Some(MemberRole::Voter)
            });
            let best = heirs.clone().max_by_key(|(_, status)| end(status));
            let present = heirs.clone().find(|(at, _)| id_at(*at) == recovery.heir);
            if let (Some((at, best)), Some((_, present))) = (best, present)
                && end(best) > end(present)
                && heirs.clone().all(|(_, status)| status.leader.is_none())
            {
                recovery.heir = id_at(*at);
            }
            let (heir, at) = (recovery.heir, recovery.heir.get() as usize - 1);
            let Some((_, status)) = replicas.into_iter().find(|replica| replica.0 == at) else {
                continue;
            };
            let leader = status.leader.filter(|id| recovery.survivors.contains(id));
            if let Some(leader) = leader
                && recovery.observe_leader(status.term, self.tick) > PATIENCE_TICKS
            {
                recovery.leadership = None;
                self.crash(leader.get() as usize - 1);
            } else {
                // Who was lost and has joined again since is a survivor: operators look anew each time. Were the group to
                // go on without such a member, the heir would decide alone for longer than it must.
                let known = &status.membership.members;
                let present = self.invariants.present(group);
                let present = present.filter(|id| known.contains_key(id));
                let survivors = recovery.survivors.iter().copied().chain(present).collect();
                if status.leader.is_none() {
                    self.invariants.on_survivors_named(group, heir, &survivors); // else the heir refuses
                }
                let reply = self.replies.wait();
                let input = ShardInput::Recover(group, survivors, status.seen, reply);
                self.nodes[at].push(group, input);
            }
        }
    }
}
