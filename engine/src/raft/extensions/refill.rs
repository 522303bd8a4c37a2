//! How a replica behaves while it cannot apply committed entries, and how its state machine gets usable data again (is *refilled*).
//!
//! In this file, the *state* is the state machine's data, and not the term, the vote or the log. A *witness* is a member that votes
//! but stores no state. All other voters are voters *with data*.
//!
//! A replica can be unable to apply entries for four reasons. `StateMissing` is its request for a snapshot.
//!
//! | Cause | Remedy |
//! |---|---|
//! | The state is lost, and a local snapshot or the whole log remains. | The replica rebuilds the state from what remains. |
//! | The state is lost, and cannot be rebuilt locally. | The replica reports `StateMissing`, and the leader sends a snapshot. |
//! | An unapplied entry is unreadable. | The replica reports `StateMissing`, and the leader sends a snapshot. |
//! | A newer program wrote the next entry. | The replica *halts*: it applies nothing until its node is upgraded. |
//!
//! In all four cases, the replica still knows its term, its vote and the terms of its entries. It therefore votes and acknowledges
//! entries as before, and a group of two recovers without an operator. [`super::doubt`] covers the loss of that knowledge.
//!
//! Such a replica should not lead, because it could not apply the entries that it would commit. However, only a leader sends snapshots,
//! and this replica may be the only member that can win an election. For example, it has the longer log of the only two running
//! members, and so refuses to vote for the other one. The rules for leadership are therefore:
//!
//! - The replica campaigns only as a last resort, after the other members have had time to win. If it wins, it replicates its log and
//!   transfers the leadership.
//! - A leader that loses its state does not step down at once. It keeps leading until it can transfer the leadership.
//! - A leader with unreadable entries cannot replicate them, so it steps down if no follower has them, or if its transfer fails.
//!
//! The code uses two indexes of the log. `applying()` is the last entry that was read and *queued* for the state machine.
//! `unreadable()` is the last entry that is known to be unreadable, or zero for none.

use crate::raft::conf_change::ConfChange;
use crate::raft::effects::Snapshot;
use crate::raft::membership::Configuration;
use crate::raft::{Group, Role};
use crate::shortage::is_shortage;
use crate::traits::LogError;
use crate::types::Index;

/// Election timeouts without a leader after which a replica without a usable state campaigns. A leader that cannot apply also tries
/// another transferee at this interval.
const LAST_RESORT_TIMEOUTS: u32 = 5;

/// Consecutive failed reads of the log after which the entries count as unreadable.
const READ_ATTEMPTS: u32 = 20;

impl Group {
    /// Handles the loss of the state machine's state.
    ///
    /// The replica restarts from `local_snapshot` if all entries after that snapshot are in the log and readable. Otherwise it
    /// waits for a peer's snapshot. A snapshot at index 0 stands for the empty state.
    pub(in crate::raft) fn on_state_lost(&mut self, local_snapshot: Option<Snapshot>) {
        self.log.mark_state_lost();
        let is_usable = |snapshot: &Snapshot| {
            // `state_floor` is the last entry that is compacted or unreadable.
            (self.log.state_floor()..=self.log.last()).contains(&snapshot.index)
        };
        if let Some(snapshot) = local_snapshot.filter(is_usable) {
            self.replace_state(snapshot);
        }
        self.transfer_if_unable_to_apply();
    }

    /// Discards the entries that this node has received as a witness, after the group has removed it and added it again with data.
    /// The log is compacted up to `added_at`, the index of the configuration change that has added the node again.
    ///
    /// A witness receives entries without payloads, so no state can be built from them. The compaction also makes the missing state
    /// detectable after a restart, because the log then starts beyond the state machine's applied index.
    pub(crate) fn discard_witness_entries(&mut self, added_at: Index) {
        // Only applied entries can be compacted. A witness does nothing with the queued entries, so they can count as applied at once.
        let last_queued_as_witness = added_at.min(self.log.applying());
        let applied = last_queued_as_witness.max(self.log.applied()); // The applied index never decreases.
        self.log.on_applied(applied);
        self.on_compact(added_at);
    }

    /// Stops applying, because the state machine cannot apply the next entry.
    pub(in crate::raft) fn on_halt(&mut self) {
        self.log.halt();
        self.transfer_if_unable_to_apply();
    }

    /// Records that the entry at `index` cannot be read from the disk.
    pub(in crate::raft) fn on_unreadable(&mut self, index: Index) {
        let is_new = self.log.on_unreadable(index);
        if is_new {
            self.effects().unreadable = Some(index);
        }
    }

