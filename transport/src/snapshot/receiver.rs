//! The receiving side of snapshot transfers: the state of each connection, and the table of partial files that they share.
//!
//! The sender first *offers* a snapshot by describing its file. The receiver responds with the offset at which to resume, and the
//! sender then streams chunks. A *partial* file is one that is partly received. Each occupies one *slot* of the table.
//!
//! [`Receiver`] owns the table, and each connection has an [`Incoming`], which handles the sender's frames:
//!
//! | Event | Action | Reply |
//! |---|---|---|
//! | `Offer` | Finds or reserves the file's slot. | `Resume`; `Done` if the snapshot is already stored; or `Refuse` |
//! | `Chunk` | Appends the bytes to the file. | `Ack` |
//! | The file is complete. | Verifies the file, and makes it durable. | `Done` |
//! | The connection breaks. | Keeps the file, so that the next offer of the same file resumes it. | |
//! | The file does not grow for a while. | [`Receiver::expire`] deletes the file. | |
//!
//! With `Done`, the receiver builds Raft's `InstallSnapshot` message from the offer. The caller delivers that message to the engine.
//!
//! The methods of [`Incoming`] use the disk and may block for a long time, but never while they hold the table's lock. A thread
//! takes a file out of its slot to work on it, and then puts it back. The slot stays reserved meanwhile, and an offer for it is
//! refused with `Busy`. At most one thread therefore works on a slot, and a hung disk blocks only that thread.
//!
//! Invariants:
//! - The number of slots never exceeds [`SnapshotLimits::parallel_receives`].
//! - Each pair of sender and group has at most one slot. An offer of another snapshot takes that slot over.
//! - A chunk is accepted only at the end of the file, so acknowledged bytes are written once and in order.
//! - The `InstallSnapshot` message is delivered only after the store has made the whole file durable.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use multiraft_engine::raft::message::Envelope;
use multiraft_engine::snapshot::{IncomingSnapshot, SnapshotError, SnapshotStore};
use multiraft_engine::types::{GroupId, NodeId};
use parking_lot::Mutex;

use super::wire::{Frame, Offer, Refusal};
use crate::config::SnapshotLimits;
use crate::error::Error;

/// The partly received snapshot files of a node.
pub struct Receiver {
    store: Arc<dyn SnapshotStore>,
    max_slots: usize,
    /// How long a partial file is kept without progress.
    retention: Duration,
    table: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    /// Whether the receiver has shut down.
    closed: bool,
    /// The id of the newest connection. Ids count up from 1.
    last_connection_id: u64,
    slots: BTreeMap<SlotKey, Slot>,
}

/// Identifies a slot by the sender and the group.
type SlotKey = (NodeId, GroupId);

/// A slot of the table, with its partly received file.
struct Slot {
    offer: Offer,
    /// The file, or `None` while a thread creates it or works on it.
    file: Option<Box<dyn IncomingSnapshot>>,
    /// The id of the connection that may append to the file, or `None` if that connection broke.
    owner_id: Option<u64>,
    /// When the file last grew or was offered.
    last_progress: Duration,
}

/// The two ends of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ends {
    /// The sending node.
    pub from: NodeId,
    /// The sender's incarnation (the random id of its data directory), from the handshake.
    pub incarnation: u64,
    /// This node.
    pub to: NodeId,
}

/// The receiver's state for one connection.
pub struct Incoming {
    receiver: Arc<Receiver>,
    ends: Ends,
    /// The connection's id, which marks the slot that it owns.
    id: u64,
    state: TransferState,
}

/// The transfer state of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TransferState {
    /// The connection waits for an offer.
    Idle,
    /// The connection receives the file in this slot.
    Receiving(SlotKey),
    /// The connection waits for an offer after a refusal. The sender may not have seen the refusal yet, so its chunks are
    /// skipped. Closing the connection with unread chunks would cause a TCP reset, which could discard the refusal.
    Refused,
}

/// The receiver's response to a frame, and the caller's next step.
#[derive(Debug, PartialEq, Eq)]
pub struct Answer {
    /// The frame to send back, if any.
    pub reply: Option<Frame>,
    /// The step after the reply.
    pub then: Then,
}

/// The caller's next step after it has sent a reply.
#[derive(Debug, PartialEq, Eq)]
pub enum Then {
    /// Wait for the next frame.
    Wait,
    /// All bytes have arrived: send the reply, and then call [`Incoming::finish`].
    Finish,
    /// The snapshot has arrived: deliver this `InstallSnapshot` message to the engine.
    Deliver(Envelope),
}

impl Answer {
    fn new(reply: Frame, then: Then) -> Self {
        let reply = Some(reply);
        Self { reply, then }
    }

