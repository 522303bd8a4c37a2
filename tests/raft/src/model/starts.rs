//! The start and the end of a process.

use std::sync::Arc;

use multiraft_engine::shard::ShardInput;
use multiraft_engine::state_machine::StateMachine;
use multiraft_engine::traits::NoteKind;

use super::process::{Input, Process};
use super::watch::{Pending, Watcher};
use super::{Job, World};
use crate::judge::{Node, Nodes, Rule, Situation, Verdict};

impl World {
    /// Returns whether the node was down.
    pub(super) fn start(&mut self, node: Node) -> Verdict<bool> {
        let replica = &mut self.replicas[node];
        if !replica.is_down() {
            return Ok(false);
        }
        replica.starts += 1;
        self.judge.on_stopped(replica)?;
        let observer = Arc::<Watcher>::clone(&self.watcher);
        let start =
            |world: &mut Self| Process::start(&world.setup, &world.replicas[node], Some(observer));
        match self.watched(start)? {
            Ok(process) => self.replicas[node].process = Some(process),
            Err(error) => return Rule::Storage.broken(format!("n{node} cannot start: {error}")),
        }
        self.judge.check_storage(&self.replicas[node])?;
        self.exchange_notes(node, NoteKind::First);
        self.settle(node).map(|()| true)
    }

    /// A running node gets the founding call, and stores the group.
    pub(super) fn bootstrap(&mut self, node: Node) -> Verdict {
        self.input(node, self.founding_call())?;
        while self.finish_write(node)? {}
        let replica = &mut self.replicas[node];
        replica.founding = Some(replica.disk.clone());
        self.settle(node)
    }

    /// Returns whether the node has founded the group, and still knows of it.
    pub(super) fn repeat_bootstrap(&mut self, node: Node) -> bool {
        let replica = &self.replicas[node];
        let remembers = replica.disk.meta.is_some() && !replica.is_stalled();
        let is_founder = replica.founding.is_some() && remembers;
        if is_founder {
            let call = self.founding_call();
            self.process(node).push(call);
        }
        is_founder
    }

    fn founding_call(&self) -> Input {
        ShardInput::Bootstrap(self.setup.group(), self.setup.founding(), Box::new(drop))
    }

    /// The node loses its memory and its unfinished writes.
    pub(super) fn crash(&mut self, node: Node) {
        let replica = &mut self.replicas[node];
        let Some(process) = replica.process.take() else {
            return;
        };
        replica.storage.crash();
        let tally = &mut self.judge.tally;
        tally.count_if(process.writes > 0, Situation::LostWrite);
        self.judge.on_crashed(node);
        self.forget_sightings(node);
        self.pending(node, |it| *it = Pending::default());
        for peer in (self.setup.all() - Nodes::of(node)).iter() {
            self.break_connection(node, peer);
        }
    }

    /// The node ends in order.
    pub(super) fn stop(&mut self, node: Node) -> Verdict {
        self.process(node).write_before_stop();
        while self.finish_write(node)? {}
        let Ok(()) = self.replicas[node].storage.flush_before_stop();
        self.judge.check_storage(&self.replicas[node])?;
        self.crash(node);
        Ok(())
    }

    /// The node crashes within its oldest waiting task. Returns whether it had one.
    pub(super) fn interrupt(&mut self, node: Node) -> Verdict<bool> {
        let storage = Arc::clone(&self.replicas[node].storage);
        let (process, mut has_begun) = (self.process(node), false);
        storage.interrupt(|| {
            has_begun = (0..process.jobs(Job::Task)).any(|at| process.begin(Job::Task, at));
        });
        if has_begun {
            self.judge.tally.count(Situation::TaskInterrupted);
            self.judge.check_storage(&self.replicas[node])?;
            self.crash(node);
        }
        Ok(has_begun)
    }
}
