//! Runs the connection that carries the Raft messages between this node and one peer. It reads and writes frames until it fails, or
//! until a newer connection replaces it. A *frame* is a batch of messages with one header. An empty frame is a *ping*.
//!
//! A *link* is this node's state for one peer, including the send queue. It outlives its connections.

use std::sync::Arc;

use multiraft_engine::traits::PULSE_PERIOD;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout, timeout_at};

use crate::error::Error;
use crate::frame_reader::{FRAME_TIMEOUT_FACTOR, read_frames};
use crate::frame_writer::FrameWriter;
use crate::handshake::Peer;
use crate::link::{Common, Link, TakenItems};
use crate::notes::NoteSender;
use crate::stream::{Stream, Writer};
use crate::woken::when_woken;

/// Exchanges messages until the connection ends, and then reports the end to `link`.
///
/// `generation` is this connection's serial number within the link. `peer` holds what the peer has sent in the handshake, such as its
/// *incarnation* (the id of its data directory).
pub async fn run(link: &Link, generation: u64, (stream, peer): (Stream, Peer)) {
    let Stream {
        reader,
        writer,
        chain,
        ..
    } = stream;
    let common = &link.common;
    // Besides a failed read or write, three events end the connection:
    // - The peer is no longer admitted. `chain` holds the certificates that it has presented.
    // - The cluster records another incarnation for the peer.
    // - A newer connection replaces this one.
    let write_and_watch = async {
        tokio::select! {
            result = write_frames(writer, link, generation) => result,
            error = common.admission.revoked(&common.credentials, link.node, &chain) => Err(error),
            error = common.admission.incarnation_mismatch(link.node, peer.incarnation) => Err(error),
            () = link.replaced(generation) => Err(Error::Replaced(link.node)),
        }
    };
    // Reads wake this task most often. `when_woken` polls `write_and_watch` only if one of its own futures has caused the wake-up.
    let result = tokio::select! {
        result = read_frames(reader, link, peer.incarnation) => result,
        result = when_woken(write_and_watch) => result,
    };
    // Both branches end only with an error, so `Error::Closed` is just a default.
    link.disconnect(generation, &result.err().unwrap_or(Error::Closed));
}

/// Writes the link's queued messages as frames, and a ping after each idle ping period.
async fn write_frames(writer: Writer, link: &Link, generation: u64) -> Result<(), Error> {
    let Common {
        config, metrics, ..
    } = &*link.common;
    // The peer expects frequent pings, so that it soon notices a silent node.
    let ping_period = config.ping_period.min(PULSE_PERIOD);
    let [frames_sent, bytes_sent] = [&metrics.frames_sent, &metrics.bytes_sent]
        .map(|family| family.get_or_create(&link.label).clone());
    let heartbeats_per_frame = link.heartbeats_per_frame.clone();
    let mut frame_writer = FrameWriter::new(writer, frames_sent, bytes_sent, heartbeats_per_frame);
    let mut notes = NoteSender::default();
    if let Some(first_note) = notes.take_due(link, Instant::now()) {
        frame_writer.push_note(first_note);
    }
    let shared_writer = Arc::new(Mutex::new(frame_writer));
    // Threads that send a message may also write to the connection directly, so the writer is shared.
    link.set_frame_writer(generation, &shared_writer);
    let mut ping_at = Instant::now() + ping_period;
    loop {
        let mut frame_writer = shared_writer.lock().await;
        // The inner loop writes frames until neither a message nor a ping is due. Each pass first flushes the frame that was encoded
        // last, and then encodes the next one. The loop's result is the signal by which senders wake this task.
        let wake_task = loop {
            let flushed = timeout(
                config.silence_timeout * FRAME_TIMEOUT_FACTOR,
                frame_writer.flush(),
            );
            flushed.await.map_err(|_| Error::Silent)??;
            // A long frame is sent one fragment at a time. Control messages, such as heartbeats, are sent between the fragments.
            if frame_writer.has_long_frame() {
                link.take_control_messages(generation, &mut frame_writer.items)?;
                if !frame_writer.items.is_empty() {
                    frame_writer.encode_items(|item| link.on_oversized(item));
                }
                frame_writer.send_fragment();
                continue;
            }
            match link.take_items(generation, &mut frame_writer.items)? {
                TakenItems::Messages => {}
                TakenItems::Nothing { wake_task } if Instant::now() < ping_at => break wake_task,
                TakenItems::Nothing { .. } => link.on_idle(), // a ping is due; `on_idle` frees the queue's spare memory
            }
            // `encode_items` encodes the taken messages as a frame, or a ping if there are none.
            frame_writer.encode_items(|item| link.on_oversized(item));
            let now = Instant::now();
            if let Some(note) = notes.take_due(link, now) {
                frame_writer.push_note(note);
            }
            ping_at = now + ping_period;
        };
        drop(frame_writer);
        // The task sleeps until a message is queued, a message that was held back for batching is due, or a ping is due.
        let deadline = link.deadline().map_or(ping_at, |due| due.min(ping_at));
        timeout_at(deadline, wake_task.notified()).await.ok();
    }
}
