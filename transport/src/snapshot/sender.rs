//! The sending side of one snapshot transfer to one peer. A transfer resumes across any number of connections.
//!
//! The sender *offers* the snapshot's file on each new connection, and the receiver responds with the offset at which to resume. The
//! sender then sends the file in *chunks*, which the receiver acknowledges. The *window* is the maximum number of unacknowledged
//! chunks. After the last chunk, the receiver verifies the file. It sends keepalives (`Alive`) meanwhile, and `Done` at the end.
//!
//! ```text
//!         send Offer            receive Resume            receive Done
//!  Down ─────────────▶ Offered ────────────────▶ Sending ──────────────▶ Completed
//!   ▲                     │                         │ send Chunk, receive Ack
//!   └─── disconnected ────┴─────────────────────────┘
//! ```
//!
//! The transfer reports [`SnapshotSending`] events: `Started` at its first chunk, and then one of these final events.
//!
//! | Event | Cause |
//! |---|---|
//! | `Completed` | The receiver has the whole file. |
//! | `Aborted` | No new bytes were acknowledged for the *stall timeout*, or the receiver has refused the snapshot. |
//! | `Postponed` | The receiver was still busy at the stall timeout. |
//! | `Suspect` | The sender's file may be corrupt: it cannot be read, or it arrived damaged. |
//!
//! The caller sends a chunk in three steps, so that the read can run on another thread:
//!
//! 1. [`SendingSnapshot::next_chunk`] selects the chunk.
//! 2. [`ChunkRead::run`] reads it from the file.
//! 3. [`SendingSnapshot::leave`] marks it as sent (the chunk *leaves* this node), and returns the frame to write.
//!
//! [`SendingSnapshot`] performs no I/O except reading the file. The caller owns the sockets, threads and timers, and passes the
//! time as `now`, measured from any fixed origin.
//!
//! Invariants:
//! - Exactly one final event is reported, and no event follows it.
//! - `Started` always precedes `Completed`.
//! - At most one window of chunks is unacknowledged.
//! - An acknowledged byte is not sent again, unless the receiver has lost it.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use multiraft_engine::raft::message::{Envelope, Message};
use multiraft_engine::snapshot::{SnapshotFile, SnapshotSending, Travelling};

use super::wire::{self, Frame, MAX_CHUNK_BYTES, MAX_OFFER_BYTES, Offer, Refusal};
use crate::config::SnapshotLimits;
use crate::error::Error;

/// How often a receiver may lose acknowledged bytes, for example by restarting, before the transfer is aborted. After each loss the
/// same bytes are sent and acknowledged again, which counts as progress. The stall timeout alone would never end such a loop.
pub const MAX_RESTARTS: u32 = 3;

/// A snapshot that is being sent.
pub struct SendingSnapshot {
    /// The transfer's identity: its group, receiver and snapshot index.
    travelling: Travelling,
    /// The encoded `Offer` frame, which is sent first on each connection.
    offer: Bytes,
    file: Arc<dyn SnapshotFile>,
    limits: SnapshotLimits,
    phase: Phase,
    /// The number of bytes that the receiver has acknowledged.
    acked: u64,
    /// The end offset of the furthest chunk sent on any connection. A chunk that starts below it counts as resent.
    max_sent_offset: u64,
    /// How often the receiver has lost acknowledged bytes.
    restarts: u32,
    /// The number of chunks that were resent since the last call of [`Self::take_resent_chunks`].
    resent_chunks: u64,
    /// When the last acknowledgement arrived, or when the transfer began.
    last_progress: Duration,
    /// `None` until the receiver has acknowledged the whole file, and verifies it. From then on, the time of its last frame.
    last_heard_while_verifying: Option<Duration>,
    /// Whether the receiver's last response was `Busy`.
    is_receiver_busy: bool,
    /// Whether the event `Started` has been recorded.
    started: bool,
    /// Whether the final event has been recorded.
    ended: bool,
    events: Vec<SnapshotSending>,
}

