//! A replica's turn: its inputs, and what a shard does with its effects.

use multiraft_engine::block::{Block, EntryKind};
use multiraft_engine::description::Standing;
use multiraft_engine::raft::conf_change::ConfChange;
use multiraft_engine::raft::effects::{Effects, Input};
use multiraft_engine::raft::membership::Membership;
use multiraft_engine::types::{Index, Moment};

use super::replica::{Reader, Write};
use super::{Disk, Flag, World};
use crate::judge::{AskedFollower, Node, Rule, Verdict};
use crate::stored::StoredLog;

/// Turns that one step may cause at one node.
const MOST_TURNS: usize = 1_000;

impl World {
    /// Gives the core an input. Its effects wait for the end of the turn.
    pub(super) fn input(&mut self, node: Node, input: Input) -> Verdict {
        let replica = &mut self.replicas[node];
        let Some(raft) = &mut replica.raft else {
            return Ok(());
        };
        raft.step(Input::Time(Moment::of_tick(self.now)));
        let asked = AskedFollower::before(raft, &input);
        raft.step(input);
        asked.map_or(Ok(()), |asked| asked.check(raft))?;
        if self.setup.has(Flag::CommitByCounting) {
            raft.commit_by_counting();
        }
        self.judge.observe(replica, self.now)
    }

    /// Ends the turn, and does all work that needs no step of its own.
    pub(super) fn settle(&mut self, node: Node) -> Verdict {
        for _ in 0..MOST_TURNS {
            if self.replicas[node].is_stalled {
                return Ok(());
            }
            self.end_turn(node)?;
            let replica = &self.replicas[node];
            if !self.setup.has(Flag::SlowDisk) && !replica.writes.is_empty() {
                self.finish_write(node)?;
            } else if !self.setup.has(Flag::SlowApply) && replica.may_apply() {
                self.apply(node)?;
            } else if !self.follow_without_state(node)? {
                return self.judge.on_turns_ended(&self.replicas[node]);
            }
        }
        Rule::Progress.broken(format!("n{node} takes turns without an end"))
    }

    fn end_turn(&mut self, node: Node) -> Verdict {
        let replica = &mut self.replicas[node];
        let Some(raft) = &mut replica.raft else {
            return Ok(());
        };
        let has_entries = std::mem::take(&mut replica.has_entries);
        replica.awaits_entries &= !has_entries;
        let mut effects = raft.take_effects(&mut Reader {
            disk: &replica.disk,
            has_entries: has_entries || !self.setup.has(Flag::SlowReads),
            awaits_entries: &mut replica.awaits_entries,
            wanted: &mut replica.wanted,
        });
        raft.release_entries();
        let left = effects.left.take().map(|membership| *membership);
        let left = left.or_else(|| raft.uncounted_by().cloned());
        self.judge.observe(replica, self.now)?;
        self.judge.on_effects(replica, &effects, self.now)?;
        if replica.wanted.is_some_and(|it| it <= replica.disk.state) && replica.save().is_some() {
            replica.wanted = None;
        }
        for envelope in std::mem::take(&mut effects.send) {
            let letter = self.letter(envelope);
            self.send(letter)?;
        }
        if let Some(membership) = left {
            return self.delete(node, membership);
        }
        self.replicas[node].has_batched = false;
        self.queue(node, effects)
    }

    fn queue(&mut self, node: Node, effects: Effects) -> Verdict {
        let promises = effects.send_when_durable.into_iter();
        let promises: Vec<_> = promises.map(|envelope| self.letter(envelope)).collect();
        let replica = &mut self.replicas[node];
        let raft = replica.raft.as_mut().expect("it has just had a turn");
        if effects.install.is_some() {
            replica.committed.clear();
        }
        if !effects.apply.is_empty() {
            replica.committed.push_back(effects.apply);
        }
        let is_undescribed = std::mem::take(&mut replica.is_undescribed);
        let is_described =
            raft.take_changed_lineage() || is_undescribed || effects.install.is_some();
        if effects.write.is_some() || is_described {
            replica.writes.push_back(Write {
                log: effects.write,
                description: is_described.then(|| (raft.standing(), raft.membership_to_store())),
                promises,
                install: effects.install,
                applied: replica.held.take(),
            });
        } else if let Some(last) = replica.writes.back_mut() {
            last.promises.extend(promises);
        } else {
            return promises.into_iter().try_for_each(|it| self.send(it));
        }
        Ok(())
    }

    /// The oldest write becomes durable.
    pub(super) fn finish_write(&mut self, node: Node) -> Verdict {
        let replica = &mut self.replicas[node];
        let write = replica.writes.pop_front().expect("the caller has looked");
        let disk = &mut replica.disk;
        if let Some((_, write)) = &write.log {
            disk.log.write(write);
        }
        if let Some(description) = write.description {
            (disk.standing, disk.membership) = description;
        }
        let installed = write.install.as_ref().map(|snapshot| snapshot.index);
        disk.state = installed.or(write.applied).unwrap_or(disk.state);
        disk.snapshot = write.install.or(disk.snapshot.take());
        self.judge.on_disk(replica)?;
        for promise in write.promises {
            self.send(promise)?;
        }
        if let Some((number, _)) = write.log {
            self.input(node, Input::Durable(number))?;
        }
        let applied = installed.or(write.applied);
        applied.map_or(Ok(()), |index| self.input(node, Input::Applied(index)))
    }

    /// The apply stage comes to the oldest batch. A change counts at once, and its batch waits for the new membership's write.
    pub(super) fn apply(&mut self, node: Node) -> Verdict {
        let replica = &mut self.replicas[node];
        let blocks = replica
            .committed
            .pop_front()
            .expect("the caller has looked");
        let last = blocks.last().map(Block::last).expect("no batch is empty");
        if !blocks.iter().any(Block::has_conf_change) {
            replica.disk.state = last;
            return self.input(node, Input::Applied(last));
        }
        replica.held = Some(last);
        let entries = blocks.iter().flat_map(Block::entries);
        for entry in entries.filter(|entry| entry.kind == EntryKind::ConfChange) {
            let change = ConfChange::decode(&entry.payload).expect("a core has encoded it");
            self.reconfigure(node, entry.index, change)?;
        }
        Ok(())
    }

    /// A replica without its state takes committed changes from its log. Returns whether there were any.
    fn follow_without_state(&mut self, node: Node) -> Verdict<bool> {
        let raft = self.replicas[node].raft.as_ref();
        let Some(raft) = raft.filter(|raft| raft.log().has_pending_snapshot()) else {
            return Ok(false);
        };
        let changes = raft.waiting_conf_changes();
        let has_changes = !changes.is_empty();
        for (index, change) in changes {
            self.reconfigure(node, index, change)?;
        }
        Ok(has_changes)
    }

    fn reconfigure(&mut self, node: Node, index: Index, change: ConfChange) -> Verdict {
        self.replicas[node].is_undescribed = true;
        self.input(node, Input::ConfChange(index, Box::new(change)))
    }

    /// The group goes on without the replica, by this membership. The node keeps only its term and vote.
    fn delete(&mut self, node: Node, membership: Membership) -> Verdict {
        let replica = &mut self.replicas[node];
        let raft = replica.raft.as_ref().expect("it has just had a turn");
        self.has_ended |= membership.configuration().all() == [raft.node()].into();
        self.judge.on_deleted(replica, membership.index)?;
        replica.disk = Disk {
            log: StoredLog::with_vote_of(raft.state_to_keep()),
            ..Disk::empty(Standing::Left, membership)
        };
        replica.stop();
        self.judge.on_stopped(replica)
    }
}
