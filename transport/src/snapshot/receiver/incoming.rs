//! The receiver's state machine for one connection. It turns each frame from the sender into a reply and a next step for the caller.
//!
//! A transfer has three steps:
//!
//! 1. The sender describes a snapshot's file in an `Offer`. The reply is `Resume` with the offset to start from, or `Refuse`.
//! 2. The sender sends the file in `Chunk` frames, and gets an `Ack` for each.
//! 3. The receiver verifies the complete file, makes it durable, and replies `Done`.
//!
//! While the file arrives, it occupies a *slot* in the table of the [`Receiver`], which all connections share. The slot outlives its
//! connection, so that a later connection can take it over and resume the transfer.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use multiraft_engine::raft::message::Envelope;
use multiraft_engine::snapshot::SnapshotError;
use multiraft_engine::types::NodeId;

use super::table::{Receiver, SlotKey, SlotLookup, refusal_for};
use crate::error::Error;
use crate::snapshot::wire::{Frame, Offer, Refusal};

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

impl Then {
    /// Returns the next step when a file of `file_bytes` has been received up to `offset`.
    fn at_offset(offset: u64, file_bytes: u64) -> Self {
        if offset == file_bytes {
            Self::Finish
        } else {
            Self::Wait
        }
    }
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

impl Incoming {
    pub(super) fn new(receiver: Arc<Receiver>, ends: Ends, id: u64) -> Self {
        Self {
            receiver,
            ends,
            id,
            state: TransferState::Idle,
        }
    }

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
        match self.receiver.find_or_reserve_slot(key, self.id, offer, now) {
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

    /// Accepts an offer, and asks the sender for the bytes from `offset` on.
    fn resume(&mut self, key: SlotKey, offset: u64, offer: &Offer) -> Answer {
        self.state = TransferState::Receiving(key);
        let then = Then::at_offset(offset, offer.bytes);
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
        let then = Then::at_offset(offset, length);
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
