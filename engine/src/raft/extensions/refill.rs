//! A replica that cannot apply: its state is lost, or its log does not give an entry back that the state lacks.
//!
//! ```text
//! own snapshot, or an empty state where the log begins at 1 ─▶ taken over ─▶ the log is applied again
//! StateMissing ─▶ leader ─▶ a snapshot that covers what is missing ─▶ taken over ─▶ the log goes on
//! a newer version wrote the next entry ─▶ halted, until such a version runs here
//! ```
//! It has forgotten no promise, unlike a lost replica ([`super::quarantine`]): term, vote, and the terms of all entries
//! are known. So it votes and acknowledges as before, and a group of two heals without an operator. It does not
//! campaign, for it could not apply what it would commit.
//!
//! But where nobody else can win it stands in, and hands over what only its log has: 1. of two, it has the longer log;
//! 2. it refuses its vote to the shorter one; 3. nobody leads, and nobody sends the state that is missing. It waits
//! until every other member had its chance.
//!
//! A leader in this state goes on leading only until somebody else can. Were it to step down at once: 1. of three,
//! one is down, and the leader has entries that the last one lacks; 2. the leader does not campaign, and refuses
//! its vote to a shorter log; 3. nobody leads, and nobody sends the state that is missing. But entries that it
//! cannot read it can send to nobody: then it does step down.

use crate::raft::conf_change::ConfChange;
use crate::raft::effects::Snapshot;
use crate::raft::membership::Configuration;
use crate::raft::{Group, Role};
use crate::shortage::is_shortage;
use crate::traits::LogError;
use crate::types::Index;

/// Election timeouts of silence after which a replica without state stands in.
const STAND_IN: u32 = 5;

/// Reads of the log that fail one after the other before the entries are taken for unreadable.
const READ_ATTEMPTS: u32 = 20;

impl Group {
    /// The state machine has lost the group's state. With `from` it begins again here: with a snapshot of this
    /// node, or at zero with nothing. Else a peer has to send one.
    pub(in crate::raft) fn on_state_lost(&mut self, from: Option<Snapshot>) {
        self.log.await_state();
        let is_usable =
            |s: &Snapshot| self.log.state_floor() <= s.index && s.index <= self.log.last();
        if let Some(snapshot) = from.filter(is_usable) {
            self.replace_state(snapshot);
        }
        self.give_way();
    }

    /// The state machine does not know the next entry.
    pub(in crate::raft) fn on_halt(&mut self) {
        self.log.halt();
        self.give_way();
    }

    /// The disk does not give an entry back.
    pub(in crate::raft) fn on_unreadable(&mut self, index: Index) {
        if self.log.on_unreadable(index) {
            self.effects().unreadable = Some(index);
        }
    }

    /// Entries from `first` on could not be read. What fails for a while is damage too.
    pub(in crate::raft) fn on_read_error(&mut self, error: &LogError, first: Index) {
        let index = match error {
            LogError::Damaged { index, .. } => *index,
            LogError::Io(cause) if is_shortage(&**cause) => {
                tracing::debug!(group = %self.id, %first, %error, "cannot read entries yet");
                return;
            }
            LogError::Io(_) if self.failed_reads + 1 >= READ_ATTEMPTS => first,
            LogError::Io(_) => {
                self.failed_reads += 1;
                tracing::warn!(group = %self.id, %first, %error, "cannot read entries: tried again");
                return;
            }
            LogError::Compacted { .. } | LogError::NotFound { .. } | LogError::Fenced(_) => {
                tracing::error!(group = %self.id, %first, %error, "cannot read entries");
                return;
            }
        };
        self.failed_reads = 0;
        self.on_unreadable(index);
    }

    /// Whether this replica cannot apply what is committed.
    pub(in crate::raft) fn is_stateless(&self) -> bool {
        self.log.is_halted() || self.log.has_pending_snapshot()
    }

    /// Whether an uncommitted change up to `last` makes this replica the only voter with data, although it has none.
    ///
    /// It acknowledges no such change. Otherwise: 1. it has lost its state, or was a witness until a moment ago; 2. the last voter
    /// with the state is removed; 3. no leader can send it a snapshot.
    pub(in crate::raft) fn would_lose_source(&self, last: Index) -> bool {
        let lacks_data =
            self.log.is_state_missing() || self.configuration.witnesses.contains(&self.node);
        let is_alone = |next: &Configuration| {
            let mut members = next.all().into_iter();
            members.all(|id| id == self.node || !next.may_lead(id))
        };
        lacks_data
            && !is_alone(&self.configuration)
            && (self.logged_configurations())
                .any(|(index, next)| self.log.commit() < index && index <= last && is_alone(&next))
    }

    /// Whether this replica is to be elected without its state, for the others have had the time to.
    pub(in crate::raft) fn may_stand_in(&self) -> bool {
        self.election.leaderless_ticks >= STAND_IN * self.limits.election_ticks
            && self.log.applying() >= self.log.unreadable()
    }

    /// The committed changes of the configuration that the core was not told of yet, where all are known.
    pub fn waiting_conf_changes(&self) -> Vec<(Index, ConfChange)> {
        if self.log.has_unknown_kinds() {
            return Vec::new(); // one that is skipped would be missing for ever
        }
        let changes = self.log.unapplied_conf_changes();
        let waits = |index| self.applied_change < index && index <= self.log.commit();
        changes.filter(|change| waits(change.0)).cloned().collect()
    }

    /// A leader that cannot apply hands over, as soon as there is somebody to take it.
    pub(in crate::raft) fn give_way(&mut self) {
        let Role::Leader(leader) = &self.role else {
            return;
        };
        if !self.is_stateless() || leader.transferee.is_some() {
            return;
        }
        if leader.survivors.is_some() {
            // A recovery has to apply its changes. It ends unless this node restores the state by itself.
            if self.log.is_state_missing() || self.log.is_halted() {
                self.become_follower(self.hard_state.term, None);
            }
            return;
        }
        // A halted peer ignores the offer and looks like any other, so equal heirs take turns.
        let turn = leader.ticks / u64::from(STAND_IN * self.limits.election_ticks);
        let since = (leader.ticks).saturating_sub(self.limits.election_ticks.into());
        let heir = self.heir(turn, |peer| {
            peer.is_heard_since(since) && peer.state_missing.is_none()
        });
        let is_whole = self.log.applying() >= self.log.unreadable();
        match heir {
            Some((heir, matched)) if matched >= self.log.unreadable() => self.on_transfer(heir),
            _ if !is_whole => self.become_follower(self.hard_state.term, None),
            _ => {} // it goes on leading, and asks again
        }
    }
}
