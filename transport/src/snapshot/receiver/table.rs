//! The table of partly received snapshot files, which all connections share. Each file occupies one *slot*. A transfer starts with an
//! *offer*, in which the sender describes its file.
//!
//! Work on a file uses the disk and may block for a long time, so it never runs under the table's lock. A thread takes a file out of
//! its slot to work on it, and then puts it back. The slot stays reserved meanwhile, and an offer for it is refused with `Busy`. At
//! most one thread therefore works on a slot, and a hung disk blocks only that thread.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use multiraft_engine::snapshot::{IncomingSnapshot, SnapshotError, SnapshotStore};
use multiraft_engine::types::{GroupId, NodeId};
use parking_lot::Mutex;

use super::{Ends, Incoming};
use crate::config::SnapshotLimits;
use crate::snapshot::wire::{Offer, Refusal};

/// The partly received snapshot files of a node.
pub struct Receiver {
    store: Arc<dyn SnapshotStore>,
    max_slots: usize,
    /// How long a partial file is kept without progress.
    retention: Duration,
    pub(super) table: Mutex<Table>,
}

#[derive(Default)]
pub(super) struct Table {
    /// Whether the receiver has shut down.
    closed: bool,
    /// The id of the newest connection. Ids count up from 1.
    last_connection_id: u64,
    pub(super) slots: BTreeMap<SlotKey, Slot>,
}

/// Identifies a slot by the sender and the group.
pub(super) type SlotKey = (NodeId, GroupId);

/// A slot of the table, with its partly received file.
pub(super) struct Slot {
    pub(super) offer: Offer,
    /// The file, or `None` while a thread creates it or works on it.
    file: Option<Box<dyn IncomingSnapshot>>,
    /// The id of the connection that may append to the file, or `None` if that connection broke.
    pub(super) owner_id: Option<u64>,
    /// When the file last grew or was offered.
    last_progress: Duration,
}

/// The result of looking up an offer in the table.
pub(super) enum SlotLookup {
    /// The file exists, and has this many bytes.
    Existing { written: u64 },
    /// A new slot is reserved, and has no file yet. `evicted` is the slot that it has replaced, if any. Dropping `evicted` deletes
    /// a file, so the caller must drop it without holding the lock.
    Reserved { evicted: Option<Slot> },
}

impl Receiver {
    /// Creates a receiver with an empty table. Partial files from before a restart are not resumed, because the store deletes them.
    pub fn new(store: Arc<dyn SnapshotStore>, limits: &SnapshotLimits) -> Arc<Self> {
        Arc::new(Self {
            store,
            max_slots: limits.parallel_receives,
            retention: limits.partial_retention,
            table: Mutex::default(),
        })
    }

    /// Registers a new connection. When the returned `Incoming` is dropped, its partial file remains for a later connection.
    pub fn connection(self: &Arc<Self>, ends: Ends) -> Incoming {
        let mut table = self.table.lock();
        table.last_connection_id += 1;
        Incoming::new(Arc::clone(self), ends, table.last_connection_id)
    }

    /// Deletes the files that have not grown within the retention time, and returns their number. Blocks on disk I/O.
    pub fn expire(&self, now: Duration) -> usize {
        let mut table = self.table.lock();
        let is_old = |slot: &Slot| slot.last_progress + self.retention <= now;
        let slots = std::mem::take(&mut table.slots);
        let (expired, kept): (BTreeMap<_, _>, _) = slots
            .into_iter()
            .partition(|(_, slot)| slot.file.is_some() && is_old(slot));
        table.slots = kept;
        // The expired files are deleted when `expired` is dropped, after the lock is released.
        drop(table);
        expired.len()
    }

    /// Deletes all partial files and refuses further offers, for the shutdown. Blocks on disk I/O.
    pub fn close(&self) {
        let mut table = self.table.lock();
        table.closed = true;
        let slots = std::mem::take(&mut table.slots);
        drop(table);
        drop(slots);
    }

    /// Returns the current number of partial files.
    pub fn partials(&self) -> usize {
        self.table.lock().slots.len()
    }

