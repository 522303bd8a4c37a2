//! The write half of the connection that carries Raft messages to a peer. It packs messages into frames, and writes the frames.
//!
//! A thread that sends a message writes a small frame itself, if the socket accepts it without blocking. The connection's async
//! task writes everything else: large frames, the remainder of a partial write, delayed messages and pings. A *ping* is an
//! empty frame, which shows the peer that an idle connection is alive.

use std::collections::VecDeque;
use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::vec::Drain;

use bytes::Bytes;
use multiraft_engine::block::lists;
use multiraft_engine::raft::message::Message;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::Histogram;

use crate::codec::{Item, weight};
use crate::error::Error;
use crate::fragments::{Fragmenter, LONG_FRAME_BYTES};
use crate::frame::FrameBuilder;
use crate::queue::Lane;
use crate::stream::Writer;

/// A block of log entries below this size is copied into its frame. That costs less than a separate buffer in the vectored write.
const COPY_BELOW_BYTES: usize = 1 << 10;

/// Whether a frame is sent whole or in fragments.
#[derive(Clone, Copy)]
enum Fragmentation {
    Whole,
    Fragments,
}

/// Encodes and writes frames. A thread must lock the writer before it takes messages from the send queue, so they keep their order.
pub(crate) struct FrameWriter {
    writer: Writer,
    /// The messages to encode next. The caller fills this buffer, and then calls [`Self::encode_items`] to encode them.
    pub items: Vec<Item>,
    builder: FrameBuilder,
    /// The encoded bytes that the socket has not accepted yet.
    unwritten: VecDeque<Bytes>,
    /// The rest of a long frame.
    fragmenter: Fragmenter,
    /// The error from a sending thread's write, which the connection's task will report.
    failure: Option<Error>,
    frames_sent: Counter,
    bytes_sent: Counter,
    /// The number of Raft heartbeats in the frame that is being built.
    heartbeats_in_frame: u32,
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
            fragmenter: Fragmenter::default(),
            failure: None,
            frames_sent,
            bytes_sent,
            heartbeats_in_frame: 0,
            heartbeats_per_frame,
        }
    }

    /// Whether all earlier frames have been written without an error.
    pub fn is_flushed(&self) -> bool {
        self.unwritten.is_empty() && self.failure.is_none() && !self.has_long_frame()
    }

    /// Whether a long frame has further fragments. Only control messages may be encoded meanwhile.
    pub fn has_long_frame(&self) -> bool {
        !self.fragmenter.is_empty()
    }

    /// Queues the next fragment of the long frame behind the encoded frames, and writes as much as the socket accepts at once.
    pub fn send_fragment(&mut self) {
        self.fragmenter.take_fragment(&mut self.unwritten);
        if !self.flush_now() {
            self.fragmenter.on_blocked();
        }
    }

    /// Queues an encoded note behind the encoded frames.
    pub fn push_note(&mut self, note: Bytes) {
        self.bytes_sent.inc_by(note.len() as u64);
        self.unwritten.push_back(note);
    }

    /// Encodes the messages in `self.items`, almost always as one frame. It writes nothing: the next flush does that.
    ///
    /// If there are no messages, it encodes a ping, which is an empty frame. A message that is too large for any frame is skipped
    /// and passed to `on_oversized`.
    pub fn encode_items(&mut self, on_oversized: impl Fn(&Item)) {
        let mut items = std::mem::take(&mut self.items);
        if items.is_empty() {
            self.builder = FrameBuilder::default(); // an idle connection keeps no buffers
            lists::release_if_idle();
            return self.finish_frame(Fragmentation::Whole);
        }
        if let Some(first_data) = Self::start_of_long_data(&items) {
            self.encode(
                items.drain(..first_data),
                Fragmentation::Whole,
                &on_oversized,
            );
            self.encode(items.drain(..), Fragmentation::Fragments, &on_oversized);
        } else {
            self.encode(items.drain(..), Fragmentation::Whole, &on_oversized);
        }
        self.items = items; // keeps the buffer's capacity
    }

    /// Returns the position of the first data message, if the data messages are large enough to need fragments. In `items`, all control
    /// messages (such as heartbeats) precede the data messages (such as appends).
    fn start_of_long_data(items: &[Item]) -> Option<usize> {
        let first_data = items.partition_point(|item| Lane::of(&item.message) == Lane::Control);
        let mut bytes = 0;
        let is_long = items[first_data..].iter().any(|item| {
            bytes += weight(&item.message);
            bytes > LONG_FRAME_BYTES
        });
        is_long.then_some(first_data)
    }

    fn encode(
        &mut self,
        items: Drain<Item>,
        fragmentation: Fragmentation,
        on_oversized: &impl Fn(&Item),
    ) {
        for item in items {
            if !self.try_add(&item) {
                // The message does not fit into the current frame, so it is tried again in an empty one.
                if !self.builder.is_empty() {
                    self.finish_frame(fragmentation);
                }
                if !self.try_add(&item) {
                    on_oversized(&item);
                }
            }
            if let Message::AppendEntries { blocks, .. } = item.message {
                lists::recycle(blocks);
            }
        }
        if !self.builder.is_empty() {
            self.finish_frame(fragmentation);
        }
    }

    /// Adds a message to the current frame, and returns false if it does not fit.
    fn try_add(&mut self, item: &Item) -> bool {
        let fits = self.builder.push(item).is_ok();
        let is_heartbeat = matches!(item.message, Message::Heartbeat { .. });
        self.heartbeats_in_frame += u32::from(fits && is_heartbeat);
        fits
    }

    /// Completes the current frame, and queues its bytes for the next flush. An empty frame is a ping.
    fn finish_frame(&mut self, fragmentation: Fragmentation) {
        if self.heartbeats_in_frame > 0 {
            let heartbeats = std::mem::take(&mut self.heartbeats_in_frame);
            self.heartbeats_per_frame.observe(heartbeats.into());
        }
        self.frames_sent.inc();
        self.builder.drain(COPY_BELOW_BYTES, |piece| {
            self.bytes_sent.inc_by(piece.len() as u64);
            match fragmentation {
                Fragmentation::Fragments => self.fragmenter.push(piece),
                Fragmentation::Whole => self.unwritten.push_back(piece),
            }
        });
    }

    /// Writes all encoded frames, except the rest of a long one. This is cancel-safe: dropping the future loses no bytes.
    pub async fn flush(&mut self) -> Result<(), Error> {
        match self.failure.take() {
            Some(error) => Err(error),
            None => self.writer.drain(&mut self.unwritten).await,
        }
    }

    /// Writes as much as the socket accepts without blocking. Returns false if bytes remain or the write has failed. The caller
    /// must then wake the connection's task, whose next flush writes the remainder or returns the error.
    pub fn flush_now(&mut self) -> bool {
        // The flush is polled once and then dropped. Its unwritten bytes stay in `self.unwritten`.
        let polled = pin!(self.flush()).poll(&mut Context::from_waker(Waker::noop()));
        let Poll::Ready(result) = polled else {
            return false;
        };
        self.failure = result.err();
        self.failure.is_none()
    }
}