    fn no_reply() -> Self {
        let (reply, then) = (None, Then::Wait);
        Self { reply, then }
    }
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
        Incoming {
            receiver: Arc::clone(self),
            ends,
            id: table.last_connection_id,
            state: TransferState::Idle,
        }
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
}

impl Table {
    /// Takes the file out of a slot, if the connection `owner_id` owns the slot.
    fn take_file(&mut self, key: SlotKey, owner_id: u64) -> Option<Box<dyn IncomingSnapshot>> {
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
        let mut abandoned: Vec<_> = self
            .slots
            .iter()
            .filter(|(_, slot)| is_abandoned(slot))
            .collect();
        abandoned.sort_by_key(|(_, slot)| slot.last_progress);
        let &(&oldest, _) = abandoned.first().ok_or(Refusal::Busy)?;
        Ok(self.slots.remove(&oldest))
    }
}

/// The result of looking up an offer in the table.
enum SlotLookup {
    /// The file exists, and has this many bytes.
    Existing { written: u64 },
    /// A new slot is reserved, and has no file yet. `evicted` is the slot that it has replaced, if any. Dropping `evicted` deletes
    /// a file, so the caller must drop it without holding the lock.
    Reserved { evicted: Option<Slot> },
}

impl Incoming {
    /// Handles a frame from the sender. Blocks on disk I/O.
    ///
    /// # Errors
    /// Fails if the frame violates the protocol, or if this connection no longer owns its slot. The caller must then close the
    /// connection. The bytes received so far remain for a later connection.
    pub fn on_frame(&mut self, frame: Frame, now: Duration) -> Result<Answer, Error> {
        match (frame, self.state) {
            (Frame::Offer(offer), TransferState::Idle | TransferState::Refused) => {
                Ok(self.on_offer(&offer, now))
            }
            (Frame::Chunk { offset, bytes }, TransferState::Receiving(key)) => {
                self.on_chunk(key, offset, &bytes, now)
            }
            (Frame::Chunk { .. }, TransferState::Refused) => Ok(Answer::no_reply()),
            (Frame::Chunk { .. }, TransferState::Idle) => {
                Err(Error::Malformed("a chunk of nothing"))
            }
            (Frame::Offer(_), TransferState::Receiving(_)) => {
                Err(Error::Malformed("an offer within a transfer"))
            }
            (
                Frame::Resume { .. }
                | Frame::Ack { .. }
                | Frame::Done
                | Frame::Refuse(_)
                | Frame::Alive,
                _,
            ) => Err(Error::Malformed("a receiver's frame from a sender")),
        }
    }

    /// Calls [`Incoming::on_frame`], and then [`Incoming::finish`] if the file is complete. Returns all replies in order, and the
    /// message to deliver.
    ///
    /// # Errors
    /// As [`Incoming::on_frame`].
    pub fn on_frame_to_end(
        &mut self,
        frame: Frame,
        now: Duration,
    ) -> Result<(Vec<Frame>, Option<Envelope>), Error> {
        let mut answer = self.on_frame(frame, now)?;
        let mut replies = Vec::new();
        if answer.then == Then::Finish {
            replies.extend(answer.reply);
            answer = self.finish()?;
        }
        replies.extend(answer.reply);
        let delivered = match answer.then {
            Then::Deliver(envelope) => Some(envelope),
            Then::Wait | Then::Finish => None,
        };
        Ok((replies, delivered))
    }

    fn on_offer(&mut self, offer: &Offer, now: Duration) -> Answer {
        let key = (self.ends.from, offer.group);
        match self.find_or_reserve_slot(key, offer, now) {
            Err(refusal) => self.refuse(refusal),
            Ok(SlotLookup::Existing { written }) => self.resume(key, written, offer),
            Ok(SlotLookup::Reserved { evicted }) => {
                drop(evicted);
                match self.receiver.create_file(offer) {
                    Err(refusal) => {
                        self.receiver.release_slot(key);
                        self.refuse(refusal)
                    }
                    // The store already has this snapshot, so no transfer is needed.
                    Ok(None) => {
                        self.receiver.release_slot(key);
                        self.complete_transfer(offer)
                    }
                    Ok(Some(file)) => {
                        self.receiver.put_back(key, file, now);
                        self.resume(key, 0, offer)
                    }
                }
            }
        }
    }

