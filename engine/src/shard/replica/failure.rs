//! Fails the requests that wait for a replica when it stops, for example because it is deleted or because the node's log has failed.
//!
//! The responses go into `turn.out`, the output of the current iteration of the replica's event loop (its *shard*). That output has
//! separate lists for failed proposals (`refused`), for reads (`reads`), and for administrative requests (`answers`).
//! The replica's `transitions` hold its unfinished operations, such as membership changes, joins and leaves.

use super::Replica;
use crate::error::{BootstrapError, JoinError, LeaveError, NodeFailure, ProposeError, ReadError};
use crate::events::GroupEvent;
use crate::shard::AdminResponse;
use crate::shard::membership::{AppendedChange, ProposedChange};
use crate::shard::turn::Turn;

impl<P, R> Replica<P, R> {
    /// Fails all waiting proposals, reads and membership changes. The reads get `error`, and the proposals get an unknown outcome.
    pub(in crate::shard) fn fail_requests(&mut self, turn: &mut Turn<P, R>, error: &ReadError) {
        self.held_proposals = None; // proposals that a leader has delayed; `fail_proposals` responds to their clients too
        let latest_arrival_tick = u64::MAX; // selects all proposals
        self.fail_proposals(turn, latest_arrival_tick);
        let out = &mut turn.out;
        let reads = self.take_waiting_reads();
        out.reads
            .extend(reads.map(|reader| (reader, Err(error.clone()))));
        let transitions = self.transitions();
        // These proposals were appended while the group was moving to another shard. They may still commit, so their outcome is
        // unknown.
        let detached_proposals = transitions
            .detached_proposals
            .iter_mut()
            .flat_map(std::mem::take);
        out.refused
            .extend(detached_proposals.map(|(_, _, waiter)| (waiter, ProposeError::Unknown)));
        // A membership change is *proposed* until its log index is known, and *appended* afterwards.
        let proposed = std::mem::take(&mut transitions.proposed_changes).into_values();
        let proposed = proposed.map(ProposedChange::into_response);
        let appended = std::mem::take(&mut transitions.appended_changes).into_values();
        let appended = appended.map(AppendedChange::into_response);
        out.answers.extend(proposed.chain(appended));
    }

    /// Stops the replica permanently after the node's log has failed. Fails all waiting requests, and notifies the peers.
    /// The `Fenced` errors report that this node has stopped serving.
    pub(in crate::shard) fn on_fatal_error(&mut self, turn: &mut Turn<P, R>, error: &NodeFailure) {
        self.fail_requests(turn, &ReadError::Fenced(error.clone()));
        self.end_bootstrap_calls(turn, &Err(BootstrapError::Fenced(error.clone())));
        let (out, transitions) = (&mut turn.out, self.transitions());
        let fenced = || error.clone();
        let join_callers = transitions.join_callers.drain(..);
        let join_callers = join_callers
            .map(|(_, reply)| AdminResponse::Join(reply, Err(JoinError::Fenced(fenced()))));
        let leave_callers = transitions.leave_callers.drain(..);
        let leave_callers = leave_callers
            .map(|reply| AdminResponse::Leave(reply, Err(LeaveError::Fenced(fenced()))));
        out.answers.extend(join_callers.chain(leave_callers));
        out.send.extend(self.raft.wake_ups_before_stop()); // these messages wake idle peers, so that they stop relying on this node
        out.events.push(GroupEvent::LeaderUpdated {
            group: self.group,
            term: self.raft.term(),
            leader: None,
        });
    }
}
