//! The path of outgoing messages through a [`Link`], which holds the connection to one peer and its send queue.
//!
//! 1. A **sending thread**, which is any thread with messages for the peer, queues them (`push`).
//! 2. The **connection's task** takes them from the queue (`take_items`), and writes them to the socket as a frame.
//!
//! `push_deferring` adds two optimizations for a light load:
//!
//! - A message that is not urgent may be **deferred** for a few milliseconds, so that it shares a frame with others
//!   ([`crate::deferral`]). A message is **due** if it is urgent, or if its delay has ended.
//! - The sending thread may write a small frame itself, instead of waking the connection's task. This is a **direct write**.

use std::sync::Arc;

use multiraft_engine::prefetch;
use multiraft_engine::raft::message::Envelope;
use multiraft_engine::traits::Unsent;
use tokio::sync::{Mutex as AsyncMutex, Notify, OwnedMutexGuard};
use tokio::time::Instant;

use super::{Connection, Link};
use crate::codec::{Item, weight};
use crate::config::Config;
use crate::error::Error;
use crate::frame_writer::FrameWriter;

/// A sending thread writes to the socket itself only if the queue holds at most this many bytes.
const MAX_DIRECT_BYTES: usize = 64 << 10;

/// The result of `Link::take_items`.
pub(crate) enum TakenItems {
    /// The caller's buffer now holds the messages for one frame.
    Messages,
    /// No message is due. `wake_task` is notified when the connection's task has work again.
    Nothing { wake_task: Arc<Notify> },
}

impl Connection {
    fn update_queue_gauge(&self) {
        self.queue_gauge
            .set(self.queue.bytes().try_into().unwrap_or(i64::MAX));
    }

    /// Queues a message, and defers it if `may_defer` selects it. Returns false if the queue is full.
    fn try_enqueue(
        &mut self,
        envelope: Envelope,
        may_defer: Option<&dyn Fn(&Envelope) -> bool>,
        config: &Config,
    ) -> bool {
        let pushed = if may_defer.is_some_and(|may_defer| may_defer(&envelope)) {
            self.deferral
                .push_deferred(envelope.into(), &mut self.queue, config, Instant::now())
        } else {
            self.deferral
                .push_urgent(envelope.into(), &mut self.queue, config)
        };
        pushed.is_ok()
    }

    /// Moves about one frame of due messages from the queue to `items`. An `Item` is a queued message with its group.
    fn take_due(&mut self, items: &mut Vec<Item>, config: &Config) {
        self.deferral
            .take(&mut self.queue, items, config.frame_bytes);
    }

    /// Locks the frame writer if the sending thread should write the next frame itself: a small frame is due, no other
    /// thread holds the writer, and all earlier frames are written.
    fn try_lock_writer(&self) -> Option<OwnedMutexGuard<FrameWriter>> {
        if !self.deferral.is_due() || self.queue.bytes() > MAX_DIRECT_BYTES {
            return None;
        }
        let frame_writer = self.frame_writer.upgrade()?.try_lock_owned().ok()?;
        frame_writer.is_flushed().then_some(frame_writer)
    }
}

impl Link {
    /// Queues messages for the peer. Returns the dropped messages that a leader must send again: appends, and requests to quiesce
    /// (to pause the timers of an idle group).
    ///
    /// A message is dropped in two cases:
    ///
    /// - The queue is full for messages of its priority.
    /// - No connection is up. Raft resends lost messages, and a message that waited through a long outage would be stale.
    pub fn push(&self, mut envelopes: Vec<Envelope>) -> Vec<Unsent> {
        self.push_deferring(envelopes.drain(..), None)
    }

