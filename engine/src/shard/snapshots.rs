//! Snapshots as a shard sees them: when one is made, what of the log may go then, and how one from a
//! leader takes the place of a log.
//!
//! ```text
//! enough was applied ─▶ Save ─▶ Saved: told, the log compacted behind it
//!                    └▶ Keep ─▶ Kept: the same without a snapshot, if the machine keeps its state by itself
//! a peer lacks what is compacted ─▶ send it; none is new enough ─▶ make one, the core asks again
//! received ─▶ the core takes it: the log restarts ─ durable ─▶ Restore ─▶ Restored: goes on
//! ```
//! A snapshot's membership is that of its last entry: one is made only while no change waits between
//! the core, which knows it, and the state machine, which has not come to it.

use super::fetches::Fetches;
use super::membership::{PlacedChange, changed_nodes};
use super::replica::Replica;
use super::turn::Turn;
use super::{ApplyTask, BatchInFlight, Shard};
use crate::block::Block;
use crate::description::Description;
use crate::events::{GroupEvent, SnapshotEvent};
use crate::raft::effects::{Input, Snapshot, SnapshotOutcome, Source};
use crate::raft::message::{Envelope, Message};
use crate::snapshot::{SnapshotDone, SnapshotSending, SnapshotTask, Travelling, is_worth_saving};
use crate::space::{Priority, Purpose};
use crate::traits::{GroupWrite, LogError};
use crate::types::{GroupId, Index};

/// Election timeouts after a snapshot that could not be made until it is tried again.
const RETRY_ELECTIONS: u64 = 10;

/// What a shard knows of a replica's snapshots.
#[derive(Debug, Default)]
pub(super) struct Snapshots {
    /// The newest that is durable here.
    newest: Option<Snapshot>,
    /// The state machine has everything up to here, and keeps it.
    kept: Index,
    /// One is being made, or the state is being flushed.
    is_making: bool,
    /// None is made before this tick.
    not_before: u64,
    /// Bytes of entries handed to the apply stage since the newest, or since the last flush.
    bytes: u64,
    /// The last flush deletes the files before this index.
    deletes_before: Index,
    /// A peer needs one that covers this entry.
    wanted: Index,
    /// The log is to be compacted now, and to keep so many entries.
    shorten_to: Option<u64>,
    /// The last work was a flush, whether or not it succeeded. A snapshot that a peer needs is next.
    was_kept: bool,
    /// The state machine is taking one over.
    is_restoring: bool,
    /// The one that it is to take over next. Two at once could end in the wrong order, and with the
    /// older state.
    restore_next: Option<Snapshot>,
}

impl Snapshots {
    /// With what the store holds at the start, and where the log begins.
    pub fn new(newest: Option<Snapshot>, compacted: Index) -> Self {
        Self {
            newest,
            kept: compacted,
            ..Self::default()
        }
    }

    /// Work on snapshots that is under way.
    pub fn works(&self) -> u32 {
        u32::from(self.is_making) + u32::from(self.is_restoring)
    }

    /// Whether a snapshot has failed, and the next attempt waits for its tick.
    pub fn is_paused(&self, tick: u64) -> bool {
        tick < self.not_before
    }

    /// Until when none is made.
    pub fn pause_end(&mut self) -> &mut u64 {
        &mut self.not_before
    }

    /// The newest that is durable here.
    pub fn newest(&self) -> Option<&Snapshot> {
        self.newest.as_ref()
    }

    /// The last entry that the newest one covers.
    pub fn index(&self) -> Index {
        self.newest.as_ref().map_or(Index::ZERO, |s| s.index)
    }

    /// Up to where the log is not needed for the state.
    pub fn covered(&self) -> Index {
        self.index().max(self.kept)
    }
}

/// What the core reads when it composes messages.
pub(super) struct ReplicaSource<'a> {
    pub group: GroupId,
    pub rewrites: u64,
    pub fetches: &'a mut Fetches,
    pub snapshots: &'a mut Snapshots,
    /// It is no witness. What it stored as one, in an earlier life of the member, is no data for it.
    pub needs_data: bool,
}

