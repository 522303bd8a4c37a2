//! Transfers snapshot files between nodes. [`crate::snapshot`] has the protocol's logic, and this module runs it with real
//! sockets, threads and timers.
//!
//! ```text
//! sender    wait in the peer's bounded queue; the queues are served round robin, a few transfers at a time
//!           dial ─▶ handshake ─▶ send Offer
//!           each chunk: read from the file ─▶ rate limit ─▶ socket
//! receiver  each chunk: socket ─▶ append to the file ─▶ send Ack
//!           after the last chunk: verify and sync the file ─▶ notify the engine, and send Done
//! ```
//! Each active transfer has its own connection, which the sender dials and closes. The receiver sends periodic keepalives, even
//! while its disk is busy. A sender that receives nothing for too long reconnects. Snapshots share no socket and no queue with
//! Raft messages.
//!
//! The receiver stores an incomplete snapshot in a *partial file*, so that a transfer can resume after a reconnect.
//!
//! Invariants:
//! - Each outgoing transfer reports exactly one outcome to the engine, even if it is refused at once or the transport shuts down.
//! - Transfers read and write files on blocking threads, never on the async runtime's workers.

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

use crate::error::Error;
use crate::frame_reader::fill;
use crate::link::{Common, Link};
use crate::metrics::label;
use crate::slots::Slots;
use crate::snapshot::wire::{self, Frame, Taken};
use crate::snapshot::{Ends, Receiver};
use crate::stream::{Reader, Stream};
use sends::Sends;

/// The limit on incoming connections, as a multiple of the limit on partial files. The factor is above 1 because a sender that finds
/// no room for its file also needs a connection, to learn that the receiver is busy.
const CONNECTIONS_PER_PARTIAL: usize = 4;

/// The outgoing and incoming snapshot transfers of a node.
pub struct Snapshots {
    shared: Arc<Shared>,
    sends: Arc<Sends>,
    receiver: Arc<Receiver>,
    /// Limits the incoming connections whose offers are passed to `receiver`. Each of them holds one slot.
    serving_slots: Slots,
    /// Limits the connections beyond `serving_slots`, which only get a `Busy` response. Any further one is closed at once.
    refusing_slots: Slots,
}

/// The state that all transfers of a node share.
struct Shared {
    common: Arc<Common>,
    store: Arc<dyn SnapshotStore>,
    /// The origin of [`Self::now`].
    time_origin: Instant,
    /// The acknowledged bytes and the total bytes of each active outgoing transfer. The key names its group, receiver and index.
    progress: Mutex<BTreeMap<Travelling, (u64, u64)>>,
}

impl Shared {
    /// Returns the current time for the protocol's logic, which reads no clock itself.
    fn now(&self) -> Duration {
        self.time_origin.elapsed()
    }
}

impl Snapshots {
    /// Creates the snapshot service. It sends nothing until the future of [`Snapshots::work`] runs.
    pub fn new(common: Arc<Common>, store: Arc<dyn SnapshotStore>, runtime: Handle) -> Self {
        let limits = &common.config.snapshots;
        let receiver = Receiver::new(Arc::clone(&store), limits);
        let max_partials = limits.parallel_receives;
        let total_connections = CONNECTIONS_PER_PARTIAL * max_partials;
        let connections_per_peer = (max_partials / 2).max(2);
        let shared = Arc::new(Shared {
            common,
            store,
            time_origin: Instant::now(),
            progress: Mutex::default(),
        });
        Self {
            sends: Sends::new(Arc::clone(&shared), runtime),
            shared,
            receiver,
            serving_slots: Slots::new(total_connections, connections_per_peer),
            refusing_slots: Slots::new(total_connections, connections_per_peer),
        }
    }

    /// Queues a snapshot for a peer. `link` is that peer's link for Raft messages, which has its addresses.
    /// The send is aborted if the peer has no known address.
    pub fn send(&self, envelope: Envelope, link: Option<Arc<Link>>) {
        self.sends.send(envelope, link);
    }

    /// Returns the acknowledged bytes and the total bytes of each active outgoing transfer.
    pub fn transfers(&self) -> BTreeMap<Travelling, (u64, u64)> {
        self.shared.progress.lock().clone()
    }

    /// Sends the queued snapshots and deletes abandoned partial files, until the future is dropped.
    pub async fn work(&self) {
        tokio::join!(self.sends.work(), self.expire_forever());
    }

    /// Periodically deletes the partial files that have not grown for `partial_retention`. Checks 30 times in that period.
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

    /// Serves an incoming snapshot connection until it ends. `incarnation` is the id of the sender's data directory.
    pub async fn receive(&self, stream: Stream, (node, incarnation): (NodeId, u64)) {
        let endpoints = Ends {
            from: node,
            incarnation,
            to: self.shared.common.config.node,
        };
        let error = if let Some(_slot) = self.serving_slots.take(node) {
            receive::serve(&self.shared, &self.receiver, stream, endpoints).await
        } else if let Some(_slot) = self.refusing_slots.take(node) {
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

    /// Aborts all sends, and deletes all partial files. Blocks on disk I/O.
    pub fn shut_down(&self) {
        self.sends.shut_down();
        self.receiver.close();
    }
}

/// Reads the next frame. Fails with `Error::Silent` if the whole frame does not arrive within `timeout`.
async fn next_frame(
    shared: &Shared,
    reader: &mut Reader,
    buffer: &mut BytesMut,
    timeout: Duration,
) -> Result<Frame, Error> {
    let reading = async {
        loop {
            match wire::take(buffer)? {
                Taken::Frame(frame) => return Ok(frame),
                Taken::Needs(bytes) => {
                    fill(reader, buffer, bytes, timeout, &shared.common.receiving).await?;
                }
            }
        }
    };
    let result = tokio::time::timeout(timeout, reading).await;
    result.unwrap_or(Err(Error::Silent))
}
