//! Sends one snapshot file to a peer, and reconnects until that transfer has ended.
//!
//! Each connection begins with an *offer*, which describes the file. The peer responds with the offset at which to resume, and the
//! file follows in chunks. `run` is the entry point. It does the network and disk I/O, and uses these types from other modules:
//!
//! - [`SendingSnapshot`] is the protocol's state machine, called the *sender* here.
//! - `SnapshotSending`, despite the similar name, is an event of a transfer: its start or its outcome.
//! - [`Travelling`] is the id of a transfer: its group, its peer and the snapshot's index.
//!
//! The *observer* is the engine's callback. It is notified of these events, and of the state of each connection.

use std::sync::Arc;

use bytes::BytesMut;
use multiraft_engine::raft::message::Envelope;
use multiraft_engine::snapshot::{SnapshotError, SnapshotFile, SnapshotSending, Travelling};
use multiraft_engine::traits::{ConnectionKind, ConnectionState, PeerAddress};
use multiraft_engine::types::NodeId;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::sends::{Job, Reporter};
use super::{Shared, next_frame};
use crate::error::Error;
use crate::handshake;
use crate::link::Link;
use crate::metrics::label;
use crate::snapshot::SendingSnapshot;
use crate::snapshot::rate::RateLimit;
use crate::stream::{Reader, Stream, Writer};

/// An active transfer. Its futures run concurrently in one task, and share the mutable fields through mutexes.
struct Transfer {
    shared: Arc<Shared>,
    /// Limits the rate at which chunks are sent.
    rate: Arc<Mutex<RateLimit>>,
    /// The link that carries Raft messages to the peer. It supplies the peer's addresses.
    link: Arc<Link>,
    /// Passes the transfer's events to the observer.
    reporter: Mutex<Reporter>,
    /// The protocol's state machine.
    sender: Mutex<SendingSnapshot>,
    /// Wakes `write_chunks` after each frame from the peer, because an acknowledgement may allow further chunks in flight.
    frame_received: Notify,
    reachability: Mutex<Reachability>,
}

impl Drop for Transfer {
    fn drop(&mut self) {
        self.shared
            .progress
            .lock()
            .remove(&self.sender.get_mut().travelling());
    }
}

/// The peer is `Reachable` from a successful dial until the next failure of a dial or a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reachability {
    Reachable,
    Unreachable,
}

/// The guard of an established connection. Dropping it notifies the observer of how the connection ended.
struct ConnectionGuard<'a> {
    transfer: &'a Transfer,
    address: &'a PeerAddress,
    /// The final state that the drop reports.
    final_state: ConnectionState,
}

impl Drop for ConnectionGuard<'_> {
    fn drop(&mut self) {
        self.transfer
            .notify_connection(self.address, self.final_state);
    }
}

/// Runs a transfer to its end. The job's reporter keeps the outcome, and passes it to the observer when the reporter is dropped.
pub async fn run(shared: Arc<Shared>, rate: Arc<Mutex<RateLimit>>, job: Job) {
    let Job {
        envelope,
        link,
        mut reporter,
        ..
    } = job;
    let sender = match create_sender(&shared, envelope, reporter.travelling()).await {
        Ok(sender) => sender,
        Err(outcome) => return reporter.on_event(outcome),
    };
    let transfer = Transfer {
        shared,
        rate,
        link,
        reporter: Mutex::new(reporter),
        sender: Mutex::new(sender),
        frame_received: Notify::new(),
        reachability: Mutex::new(Reachability::Unreachable),
    };
    tokio::select! {
        () = transfer.keep_connecting() => {}
        () = transfer.wait_stalled() => transfer.on_stalled(),
    }
    transfer.forward_events();
}

/// Opens the snapshot's file, and creates the state machine that sends it. On failure, returns the outcome to report.
///
/// The disk may hang, so opening the file is limited to `stall_timeout`, the longest time that a transfer may go without progress.
async fn create_sender(
    shared: &Arc<Shared>,
    envelope: Envelope,
    travelling: Travelling,
) -> Result<SendingSnapshot, SnapshotSending> {
    let limits = &shared.common.config.snapshots;
    let opened = tokio::time::timeout(limits.stall_timeout, open(shared, travelling)).await;
    let result = match opened {
        Err(_timed_out) => Err(Error::Silent),
        Ok(Ok(file)) => SendingSnapshot::new(envelope, file, limits, shared.now()),
        Ok(Err(error)) => {
            // A missing file needs no warning: it is deleted if the log advances beyond the snapshot while the transfer is queued.
            if !matches!(error, SnapshotError::NotFound { .. }) {
                tracing::warn!(?travelling, %error, "no snapshot to send");
            }
            return Err(SnapshotSending::Suspect); // makes the engine verify the file
        }
    };
    result.map_err(|error| {
        tracing::warn!(?travelling, %error, "cannot send a snapshot");
        SnapshotSending::Aborted
    })
}

async fn open(
    shared: &Arc<Shared>,
    travelling: Travelling,
) -> Result<Box<dyn SnapshotFile>, SnapshotError> {
    let store = Arc::clone(&shared.store);
    let Travelling { group, index, .. } = travelling;
    let opening = tokio::task::spawn_blocking(move || store.open(group, index));
    opening.await.map_err(std::io::Error::other)?
}

