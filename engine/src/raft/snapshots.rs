//! Snapshots (Raft §7, thesis ch. 5): a leader sends one in place of compacted entries, and a follower installs it.
//!
//! [`Group`], one replica, handles only a snapshot's metadata. Its caller writes, sends and restores the file.
//!
//! A follower needs a snapshot in three cases:
//!
//! 1. The leader has compacted entries that the follower lacks.
//! 2. The follower has kept its log, but has lost its **state**, the data of its state machine. It then requests a snapshot.
//! 3. The follower is **joining**: it is new to a running group, and has no log. It requests a snapshot too.

use rand::RngExt;

use super::effects::{Snapshot, SnapshotOutcome, Source};
use super::message::{AppendResponse, Message};
use super::progress::{Progress, Retry, Wanted};
use super::{Group, Role};
use crate::types::{Index, NodeId, Term};

impl Group {
    /// Compacts the log up to `index`, but not beyond the applied index.
    pub(super) fn on_compact(&mut self, index: Index) {
        self.log.compact(index.min(self.log.applied()));
    }

    /// Sends a snapshot to a peer that needs compacted entries or has lost its state. Returns whether one was sent.
    ///
    /// A snapshot is expensive, so only a peer that has responded recently gets one.
    ///
    /// A witness is a voter without state. It gets the message but no file, so its transfer counts as complete at once. If the
    /// message is lost, the witness rejects the next append, and the leader sends the snapshot again.
    pub(super) fn send_snapshot(
        &mut self,
        to: NodeId,
        peer: &mut Progress,
        source: &mut dyn Source,
    ) -> bool {
        let Role::Leader(leader) = &self.role else {
            return false;
        };
        if !peer.recent_active || !peer.snapshot_retry.is_due(leader.ticks) {
            return false;
        }
        // `state_floor` is the index of the last entry that is compacted or unreadable. The snapshot must reach that index, because the
        // peer gets all later entries from this log.
        let last_unavailable = self.log.state_floor();
        let min_index = match peer.state_missing {
            // The peer has requested a snapshot at index `requested` or later. The snapshot must also include the latest membership
            // change (`membership.index`), because the peer may have been removed and added again since an older snapshot.
            // No snapshot is ever made for index 0.
            Some(requested) => requested
                .max(last_unavailable)
                .max(self.membership.index)
                .max(Index(1)),
            None => last_unavailable,
        };
        // The peer would refuse a snapshot whose membership omits it, or disagrees on whether it is a witness.
        let suits_peer = |snapshot: &Snapshot| {
            let configuration = snapshot.membership.configuration();
            configuration.contains(to)
                && configuration.witnesses.contains(&to)
                    == self.configuration.witnesses.contains(&to)
        };
        // `source.snapshot` returns the newest snapshot if it reaches the given index. Otherwise it returns `None`, and arranges for a
        // new one. The second call asks for a snapshot with the current membership, which always suits the peer.
        let found = source.snapshot(min_index).filter(suits_peer);
        let found = found.or_else(|| source.snapshot(min_index.max(self.membership.index)));
        let Some(snapshot) = found else {
            tracing::debug!(group = %self.id, %to, "the peer needs a snapshot, but none is available yet");
            return false;
        };
        peer.become_snapshot(snapshot.index);
        if self.configuration.witnesses.contains(&to) {
            peer.on_snapshot_ended(SnapshotOutcome::Sent);
        }
        self.send(to, Message::InstallSnapshot { snapshot });
        true
    }

    /// Makes the leader send a newly saved snapshot to the peers that have requested one.
    pub(crate) fn on_snapshot_saved(&mut self) {
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        for (_, peer) in &mut leader.peers {
            if peer.state_missing.is_some() {
                peer.schedule(Wanted::Append);
            }
        }
    }

    /// Handles the end of a snapshot transfer, whether it has succeeded or failed. A failure delays the next attempt.
    pub(super) fn on_snapshot_sent(&mut self, to: NodeId, outcome: SnapshotOutcome) {
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        let Some(peer) = leader.peers.get_mut(&to) else {
            return;
        };
        match outcome {
            SnapshotOutcome::Sent => peer.snapshot_retry = Retry::default(),
            SnapshotOutcome::Failed => {
                let draw = |range| self.rng.random_range(range);
                // The first retry follows after a random delay of up to one election timeout.
                let initial_ticks = self.limits.election_ticks;
                let retry = &mut peer.snapshot_retry;
                retry.on_failure(leader.ticks, initial_ticks, draw);
            }
        }
        peer.on_snapshot_ended(outcome);
    }

