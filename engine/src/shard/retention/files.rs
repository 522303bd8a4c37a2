//! Decides when a replica deletes its snapshot files. Its shard (event loop) checks that about once a second, in a **sweep**.
//!
//! A replica keeps a snapshot file for one of two reasons:
//!
//! - A peer needs the file. The file is deleted when it has been unused for a **grace period**.
//! - The file is the replica's **fallback**, from which it can rebuild its own state.
//!
//! A replica needs no fallback if its state survives a restart, and another voter can replace that state. Such a replica flushes its
//! state to disk instead of writing a file (`saves_by_flush`).
//!
//! The node's [account of free disk space](crate::space) treats the space of a new file as a **loan**, which ends in one of two ways:
//!
//! - The file is deleted. If the disk runs low, the account demands that deletion (`is_recalled`).
//! - The replica keeps the file as its fallback. The account then counts the space as used, and cannot demand it back (`end_loans`).
//!
//! `docs/internals/state.md#lifetime-of-a-file` says when each kind of snapshot file is deleted.

use super::Sweep;
use crate::shard::replica::Replica;
use crate::shard::turn::Turn;
use crate::types::Index;

impl<P, R> Replica<P, R> {
    /// Deletes the replica's snapshot files if they are no longer needed, or if their disk space is needed for something else.
    pub(super) fn expire_files(&mut self, turn: &mut Turn<P, R>, sweep: Sweep) {
        let (log, file_index) = (self.raft.log(), self.retention.newest_file_index);
        // Nothing is deleted in two cases:
        // - The file is ahead of the applied index, so the state may still be restored from it.
        // - A write of the replica's membership to the log is pending, so the file may hold the only durable copy of that membership.
        if file_index > log.applied()
            || self.has_transition(|transitions| transitions.pending_description_writes > 0)
        {
            return;
        }
        let unused_time = sweep
            .period
            .saturating_mul(self.retention.sweeps_since_file_use);
        let is_in_use = unused_time.is_zero();
        let is_grace_over = unused_time >= sweep.grace;
        // A file is obsolete if the log has been compacted beyond it, so that the entries directly after the snapshot are gone.
        let is_obsolete = file_index < log.first().prev();
        let account = &turn.peer_budget.account;
        let should_delete = if account.is_recalled(self.group) {
            true // the account needs the file's space back
        } else if self.saves_by_flush(turn) {
            // The replica needs no fallback, so the file serves only peers.
            is_obsolete || (is_grace_over && self.other_voter_has_state(file_index))
        } else if self.has_uninstalled_file() {
            // The replica needs a fallback, but its newest file came from a leader and was never restored. The replica writes a new
            // snapshot, whose completion deletes both the received file and the old fallback. Nothing is therefore deleted here.
            self.start_fallback_snapshot(turn);
            false
        } else if self.retention.may_have_loan && !is_in_use {
            // The file is the fallback, and no peer uses it, so the replica tries to end the loan. If the disk is too full for that, the
            // file is deleted after the grace period.
            let has_ended_loans = account.end_loans(self.group);
            self.retention.may_have_loan = !has_ended_loans;
            !has_ended_loans && is_grace_over
        } else {
            // The fallback is deleted only if it is obsolete, and the replica lacks the space for a new file.
            is_obsolete && self.reservation.lacks_space
        };
        // If the state machine loses its state at a restart, the file is the only durable copy, and must stay.
        if !should_delete || !turn.is_state_persistent {
            return;
        }
        // The state must be durable before the files are deleted. That is already so if the state was restored from this file, and the
        // replica has had no failure since. Otherwise the state is flushed first.
        let is_restored_and_intact =
            file_index == self.retention.restored_index && self.failure().is_none();
        if is_restored_and_intact {
            self.delete_restored_files(turn, file_index);
        } else {
            let keep_files_from = file_index.next(); // beyond the newest file, so all files are deleted after the flush
            self.start_flush(turn, keep_files_from);
        }
    }

    /// Whether the newest file was received from a leader, but not *installed*: the state was not restored from it. Such a file is newer
    /// than the replica's current snapshot.
    fn has_uninstalled_file(&self) -> bool {
        self.retention.newest_file_index > self.snapshots.index()
    }

    /// Whether the replica has a snapshot file that is not its fallback.
    pub(super) fn has_unneeded_file(&self, turn: &Turn<P, R>) -> bool {
        let has_file = self.retention.newest_file_index > Index::ZERO;
        self.has_uninstalled_file() || (has_file && self.saves_by_flush(turn))
    }

    /// Whether another voter is known to have the state up to `index`.
    ///
    /// It is not enough that the membership lists another voter, because this could happen:
    ///
    /// 1. A group that was imported from a snapshot file gets a second voter, which fails before it receives that snapshot.
    /// 2. This replica deletes the file.
    /// 3. Damage to this replica's state can no longer be repaired.
    fn other_voter_has_state(&self, index: Index) -> bool {
        let raft = &self.raft;
        let has_remote_leader = raft.leader().is_some_and(|leader| leader != raft.node());
        let max_lag = 0;
        // On a follower, the leader has the state. A leader looks for a voter that stores data (`may_lead`) and has reached `index`.
        has_remote_leader
            || raft.progress().any(|(id, peer)| {
                raft.configuration().may_lead(id) && peer.is_within_lag(index, max_lag)
            })
    }
}
