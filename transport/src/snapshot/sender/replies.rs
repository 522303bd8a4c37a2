//! Handles the frames that the sender of a snapshot gets from the receiver.
//!
//! The sender begins each connection with an *offer*, which describes the snapshot's file. The receiver's frames are:
//!
//! - `Resume` accepts the offer, and gives the offset from which to send chunks of the file.
//! - `Ack` acknowledges the file up to an offset. After the last one, the receiver verifies the file.
//! - `Done` reports that the receiver has the whole, verified file.
//! - `Refuse` declines the snapshot. After `Busy`, the sender may try again. After `Damaged`, its own file is suspect.
//! - `Alive` is a keepalive.

use std::time::Duration;

use multiraft_engine::snapshot::{SnapshotSending, Travelling};

use super::{MAX_RESTARTS, Phase, SendingSnapshot};
use crate::error::Error;
use crate::snapshot::wire::{Frame, Refusal};

impl SendingSnapshot {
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
            // `last_heard_while_verifying` is set once the whole file is acknowledged.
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
}