impl Transfer {
    /// Reconnects until the transfer has ended. The backoff grows after each attempt without progress, and a failed dial moves
    /// on to the peer's next address.
    async fn keep_connecting(&self) {
        let mut backoff = self.shared.common.config.backoff();
        let mut address_index = 0;
        while !self.sender.lock().has_ended() {
            let acked_before = self.sender.lock().acked();
            let addresses = self.link.addresses();
            let Some(address) = addresses.iter().cycle().nth(address_index) else {
                return self.sender.lock().abort(); // the peer has no address
            };
            match handshake::connect_for_snapshot(&self.shared.common, self.peer(), address).await {
                Err(error) => {
                    address_index = (address_index + 1) % addresses.len();
                    self.on_failure(address, &error);
                    self.notify_connection(address, ConnectionState::Failed);
                }
                Ok(stream) => {
                    let result = self.use_connection(stream, address).await;
                    self.sender.lock().disconnected();
                    match result {
                        Ok(()) => return,
                        Err(Error::Busy) => {} // the peer is receiving too many snapshots: retry without counting a failure
                        Err(error) => self.on_failure(address, &error),
                    }
                }
            }
            if self.sender.lock().acked() > acked_before {
                backoff.reset();
            }
            backoff.pause().await;
        }
    }

    /// Sends on one connection. Returns `Ok` when the transfer ends, or an error when the connection fails.
    async fn use_connection(&self, stream: Stream, address: &PeerAddress) -> Result<(), Error> {
        *self.reachability.lock() = Reachability::Reachable;
        self.notify_connection(address, ConnectionState::Established);
        let mut guard = ConnectionGuard {
            transfer: self,
            address,
            final_state: ConnectionState::Broken,
        };
        let Stream {
            reader,
            mut writer,
            chain,
            ..
        } = stream;
        let common = &self.shared.common;
        let offer = self.sender.lock().connect();
        writer.send(&offer).await?;
        let result = tokio::select! {
            result = self.read_responses(reader) => result,
            result = self.write_chunks(writer) => result,
            // Completes if the peer is banned, or its certificate `chain` becomes invalid.
            error = common.admission.revoked(&common.credentials, self.link.node, &chain) => Err(error),
        };
        if matches!(result, Ok(()) | Err(Error::Busy)) {
            guard.final_state = ConnectionState::Closed;
        }
        result
    }

    /// Passes the peer's frames to the state machine and records the progress, until the transfer has ended.
    async fn read_responses(&self, mut reader: Reader) -> Result<(), Error> {
        let silence = self.shared.common.config.silence_timeout;
        let mut buffer = BytesMut::new();
        loop {
            let frame = next_frame(&self.shared, &mut reader, &mut buffer, silence).await?;
            let now = self.shared.now();
            let mut sender = self.sender.lock();
            sender.on_frame(frame, now)?;
            if sender.has_ended() {
                return Ok(());
            }
            self.shared
                .progress
                .lock()
                .insert(sender.travelling(), (sender.acked(), sender.bytes()));
            drop(sender);
            self.frame_received.notify_one();
        }
    }

    /// Reads chunks from the file, and sends them within the rate limit. Returns `Ok` only if an unreadable file ends the transfer.
    async fn write_chunks(&self, mut writer: Writer) -> Result<(), Error> {
        let metrics = &self.shared.common.metrics.snapshots;
        let label = label(self.peer());
        loop {
            let next = self.sender.lock().next_chunk();
            let Some(chunk_read) = next else {
                self.frame_received.notified().await;
                continue;
            };
            let read_result = tokio::task::spawn_blocking(move || chunk_read.run()).await;
            let chunk = match read_result.map_err(std::io::Error::other).flatten() {
                Ok(chunk) => chunk,
                Err(error) => {
                    self.sender.lock().on_unreadable(&error);
                    return Ok(());
                }
            };
            let bytes = chunk.bytes();
            let send_at = self.rate.lock().reserve(bytes, self.shared.now());
            tokio::time::sleep_until(self.shared.time_origin + send_at).await;
            let (frame, resent_chunks) = {
                let mut sender = self.sender.lock();
                // `leave` marks the chunk as sent. It returns no frame if the chunk's connection or the transfer has ended.
                (sender.leave(chunk), sender.take_resent_chunks())
            };
            let Some(frame) = frame else {
                continue;
            };
            self.forward_events();
            writer.send(&frame).await?;
            metrics
                .bytes_sent
                .get_or_create(&label)
                .inc_by(bytes as u64);
            metrics
                .chunks_resent
                .get_or_create(&label)
                .inc_by(resent_chunks);
        }
    }

    /// Waits until the transfer's deadline has passed without progress.
    async fn wait_stalled(&self) {
        loop {
            let deadline = self.sender.lock().deadline();
            if self.shared.now() >= deadline {
                return;
            }
            tokio::time::sleep_until(self.shared.time_origin + deadline).await;
        }
    }

    fn on_stalled(&self) {
        let reporter = self.reporter.lock();
        tracing::warn!(travelling = ?reporter.travelling(), "a snapshot made no progress and is given up");
        if *self.reachability.lock() == Reachability::Unreachable {
            reporter.on_unreachable(); // the transfers that are already queued for this peer are aborted too
        }
        self.sender.lock().tick(self.shared.now()); // ends the transfer, because its deadline has passed
    }

    fn peer(&self) -> NodeId {
        self.reporter.lock().travelling().to
    }

    /// Passes the state machine's new events to the reporter.
    fn forward_events(&self) {
        let events = self.sender.lock().take_events();
        let mut reporter = self.reporter.lock();
        for event in events {
            reporter.on_event(event);
        }
    }

    fn notify_connection(&self, address: &PeerAddress, state: ConnectionState) {
        if let Some(observer) = self.shared.common.observer() {
            observer.on_connection(self.peer(), address, ConnectionKind::Snapshots, state);
        }
    }

    fn on_failure(&self, address: &PeerAddress, error: &Error) {
        let node = self.peer();
        tracing::debug!(%node, %address, %error, "no connection for a snapshot");
        *self.reachability.lock() = Reachability::Unreachable;
        let failures = &self.shared.common.metrics.failures;
        failures.get_or_create(&label(node)).inc();
    }
}