impl Source for ReplicaSource<'_> {
    fn blocks(
        &mut self,
        first: Index,
        last: Index,
        max_bytes: usize,
    ) -> Result<Vec<Block>, LogError> {
        let (group, range) = (self.group, (first, last));
        let blocks = (self.fetches).blocks(group, range, max_bytes, self.rewrites)?;
        let is_empty = |block: &&Block| self.needs_data && block.is_headers_only();
        match blocks.iter().rfind(is_empty).map(Block::last) {
            Some(index) => Err(LogError::Damaged { group, index }),
            None => Ok(blocks),
        }
    }

    fn snapshot(&mut self, from: Index) -> Option<Snapshot> {
        let newest = self.snapshots.newest.clone();
        let found = newest.filter(|snapshot| snapshot.index >= from);
        if found.is_none() {
            self.snapshots.wanted = self.snapshots.wanted.max(from);
        }
        found
    }
}

impl<P, R> Replica<P, R> {
    /// Follows the membership: a witness keeps no state. Who is no member at the moment stays what it
    /// was. Returns whether it was a witness and is to have data from now on.
    pub(super) fn follow_role(&mut self) -> bool {
        let configuration = self.raft.configuration();
        let node = self.raft.node();
        let was_witness = self.is_witness;
        if configuration.contains(node) {
            self.is_witness = configuration.witnesses.contains(&node);
        }
        was_witness && !self.is_witness
    }

    /// What the log is to say of this replica.
    pub(super) fn description(&self) -> Description {
        Description {
            standing: self.raft.standing(),
            is_witness: self.is_witness,
            membership: self.raft.stored_membership(),
        }
    }

    /// A snapshot that is durable here.
    pub(super) fn take_as_newest(&mut self, snapshot: Snapshot) {
        self.retention.on_file(snapshot.index);
        if snapshot.index > self.snapshots.index() {
            self.snapshots.newest = Some(snapshot);
        }
    }

    /// Whether somebody else has the data too. The only one who has it makes snapshots all the same: they are what is
    /// left when its state fails.
    pub(super) fn has_heirs(&self) -> bool {
        let configuration = self.raft.configuration();
        let mut others = configuration.halves().into_iter().flatten();
        others.any(|&id| id != self.raft.node() && configuration.may_lead(id))
    }

    /// Whether the state needs no snapshot file: it survives a restart, and a peer can replace it.
    pub(super) fn only_flushes(&self, turn: &Turn<P, R>) -> bool {
        turn.keeps_state && self.has_heirs()
    }

    /// Whether the core and the state machine agree on who belongs to the group.
    pub(super) fn has_settled_membership(&self) -> bool {
        !self.is_changing(|changing| changing.held.is_some() || changing.is_reconfiguring())
    }

    /// Blocks go to the apply stage now: that may be enough for a snapshot.
    pub(super) fn note_applying(&mut self, turn: &mut Turn<P, R>, bytes: usize) {
        self.snapshots.bytes += bytes as u64;
        self.maybe_save(turn);
    }