    /// Handles a failed read of the entries from `first` on. A persistent I/O error makes them unreadable, unless its cause is a
    /// shortage of resources, such as file descriptors.
    pub(in crate::raft) fn on_read_error(&mut self, error: &LogError, first: Index) {
        let unreadable_index = match error {
            LogError::Damaged { index, .. } => *index,
            LogError::Io(cause) if is_shortage(&**cause) => {
                tracing::debug!(group = %self.id, %first, %error, "cannot read entries yet");
                return;
            }
            LogError::Io(_) if self.failed_reads + 1 >= READ_ATTEMPTS => first,
            LogError::Io(_) => {
                self.failed_reads += 1;
                tracing::warn!(group = %self.id, %first, %error, "cannot read entries, will retry");
                return;
            }
            // None of these errors shows that a stored entry is damaged.
            LogError::Compacted { .. } | LogError::NotFound { .. } | LogError::Fenced(_) => {
                tracing::error!(group = %self.id, %first, %error, "cannot read entries");
                return;
            }
        };
        self.failed_reads = 0;
        self.on_unreadable(unreadable_index);
    }

    /// Whether this replica cannot apply committed entries, because it has halted, needs a snapshot, or is restoring one.
    pub(in crate::raft) fn cannot_apply(&self) -> bool {
        self.log.is_halted() || self.log.needs_or_restores_snapshot()
    }

    /// Whether a follower must withhold its acknowledgement of the entries up to `last`, because they may remove the last voter that
    /// has the state. After such a removal, no leader could send this replica a snapshot.
    ///
    /// After a restart, the replica must read its unapplied entries to find the configuration changes among them. That is the *scan*,
    /// and the entries that it has not read yet are *unscanned*. The result can be true in three cases:
    ///
    /// 1. The scan is still running, and the log may hold an uncommitted change.
    /// 2. An unreadable entry blocks the scan, this replica lacks the state, and the log may hold an uncommitted change.
    /// 3. An uncommitted change up to `last` leaves no other voter with data, and this replica lacks the state or will become a witness.
    ///
    /// Cases 1 and 2 are precautions, because the effect of the change is unknown.
    pub(in crate::raft) fn would_remove_last_voter_with_state(
        &self,
        last: Index,
        leader_commit: Index,
    ) -> bool {
        // A voter may lead unless it is a witness, so `may_lead` selects the voters with data.
        let no_other_voter_has_data = |next: &Configuration| {
            let mut members = next.all().into_iter();
            members.all(|id| id == self.node || !next.may_lead(id))
        };
        let is_uncommitted_up_to_last = |index: Index| self.log.commit() < index && index <= last;
        // There is no risk without a change, or if no other voter with data is left to remove.
        if !self.log.may_hold_conf_change() || no_other_voter_has_data(&self.configuration) {
            return false;
        }
        if self.must_scan_before_acknowledging() {
            return true; // Case 1: The acknowledgement waits for the scan.
        }
        let lacks_state = self.is_witness || self.log.needs_snapshot();
        // Case 2: The scan continues only after a snapshot has replaced the unreadable entry. Such a snapshot is possible only if
        // the leader has committed that entry. If it has not, waiting could deadlock: the commit may need this acknowledgement.
        let is_snapshot_possible = self.log.unreadable() <= leader_commit;
        if lacks_state && self.log.has_unscanned_entries() && is_snapshot_possible {
            // Without the scan, the result of a change is unknown, so each uncommitted one counts as unsafe.
            let mut known_changes = self.log.unapplied_conf_changes();
            return self.log.has_unscanned_uncommitted()
                || known_changes.any(|(index, _)| is_uncommitted_up_to_last(*index));
        }
        // Case 3: `logged_configurations` yields the index of each unapplied change, and the configuration after that change.
        let mut unapplied = self.logged_configurations();
        let will_be_witness = unapplied.any(|(_, next)| next.witnesses.contains(&self.node));
        let mut unapplied = self.logged_configurations();
        (lacks_state || will_be_witness)
            && unapplied.any(|(index, next)| {
                is_uncommitted_up_to_last(index) && no_other_voter_has_data(&next)
            })
    }

    /// Whether the replica must finish the scan before it acknowledges entries, because its log may hold an uncommitted configuration
    /// change. The result is false if an unreadable entry makes the scan impossible.
    ///
    /// Besides finding the changes, the scan shows whether the entries can be applied. An entry may be damaged, or may lack its payload
    /// because this replica has received it as a witness.
    pub(in crate::raft) fn must_scan_before_acknowledging(&self) -> bool {
        let can_scan = self.log.unreadable() <= self.log.applied(); // The scan reads all unapplied entries.
        let may_hold_uncommitted_change =
            self.log.has_unscanned_uncommitted() || self.log.last_conf_change() > self.log.commit();
        can_scan && self.log.has_unscanned_entries() && may_hold_uncommitted_change
    }

