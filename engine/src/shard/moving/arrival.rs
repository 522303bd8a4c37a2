//! Completes a group's move on the destination shard (event loop): adds the replica, and handles the inputs that were queued meanwhile.

use super::{Moved, RecentLoad};
use crate::shard::Shard;
use crate::shard::replica::Replica;
use crate::shard::ticks::TickState;

impl<P, R> Shard<P, R> {
    /// Adds a group that arrives from another shard.
    pub(in crate::shard) fn on_group_arrived(&mut self, moved: Moved<P, R>) {
        let Moved {
            mut replica,
            apply_state,
            source_tick,
            next_request,
            running_transfers,
            queued_inputs,
        } = moved;
        let (group, turn) = (replica.group, &mut self.turn);
        self.moved_groups.remove(&group);
        replica.rebase_ticks(source_tick, turn.ticks);
        turn.next_request = turn.next_request.max(next_request);
        turn.running_transfers.extend(running_transfers);
        turn.tick_scheduler.add_moved(group);
        replica.update_leadership_request(turn);
        // If this shard has stopped, the arriving replica stops too.
        if let Some(error) = turn.fatal_error.clone() {
            replica.on_fatal_error(turn, &error);
            self.fail_waiting_proposals(apply_state);
        } else {
            replica.attach(turn, apply_state);
            replica.follow_rollbacks(turn);
        }
        self.groups.insert(group, replica);
        for input in queued_inputs {
            self.route_input(input);
        }
    }
}

impl<P, R> Replica<P, R> {
    /// Converts the replica's timestamps from the source shard's tick count to the destination's, because each shard counts its
    /// own ticks. Also resets the state that was valid only on the source shard.
    fn rebase_ticks(&mut self, source_tick: u64, destination_tick: u64) {
        let rebase =
            |tick: &mut u64| *tick = (*tick + destination_tick).saturating_sub(source_tick);
        for proposal in self.proposals.iter_mut() {
            rebase(&mut proposal.requested_at);
        }
        for change in self.transitions().proposed_changes.values_mut() {
            rebase(&mut change.requested_at);
        }
        for change in self.transitions().appended_changes.values_mut() {
            rebase(&mut change.requested_at);
        }
        for read_request in self.read_requests.iter_mut() {
            rebase(&mut read_request.requested_at);
            for read in &mut read_request.reads {
                rebase(&mut read.requested_at);
            }
        }
        for read in &mut self.new_reads {
            rebase(&mut read.requested_at);
        }
        for (_, read) in &mut self.reads_awaiting_apply {
            rebase(&mut read.requested_at);
        }
        rebase(self.snapshots.paused_until_mut());
        rebase(&mut self.pacing_resumes_at); // pacing delays a group's proposals in favour of other groups
        self.tick_state = TickState::after_move();
        self.is_dirty = false; // the flag meant that the source shard had yet to collect the replica's output
        self.load = RecentLoad::default();
        self.leadership_request_tick = 0; // 0 means that no request for the leadership is scheduled
    }
}