    /// Makes a snapshot if it is time for one, or if a peer needs one.
    pub(super) fn maybe_save(&mut self, turn: &mut Turn<P, R>) {
        let applying = self.raft.log().applying();
        let Snapshots { bytes, wanted, .. } = self.snapshots;
        let covered = self.snapshots.covered();
        let unreadable = self.raft.log().unreadable();
        let is_long = applying.0.saturating_sub(covered.0) >= turn.config.snapshot_entries
            || bytes >= turn.config.snapshot_bytes;
        let only_flushes = || self.only_flushes(turn);
        let is_cheap =
            || only_flushes() || is_worth_saving(bytes, (turn.snapshot_bytes)(self.group));
        let is_due = self.snapshots.shorten_to.is_some()
            || (is_long && is_cheap())
            || (covered < unreadable && unreadable <= applying);
        let is_wanted = self.snapshots.index() < wanted && wanted <= applying;
        // In turns, where a peer wants one: a snapshot that cannot be written must not keep the log from going, nor a busy
        // group, for which there is always something to flush, its peer from getting one.
        let is_next = is_wanted && self.snapshots.was_kept;
        if !(is_due || is_wanted || self.is_bare()) || self.savable(turn).is_none() {
            return;
        }
        let only_flushes = only_flushes();
        if is_wanted && (is_next || !is_due || !only_flushes) {
            if self.book_transfer(turn) {
                return self.save_booked(turn);
            }
            if !self.is_snapshot_awaited(1) {
                self.snapshots.wanted = Index::ZERO; // a peer that returns asks again
            }
        }
        if is_due && only_flushes {
            self.flush(turn, self.next_log_start());
        } else if is_due || self.is_bare() {
            let is_saved = self.save_fallback(turn);
            if is_due && !is_saved {
                self.flush_without_fallback(turn);
            }
        }
    }

    /// Whether the only replica with data could not rebuild its state from its snapshot and its log.
    fn is_bare(&self) -> bool {
        self.snapshots.index() < self.raft.log().first().prev() && !self.has_heirs()
    }

    /// Writes the file from which the replica can rebuild its state. False: the disk has no room for it.
    pub(super) fn save_fallback(&mut self, turn: &mut Turn<P, R>) -> bool {
        let purpose = if self.is_bare() {
            Purpose::NewFallback
        } else {
            Purpose::Fallback
        };
        let is_booked = self.savable(turn).is_some() && self.book(turn, purpose);
        if is_booked {
            self.save_booked(turn);
        }
        is_booked
    }

    /// Lets the log go behind the store alone, once puts are about to need its space. Otherwise: 1. the disk has no room for
    /// another copy of the state; 2. the log grows until the disk is full; 3. no deletion or compaction shortens it.
    fn flush_without_fallback(&mut self, turn: &mut Turn<P, R>) {
        let account = &turn.peer_budget.account;
        let margin = account.floor(Priority::Spare) - account.floor(Priority::Puts);
        if turn.keeps_state && (self.is_bare() || !account.fits(Priority::Puts, margin)) {
            self.flush(turn, self.next_log_start());
        }
    }

    fn save_booked(&mut self, turn: &mut Turn<P, R>) {
        self.save(turn);
        if !self.snapshots.is_making {
            self.booking.on_save_ended();
        }
    }

    /// Compacts the log before its thresholds, down to so many entries.
    fn shorten_log(&mut self, turn: &mut Turn<P, R>, kept: u64) {
        let log = self.raft.log();
        let is_durable = self.snapshots.index() >= log.applying();
        if self.is_witness {
            self.compact(turn, Index(log.applied().0.saturating_sub(kept)));
        } else {
            self.snapshots.shorten_to = Some(kept);
            if is_durable && !self.only_flushes(turn) {
                self.compact_behind(turn, self.snapshots.index());
            } else {
                self.maybe_save(turn);
            }
        }
    }

    /// Where the state ends that can be made durable now; `None`: not now, for one is at work, or there is none, or a
    /// change of the membership is on its way.
    fn savable(&self, turn: &Turn<P, R>) -> Option<Index> {
        let is_open = !self.snapshots.is_making && !self.snapshots.is_paused(turn.ticks);
        let has_state = !self.is_witness && !self.awaits_state();
        let is_settled = self.has_settled_membership();
        (is_open && has_state && is_settled).then(|| self.raft.log().applying())
    }

    /// The entry after which the log begins, once a requested shortening is done.
    fn next_log_start(&self) -> Index {
        let (log, kept) = (self.raft.log(), self.snapshots.shorten_to);
        let end = Index(kept.map_or(0, |kept| log.applying().0.saturating_sub(kept)));
        log.first().prev().max(end.min(self.first_need()))
    }