    /// Looks for the offered file in the table, or reserves a slot for it.
    fn find_or_reserve_slot(
        &self,
        key: SlotKey,
        offer: &Offer,
        now: Duration,
    ) -> Result<SlotLookup, Refusal> {
        let mut table = self.receiver.table.lock();
        if table.closed {
            return Err(Refusal::Busy);
        }
        let owner_id = Some(self.id);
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
        } else if let Some(oldest) = table.evict_if_full(self.receiver.max_slots)? {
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

    /// Accepts an offer, and asks the sender for the bytes from `offset` on.
    fn resume(&mut self, key: SlotKey, offset: u64, offer: &Offer) -> Answer {
        self.state = TransferState::Receiving(key);
        let then = if offset == offer.bytes {
            Then::Finish
        } else {
            Then::Wait
        };
        Answer::new(Frame::Resume { offset }, then)
    }

    fn refuse(&mut self, refusal: Refusal) -> Answer {
        self.state = TransferState::Refused;
        Answer::new(Frame::Refuse(refusal), Then::Wait)
    }

    /// Ends the transfer, and returns the `InstallSnapshot` message for delivery.
    fn complete_transfer(&mut self, offer: &Offer) -> Answer {
        self.state = TransferState::Idle;
        let Ends {
            from,
            incarnation,
            to,
        } = self.ends;
        let arrived = offer.envelope(from, to, incarnation);
        Answer::new(Frame::Done, Then::Deliver(arrived))
    }

    fn on_chunk(
        &mut self,
        key: SlotKey,
        offset: u64,
        bytes: &Bytes,
        now: Duration,
    ) -> Result<Answer, Error> {
        let (mut file, length) = {
            let mut table = self.receiver.table.lock();
            let file = table.take_file(key, self.id);
            let file = file.ok_or(Error::Replaced(self.ends.from))?;
            (file, table.slots[&key].offer.bytes)
        };
        let written = file.written();
        if offset != written || bytes.is_empty() || bytes.len() as u64 > length - written {
            self.receiver.put_back(key, file, now);
            return Err(Error::Malformed("a chunk that does not follow"));
        }
        if let Err(error) = file.append(bytes) {
            drop(file);
            return Ok(self.abort(key, &error));
        }
        let offset = file.written();
        self.receiver.put_back(key, file, now);
        let then = if offset == length {
            Then::Finish
        } else {
            Then::Wait
        };
        Ok(Answer::new(Frame::Ack { offset }, then))
    }

    /// Verifies the complete file and makes it durable. Blocks on disk I/O.
    ///
    /// # Errors
    /// As [`Incoming::on_frame`].
    pub fn finish(&mut self) -> Result<Answer, Error> {
        let TransferState::Receiving(key) = self.state else {
            return Err(Error::Malformed("nothing to finish"));
        };
        let (file, offer) = {
            let mut table = self.receiver.table.lock();
            let file = table.take_file(key, self.id);
            let file = file.ok_or(Error::Replaced(self.ends.from))?;
            (file, table.slots[&key].offer.clone())
        };
        if let Err(error) = file.finish() {
            return Ok(self.abort(key, &error));
        }
        self.receiver.release_slot(key);
        Ok(self.complete_transfer(&offer))
    }

    /// Frees the slot after its file has failed, and refuses the transfer.
    fn abort(&mut self, key: SlotKey, error: &SnapshotError) -> Answer {
        let (from, group) = key;
        tracing::warn!(%from, %group, %error, "a snapshot on its way in is given up");
        self.receiver.release_slot(key);
        self.refuse(refusal_for(error))
    }
}

impl Drop for Incoming {
    fn drop(&mut self) {
        let TransferState::Receiving(key) = self.state else {
            return;
        };
        if let Some(slot) = self.receiver.table.lock().slots.get_mut(&key) {
            slot.owner_id.take_if(|owner_id| *owner_id == self.id);
        }
    }
}

impl Receiver {
    /// Creates the file for an offer, or returns `None` if the store already has that snapshot.
    ///
    /// The offer is refused if the store has a snapshot with the same index, but another term or membership. The delivered message
    /// would then contradict the stored file, and the replica resets its log from that message before it reads the file.
    fn create_file(&self, offer: &Offer) -> Result<Option<Box<dyn IncomingSnapshot>>, Refusal> {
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
    fn put_back(&self, key: SlotKey, file: Box<dyn IncomingSnapshot>, now: Duration) {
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
    fn release_slot(&self, key: SlotKey) {
        self.table.lock().slots.remove(&key);
    }
}

fn refusal_for(error: &SnapshotError) -> Refusal {
    match error {
        SnapshotError::NoRoom { .. } => Refusal::NoRoom,
        SnapshotError::Damaged { .. } => Refusal::Damaged,
        _ => Refusal::Failed, // `Io` and future variants; a write never returns `NotFound`
    }
}
