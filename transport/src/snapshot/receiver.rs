//! The receiving side of snapshot transfers: the state of each connection, and the table of partial files that they share.
//!
//! The sender first *offers* a snapshot by describing its file. The receiver responds with the offset at which to resume, and the
//! sender then streams chunks. Each partly received file occupies one *slot* of the table.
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
//! takes a file out of its slot to work on it. An offer for that slot is refused as *busy* until the file is back. At most one thread
//! therefore works on a slot, and a hung disk blocks only that thread.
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
    max_partials: usize,
    /// How long a partial file is kept without progress.
    retention: Duration,
    table: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    closed: bool,
    /// The number of connections so far, which is also the id of the newest one.
    connections: u64,
    partials: BTreeMap<SlotKey, Partial>,
}

/// Identifies a slot by the sender and the group.
type SlotKey = (NodeId, GroupId);

/// A slot of the table, with its partly received file.
struct Partial {
    offer: Offer,
    /// The file, or `None` while a thread creates it or works on it.
    file: Option<Box<dyn IncomingSnapshot>>,
    /// The id of the connection that may append to the file, or `None` if that connection broke.
    owner: Option<u64>,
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
    current: TransferState,
}

/// The transfer state of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TransferState {
    /// The connection waits for an offer.
    Idle,
    /// The connection receives the file in this slot.
    Transfer(SlotKey),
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
            max_partials: limits.parallel_receives,
            retention: limits.partial_retention,
            table: Mutex::default(),
        })
    }

    /// Registers a new connection. When the returned `Incoming` is dropped, its partial file remains for a later connection.
    pub fn connection(self: &Arc<Self>, ends: Ends) -> Incoming {
        let mut table = self.table.lock();
        table.connections += 1;
        Incoming {
            receiver: Arc::clone(self),
            ends,
            id: table.connections,
            current: TransferState::Idle,
        }
    }

    /// Deletes the files that have not grown within the retention time, and returns their number. Blocks on disk I/O.
    pub fn expire(&self, now: Duration) -> usize {
        let mut table = self.table.lock();
        let is_old = |partial: &Partial| partial.last_progress + self.retention <= now;
        let partials = std::mem::take(&mut table.partials);
        let (expired, kept): (BTreeMap<_, _>, _) = partials
            .into_iter()
            .partition(|(_, partial)| partial.file.is_some() && is_old(partial));
        table.partials = kept;
        // The expired files are deleted when `expired` is dropped, after the lock is released.
        drop(table);
        expired.len()
    }

    /// Deletes all partial files and refuses further offers, for the shutdown. Blocks on disk I/O.
    pub fn close(&self) {
        let mut table = self.table.lock();
        table.closed = true;
        let partials = std::mem::take(&mut table.partials);
        drop(table);
        drop(partials);
    }

    /// Returns the current number of partial files.
    pub fn partials(&self) -> usize {
        self.table.lock().partials.len()
    }
}

impl Table {
    /// Takes the file out of a slot, if the connection `owner` owns it.
    fn take(&mut self, key: SlotKey, owner: u64) -> Option<Box<dyn IncomingSnapshot>> {
        let partial = self.partials.get_mut(&key)?;
        partial.file.take_if(|_| partial.owner == Some(owner))
    }

    /// If the table is full, evicts and returns the oldest file that has no connection. Fails if there is no such file.
    fn evict_if_full(&mut self, max_partials: usize) -> Result<Option<Partial>, Refusal> {
        if self.partials.len() < max_partials {
            return Ok(None);
        }
        let is_abandoned = |partial: &Partial| partial.owner.is_none() && partial.file.is_some();
        let mut idle: Vec<_> = self
            .partials
            .iter()
            .filter(|(_, p)| is_abandoned(p))
            .collect();
        idle.sort_by_key(|(_, partial)| partial.last_progress);
        let oldest = *idle.first().ok_or(Refusal::Busy)?.0;
        Ok(self.partials.remove(&oldest))
    }
}

/// The result of looking up an offer in the table.
enum SlotLookup {
    /// The file exists, and has this many bytes.
    Existing(u64),
    /// A new slot is reserved. The value is the slot that it has evicted, if any. Dropping that value deletes a file, so the caller
    /// must drop it without holding the lock.
    New(Option<Partial>),
}