    /// Has the state machine make durable all that is handed to the apply stage: then the log can go. The snapshot files
    /// before `begin` are deleted, and nobody is offered them from now on.
    pub(super) fn flush(&mut self, turn: &mut Turn<P, R>, begin: Index) {
        if let Some(index) = self.savable(turn) {
            self.snapshots.bytes = 0;
            self.keep(turn, index, begin);
        }
    }

    /// Deletes the files up to one that the state machine has restored. It has that state durably, so no flush is needed.
    pub(super) fn delete_restored(&mut self, turn: &mut Turn<P, R>, restored: Index) {
        if self.savable(turn).is_some() {
            self.snapshots.kept = self.snapshots.kept.max(restored);
            self.keep(turn, Index::ZERO, restored.next());
        }
    }

    fn keep(&mut self, turn: &mut Turn<P, R>, index: Index, begin: Index) {
        let snapshots = &mut self.snapshots;
        snapshots.is_making = true;
        snapshots.was_kept = true;
        snapshots.deletes_before = begin;
        if snapshots.wanted <= snapshots.index() {
            snapshots.wanted = Index::ZERO;
        }
        snapshots.newest.take_if(|newest| newest.index < begin);
        let task = ApplyTask::Keep(self.group, index, begin);
        turn.out.apply.push(task);
    }

    /// An operator asks for a snapshot. A file that is current already counts as used.
    pub(super) fn save_on_request(&mut self, turn: &mut Turn<P, R>) {
        self.retention.on_file(self.snapshots.index());
        self.save(turn);
    }

    /// Makes a snapshot of all that is handed to the apply stage, unless there is nothing new in it
    /// or one is being made.
    fn save(&mut self, turn: &mut Turn<P, R>) {
        let Some(index) = self.savable(turn) else {
            return;
        };
        let is_new = index > self.snapshots.index();
        let Some(term) = self.raft.log().term(index).filter(|_| is_new) else {
            return;
        };
        // A state that applies its log again is behind the membership. Otherwise: 1. its snapshot names a later membership;
        // 2. a peer installs it, and votes and campaigns by a change that its log lacks.
        if index < self.raft.membership().index {
            return;
        }
        self.snapshots.is_making = true;
        self.snapshots.was_kept = false;
        self.snapshots.bytes = 0;
        let membership = self.raft.membership().clone();
        let snapshot = Snapshot {
            index,
            term,
            membership: Box::new(membership),
        };
        turn.out.apply.push(ApplyTask::Save(self.group, snapshot));
    }

    /// Somebody has time for the snapshot that is due. False: there is none to be made now.
    fn begin_save(&mut self, turn: &mut Turn<P, R>) -> bool {
        self.snapshots.is_making = false;
        self.save(turn);
        std::mem::replace(&mut self.snapshots.is_making, true)
    }

    /// A witness has nothing to make a snapshot of: its log goes when it is long.
    pub(super) fn compact_witness(&mut self, turn: &mut Turn<P, R>) {
        if !self.is_witness {
            return;
        }
        let log = self.raft.log();
        let kept = log.applied().0.saturating_sub(log.first().0);
        let limit = (turn.config.snapshot_entries).saturating_add(turn.config.retain_entries);
        if kept >= limit {
            let end = log.applied().0 - turn.config.retain_entries;
            self.compact(turn, Index(end));
        }
    }

    /// Somebody does not need entries up to `index` any more. A restart needs those that the state has not durably.
    pub(super) fn compact_covered(&mut self, turn: &mut Turn<P, R>, index: Index) {
        let end = if self.is_witness {
            index
        } else {
            index.min(self.snapshots.covered())
        };
        self.compact(turn, end);
    }

    /// Entries up to `index` are not needed any more.
    pub(super) fn compact(&mut self, turn: &mut Turn<P, R>, index: Index) {
        let before = self.raft.log().first();
        self.step(turn, Input::Compact(index));
        let after = self.raft.log().first();
        if after > before {
            turn.tell_snapshot(self.group, after.prev(), SnapshotEvent::LogCompacted);
        }
    }