    /// Requests a snapshot from the leader. The request names the lowest index that the snapshot may have:
    ///
    /// - A member names its last compacted or unreadable entry, so that its log continues after the snapshot. The index is at least 1.
    /// - A joining replica names index 0, which tells the leader that the replica has no log.
    /// - A quarantined replica names its barrier. It acknowledges index 0 until it has one, which tells the leader of its doubt.
    pub(super) fn request_snapshot(&mut self, leader: NodeId) {
        let from = match self.barrier_in_term() {
            _ if !self.must_join() => self.log.state_floor().max(Index(1)),
            _ if !self.is_quarantined() => Index::ZERO,
            Some(barrier) => barrier,
            None => return self.acknowledge_up_to(leader, Index::ZERO),
        };
        let request = AppendResponse::StateMissing { from };
        self.send(leader, Message::AppendEntriesResponse(request));
    }

    /// Handles a snapshot from the leader (Raft §7, Figure 13).
    ///
    /// The response acknowledges the log only up to the commit index, which includes an installed snapshot. Acknowledging the whole
    /// log would be unsafe:
    ///
    /// 1. The replica has an older leader's entry after the snapshot, and acknowledges it.
    /// 2. The leader reports its own entry at that index as committed.
    /// 3. The replica applies the older leader's entry.
    pub(super) fn on_install_snapshot(&mut self, from: NodeId, snapshot: Snapshot) {
        if !self.follow(from) {
            return;
        }
        // The state of a quarantined replica may be the last copy of a write. A committed barrier proves that a quorum has all of it.
        let reaches_barrier = self
            .barrier_in_term()
            .is_some_and(|it| it <= snapshot.index);
        if self.is_quarantined() && !reaches_barrier {
            return self.request_snapshot(from);
        }
        self.install(snapshot);
        let last = self.log.commit();
        self.acknowledge_up_to(from, last);
    }

    /// Imports another group's snapshot as the initial state of a new group, and adopts its term. The replica must have no term
    /// and no log yet.
    pub(super) fn on_import(&mut self, snapshot: Snapshot) {
        if self.hard_state.term != Term::ZERO || self.log.last() != Index::ZERO {
            tracing::error!(group = %self.id, "an import into a group that has begun: ignored");
            return;
        }
        self.hard_state.term = snapshot.term;
        self.install(snapshot);
        if !self.must_join() {
            self.end_doubt(); // the group is new, so no earlier replica has promised anything
        }
    }

    /// Installs a snapshot. The first case that applies decides:
    ///
    /// 1. The snapshot is stale, or has an implausible index or term. It is ignored.
    /// 2. The log has the snapshot's last entry. The log is kept, because all earlier entries match (Raft §5.3), and the replica may
    ///    have acknowledged later ones. The snapshot only restores a lost state, or advances the commit index.
    /// 3. The snapshot conflicts with a committed entry, or its membership omits this replica. It is ignored. Only a new witness
    ///    gets a snapshot before its addition.
    /// 4. The snapshot replaces the log and the state.
    fn install(&mut self, snapshot: Snapshot) {
        let Snapshot { index, term, .. } = snapshot;
        // An index in the upper half of the `u64` range can only come from a faulty peer, and could overflow later.
        let is_plausible =
            index.0 < u64::MAX / 2 && Term::ZERO < term && term <= self.hard_state.term;
        // A snapshot at or below the commit index is normally stale. It is still useful if the replica has lost its state, and the log
        // can supply all entries after the snapshot.
        let restores_missing_state = self.log.needs_snapshot() && index >= self.log.state_floor();
        if (index <= self.log.commit() && !restores_missing_state) || !is_plausible {
            return;
        }
        if self.log.term(index) == Some(term) {
            if restores_missing_state {
                self.replace_state(snapshot);
            } else {
                self.log.commit_to(index);
            }
            return;
        }
        if index <= self.log.commit() {
            tracing::error!(group = %self.id, %index, %term, "a snapshot against a committed entry: ignored");
            return;
        }
        let configuration = snapshot.membership.configuration();
        if !(configuration.contains(self.node) || self.is_new_witness()) {
            tracing::warn!(group = %self.id, %index, "ignored a snapshot whose membership omits this node");
            return;
        }
        self.lifecycle.become_member();
        self.log.restart_after(index, term);
        // Replicas detect diverged logs by comparing their `history`, the list of the leaders that wrote each log. This replica's
        // list may describe the discarded entries, so the replica must adopt the current leader's list.
        self.history.on_tail_replaced();
        for write in self.writes.pending.iter_mut() {
            write.last = Index::ZERO; // the snapshot has replaced the entries of this write
        }
        self.set_membership(*snapshot.membership.clone());
        self.effects().install = Some(snapshot);
    }

    /// Whether this witness has asked to join, and waits for the end of its doubt.
    fn is_new_witness(&self) -> bool {
        self.is_witness && self.is_join_pending() && self.barrier_in_term().is_some()
    }

    /// Restores a lost state from a snapshot that matches the log, and keeps the log.
    pub(super) fn replace_state(&mut self, snapshot: Snapshot) {
        self.log.replace_state(snapshot.index);
        if snapshot.membership.index > self.membership.index {
            self.set_membership(*snapshot.membership.clone());
        }
        self.effects().install = Some(snapshot);
    }
}
