//! Delays the proposals of a busy group, so that it does not slow down the other groups of its node.
//!
//! Groups share the node's log, the connections, and the worker that applies entries. Each of these is a FIFO queue. Only the
//! leader sees all proposals of a group before they enter those queues, so the leader *holds* them back, and later *releases*
//! them to Raft. This is *pacing*.
//!
//! A proposal is held if both of these conditions are met:
//!
//! 1. The log is *shared*: several groups have recently written to it.
//! 2. The group's unapplied proposals exceed a quarter of `append_bytes`, which is the size limit of one append message.
//!
//! Pacing has these properties:
//!
//! - Held proposals keep their order. To Raft they look like delayed messages, so safety is unaffected.
//! - Pacing refuses no proposal.
//! - On a slow link or disk, pacing would only add latency. It is therefore *paused* (switched off for a while) for a group that
//!   makes too little progress.
//! - Held bytes count towards the limits on uncommitted bytes, both the group's and the node's.

use std::collections::VecDeque;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};

use super::replica::Replica;
use super::turn::Turn;
use crate::raft::Limits;
use crate::raft::effects::Input;
use crate::traits::GroupWrite;

/// The length of a pause in pacing, in election timeouts.
const PAUSE_ELECTION_TIMEOUTS: u64 = 10;

/// Detects whether several groups write to the node's log. All shards (the workers that run the groups) share it.
#[derive(Debug, Default)]
pub(super) struct LogWriters {
    /// The id of the group that has written last.
    last_group: AtomicU32,
    /// Incremented when a write follows a write of another group.
    group_switches: AtomicU64,
}

impl LogWriters {
    /// Records a batch of writes to the log. A batch has at most one write for each group, so several writes mean several groups.
    pub fn on_batch(&self, writes: &[GroupWrite]) {
        let Some(write) = writes.first() else {
            return;
        };
        let previous_group = self.last_group.swap(write.group.0, Relaxed);
        if previous_group != write.group.0 || writes.len() > 1 {
            self.group_switches.fetch_add(1, Relaxed);
        }
    }
}

/// A shard's record of whether several groups have written to the log recently.
#[derive(Debug, Default)]
pub(super) struct LogSharing {
    /// The value of `LogWriters::group_switches` at the last update.
    group_switches: u64,
    /// The log counts as shared before this tick.
    shared_until: u64,
}

impl LogSharing {
    /// Marks the log as shared until the tick `shared_until`, if several groups have written since the last call.
    pub fn update(&mut self, log_writers: &LogWriters, shared_until: u64) {
        let group_switches = log_writers.group_switches.load(Relaxed);
        if std::mem::replace(&mut self.group_switches, group_switches) != group_switches {
            self.shared_until = shared_until;
        }
    }
}

#[derive(Debug)]
struct HeldProposal {
    input: Input,
    bytes: usize,
    /// The value of [`HeldProposals::ticks`] when the proposal arrived.
    arrival_tick: u64,
}

/// The proposals that a leader holds back.
#[derive(Debug, Default)]
pub(super) struct HeldProposals {
    queue: VecDeque<HeldProposal>,
    /// The total size of the proposals in `queue`.
    pub bytes: usize,
    /// The bytes that were passed on to Raft since holding began.
    released_bytes: u64,
    /// The ticks since holding began. The shard's own tick count is not used, because the replica may move to a shard with
    /// another count.
    pub ticks: u64,
}

impl HeldProposals {
    /// Whether pacing delays the group too much, and should pause. Either of these conditions suffices:
    /// - The oldest proposal has waited for half an election timeout.
    /// - Proposals have been held for half an election timeout, and less than `append_bytes` per tick was released on average.
    fn is_too_slow(&self, limits: &Limits) -> bool {
        let max_ticks = u64::from(limits.election_ticks / 2);
        let min_bytes = self.ticks.saturating_mul(limits.append_bytes as u64);
        let oldest = self.queue.front();
        let has_waited_too_long =
            oldest.is_some_and(|oldest| self.ticks - oldest.arrival_tick >= max_ticks);
        let is_throughput_low = self.ticks >= max_ticks && self.released_bytes < min_bytes;
        has_waited_too_long || is_throughput_low
    }
}

impl<P, R> Replica<P, R> {
    /// Whether pacing is active, and both conditions for holding proposals are met. `turn` is the common state of a shard's replicas.
    fn must_hold_proposals(&self, turn: &Turn<P, R>) -> bool {
        let is_paused = turn.ticks < self.pacing_resumes_at;
        let is_log_shared = turn.ticks < turn.log_sharing.shared_until;
        let unapplied_bytes = self.raft.uncommitted_bytes(); // this count includes a proposal until it is applied
        !is_paused && is_log_shared && unapplied_bytes > turn.limits.append_bytes / 4
    }

    /// Passes a local or forwarded proposal to Raft, or holds it. It is always held if earlier ones are, so that the order is kept.
    pub(super) fn propose_or_hold(&mut self, turn: &mut Turn<P, R>, input: Input, bytes: usize) {
        if self.held_proposals.is_none() && !self.must_hold_proposals(turn) {
            return self.step(turn, input);
        }
        let held_proposals = self.held_proposals.get_or_insert_default();
        held_proposals.queue.push_back(HeldProposal {
            input,
            bytes,
            arrival_tick: held_proposals.ticks,
        });
        held_proposals.bytes += bytes;
        self.mark_dirty(turn); // the shard then tries to release the proposals at the end of its current loop iteration
    }

    /// Releases as many held proposals as pacing allows.
    ///
    /// If pacing delays the group too much, or if the held bytes take the group over its limit on uncommitted bytes, pacing is
    /// paused. All proposals are then released.
    pub(super) fn release_held_proposals(&mut self, turn: &Turn<P, R>) {
        let Some(mut held_proposals) = self.held_proposals.take() else {
            return;
        };
        let limits = &turn.limits;
        let is_over_limit =
            self.raft.uncommitted_bytes() + held_proposals.bytes > limits.uncommitted_bytes;
        if held_proposals.is_too_slow(limits) || is_over_limit {
            self.pacing_resumes_at =
                turn.ticks + PAUSE_ELECTION_TIMEOUTS * u64::from(limits.election_ticks);
        }
        while let Some(proposal) = held_proposals.queue.pop_front() {
            if self.must_hold_proposals(turn) {
                held_proposals.queue.push_front(proposal);
                self.held_proposals = Some(held_proposals);
                return;
            }
            held_proposals.bytes -= proposal.bytes;
            held_proposals.released_bytes += proposal.bytes as u64;
            self.step_core(turn, proposal.input); // like `step`, but without `mark_dirty`: the caller collects Raft's output next
        }
    }
}