/// The state of the current connection. The end of the transfer is no phase: `SendingSnapshot::ended` records it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// There is no connection.
    Down,
    /// The offer has been sent, and the receiver has not responded to it yet.
    Offered,
    /// The receiver has accepted the offer. `next` is the offset of the next chunk.
    Sending { next: u64 },
}

/// A pending read of one chunk from the file.
pub struct ChunkRead {
    file: Arc<dyn SnapshotFile>,
    offset: u64,
    bytes: usize,
}

/// A chunk that has been read and is ready to send.
pub struct Chunk {
    offset: u64,
    bytes: usize,
    frame: Bytes,
}

impl ChunkRead {
    /// Reads the chunk. Blocks on disk I/O.
    ///
    /// # Errors
    /// The file could not be read.
    pub fn run(self) -> io::Result<Chunk> {
        let read = |buffer: &mut [u8]| self.file.read_exact_at(buffer, self.offset);
        Ok(Chunk {
            offset: self.offset,
            bytes: self.bytes,
            frame: wire::encode_chunk(self.offset, self.bytes, read)?,
        })
    }
}

impl Chunk {
    /// Returns the number of file bytes in the chunk, which the rate limit counts.
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

impl SendingSnapshot {
    /// Begins to send the file of the snapshot that `envelope` names.
    ///
    /// # Errors
    /// The message is not a [`Message::InstallSnapshot`], or its membership exceeds the size limit of an offer.
    pub fn new(
        envelope: Envelope,
        file: Box<dyn SnapshotFile>,
        limits: &SnapshotLimits,
        now: Duration,
    ) -> Result<Self, Error> {
        let Message::InstallSnapshot { snapshot } = envelope.message else {
            return Err(Error::Malformed("a message that goes without a file"));
        };
        let travelling = Travelling {
            group: envelope.group,
            to: envelope.to,
            index: snapshot.index,
        };
        let offer = wire::encode(&Frame::Offer(Offer {
            group: envelope.group,
            term: envelope.term,
            snapshot,
            bytes: file.bytes(),
            checksum: file.checksum(),
        }));
        if offer.len() > wire::HEADER_BYTES + MAX_OFFER_BYTES {
            return Err(Error::Malformed("a membership beyond the limits"));
        }
        Ok(Self {
            travelling,
            offer,
            file: file.into(),
            limits: SnapshotLimits {
                chunk_bytes: limits.chunk_bytes.clamp(1, MAX_CHUNK_BYTES),
                window_chunks: limits.window_chunks.max(1),
                ..*limits
            },
            phase: Phase::Down,
            acked: 0,
            max_sent_offset: 0,
            restarts: 0,
            resent_chunks: 0,
            last_progress: now,
            last_heard_while_verifying: None,
            is_receiver_busy: false,
            started: false,
            ended: false,
            events: Vec::new(),
        })
    }

    /// Returns the transfer's identity: its group, receiver and snapshot index.
    pub fn travelling(&self) -> Travelling {
        self.travelling
    }

    /// Starts a new connection, and returns the offer to write first. Frames in flight on an older connection count as lost.
    pub fn connect(&mut self) -> Bytes {
        self.phase = Phase::Offered;
        self.offer.clone()
    }

    /// Records that the connection broke. Its frames in flight count as lost.
    pub fn disconnected(&mut self) {
        self.phase = Phase::Down;
    }

    /// Returns the read for the next chunk, if the window allows one. Repeated calls return the same chunk until
    /// [`SendingSnapshot::leave`] marks it as sent.
    pub fn next_chunk(&self) -> Option<ChunkRead> {
        let Phase::Sending { next } = self.phase else {
            return None;
        };
        let unsent = self.file.bytes() - next;
        let chunk_bytes = self.limits.chunk_bytes as u64;
        let in_flight = next - self.acked;
        let window_room = chunk_bytes * self.limits.window_chunks as u64 - in_flight;
        let bytes = unsent.min(chunk_bytes);
        if self.ended || bytes == 0 || bytes > window_room {
            return None;
        }
        Some(ChunkRead {
            file: Arc::clone(&self.file),
            offset: next,
            bytes: usize::try_from(bytes).expect("at most chunk_bytes"),
        })
    }

