//! What a node remembers of each peer, and the peer of it. This is the evidence for the doubt of all its replicas, and costs nothing for
//! each group.
//!
//! Two nodes begin each connection with a **note**, and send another one whenever it changes. Notes serve two ends:
//!
//! - **A rollback.** A node that writes to its log raises its **stamp** every few seconds, and announces it once it is durable. Each peer
//!   stores the newest stamp, and returns it in its notes. A node that lacks its own stamp runs on an older copy of its data.
//! - **A meeting.** The first note of a connection lists the sender's groups. The receiver stores the list of their first meeting. A group
//!   outside that list is newer than the meeting, so the receiver cannot have forgotten that it has shared this group with the sender. A
//!   node that may have forgotten anything drops its lists, and meets its peers again.
//!
//! The log stores all this as its [node record](crate::traits::WriteBatch::node_record).

mod note;
mod record;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use self::note::Note;
use self::record::{Record, Sighting, Sightings};
use crate::traits::{NoteKind, StoredNode};
use crate::types::{GroupId, NodeId};

/// The shortest time between two writes of the record.
const WRITE_PERIOD: Duration = Duration::from_secs(2);
/// The rate at which the record may be written. A record with long lists of groups is written less often.
const WRITE_BYTES_PER_SECOND: u64 = 16 << 10;

/// A node's record of its peers. The shards and the transport's threads share it.
#[derive(Debug, Default)]
pub struct Meetings {
    state: Mutex<State>,
    /// A copy of the record's count, which each turn of a shard reads.
    rollbacks: AtomicU32,
    /// Whether a group has written to the log since the last stamp.
    has_new_writes: AtomicBool,
}

#[derive(Debug, Default)]
struct State {
    incarnation: u64,
    /// The random id of this process, which its stamps carry.
    start: u64,
    record: Record,
    /// The record as the log has it. The node announces nothing that a crash could take back.
    durable: Record,
    /// The record that the log is writing.
    writing: Option<Record>,
    /// The time until the next write is allowed.
    pause: Duration,
    /// The groups that this node has or has left, each with whether its replica is past its founding.
    groups: BTreeMap<GroupId, bool>,
    /// The first list that each peer has sent to this process. A rollback precedes the process, so it leaves these lists valid.
    fresh_lists: BTreeMap<NodeId, BTreeSet<GroupId>>,
}

impl Meetings {
    /// Takes the record that the log has found. `start` is a random number.
    pub fn load(&self, stored: &StoredNode, incarnation: u64, start: u64) {
        let decoded = Record::decode(&stored.record);
        let durable = decoded.unwrap_or_else(|error| {
            tracing::error!(%error, "the record of this node's peers is unreadable, and begins again");
            Record::default()
        });
        let mut record = durable.clone();
        if stored.may_have_forgotten {
            record.lists.clear();
        }
        self.rollbacks.store(record.rollbacks, Ordering::Release);
        *self.state.lock() = State {
            incarnation,
            start,
            record,
            durable,
            ..State::default()
        };
    }

    /// Returns how often a peer has proved that this node went back. A replica is in doubt if its description has another count.
    pub fn rollbacks(&self) -> u32 {
        self.rollbacks.load(Ordering::Acquire)
    }

    /// Returns the note to send to a peer.
    pub fn note_for(&self, peer: NodeId, kind: NoteKind) -> Bytes {
        let state = self.state.lock();
        let groups = || state.groups.keys().copied().collect();
        let note = Note {
            stamps: state.durable.stamps.clone(),
            accepted_proof: state.durable.proofs.get(&peer).copied(),
            sightings: (state.record.sightings.get(&peer).cloned()).unwrap_or_default(),
            groups: (kind == NoteKind::First).then(groups),
        };
        note.encode()
    }

    /// Handles a peer's note. The caller must do so before it passes on any later message of that peer.
    pub fn on_note(&self, peer: NodeId, incarnation: u64, note: &[u8]) {
        let Ok(note) = Note::decode(note) else {
            tracing::warn!(node = %peer, "ignored a malformed note");
            return;
        };
        let state = &mut *self.state.lock();
        if let Some(groups) = &note.groups {
            let fresh = state
                .fresh_lists
                .entry(peer)
                .or_insert_with(|| groups.clone());
            state
                .record
                .lists
                .entry(peer)
                .or_insert_with(|| fresh.clone());
        }
        state.take_stamp(peer, incarnation, &note);
        if state.take_proof(peer, &note.sightings) {
            tracing::error!(node = %peer, "that node has seen later data of this one, so this node runs on an earlier copy of its data directory: its replicas are in doubt until they have caught up");
            self.rollbacks
                .store(state.record.rollbacks, Ordering::Release);
        }
    }

