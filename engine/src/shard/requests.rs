//! Tracks the proposals and reads of clients until they complete or time out.
//!
//! The **core**, a replica's Raft logic, knows a request only by its number. The modules `proposals` and `reads` map the numbers to the
//! **waiters**, the handles through which clients get their responses. The type `P` is the waiter of a proposal, and `R` that of a read.
//! This file fails the requests that have timed out.
//!
//! A [`Shard`] is the event loop that runs the replicas, and a [`Turn`] is one iteration of it. The responses of a turn are collected
//! in `turn.out`:
//!
//! - `refused` has the failed proposals, including those with an unknown outcome.
//! - `reads` has the results of reads.
//! - `answers` has the results of administrative requests, such as membership changes.

mod proposals;
mod reads;

pub(super) use self::proposals::Proposal;
pub(super) use self::reads::{ReadRequest, WaitingRead};
use super::Shard;
use super::membership::AppendedChange;
use super::replica::Replica;
use super::turn::Turn;
use crate::error::ReadError;
use crate::types::Index;

impl<P, R> Replica<P, R> {
    /// Fails the proposals, membership changes and reads that arrived no later than `cutoff_tick`.
    fn expire_requests(&mut self, turn: &mut Turn<P, R>, cutoff_tick: u64) {
        self.fail_proposals(turn, cutoff_tick);
        // `transitions` holds the replica's unfinished operations. The loop expires the membership changes that the leader has not
        // appended yet (`proposed_changes`). `take_changes` then takes the expired ones among those that the leader has appended.
        while let Some(transitions) = &mut self.transitions
            && let Some(entry) = (transitions.proposed_changes.first_entry())
                .filter(|entry| entry.get().requested_at <= cutoff_tick)
        {
            turn.respond(entry.remove().into_response());
        }
        let no_index_limit = Index(u64::MAX);
        let appended = self.take_changes(no_index_limit, |appended| {
            appended.requested_at <= cutoff_tick
        });
        let unknown = appended.into_iter().map(AppendedChange::into_response);
        turn.out.answers.extend(unknown);
        let timed_out = self.take_reads_arrived_by(cutoff_tick).into_iter();
        let timed_out = timed_out.map(|reader| (reader, Err(ReadError::Lost)));
        turn.out.reads.extend(timed_out);
    }

    /// Whether the state machine has failed for this group, or has lost the group's data and no other member can send it.
    fn lacks_usable_state(&self) -> bool {
        // A joining replica needs a snapshot too, but it has lost nothing: it has not received the group's data yet.
        let needs_repair = self.raft.log().needs_snapshot() && !self.raft.must_join();
        self.failure().is_some() || (needs_repair && !self.has_other_data_voter())
    }
}

impl<P, R> Shard<P, R> {
    /// Fails the requests that have timed out. A request whose response was lost would otherwise wait and use memory forever.
    pub(super) fn expire_requests(&mut self) {
        let Self { groups, turn, .. } = self;
        let timeout_ticks = u64::from(turn.config.forward_ticks);
        let cutoff_tick = turn.ticks.saturating_sub(timeout_ticks);
        // Idle replicas skip ticks, but a replica with a pending request never does. The groups of this tick thus cover all requests.
        for group in turn.tick_scheduler.groups_to_tick(turn.ticks) {
            if let Some(replica) = groups.get_mut(&group) {
                replica.expire_requests(turn, cutoff_tick);
            }
        }
    }
}