    /// The state up to `index` is durable: the log is needed only by peers that are behind.
    fn compact_behind(&mut self, turn: &mut Turn<P, R>, index: Index) {
        let kept = self.snapshots.shorten_to.take();
        let end = Index((index.0).saturating_sub(kept.unwrap_or(turn.config.retain_entries)));
        self.compact_when_unneeded(turn, end);
        self.touch(turn);
        self.forget_unreadable(turn);
    }

    fn on_snapshot_done(&mut self, turn: &mut Turn<P, R>, done: SnapshotDone) {
        let group = self.group;
        match done {
            SnapshotDone::NotSaved => {
                let pause = RETRY_ELECTIONS * u64::from(turn.config.limits.election_ticks);
                self.snapshots.is_making = false;
                self.snapshots.not_before = turn.ticks + pause;
                self.touch(turn); // a resting replica has to count these ticks
            }
            SnapshotDone::Postponed => self.snapshots.is_making = false,
            SnapshotDone::Saved { snapshot, removed } => {
                self.snapshots.is_making = false;
                let index = snapshot.index;
                if self.snapshots.wanted <= index {
                    self.snapshots.wanted = Index::ZERO; // it may be deleted: a peer asks again
                }
                self.take_as_newest(snapshot);
                self.raft.on_snapshot_saved();
                turn.tell_snapshot(group, index, SnapshotEvent::Created);
                turn.tell_removed(group, &removed);
                self.compact_behind(turn, index);
            }
            SnapshotDone::Kept { index, removed } => {
                self.snapshots.is_making = false;
                self.snapshots.kept = index.max(self.snapshots.kept);
                let newest = &mut self.snapshots.newest;
                newest.take_if(|newest| removed.contains(&newest.index));
                self.retention
                    .on_files_deleted(self.snapshots.deletes_before);
                turn.tell_removed(group, &removed);
                if index > Index::ZERO || self.raft.log().applying() == Index::ZERO {
                    self.compact_behind(turn, index);
                }
            }
            SnapshotDone::Unsound(error) => {
                self.snapshots.is_making = false;
                // Through the apply stage: what it still has of the group must not come behind the new state.
                turn.out.apply.push(ApplyTask::Stop(group, error));
            }
            SnapshotDone::NotTaken(index, error) => {
                self.step(turn, Input::SnapshotLost(index));
                self.on_state_failed(turn, index, error);
                self.restore_next(turn);
            }
            SnapshotDone::Restored { snapshot, removed } => {
                let index = snapshot.index;
                self.retention.on_restore(index);
                turn.peer_budget.account.on_installed(group);
                self.take_as_newest(snapshot);
                turn.tell_snapshot(group, index, SnapshotEvent::Recovered);
                turn.tell_removed(group, &removed);
                self.step(turn, Input::Applied(index));
                self.on_ready(turn);
                self.forget_unreadable(turn);
                self.serve_reads(turn, index);
                self.restore_next(turn);
            }
            SnapshotDone::Lost(index) => {
                self.step(turn, Input::SnapshotLost(index));
                self.restore_next(turn);
            }
            SnapshotDone::Verified
            | SnapshotDone::Forgotten
            | SnapshotDone::Removed(_)
            | SnapshotDone::NotRemoved => {}
            SnapshotDone::Unusable(index) => {
                let newest = &mut self.snapshots.newest;
                newest.take_if(|newest| newest.index == index);
            }
        }
        if !self.snapshots.is_making {
            self.booking.on_save_ended();
        }
        self.maybe_save(turn); // enough may have come meanwhile
    }