    /// Acts as if a peer had proved a rollback, for tests of wrong evidence.
    #[cfg(feature = "scenarios")]
    pub fn suspect_rollback(&self) {
        let state = &mut *self.state.lock();
        state.count_rollback();
        self.rollbacks
            .store(state.record.rollbacks, Ordering::Release);
    }

    /// Records that this node has a replica of the group, or the record of one.
    pub(crate) fn add_group(&self, group: GroupId, is_past_founding: bool) {
        self.state.lock().groups.insert(group, is_past_founding);
    }

    /// Returns those of the `peers` that lacked the group when this node met them.
    pub(crate) fn guarantors(
        &self,
        group: GroupId,
        mut peers: BTreeSet<NodeId>,
    ) -> BTreeSet<NodeId> {
        let state = self.state.lock();
        let lists = &state.record.lists;
        peers.retain(|peer| lists.get(peer).is_some_and(|list| !list.contains(&group)));
        peers
    }

    /// Returns the peers that had the group when they first connected to this process.
    pub(crate) fn peers_with(&self, group: GroupId) -> BTreeSet<NodeId> {
        let state = self.state.lock();
        let lists = state.fresh_lists.iter();
        let with_group = lists.filter(|(_, list)| list.contains(&group));
        with_group.map(|(&peer, _)| peer).collect()
    }

    /// Records that a group has written to the log.
    pub(crate) fn on_group_write(&self) {
        if !self.has_new_writes.load(Ordering::Relaxed) {
            self.has_new_writes.store(true, Ordering::Relaxed);
        }
    }

    /// Lets time pass, and returns the record if a write is due. [`Self::on_durable`] must report that write.
    pub(crate) fn take_due_write(&self, elapsed: Duration) -> Option<Bytes> {
        let state = &mut *self.state.lock();
        state.pause = state.pause.saturating_sub(elapsed);
        if !state.pause.is_zero() || state.writing.is_some() {
            return None;
        }
        state.pause = WRITE_PERIOD;
        // A node without peers needs no stamps. The record's own writes raise none, so idle nodes stay idle.
        if !state.fresh_lists.is_empty() && self.has_new_writes.swap(false, Ordering::Relaxed) {
            state.record.stamps.raise(state.start);
        }
        let encoded = state.changed_record()?;
        let seconds = encoded.len() as u64 / WRITE_BYTES_PER_SECOND;
        state.pause = WRITE_PERIOD.max(Duration::from_secs(seconds));
        state.writing = Some(state.record.clone());
        Some(encoded)
    }

    /// Returns the record that a stopping node writes, unless the log has it.
    pub fn write_at_shutdown(&self) -> Option<Bytes> {
        self.state.lock().changed_record()
    }

    /// Records that the last write is durable.
    pub(crate) fn on_durable(&self) {
        let state = &mut *self.state.lock();
        state.durable = state.writing.take().expect("a write was taken");
    }
}

impl State {
    /// Stores the peer's newest stamp, unless that would replace the evidence of a rollback that the peer has not stored yet.
    fn take_stamp(&mut self, peer: NodeId, incarnation: u64, note: &Note) {
        let known = (self.record.sightings.get(&peer)).and_then(|it| it.of(incarnation));
        let proves_rollback = known
            .is_some_and(|known| note.stamps.lack(known) && note.accepted_proof != Some(known));
        if let Some(stamp) = note.stamps.newest().filter(|_| !proves_rollback) {
            let sightings = self.record.sightings.entry(peer).or_default();
            sightings.insert(Sighting { incarnation, stamp });
        }
    }

    /// Checks what a peer has seen of this node. Returns whether that is a new proof of a rollback.
    fn take_proof(&mut self, peer: NodeId, sightings: &Sightings) -> bool {
        let Some(stamp) = sightings.of(self.incarnation) else {
            return false;
        };
        let record = &mut self.record;
        if !record.stamps.lack(stamp) || record.proofs.insert(peer, stamp) == Some(stamp) {
            return false;
        }
        self.count_rollback();
        true
    }

    fn count_rollback(&mut self) {
        self.record.rollbacks = self.record.rollbacks.wrapping_add(1);
        // The peer replaces its proof with the newest stamp. That stamp must tell this life from the copy, which may be used again.
        self.record.stamps.raise(self.start);
        self.record.lists = self.fresh_lists.clone();
        self.pause = Duration::ZERO;
    }

    /// Returns the encoded record, if it differs from the durable one.
    fn changed_record(&mut self) -> Option<Bytes> {
        if self.record == self.durable {
            return None;
        }
        // A group that this node holds cannot be created blank here, unless a loss voids the lists anyway.
        for list in self.record.lists.values_mut() {
            list.retain(|group| self.groups.get(group) != Some(&true));
        }
        Some(self.record.encode())
    }
}