    /// Marks `chunk` as sent, and returns the frame that the caller must write.
    ///
    /// Returns `None` if the chunk was read for a connection that has broken since, or if the transfer has ended.
    pub fn leave(&mut self, chunk: Chunk) -> Option<Bytes> {
        let Phase::Sending { next } = &mut self.phase else {
            return None;
        };
        if self.ended || *next != chunk.offset {
            return None;
        }
        *next += chunk.bytes as u64;
        self.resent_chunks += u64::from(chunk.offset < self.max_sent_offset);
        self.max_sent_offset = self.max_sent_offset.max(*next);
        self.record_started();
        Some(chunk.frame)
    }

    /// Reads the next chunk, marks it as sent and returns its frame. This combines [`SendingSnapshot::next_chunk`], the read and
    /// [`SendingSnapshot::leave`] for callers that may block.
    pub fn next_frame(&mut self) -> Option<Bytes> {
        match self.next_chunk()?.run() {
            Ok(chunk) => self.leave(chunk),
            Err(error) => {
                self.on_unreadable(&error);
                None
            }
        }
    }

    /// Ends the transfer as `Suspect`, because the file could not be read. A retry would fail in the same way.
    pub fn on_unreadable(&mut self, error: &io::Error) {
        let Travelling { group, to, index } = self.travelling;
        tracing::warn!(%group, %to, %index, %error, "cannot read a snapshot to send it");
        self.end(SnapshotSending::Suspect);
    }

    /// Handles a frame from the receiver.
    ///
    /// # Errors
    /// The frame violates the protocol, or the receiver is busy. The caller must drop the connection, and may resume on a new one.
    pub fn on_frame(&mut self, frame: Frame, now: Duration) -> Result<(), Error> {
        if self.ended {
            return Ok(());
        }
        if let Some(heard) = &mut self.last_heard_while_verifying {
            *heard = now;
        }
        if frame != Frame::Alive {
            self.is_receiver_busy = frame == Frame::Refuse(Refusal::Busy);
        }
        let result = self.dispatch_frame(frame, now);
        if result.is_err() {
            self.phase = Phase::Down;
        }
        result
    }

    /// Handles a frame while the transfer has not ended.
    fn dispatch_frame(&mut self, frame: Frame, now: Duration) -> Result<(), Error> {
        match (frame, self.phase) {
            (Frame::Alive, _) => Ok(()),
            (Frame::Resume { offset }, Phase::Offered) => self.on_resume(offset, now),
            (Frame::Ack { offset }, Phase::Sending { next }) => {
                if offset <= self.acked || offset > next {
                    return Err(Error::Malformed(
                        "an acknowledgement of what is not under way",
                    ));
                }
                self.on_acked(offset, now);
                Ok(())
            }
            // The receiver already has the file.
            (Frame::Done, Phase::Offered) => {
                self.complete();
                Ok(())
            }
            (Frame::Done, Phase::Sending { .. }) if self.last_heard_while_verifying.is_some() => {
                self.complete();
                Ok(())
            }
            (Frame::Refuse(Refusal::Busy), Phase::Offered | Phase::Sending { .. }) => {
                Err(Error::Busy)
            }
            (Frame::Refuse(refusal), Phase::Offered | Phase::Sending { .. }) => {
                let Travelling { group, to, index } = self.travelling;
                tracing::warn!(%group, %to, %index, %refusal, "a snapshot was refused");
                self.end(if refusal == Refusal::Damaged {
                    SnapshotSending::Suspect
                } else {
                    SnapshotSending::Aborted
                });
                Ok(())
            }
            (Frame::Refuse(_), Phase::Down)
            | (
                Frame::Offer(_)
                | Frame::Chunk { .. }
                | Frame::Resume { .. }
                | Frame::Ack { .. }
                | Frame::Done,
                _,
            ) => Err(Error::Malformed("a frame that does not belong here")),
        }
    }

