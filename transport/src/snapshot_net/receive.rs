//! Serves one incoming snapshot connection: passes its frames to [`Incoming`], and sends the responses back.
//!
//! [`Incoming`] implements the receiver's protocol for one connection, and writes the file. This module does the network I/O. When
//! the file is complete, it delivers Raft's `InstallSnapshot` message to the *observer*, which is the engine's callback.

use std::sync::Arc;

use bytes::BytesMut;
use multiraft_engine::raft::message::Envelope;
use multiraft_engine::types::{GroupId, NodeId};
use tokio::sync::Mutex;

use super::{Shared, next_frame};
use crate::error::Error;
use crate::metrics::label;
use crate::snapshot::wire::{self, Frame, Refusal};
use crate::snapshot::{Answer, Ends, Incoming, Receiver, Then};
use crate::stream::{Reader, Stream, Writer};

/// Serves a connection until it ends, and returns the reason. `ends` identifies the sending node and this node. `receiver` holds
/// the partly received files of all connections.
pub async fn serve(
    shared: &Arc<Shared>,
    receiver: &Arc<Receiver>,
    stream: Stream,
    ends: Ends,
) -> Error {
    let incoming = receiver.connection(ends);
    let Stream {
        reader,
        writer,
        chain,
        ..
    } = stream;
    let common = &shared.common;
    let writer = Mutex::new(writer);
    let result = tokio::select! {
        result = receive_frames(shared, reader, &writer, incoming, ends) => result,
        result = send_keepalives(shared, &writer) => result,
        // The connection ends if the sender is banned, or its certificate `chain` becomes invalid. It also ends if the cluster
        // assigns the sender's node id to another incarnation (another data directory).
        error = common.admission.revoked(&common.credentials, ends.from, &chain) => Err(error),
        error = common.admission.incarnation_mismatch(ends.from, ends.incarnation) => Err(error),
    };
    result.err().unwrap_or(Error::Closed)
}

/// Refuses a connection with `Busy`. The caller uses this instead of [`serve`] when too many connections are open.
///
/// The sender's first frame is read first, because closing a connection with unread bytes causes a TCP reset, which could discard
/// the response.
pub async fn refuse(shared: &Shared, stream: Stream) -> Error {
    let Stream {
        mut reader, writer, ..
    } = stream;
    let (mut buffer, timeout) = (BytesMut::new(), shared.common.config.silence_timeout);
    if let Err(error) = next_frame(shared, &mut reader, &mut buffer, timeout).await {
        return error;
    }
    let busy = Frame::Refuse(Refusal::Busy);
    let sent = send_frame(shared, &Mutex::new(writer), &busy).await;
    sent.err().unwrap_or(Error::Busy)
}

/// Handles the sender's frames until the connection fails. An `Offer` announces a snapshot, and `Chunk`s carry its bytes.
async fn receive_frames(
    shared: &Arc<Shared>,
    mut reader: Reader,
    writer: &Mutex<Writer>,
    mut incoming: Incoming,
    ends: Ends,
) -> Result<(), Error> {
    let label = label(ends.from);
    let bytes_received = &shared.common.metrics.snapshots.bytes_received;
    let mut buffer = BytesMut::new();
    loop {
        let timeout = shared.common.config.snapshots.stall_timeout;
        let frame = next_frame(shared, &mut reader, &mut buffer, timeout).await?;
        if let Frame::Offer(offer) = &frame
            && !is_admitted(shared, offer.group, ends.from).await
        {
            send_frame(shared, writer, &Frame::Refuse(Refusal::Failed)).await?;
            return Err(Error::Refused(
                "no replica here knows the sender of this snapshot",
            ));
        }
        let bytes = match &frame {
            Frame::Chunk { bytes, .. } => bytes.len() as u64,
            Frame::Offer(_)
            | Frame::Resume { .. }
            | Frame::Ack { .. }
            | Frame::Done
            | Frame::Refuse(_)
            | Frame::Alive => 0,
        };
        let now = shared.now();
        let work = move |incoming: &mut Incoming| incoming.on_frame(frame, now);
        let mut response;
        (incoming, response) = on_blocking_thread(shared, incoming, work).await?;
        bytes_received.get_or_create(&label).inc_by(bytes);
        // A frame normally gets at most one reply. The last chunk gets a second one: its `response.then` is `Finish`, so
        // `Incoming::finish` verifies and stores the file, and the loop sends that reply too.
        while let Some(reply) = &response.reply {
            send_frame(shared, writer, reply).await?;
            if response.then != Then::Finish {
                break;
            }
            (incoming, response) = on_blocking_thread(shared, incoming, Incoming::finish).await?;
        }
    }
}

/// Asks the observer whether `from` may send a snapshot of this group. That call may block.
async fn is_admitted(shared: &Shared, group: GroupId, from: NodeId) -> bool {
    let observer = shared.common.observer();
    let ask = move || observer.is_some_and(|observer| observer.admits_snapshot(group, from));
    tokio::task::spawn_blocking(ask).await.unwrap_or(false)
}

/// Runs `work` on a blocking thread, because it uses the disk. `incoming` moves to that thread, and is returned with the response.
///
/// If `work` completes the snapshot, that thread also delivers the `InstallSnapshot` message, so that a broken connection cannot lose it.
async fn on_blocking_thread(
    shared: &Arc<Shared>,
    mut incoming: Incoming,
    work: impl FnOnce(&mut Incoming) -> Result<Answer, Error> + Send + 'static,
) -> Result<(Incoming, Answer), Error> {
    let shared = Arc::clone(shared);
    let working = tokio::task::spawn_blocking(move || {
        let response = work(&mut incoming)?;
        if let Then::Deliver(envelope) = &response.then {
            deliver(&shared, envelope.clone());
        }
        Ok((incoming, response))
    });
    working.await.map_err(std::io::Error::other)?
}

fn deliver(shared: &Shared, envelope: Envelope) {
    let received = &shared.common.metrics.snapshots.received;
    received.get_or_create(&label(envelope.from)).inc();
    if let Some(observer) = shared.common.observer() {
        observer.on_snapshot_received(envelope);
    }
}

async fn send_frame(shared: &Shared, writer: &Mutex<Writer>, frame: &Frame) -> Result<(), Error> {
    let bytes = wire::encode(frame);
    let mut writer = writer.lock().await;
    let writing = writer.send(&bytes);
    let result = tokio::time::timeout(shared.common.config.silence_timeout, writing).await;
    Ok(result.map_err(|_| Error::Silent)??)
}

/// Sends a keepalive every ping period, so that the sender can distinguish a slow disk from a dead node.
async fn send_keepalives(shared: &Shared, writer: &Mutex<Writer>) -> Result<(), Error> {
    loop {
        tokio::time::sleep(shared.common.config.ping_period).await;
        send_frame(shared, writer, &Frame::Alive).await?;
    }
}