    /// Tells the core's word on snapshots apart from all else that it sends: but for witnesses, who
    /// keep no state, they go with their files.
    pub(super) fn send(&mut self, turn: &mut Turn<P, R>, envelopes: &mut Vec<Envelope>) {
        if envelopes.is_empty() {
            return;
        }
        let witnesses = &self.raft.configuration().witnesses;
        let has_file = |envelope: &mut Envelope| {
            matches!(envelope.message, Message::InstallSnapshot { .. })
                && !witnesses.contains(&envelope.to)
        };
        let with_files = envelopes.extract_if(.., has_file);
        turn.out.send_snapshots.extend(with_files);
        turn.out.send.append(envelopes);
    }

    /// A message of a peer. One with a snapshot but without its file is for a witness only: it would
    /// empty everybody else.
    pub(super) fn on_message(&mut self, turn: &mut Turn<P, R>, envelope: Envelope) {
        if let Message::InstallSnapshot { snapshot } = &envelope.message {
            if self.is_witness || self.becomes_witness_by(snapshot) {
                self.on_snapshot_received(turn, envelope);
            } else {
                let group = self.group;
                tracing::warn!(%group, from = %envelope.from, "a snapshot without its file: ignored");
            }
        } else if let Message::Join(request) = &envelope.message {
            let joiner = (request.node, request.incarnation);
            self.on_join_request(turn, joiner, envelope);
        } else if !matches!(envelope.message, Message::Propose { .. }) {
            self.step(turn, Input::Message(envelope));
        } else if !self.refuses_forwarded(turn, &envelope) {
            let bytes = envelope.message.payload_bytes();
            self.pace(turn, Input::Message(envelope), bytes);
        }
    }

    /// Whether the group has removed this member with data, and has added it again as a witness. Its leader sends no file
    /// any more, so the replica would otherwise never catch up.
    fn becomes_witness_by(&self, snapshot: &Snapshot) -> bool {
        let witnesses = snapshot.membership.configuration().witnesses;
        snapshot.membership.index > self.raft.membership().index
            && witnesses.contains(&self.raft.node())
    }

    /// A leader's snapshot may bring another membership: watchers are told.
    fn on_snapshot_received(&mut self, turn: &mut Turn<P, R>, envelope: Envelope) {
        let old = self.raft.membership().clone();
        self.step(turn, Input::Message(envelope));
        let membership = self.raft.membership();
        if old != *membership {
            turn.tell(GroupEvent::MembershipChanged {
                group: self.group,
                membership: self.raft.shared_membership(),
                changed: changed_nodes(&old, membership),
            });
            self.on_membership(turn);
            self.maybe_want_lead(turn);
        }
    }

    /// The core has taken a leader's snapshot: its membership becomes durable together with the
    /// log's restart, and what was on its way to the state machine before it is over.
    pub(super) fn on_install(
        &mut self,
        turn: &mut Turn<P, R>,
        snapshot: Snapshot,
        batch: &mut BatchInFlight,
        write: &mut GroupWrite,
    ) {
        self.follow_role();
        self.refuse_reads_as_witness(turn);
        self.changing().held = None;
        self.changing().due.clear();
        let later = self
            .changing()
            .placed_changes
            .split_off(&snapshot.index.next());
        let covered = std::mem::replace(&mut self.changing().placed_changes, later).into_values();
        turn.out.answers.extend(covered.map(PlacedChange::answer));
        write.meta = Some(self.description().encode_rejoining(self.raft.rejoins_as()));
        self.changing().meta_writes += 1;
        batch.descriptions.push(self.group);
        batch.installs.push((self.group, snapshot));
    }

    /// The log has restarted behind a snapshot, durably: what was on its way to the state machine
    /// before it is over, and the machine takes the snapshot.
    pub(super) fn restore_state(&mut self, turn: &mut Turn<P, R>, snapshot: Snapshot) {
        if self.snapshots.is_restoring {
            self.snapshots.restore_next = Some(snapshot); // also if it has made this replica a witness
        } else if self.is_witness {
            // Behind what the apply stage still has of the entries before.
            let task = ApplyTask::Pass(self.group, snapshot.index);
            turn.out.apply.push(task);
            self.on_ready(turn);
        } else {
            self.snapshots.is_restoring = true;
            let task = ApplyTask::Restore(self.group, snapshot);
            turn.out.apply.push(task);
        }
    }

