//! Sockets, threads and timers around [`crate::snapshot`].
//!
//! ```text
//! send_snapshot ─▶ Sends: bounded queues, peers take turns ─▶ a few transfers at once
//!                    each: dial, hello, Offer …  read on a blocking thread ─▶ rate limit ─▶ socket
//! accepted, hello of this kind ─▶ receive: socket ─▶ append on a blocking thread ─▶ Ack ─▶ socket
//!                    all bytes here: finish on a blocking thread ─▶ observer, Done
//! ```
//! One connection for each transfer under way, dialled by its sender, closed when it has ended. The
//! receiver says something every ping period, also while its disk works; a sender that hears nothing
//! for the silence time-out dials again. Nothing of this shares a socket or a queue with messages.
//!
//! Invariants: each send is told one end, also if it is refused at once or the transport ends; no
//! file is touched on a thread of the runtime.

mod receive;
mod send;
mod sends;
mod wait_queue;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use multiraft_engine::raft::message::Envelope;
use multiraft_engine::snapshot::{SnapshotStore, Travelling};
use multiraft_engine::types::NodeId;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::Instant;

use crate::connection::fill;
use crate::error::Error;
use crate::link::{Common, Link};
use crate::metrics::label;
use crate::slots::Slots;
use crate::snapshot::wire::{self, Frame, Taken};
use crate::snapshot::{Ends, Receiver};
use crate::stream::{Reader, Stream};
use sends::Sends;

/// Connections of senders that may be open for each place of a partial file: who finds no place
/// learns that on a connection too.
const CONNECTIONS_PER_PARTIAL: usize = 4;

/// Both directions of a node's snapshots.
pub struct Snapshots {
    shared: Arc<Shared>,
    sends: Arc<Sends>,
    receiver: Arc<Receiver>,
    served: Slots,
    /// Connections that are told to come again. Any further one is closed at once.
    postponed: Slots,
}

/// What all transfers of a node use.
struct Shared {
    common: Arc<Common>,
    store: Arc<dyn SnapshotStore>,
    began: Instant,
    /// Of each transfer under way: the bytes that its receiver has, and all.
    progress: Mutex<BTreeMap<Travelling, (u64, u64)>>,
}

impl Shared {
    /// The time that the protocol is told.
    fn now(&self) -> Duration {
        self.began.elapsed()
    }
}

impl Snapshots {
    /// Idle until [`Snapshots::work`] is polled.
    pub fn new(common: Arc<Common>, store: Arc<dyn SnapshotStore>, runtime: Handle) -> Self {
        let limits = &common.config.snapshots;
        let receiver = Receiver::new(Arc::clone(&store), limits);
        let max_partials = limits.parallel_receives;
        let slots = || {
            Slots::new(
                CONNECTIONS_PER_PARTIAL * max_partials,
                (max_partials / 2).max(2),
            )
        };
        let shared = Arc::new(Shared {
            common,
            store,
            began: Instant::now(),
            progress: Mutex::default(),
        });
        Self {
            sends: Sends::new(Arc::clone(&shared), runtime),
            shared,
            receiver,
            served: slots(),
            postponed: slots(),
        }
    }

    /// Queues a snapshot for a peer; without an address for it, it is aborted.
    pub fn send(&self, envelope: Envelope, link: Option<Arc<Link>>) {
        self.sends.send(envelope, link);
    }

    /// See [`crate::TcpTransport::transfers`].
    pub fn transfers(&self) -> BTreeMap<Travelling, (u64, u64)> {
        self.shared.progress.lock().clone()
    }

    /// Sends what is queued, and deletes partial files that nobody goes on with; ends when dropped.
    pub async fn work(&self) {
        tokio::join!(self.sends.work(), self.expire_forever());
    }

    async fn expire_forever(&self) {
        let period = self.shared.common.config.snapshots.partial_retention / 30;
        let mut timer = tokio::time::interval(period.max(Duration::from_millis(1)));
        loop {
            timer.tick().await;
            let (receiver, now) = (Arc::clone(&self.receiver), self.shared.now());
            let expired = tokio::task::spawn_blocking(move || receiver.expire(now)).await;
            if let Ok(count @ 1..) = expired {
                tracing::info!(count, "deleted snapshots that did not arrive");
            }
        }
    }

    /// Serves a sender's connection to its end.
    pub async fn receive(&self, stream: Stream, (node, incarnation): (NodeId, u64)) {
        let ends = Ends {
            from: node,
            incarnation,
            to: self.shared.common.config.node,
        };
        let error = if let Some(_slot) = self.served.take(node) {
            receive::serve(&self.shared, &self.receiver, stream, ends).await
        } else if let Some(_slot) = self.postponed.take(node) {
            receive::refuse(&self.shared, stream).await
        } else {
            Error::Busy
        };
        tracing::debug!(%node, %error, "a connection for snapshots ended");
        if !matches!(error, Error::Closed | Error::Busy) {
            let failures = &self.shared.common.metrics.failures;
            failures.get_or_create(&label(node)).inc();
        }
    }

    /// Aborts all sends, and deletes all partial files. Blocks for the latter.
    pub fn shut_down(&self) {
        self.sends.shut_down();
        self.receiver.close();
    }
}

/// The next frame, if it is here as a whole in time.
async fn next_frame(
    shared: &Shared,
    reader: &mut Reader,
    buffer: &mut BytesMut,
    within: Duration,
) -> Result<Frame, Error> {
    let reading = async {
        loop {
            match wire::take(buffer)? {
                Taken::Frame(frame) => return Ok(frame),
                Taken::Needs(bytes) => {
                    fill(reader, buffer, bytes, within, &shared.common.receiving).await?;
                }
            }
        }
    };
    let result = tokio::time::timeout(within, reading).await;
    result.unwrap_or(Err(Error::Silent))
}
