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
//! This file has the transfer's state, deadline and events. The submodule `chunks` selects and reads the chunks, and `replies`
//! handles the receiver's frames.
//!
//! [`SendingSnapshot`] performs no I/O except reading the file. The caller owns the sockets, threads and timers, and passes the
//! time as `now`, measured from any fixed origin.
//!
//! Invariants:
//! - Exactly one final event is reported, and no event follows it.
//! - `Started` always precedes `Completed`.
//! - At most one window of chunks is unacknowledged.
//! - An acknowledged byte is not sent again, unless the receiver has lost it.

mod chunks;
mod replies;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use multiraft_engine::raft::message::{Envelope, Message};
use multiraft_engine::snapshot::{SnapshotFile, SnapshotSending, Travelling};

use super::wire::{self, Frame, MAX_CHUNK_BYTES, MAX_OFFER_BYTES, Offer};
use crate::config::SnapshotLimits;
use crate::error::Error;

pub use chunks::{Chunk, ChunkRead};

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
