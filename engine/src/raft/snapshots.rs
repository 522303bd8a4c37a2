//! Snapshots (Raft §7, thesis ch. 5): a leader sends one in place of compacted entries, and a follower installs it.
//!
//! The core handles only a snapshot's description. The shard writes, sends and restores its file.

use rand::Rng;

use super::effects::{Snapshot, SnapshotOutcome, Source};
use super::message::AppendResponse;
use super::progress::{Progress, Retry, Wanted};
use super::rpc::Rpc;
use super::{Group, Role};
use crate::types::{Index, NodeId, Term};

impl Group {
    /// Compacts no further than what is applied.
    pub(super) fn on_compact(&mut self, index: Index) {
        self.log.compact(index.min(self.log.applied()));
    }

    /// The peer lacks entries that are compacted, or the state before them. One that is silent gets
    /// nothing: a snapshot is too much to be sent into the void. A witness keeps no state: the
    /// message alone lets its log go on, and when it is lost the next probe shows it.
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
        let begin = self.log.state_floor();
        // Who joined has to have one from behind that: before, it may have been a member, and left.
        let joined = self.membership.index;
        let from = peer
            .state_missing
            .map_or(begin, |from| from.max(begin).max(joined));
        // The peer would refuse one from before it joined, which says that it is no member, or that it has data.
        let has_peer = |snapshot: &Snapshot| {
            let named = snapshot.membership.configuration();
            named.contains(to)
                && named.witnesses.contains(&to) == self.configuration.witnesses.contains(&to)
        };
        let found = source.snapshot(from).filter(has_peer);
        let found = found.or_else(|| source.snapshot(from.max(self.membership.index)));
        let Some(snapshot) = found else {
            tracing::debug!(group = %self.id, %to, "the peer needs a snapshot, there is none yet");
            return false;
        };
        peer.become_snapshot(snapshot.index);
        if self.configuration.witnesses.contains(&to) {
            peer.on_snapshot_ended(SnapshotOutcome::Sent);
        }
        self.send(to, Rpc::InstallSnapshot { snapshot });
        true
    }

    /// A new snapshot is ready for the peers that have asked for one.
    pub(crate) fn on_snapshot_saved(&mut self) {
        let Role::Leader(leader) = &mut self.role else {
            return;
        };
        for (_, peer) in &mut leader.peers {
            if peer.state_missing.is_some() {
                peer.want(Wanted::Append);
            }
        }
    }

    /// The snapshot's files have reached the peer, or have not.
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
                let (retry, first) = (&mut peer.snapshot_retry, self.limits.election_ticks);
                retry.on_failure(leader.ticks, first, draw);
            }
        }
        peer.on_snapshot_ended(outcome);
    }

    /// Without state nothing can be applied. From zero on would mean that nothing of the log is here either.
    pub(super) fn ask_for_state(&mut self, leader: NodeId) {
        let missing = |from| Rpc::AppendEntriesResponse(AppendResponse::StateMissing { from });
        let Some(barrier) = self.lifecycle.barrier() else {
            return self.send(leader, missing(self.log.state_floor().max(Index(1))));
        };
        if barrier.entry.is_none() {
            return self.ask_for_barrier([leader]);
        }
        // The leader would send a declined snapshot again.
        let declined = barrier.declined.filter(|(term, _)| *term == self.term());
        let from = declined.map_or(Index::ZERO, |(_, index)| index.next());
        self.send(leader, missing(from));
    }

    /// The state after entries that the leader no longer has (Raft §7). Whatever the outcome, the leader learns from
    /// where it can go on: behind what is committed, as the snapshot's last entry is now. Never behind more. Else:
    /// 1. a replica has an entry of an older leader behind the snapshot, and says that it agrees up to there;
    /// 2. the leader tells it that its own entry at that index is committed; 3. the replica applies the other one.
    pub(super) fn on_install_snapshot(&mut self, from: NodeId, snapshot: Snapshot) {
        if !self.follow(from) {
            return;
        }
        let term = self.term();
        if let Some(barrier) = self.lifecycle.barrier_mut()
            && !barrier.is_covered_by(&snapshot)
        {
            barrier.declined = barrier
                .declined
                .max(barrier.entry.map(|_| (term, snapshot.index)));
            return self.ask_for_state(from);
        }
        self.install(snapshot);
        let last = self.log.commit();
        self.accept_up_to(from, last);
    }

    /// A new group begins with the state of another one, and in its term: nothing was logged or promised
    /// here before.
    pub(super) fn on_import(&mut self, snapshot: Snapshot) {
        if self.hard_state.term != Term::ZERO || self.log.last() != Index::ZERO {
            tracing::error!(group = %self.id, "an import into a group that has begun: ignored");
            return;
        }
        self.hard_state.term = snapshot.term;
        self.install(snapshot);
    }

    /// Takes a snapshot over unless it is stale, in a term yet to come, not for us, or our log has
    /// its last entry: then everything before agrees too (log matching), and entries behind it are
    /// kept, which we may have acknowledged.
    fn install(&mut self, snapshot: Snapshot) {
        let Snapshot { index, term, .. } = snapshot;
        let is_sane = index.0 < u64::MAX / 2 && Term::ZERO < term && term <= self.hard_state.term;
        let is_missed = self.log.is_state_missing() && index >= self.log.state_floor();
        if (index <= self.log.commit() && !is_missed) || !is_sane {
            return;
        }
        if self.log.term(index) == Some(term) {
            if is_missed {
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
        if !configuration.contains(self.node) {
            tracing::warn!(group = %self.id, %index, "a snapshot of a membership without us: ignored");
            return;
        }
        self.lifecycle.become_member();
        self.log.restart_after(index, term);
        for write in self.writes.pending.iter_mut() {
            write.last = Index::ZERO; // its entries are gone
        }
        self.set_membership(*snapshot.membership.clone());
        self.effects().install = Some(snapshot);
    }

    /// Our log agrees with the snapshot, only the state before it is lost.
    pub(super) fn replace_state(&mut self, snapshot: Snapshot) {
        self.log.replace_state(snapshot.index);
        if snapshot.membership.index > self.membership.index {
            self.set_membership(*snapshot.membership.clone());
        }
        self.effects().install = Some(snapshot);
    }
}