    /// Whether this replica may campaign without a usable state. Both of these conditions must hold:
    /// - No other member has won an election in time.
    /// - All entries that still have to be queued for the state machine are readable.
    pub(in crate::raft) fn may_campaign_without_state(&self) -> bool {
        self.election.leaderless_ticks >= LAST_RESORT_TIMEOUTS * self.limits.election_ticks
            && self.log.applying() >= self.log.unreadable()
    }

    /// Returns the committed configuration changes that have not taken effect in the Raft core yet.
    ///
    /// After a restart, the result is empty until the log has been scanned for such changes.
    pub fn waiting_conf_changes(&self) -> Vec<(Index, ConfChange)> {
        if self.log.has_unscanned_entries() {
            return Vec::new(); // The list could have a gap, and a change in that gap would never be applied.
        }
        let changes = self.log.unapplied_conf_changes();
        let is_waiting = |index| self.applied_conf_index < index && index <= self.log.commit();
        changes
            .filter(|(index, _)| is_waiting(*index))
            .cloned()
            .collect()
    }

    /// Makes a leader that cannot apply forget the snapshot requests that were not repeated for an election timeout. A peer that needs
    /// a snapshot asks at each heartbeat. Without this rule:
    ///
    /// 1. A follower requests a snapshot, and the leader loses its own state before it has made one.
    /// 2. The follower gets its state back, by a restart or from its own snapshot.
    /// 3. The leader still holds the request, so it sends that follower no entries and never transfers to it. The group stops.
    pub(in crate::raft) fn expire_snapshot_requests(&mut self) {
        let (cannot_apply, period) = (self.cannot_apply(), self.limits.election_ticks);
        if let Role::Leader(leader) = &mut self.role
            && cannot_apply
            && leader.ticks.is_multiple_of(period.into())
        {
            for (_, peer) in &mut leader.peers {
                peer.expire_snapshot_request();
            }
        }
    }

    /// Transfers the leadership of a leader that cannot apply, as soon as a follower can take over.
    pub(in crate::raft) fn transfer_if_unable_to_apply(&mut self) {
        let Role::Leader(leader) = &self.role else {
            return;
        };
        if !self.cannot_apply() || leader.transferee.is_some() {
            return;
        }
        if leader.survivors.is_some() {
            // The group has lost its quorum, and an operator has made this leader remove all members except the `survivors`
            // (`recovery.rs`). The leader must apply those removals itself, so it cannot transfer. It steps down unless it is already
            // restoring a snapshot.
            if self.log.needs_snapshot() || self.log.is_halted() {
                self.become_follower(self.hard_state.term, None);
            }
            return;
        }
        // A halted follower ignores a transfer, and the leader does not know which followers have halted. Followers with equal logs are
        // therefore tried in turn. `rotation` selects one of them, and advances every `LAST_RESORT_TIMEOUTS` election timeouts.
        let rotation = leader.ticks / u64::from(LAST_RESORT_TIMEOUTS * self.limits.election_ticks);
        let election_ticks = u64::from(self.limits.election_ticks);
        let one_timeout_ago = leader.ticks.saturating_sub(election_ticks);
        // The transferee must have responded within the last election timeout, and must not wait for a snapshot itself.
        // The result is the id and the match index of the most up-to-date such follower.
        let best_transferee = self.best_transferee(rotation, |peer| {
            peer.is_heard_since(one_timeout_ago) && peer.state_missing.is_none()
        });
        // A leader that still has to apply an unreadable entry must transfer or step down.
        let must_stop_leading = self.log.applying() < self.log.unreadable();
        // A peer ignores `TimeoutNow` if it has halted, or has applied a change that takes its vote away. Only an election helps then.
        // The leader assumes this case if it has sent `TimeoutNow` and still leads, although the peer has the whole log.
        let has_ignored_transfer = |matched| leader.timeout_now_sent && matched == self.log.last();
        match best_transferee {
            Some((_, matched)) if must_stop_leading && has_ignored_transfer(matched) => {
                self.become_follower(self.hard_state.term, None);
            }
            // The transferee must already have the unreadable entries, because this leader cannot send them.
            Some((transferee, matched)) if matched >= self.log.unreadable() => {
                self.on_transfer(transferee);
            }
            _ if must_stop_leading => self.become_follower(self.hard_state.term, None),
            _ => {} // The replica keeps leading, and tries again later.
        }
    }
}