    /// Looks for the offered file in the table, or reserves a slot for it.
    pub(super) fn find_or_reserve_slot(
        &self,
        key: SlotKey,
        connection_id: u64,
        offer: &Offer,
        now: Duration,
    ) -> Result<SlotLookup, Refusal> {
        let mut table = self.table.lock();
        if table.closed {
            return Err(Refusal::Busy);
        }
        let owner_id = Some(connection_id);
        let mut evicted = None;
        if let Some(slot) = table.slots.get_mut(&key) {
            let Some(file) = &slot.file else {
                return Err(Refusal::Busy); // another thread works on the file
            };
            if slot.offer.is_same_file(offer) {
                let written = file.written();
                // The sender may have reached a newer term since its first offer. The delivered message carries the latest one.
                slot.offer.term = offer.term;
                slot.owner_id = owner_id;
                slot.last_progress = now;
                return Ok(SlotLookup::Existing { written });
            }
            evicted = table.slots.remove(&key); // the offered snapshot replaces the group's earlier one
        } else if let Some(oldest) = table.evict_if_full(self.max_slots)? {
            evicted = Some(oldest);
        }
        let reserved = Slot {
            offer: offer.clone(),
            file: None,
            owner_id,
            last_progress: now,
        };
        table.slots.insert(key, reserved);
        Ok(SlotLookup::Reserved { evicted })
    }

    /// Creates the file for an offer, or returns `None` if the store already has that snapshot.
    ///
    /// The offer is refused if the store has a snapshot with the same index, but another term or membership. The replica resets its log
    /// from the offer's `InstallSnapshot` message before it reads the stored file, so the message and the file must agree.
    pub(super) fn create_file(
        &self,
        offer: &Offer,
    ) -> Result<Option<Box<dyn IncomingSnapshot>>, Refusal> {
        let Offer {
            group,
            ref snapshot,
            bytes,
            checksum,
            ..
        } = *offer;
        match self.store.open(group, snapshot.index) {
            Ok(_) => {
                let mut stored = self.store.of(group).into_iter();
                match stored.find(|stored| stored.index == snapshot.index) {
                    Some(stored) if stored == *snapshot => return Ok(None),
                    Some(_) => return Err(Refusal::Damaged),
                    None => {} // the snapshot was removed after `open`
                }
            }
            Err(SnapshotError::NotFound { .. } | SnapshotError::Damaged { .. }) => {}
            Err(error) => return Err(refusal_for(&error)),
        }
        let file = self.store.receive(group, snapshot, bytes, checksum);
        file.map(Some).map_err(|error| refusal_for(&error))
    }

    /// Returns a file to its slot. Only [`Self::close`] can have removed the slot meanwhile, and the file is then deleted.
    pub(super) fn put_back(&self, key: SlotKey, file: Box<dyn IncomingSnapshot>, now: Duration) {
        let mut table = self.table.lock();
        if let Some(slot) = table.slots.get_mut(&key) {
            slot.file = Some(file);
            slot.last_progress = now;
        } else {
            assert!(
                table.closed,
                "a slot was removed while a thread worked on its file"
            );
            drop(table);
            drop(file);
        }
    }

    /// Frees a slot. Only the thread that has taken the slot's file may call this.
    pub(super) fn release_slot(&self, key: SlotKey) {
        self.table.lock().slots.remove(&key);
    }
}

impl Table {
    /// Takes the file out of a slot, if the connection `owner_id` owns the slot.
    pub(super) fn take_file(
        &mut self,
        key: SlotKey,
        owner_id: u64,
    ) -> Option<Box<dyn IncomingSnapshot>> {
        let slot = self.slots.get_mut(&key)?;
        slot.file.take_if(|_| slot.owner_id == Some(owner_id))
    }

    /// Makes room for one more slot. Returns `None` if the table already has room.
    ///
    /// A slot is *abandoned* if its connection has broken. A full table removes and returns the abandoned slot that has been idle the
    /// longest. The call fails if the table is full and no slot is abandoned.
    fn evict_if_full(&mut self, max_slots: usize) -> Result<Option<Slot>, Refusal> {
        if self.slots.len() < max_slots {
            return Ok(None);
        }
        let is_abandoned = |slot: &Slot| slot.owner_id.is_none() && slot.file.is_some();
        let (&oldest, _) = self
            .slots
            .iter()
            .filter(|(_, slot)| is_abandoned(slot))
            .min_by_key(|(_, slot)| slot.last_progress)
            .ok_or(Refusal::Busy)?;
        Ok(self.slots.remove(&oldest))
    }
}

pub(super) fn refusal_for(error: &SnapshotError) -> Refusal {
    match error {
        SnapshotError::NoRoom { .. } => Refusal::NoRoom,
        SnapshotError::Damaged { .. } => Refusal::Damaged,
        _ => Refusal::Failed, // `Io` and future variants; a write never returns `NotFound`
    }
}