    /// Like [`Self::push`], but defers the messages for which `may_defer` returns true, and makes a direct write if possible.
    /// If `may_defer` is `None`, it does neither.
    pub(crate) fn push_deferring(
        &self,
        mut envelopes: std::vec::Drain<'_, Envelope>,
        may_defer: Option<&dyn Fn(&Envelope) -> bool>,
    ) -> Vec<Unsent> {
        let config = &self.common.config;
        let allows_direct_write = may_defer.is_some();
        let mut direct_write = None;
        let mut dropped = envelopes.len() as u64; // decremented for each message that is queued
        let mut to_resend = Vec::new();
        let mut state = self.state.lock();
        let is_up = state.connection.is_some();
        self.traffic
            .count(self.node, envelopes.as_slice(), |counters, bytes| {
                if is_up {
                    counters.sent_bytes += bytes;
                } else {
                    counters.unsent += 1;
                }
            });
        if let Some(connection) = &mut state.connection {
            let had_deadline = connection.deferral.deadline().is_some();
            while let Some(envelope) = envelopes.next() {
                // Load the following messages into the CPU cache.
                prefetch::messages(|distance| Some(&envelopes.as_slice().get(distance)?.message));
                let resend_if_dropped = Unsent::of(&envelope); // `None` if no resend is needed
                if connection.try_enqueue(envelope, may_defer, config) {
                    dropped -= 1;
                } else {
                    to_resend.extend(resend_if_dropped);
                }
            }
            // For a direct write, the messages are taken under the link's lock. They are written below, after its release.
            if allows_direct_write && let Some(mut frame_writer) = connection.try_lock_writer() {
                connection.take_due(&mut frame_writer.items, config);
                direct_write = Some((frame_writer, Arc::clone(&connection.wake_task)));
            }
            // The connection's task must send the messages that are still due, or set a timer for newly deferred ones.
            let needs_timer = !had_deadline && connection.deferral.deadline().is_some();
            if connection.deferral.is_due() || needs_timer {
                connection.wake_task.notify_one();
            }
            connection.update_queue_gauge();
        } else {
            // All messages are dropped, and were counted as `unsent` above. `on_unsent` keeps a separate count of the heartbeats.
            self.traffic.on_unsent(envelopes.as_slice());
            to_resend.extend(envelopes.as_slice().iter().filter_map(Unsent::of));
        }
        drop(state);
        if let Some((mut frame_writer, wake_task)) = direct_write {
            frame_writer.encode_items(|item| self.on_oversized(item));
            // The connection's task writes whatever the socket does not accept at once.
            if !frame_writer.flush_now() || frame_writer.has_long_frame() {
                wake_task.notify_one();
            }
        }
        if dropped > 0 {
            let counter = &self.common.metrics.dropped;
            counter.get_or_create(&self.label).inc_by(dropped);
        }
        to_resend
    }

    /// Takes about one frame of queued messages, and puts them into the caller's empty buffer `items`. `generation` is the serial number
    /// of the caller's connection.
    ///
    /// # Errors
    /// That connection has been replaced or closed, and the caller must end it.
    pub(crate) fn take_items(
        &self,
        generation: u64,
        items: &mut Vec<Item>,
    ) -> Result<TakenItems, Error> {
        let mut state = self.state.lock();
        let connection = state.connection_of(generation);
        let connection = connection.ok_or(Error::Replaced(self.node))?;
        connection
            .deferral
            .on_timer(&mut connection.queue, Instant::now());
        connection.take_due(items, &self.common.config);
        if items.is_empty() {
            let wake_task = Arc::clone(&connection.wake_task);
            return Ok(TakenItems::Nothing { wake_task });
        }
        connection.update_queue_gauge();
        Ok(TakenItems::Messages)
    }

    /// Puts only control messages into the caller's empty buffer `items`. They overtake the rest of a long frame.
    pub(crate) fn take_control_messages(
        &self,
        generation: u64,
        items: &mut Vec<Item>,
    ) -> Result<(), Error> {
        let mut state = self.state.lock();
        let connection = state.connection_of(generation);
        let connection = connection.ok_or(Error::Replaced(self.node))?;
        (connection.queue).take_control_messages(items, self.common.config.frame_bytes);
        Ok(())
    }

    /// Lets sending threads write directly to the connection of this generation.
    pub(crate) fn set_frame_writer(
        &self,
        generation: u64,
        frame_writer: &Arc<AsyncMutex<FrameWriter>>,
    ) {
        if let Some(connection) = self.state.lock().connection_of(generation) {
            connection.frame_writer = Arc::downgrade(frame_writer);
        }
    }

    /// Returns the next time at which deferred messages may be due.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.state.lock().connection.as_ref()?.deferral.deadline()
    }

    /// Frees the queue's spare memory. The connection's task calls this when it has sent nothing for a whole ping period.
    pub fn on_idle(&self) {
        if let Some(connection) = &mut self.state.lock().connection {
            connection.queue.shrink_to_fit();
        }
    }

    /// Counts and logs a message that is dropped because it is too large for any frame. Sending it would make the receiver close
    /// the connection, which all groups share. The same message would then be sent again, and close the next connection too.
    pub fn on_oversized(&self, item: &Item) {
        let oversized = &self.common.metrics.oversized;
        oversized.get_or_create(&self.label).inc();
        let (node, group, bytes) = (self.node, item.group, weight(&item.message));
        tracing::error!(%node, %group, bytes, "a message is too large for any frame: dropped");
    }
}
