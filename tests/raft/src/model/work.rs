//! The work of a process, and what the judge and the network get of it.

use multiraft_engine::description::Standing;
use multiraft_engine::traits::StoredNode;
use multiraft_engine::types::Term;

use super::process::{Input, Process, Turned};
use super::{Flag, Job, World};
use crate::judge::{Node, Rule, Situation, Verdict};

/// Pieces of work that one step may cause at one node.
pub const MOST_WORK: usize = 2_000;

impl World {
    /// The process of a running node.
    pub(super) fn process(&mut self, node: Node) -> &mut Process {
        let process = self.replicas[node].process.as_mut();
        let process = process.expect("the caller has looked");
        process.now = self.now;
        process
    }

    /// Gives a running node an input, and lets it work.
    pub(super) fn input(&mut self, node: Node, input: Input) -> Verdict {
        self.process(node).push(input);
        self.settle(node)
    }

    /// Takes the turns that are due, and does all work that needs no step of its own.
    pub(super) fn settle(&mut self, node: Node) -> Verdict {
        let setup = self.setup;
        let is_quick = |flag| !setup.has(flag);
        for _ in 0..MOST_WORK {
            let process = self.process(node);
            if process.is_stalled {
                return Ok(());
            }
            if let Some(lane) = process.due_lane() {
                self.turn(node, lane)?;
                continue;
            }
            let applies = is_quick(Flag::SlowApply) || process.has_trivial_round();
            let has_worked = !process.is_idle()
                && ((is_quick(Flag::SlowDisk) && self.finish_write(node)?)
                    || (applies && self.apply(node)?)
                    || (is_quick(Flag::SlowReads) && self.end_job(node, Job::Fetch, 0)?)
                    || (is_quick(Flag::SlowTasks) && self.end_job(node, Job::Task, 0)?));
            if !has_worked {
                let is_moving = self.process(node).is_moving();
                self.pending(node, |it| it.is_batched = is_moving);
                return self.judge.on_turns_ended(&self.replicas[node]);
            }
        }
        Rule::Progress.broken(format!("n{node} takes turns without an end"))
    }

    fn turn(&mut self, node: Node, lane: usize) -> Verdict {
        let Turned {
            effects,
            deleted_by,
        } = self.watched(|world| world.process(node).turn(lane))?;
        if let Some(index) = deleted_by {
            let process = self.process(node);
            let is_discarded = std::mem::take(&mut process.is_discarding);
            self.count_deletion(node, is_discarded);
            self.judge.on_deleted(node, index, is_discarded)?;
        }
        for envelope in effects.send {
            self.send(envelope, None)?;
        }
        for envelope in effects.send_snapshots {
            self.send_snapshot(envelope)?;
        }
        for (client, error) in effects.refused {
            self.judge.check_response(node, client, Err(error))?;
        }
        for (client, index) in effects.reads {
            if index.is_ok() {
                self.serve_read(node, client)?;
            }
        }
        for answer in effects.answers {
            self.answer(node, answer)?;
        }
        Ok(())
    }

    /// Counts the situations in which a deletion can meet other work, or a crash.
    fn count_deletion(&mut self, node: Node, is_discarded: bool) {
        let has_task = self.process(node).jobs(Job::Task) > 0;
        let replica = &self.replicas[node];
        let (log, state) = (&replica.disk.log, replica.storage.contents().durable);
        let needs_file = log.compacted.0 > state.applied && self.judge.has_installed(node);
        let lacks_term =
            replica.standing() == Standing::Quarantined && log.hard_state.term == Term::ZERO;
        let tally = &mut self.judge.tally;
        tally.count_if(has_task, Situation::DeletedDuringTask);
        tally.count_if(
            needs_file && self.setup.has(Flag::SlowDisk),
            Situation::DeletedWithSnapshot,
        );
        tally.count_if(lacks_term && is_discarded, Situation::DiscardedWithoutTerm);
    }

    /// The oldest write becomes durable. Returns whether there was one.
    pub(super) fn finish_write(&mut self, node: Node) -> Verdict<bool> {
        let Some(batch) = self.process(node).finish_write() else {
            return Ok(false);
        };
        let is_reading = self.process(node).has_late_entries();
        let replica = &mut self.replicas[node];
        if let Some(record) = &batch.node_record {
            replica.node_record = StoredNode {
                record: record.clone(),
                may_have_forgotten: false,
            };
        }
        if batch.writes.is_empty() {
            return Ok(true);
        }
        for write in &batch.writes {
            let is_cut = is_reading && write.truncate_from.is_some();
            self.judge
                .tally
                .count_if(is_cut, Situation::TruncatedDuringFetch);
            replica.disk.write(write);
            replica.copy.take_if(|_| write.remove);
            if write.remove && replica.standing() == Standing::Left {
                replica.records.push(replica.disk.clone());
            }
        }
        self.judge.on_written(replica).map(|()| true)
    }

    /// The apply stage runs its oldest round. Returns whether there was one.
    pub(super) fn apply(&mut self, node: Node) -> Verdict<bool> {
        let Some(completions) = self.process(node).apply() else {
            return Ok(false);
        };
        self.judge.check_storage(&self.replicas[node])?;
        for (client, result) in completions {
            self.judge.check_response(node, client, result)?;
        }
        Ok(true)
    }

    /// See [`Process::begin`].
    pub(super) fn begin_job(&mut self, node: Node, job: Job, at: usize) -> Verdict<bool> {
        let process = self.process(node);
        let overlaps = job == Job::Task && process.jobs(job) > 1;
        if !process.begin(job, at) {
            return Ok(false);
        }
        self.judge.tally.count_if(overlaps, Situation::TasksOverlap);
        if job == Job::Task {
            self.judge.check_storage(&self.replicas[node])?;
        }
        Ok(true)
    }

    /// See [`Process::end`].
    pub(super) fn end_job(&mut self, node: Node, job: Job, at: usize) -> Verdict<bool> {
        self.begin_job(node, job, at)?;
        Ok(self.process(node).end(job, at))
    }
}
