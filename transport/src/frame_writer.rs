//! The writing half of a connection for messages.
//!
//! A sender writes a small frame itself if the socket takes it at once. The connection's task writes all else: large
//! frames, the rest of a partial write, deferred messages and pings.

use std::collections::VecDeque;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use multiraft_engine::raft::message::Message;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::Histogram;

use crate::codec::Item;
use crate::error::Error;
use crate::frame::FrameBuilder;
use crate::stream::Writer;

/// A smaller block is copied into its frame, which costs less than a piece of its own in the system call.
const COPY_BELOW_BYTES: usize = 1 << 10;

/// See the module's documentation. Its holder takes the messages from the queue, so frames keep their order.
pub(crate) struct FrameWriter {
    writer: Writer,
    /// The messages for [`Self::put`].
    pub items: Vec<Item>,
    builder: FrameBuilder,
    unwritten: VecDeque<Bytes>,
    /// The error of a sender's write, for the connection's task.
    failure: Option<Error>,
    frames_sent: Counter,
    bytes_sent: Counter,
    /// The heartbeats in the frame that is being built.
    heartbeats: u32,
    heartbeats_per_frame: Histogram,
}

impl FrameWriter {
    pub fn new(
        writer: Writer,
        frames_sent: Counter,
        bytes_sent: Counter,
        heartbeats_per_frame: Histogram,
    ) -> Self {
        Self {
            writer,
            items: Vec::new(),
            builder: FrameBuilder::default(),
            unwritten: VecDeque::new(),
            failure: None,
            frames_sent,
            bytes_sent,
            heartbeats: 0,
            heartbeats_per_frame,
        }
    }

    /// Whether all earlier frames have left.
    pub fn is_flushed(&self) -> bool {
        self.unwritten.is_empty() && self.failure.is_none()
    }

    /// Encodes messages for the next flush, almost always as one frame. No messages make a ping. A message that no frame
    /// can carry is left out and reported.
    pub fn put(&mut self, on_oversized: impl Fn(&Item)) {
        let mut items = std::mem::take(&mut self.items);
        if items.is_empty() {
            self.builder = FrameBuilder::default(); // an idle connection keeps no buffers
            return self.put_frame();
        }
        for item in items.drain(..) {
            if self.push(&item) {
                continue;
            }
            if !self.builder.is_empty() {
                self.put_frame();
            }
            if !self.push(&item) {
                on_oversized(&item);
            }
        }
        if !self.builder.is_empty() {
            self.put_frame();
        }
        self.items = items;
    }

    /// False: the frame has no room for it.
    fn push(&mut self, item: &Item) -> bool {
        let fits = self.builder.push(item).is_ok();
        self.heartbeats += u32::from(fits && matches!(item.message, Message::Heartbeat { .. }));
        fits
    }

    fn put_frame(&mut self) {
        if self.heartbeats > 0 {
            let heartbeats = std::mem::take(&mut self.heartbeats);
            self.heartbeats_per_frame.observe(heartbeats.into());
        }
        self.frames_sent.inc();
        self.builder.drain(COPY_BELOW_BYTES, |piece| {
            self.bytes_sent.inc_by(piece.len() as u64);
            self.unwritten.push_back(piece);
        });
    }

    /// Writes all frames. A dropped future loses nothing.
    pub async fn flush(&mut self) -> Result<(), Error> {
        match self.failure.take() {
            Some(error) => Err(error),
            None => self.writer.drain(&mut self.unwritten).await,
        }
    }

    /// Writes what the socket takes at once. False: the connection's task has to flush.
    pub fn flush_now(&mut self) -> bool {
        let flushed = pin!(self.flush()).poll(&mut Context::from_waker(Waker::noop()));
        let Poll::Ready(result) = flushed else {
            return false;
        };
        self.failure = result.err();
        self.failure.is_none()
    }
}