impl Incoming {
    /// Handles a frame from the sender. Blocks on disk I/O.
    ///
    /// # Errors
    /// Fails if the frame violates the protocol, or if this connection no longer owns its slot. The caller must then close the
    /// connection. The bytes received so far remain for a later connection.
    pub fn on_frame(&mut self, frame: Frame, now: Duration) -> Result<Answer, Error> {
        match (frame, self.current) {
            (Frame::Offer(offer), TransferState::Idle | TransferState::Refused) => {
                Ok(self.on_offer(&offer, now))
            }
            (Frame::Chunk { offset, bytes }, TransferState::Transfer(key)) => {
                self.on_chunk(key, offset, &bytes, now)
            }
            (Frame::Chunk { .. }, TransferState::Refused) => Ok(Answer::no_reply()),
            (Frame::Chunk { .. }, TransferState::Idle) => {
                Err(Error::Malformed("a chunk of nothing"))
            }
            (Frame::Offer(_), TransferState::Transfer(_)) => {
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
        let mut response = self.on_frame(frame, now)?;
        let mut replies = Vec::new();
        if response.then == Then::Finish {
            replies.extend(response.reply);
            response = self.finish()?;
        }
        replies.extend(response.reply);
        let delivered = match response.then {
            Then::Deliver(envelope) => Some(envelope),
            Then::Wait | Then::Finish => None,
        };
        Ok((replies, delivered))
    }

    fn on_offer(&mut self, offer: &Offer, now: Duration) -> Answer {
        let key = (self.ends.from, offer.group);
        match self.find(key, offer, now) {
            Err(refusal) => self.refuse(refusal),
            Ok(SlotLookup::Existing(written)) => self.resume(key, written, offer),
            Ok(SlotLookup::New(evicted)) => {
                drop(evicted);
                match self.receiver.begin(offer) {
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
    fn find(&self, key: SlotKey, offer: &Offer, now: Duration) -> Result<SlotLookup, Refusal> {
        let mut table = self.receiver.table.lock();
        if table.closed {
            return Err(Refusal::Busy);
        }
        let owner = Some(self.id);
        let mut evicted = None;
        if let Some(partial) = table.partials.get_mut(&key) {
            let Some(file) = &partial.file else {
                return Err(Refusal::Busy);
            };
            if partial.offer.is_same_file(offer) {
                let written = file.written();
                // The sender may have reached a newer term since its first offer. The delivered message carries the latest one.
                partial.offer.term = offer.term;
                partial.owner = owner;
                partial.last_progress = now;
                return Ok(SlotLookup::Existing(written));
            }
            evicted = table.partials.remove(&key);
        } else if let Some(oldest) = table.evict_if_full(self.receiver.max_partials)? {
            evicted = Some(oldest);
        }
        let reserved = Partial {
            offer: offer.clone(),
            file: None,
            owner,
            last_progress: now,
        };
        table.partials.insert(key, reserved);
        Ok(SlotLookup::New(evicted))
    }

    fn resume(&mut self, key: SlotKey, offset: u64, offer: &Offer) -> Answer {
        self.current = TransferState::Transfer(key);
        let then = if offset == offer.bytes {
            Then::Finish
        } else {
            Then::Wait
        };
        Answer::new(Frame::Resume { offset }, then)
    }

    fn refuse(&mut self, refusal: Refusal) -> Answer {
        self.current = TransferState::Refused;
        Answer::new(Frame::Refuse(refusal), Then::Wait)
    }

    /// Ends the transfer, and returns the `InstallSnapshot` message for delivery.
    fn complete_transfer(&mut self, offer: &Offer) -> Answer {
        self.current = TransferState::Idle;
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
            let file = table.take(key, self.id);
            let file = file.ok_or(Error::Replaced(self.ends.from))?;
            (file, table.partials[&key].offer.bytes)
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
        let TransferState::Transfer(key) = self.current else {
            return Err(Error::Malformed("nothing to finish"));
        };
        let (file, offer) = {
            let mut table = self.receiver.table.lock();
            let file = table.take(key, self.id);
            let file = file.ok_or(Error::Replaced(self.ends.from))?;
            (file, table.partials[&key].offer.clone())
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
        self.refuse(refusal(error))
    }
}

impl Drop for Incoming {
    fn drop(&mut self) {
        let TransferState::Transfer(key) = self.current else {
            return;
        };
        if let Some(partial) = self.receiver.table.lock().partials.get_mut(&key) {
            partial.owner.take_if(|owner| *owner == self.id);
        }
    }
}

impl Receiver {
    /// Creates the file for an offer, or returns `None` if the store already has that snapshot.
    ///
    /// The offer is refused if the store has a snapshot with the same index but other metadata. The delivered message must
    /// describe the stored file, because the replica resets its log from the message before it reads the file.
    fn begin(&self, offer: &Offer) -> Result<Option<Box<dyn IncomingSnapshot>>, Refusal> {
        let Offer {
            group,
            ref snapshot,
            bytes,
            checksum,
            ..
        } = *offer;
        match self.store.open(group, snapshot.index) {
            Ok(_) => {
                let mut known = self.store.of(group).into_iter();
                match known.find(|known| known.index == snapshot.index) {
                    Some(known) if known == *snapshot => return Ok(None),
                    Some(_) => return Err(Refusal::Damaged),
                    None => {} // removed meanwhile
                }
            }
            Err(SnapshotError::NotFound { .. } | SnapshotError::Damaged { .. }) => {}
            Err(error) => return Err(refusal(&error)),
        }
        let file = self.store.receive(group, snapshot, bytes, checksum);
        file.map(Some).map_err(|error| refusal(&error))
    }

    /// Returns a file to its slot. No other thread can have taken the slot. If the receiver was closed meanwhile, deletes the file.
    fn put_back(&self, key: SlotKey, file: Box<dyn IncomingSnapshot>, now: Duration) {
        let mut table = self.table.lock();
        if let Some(partial) = table.partials.get_mut(&key) {
            partial.file = Some(file);
            partial.last_progress = now;
        } else {
            assert!(table.closed, "a place with a worker was given away");
            drop(table);
            drop(file);
        }
    }

    /// Frees a slot. Only the thread that has taken the slot's file may call this.
    fn release_slot(&self, key: SlotKey) {
        self.table.lock().partials.remove(&key);
    }
}

fn refusal(error: &SnapshotError) -> Refusal {
    match error {
        SnapshotError::NoRoom { .. } => Refusal::NoRoom,
        SnapshotError::Damaged { .. } => Refusal::Damaged,
        _ => Refusal::Failed, // `Io` and future variants; a write never returns `NotFound`
    }
}
