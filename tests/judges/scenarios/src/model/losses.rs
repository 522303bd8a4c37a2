//! Crashes, and the losses of a state, a log, a disk or a quorum.

use multiraft_engine::description::Standing;
use multiraft_engine::raft::effects::Input;
use multiraft_engine::raft::joining::Wish;
use multiraft_engine::raft::membership::Membership;
use multiraft_engine::raft::message::Message;
use multiraft_engine::types::Index;

use super::{Disk, Flag, Letter, Remains, Replica, World};
use crate::judge::{Node, Nodes, Situation, Verdict, id_of};
use crate::stored::StoredLog;

impl World {
    pub(super) fn crash(&mut self, node: Node) {
        let replica = &mut self.replicas[node];
        if !replica.writes.is_empty() {
            self.judge.tally.count(Situation::LostWrite);
        }
        replica.stop();
        self.judge.on_crashed(node);
    }

    pub(super) fn start(&mut self, node: Node) -> Verdict<bool> {
        let replica = &mut self.replicas[node];
        if !replica.is_down() {
            return Ok(false);
        }
        replica.boot(&self.setup);
        self.judge.on_started(replica, self.now)?;
        let disk = &replica.disk;
        let place = disk.membership.members.get(&id_of(node));
        if let Some(place) = place.filter(|_| disk.standing == Standing::Lost).cloned() {
            self.input(node, Input::Wish(Some(Wish::Join(place))))?;
        }
        self.settle(node).map(|()| true)
    }

    /// Restarts a member on a disk that has lost something.
    fn damage(&mut self, node: Node, lose: impl FnOnce(&mut Replica)) -> Verdict<bool> {
        self.losses += 1;
        self.crash(node);
        lose(&mut self.replicas[node]);
        self.judge.on_stopped(&self.replicas[node])?;
        self.start(node)
    }

    fn is_member(&self, node: Node) -> bool {
        let replica = &self.replicas[node];
        replica.disk.standing == Standing::Member && !replica.is_dead && self.judge.counts(node)
    }

    pub(super) fn lose_state(&mut self, node: Node) -> Verdict<bool> {
        if !self.is_member(node) || self.setup.witnesses.contains(node) {
            return Ok(false);
        }
        self.judge.tally.count(Situation::StateLost);
        self.damage(node, |it| {
            (it.disk.state, it.disk.snapshot) = (Index::ZERO, None);
        })
    }

    pub(super) fn lose_log(&mut self, node: Node, remains: Remains) -> Verdict<bool> {
        if !self.is_member(node) {
            return Ok(false);
        }
        self.judge.on_amnesia(node, self.steps);
        self.judge.tally.count(Situation::Quarantined);
        let (first, is_founder) = (
            Disk::of_founder(&self.setup),
            self.setup.founders().contains(node),
        );
        self.damage(node, |Replica { disk, .. }| {
            let last = Disk {
                log: StoredLog::with_vote_of(disk.log.hard_state),
                ..Disk::empty(Standing::Lost, std::mem::take(&mut disk.membership))
            };
            *disk = match remains {
                Remains::First if is_founder => Disk::empty(Standing::Lost, first.membership),
                Remains::First => Disk::empty(Standing::Lost, last.membership),
                Remains::Last => last,
            };
        })
    }

    /// The core notices a wiped node only where its former incarnation is recorded, so no other wipe is possible here. A
    /// second wipe, or that of a node that has ever been the sole voter, could found the group a second time.
    pub(super) fn wipe(&mut self, node: Node) -> Verdict<bool> {
        let (setup, own) = (self.setup, self.replicas[node].incarnation(&self.setup));
        let latest = self.judge.configuration().index;
        let knows =
            |membership: &Membership| membership.incarnations.get(&id_of(node)) == Some(&own);
        let is_informed = |replica: &Replica| {
            let disk = &replica.disk;
            let is_current = disk.membership.index == latest && knows(&disk.membership);
            replica.wipes == 0
                && (!replica.exists() || (disk.standing == Standing::Member && is_current))
                && disk.snapshot.iter().all(|it| knows(&it.membership))
        };
        let is_recorded = self.replicas.iter().all(is_informed)
            && self
                .network
                .iter()
                .all(|letter| match &letter.envelope.message {
                    Message::InstallSnapshot { snapshot } => knows(&snapshot.membership),
                    _ => true,
                });
        let may_return = setup.founders().contains(node) && !self.judge.was_sole_voter(node);
        if !(setup.has(Flag::Incarnations) && is_recorded && may_return && self.is_member(node)) {
            return Ok(false);
        }
        self.judge.on_amnesia(node, self.steps);
        // A vote names no incarnation. It ends with its connection, which has carried the later record of that incarnation.
        let is_vote =
            |it: &Letter| matches!(it.envelope.message, Message::RequestVoteResponse { .. });
        self.network
            .retain(|letter| letter.to != node || !is_vote(letter));
        self.judge.tally.count(Situation::Wiped);
        self.damage(node, |it| {
            (it.disk, it.wipes) = (Disk::of_founder(&setup), it.wipes + 1);
        })
    }

    /// An operator ends all nodes but the running members, restarts these, and asks the one with the most complete log.
    /// If all members run, that one survives alone. The survivors must start with the same membership.
    pub(super) fn recover(&mut self, node: Node) -> Verdict<bool> {
        let heir = &self.replicas[node].disk;
        let mut survivors = self.nodes_where(|it| {
            it.raft.is_some()
                && self.is_member(it.node)
                && heir.membership.members.contains_key(&id_of(it.node))
        });
        if survivors.len() == heir.membership.members.len() {
            survivors = survivors & Nodes::of(node);
        }
        let is_behind = |other: Node| {
            let (own, log) = (&heir.log, &self.replicas[other].disk.log);
            (log.last_term(), log.last()) <= (own.last_term(), own.last())
                && log.hard_state.term <= own.hard_state.term
                && self.judge.membership_at_start(other) == self.judge.membership_at_start(node)
        };
        let has_losses = survivors.len() < heir.membership.members.len();
        if !(survivors.contains(node) && has_losses && survivors.iter().all(is_behind)) {
            return Ok(false);
        }
        self.losses = u32::MAX / 2;
        self.network.retain_mut(|letter| {
            letter.is_late = true;
            !survivors.contains(letter.from)
        });
        for other in self.setup.all().iter() {
            self.crash(other);
            if !survivors.contains(other) && self.is_member(other) {
                self.check_export(other)?;
            }
            self.replicas[other].is_dead = !survivors.contains(other);
        }
        self.judge.on_survivors(node, survivors, self.now);
        for survivor in survivors.iter() {
            self.start(survivor)?;
        }
        self.input(node, Input::Recover(survivors.iter().map(id_of).collect()))?;
        self.settle(node).map(|()| true)
    }
}