    /// The state machine has taken a snapshot over, or could not: now the next, if one came meanwhile.
    fn restore_next(&mut self, turn: &mut Turn<P, R>) {
        self.snapshots.is_restoring = false;
        if let Some(next) = self.snapshots.restore_next.take() {
            self.restore_state(turn, next);
        }
    }
}

impl<P, R> Shard<P, R> {
    /// Lets the thresholds of a log grow with the size of the snapshot that would replace it.
    #[doc(hidden)]
    #[must_use]
    pub fn with_snapshot_bytes(
        mut self,
        of: impl Fn(GroupId) -> u64 + Send + Sync + 'static,
    ) -> Self {
        self.turn.snapshot_bytes = Box::new(of);
        self
    }

    /// Has a group make its state durable, and keep at most so many applied entries in its log. Entries that a live peer
    /// still needs stay, within the node's budget for them. The next turn gives the effects.
    pub fn shorten_log(&mut self, group: GroupId, kept: u64) {
        self.with(group, |replica, turn| replica.shorten_log(turn, kept));
    }

    pub(super) fn on_begin_save(&mut self, group: GroupId) {
        let turn = &mut self.turn;
        let replica = self.groups.get_mut(&group);
        if !replica.is_some_and(|replica| replica.begin_save(turn)) {
            let postpone = SnapshotTask::Postpone(group);
            turn.out.snapshot_tasks.push(postpone);
        }
    }

    pub(super) fn on_snapshot_done(&mut self, group: GroupId, done: SnapshotDone) {
        if done == SnapshotDone::Forgotten {
            self.on_forgotten(group);
        } else if !self.on_removing_done(group, &done) {
            self.with(group, |replica, turn| replica.on_snapshot_done(turn, done));
        }
    }

    pub(super) fn on_snapshot_received(&mut self, envelope: Envelope) {
        let Message::InstallSnapshot { snapshot } = &envelope.message else {
            return;
        };
        let (group, turn) = (envelope.group, &mut self.turn);
        let Some(replica) = self.groups.get_mut(&group) else {
            self.forget_snapshot(group);
            return;
        };
        let received = SnapshotEvent::Received(envelope.from);
        turn.tell_snapshot(group, snapshot.index, received);
        replica.retention.on_file(snapshot.index);
        replica.on_snapshot_received(turn, envelope);
    }

    pub(super) fn on_snapshot_sending(&mut self, sent: Travelling, sending: SnapshotSending) {
        let Travelling { group, to, index } = sent;
        let turn = &mut self.turn;
        let (event, outcome) = match sending {
            SnapshotSending::Started => {
                turn.sending.insert(sent);
                turn.tell_snapshot(group, index, SnapshotEvent::SendStarted(to));
                self.with(group, |replica, _| replica.retention.on_transfer());
                return;
            }
            SnapshotSending::Completed => (SnapshotEvent::SendCompleted(to), SnapshotOutcome::Sent),
            SnapshotSending::Aborted | SnapshotSending::Postponed | SnapshotSending::Suspect => {
                (SnapshotEvent::SendAborted(to), SnapshotOutcome::Failed)
            }
        };
        if turn.sending.remove(&sent) {
            turn.tell_snapshot(group, index, event); // one that never began has no end
        }
        let Some(replica) = self.groups.get_mut(&group) else {
            return;
        };
        if sending == SnapshotSending::Completed {
            replica.booking.on_sent();
        }
        // Only then: it reads the whole file. A node that is to be refilled refuses thousands at first, and
        // what a newer one has replaced meanwhile is gone.
        if sending == SnapshotSending::Suspect && replica.snapshots.index() == index {
            let verify = SnapshotTask::Verify(group, index);
            turn.out.snapshot_tasks.push(verify);
        }
        replica.step(turn, Input::SnapshotSent(to, outcome));
    }
}