    /// Handles the receiver's response to the offer: it has the file up to `offset`.
    fn on_resume(&mut self, offset: u64, now: Duration) -> Result<(), Error> {
        if offset > self.file.bytes() {
            return Err(Error::Malformed("more than the whole file"));
        }
        self.phase = Phase::Sending { next: offset };
        if offset < self.acked {
            // The receiver has lost bytes that it had acknowledged.
            self.restarts += 1;
            self.acked = offset;
            self.last_heard_while_verifying = None;
            if self.restarts > MAX_RESTARTS {
                self.abort();
            }
        } else if offset > self.acked || offset == self.file.bytes() {
            self.on_acked(offset, now);
        }
        Ok(())
    }

    /// Records that the receiver has the file up to `offset`. At the end of the file, the receiver's verification begins.
    fn on_acked(&mut self, offset: u64, now: Duration) {
        if offset > self.acked {
            self.last_progress = now;
        }
        self.acked = offset;
        if offset == self.file.bytes() && self.last_heard_while_verifying.is_none() {
            self.last_heard_while_verifying = Some(now);
        }
    }

    /// Returns the time at which the transfer ends unless more bytes are acknowledged.
    ///
    /// A receiver that verifies the file has nothing left to acknowledge. Two other limits then apply: it must finish within
    /// `finish_timeout`, which is longer than the stall timeout, and it must send a keepalive within each stall timeout.
    pub fn deadline(&self) -> Duration {
        match self.last_heard_while_verifying {
            None => self.last_progress + self.limits.stall_timeout,
            Some(heard) => {
                let finish = self.last_progress + self.limits.finish_timeout;
                finish.min(heard + self.limits.stall_timeout)
            }
        }
    }

    /// Ends the transfer if its deadline has passed.
    pub fn tick(&mut self, now: Duration) {
        if now >= self.deadline() {
            self.end(if self.is_receiver_busy {
                SnapshotSending::Postponed
            } else {
                SnapshotSending::Aborted
            });
        }
    }

    /// Aborts the transfer, unless it has already ended.
    pub fn abort(&mut self) {
        self.end(SnapshotSending::Aborted);
    }

    /// Whether the transfer has ended, so that its final event has been recorded.
    pub fn has_ended(&self) -> bool {
        self.ended
    }

    /// Returns the number of bytes that the receiver has acknowledged.
    pub fn acked(&self) -> u64 {
        self.acked
    }

    /// Returns the file's size in bytes.
    pub fn bytes(&self) -> u64 {
        self.file.bytes()
    }

    /// Takes the events since the last call. The caller reports them to the engine.
    pub fn take_events(&mut self) -> Vec<SnapshotSending> {
        std::mem::take(&mut self.events)
    }

    /// Takes the number of chunks that were resent since the last call, because a connection or the receiver lost them.
    pub fn take_resent_chunks(&mut self) -> u64 {
        std::mem::take(&mut self.resent_chunks)
    }

    fn complete(&mut self) {
        self.record_started(); // no chunk has recorded it if the receiver already had the file
        self.end(SnapshotSending::Completed);
    }

    /// Records the event `Started`, at most once.
    fn record_started(&mut self) {
        if !self.started && !self.ended {
            self.started = true;
            self.events.push(SnapshotSending::Started);
        }
    }

    /// Records the final event, unless the transfer has already ended.
    fn end(&mut self, final_event: SnapshotSending) {
        if !self.ended {
            self.ended = true;
            self.events.push(final_event);
        }
    }
}
