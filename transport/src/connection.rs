//! Runs the connection that carries the Raft messages between this node and one peer. It reads and writes frames until it fails, or
//! until a newer connection replaces it. A *frame* is a batch of messages with one header. An empty frame is a *ping*.
//!
//! A *link* is this node's state for one peer, including the send queue. It outlives its connections.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use multiraft_engine::budget::Budget;
use multiraft_engine::raft::message::Envelope;
use multiraft_engine::traits::PULSE_PERIOD;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout, timeout_at};

use crate::codec::Item;
use crate::error::Error;
use crate::frame::{self, HEADER_BYTES};
use crate::frame_writer::FrameWriter;
use crate::handshake::{FREQUENT_PINGS_SINCE_MINOR, Peer};
use crate::link::{Common, Link, TakenItems};
use crate::stream::{Reader, Stream, Writer};
use crate::woken::when_woken;

/// The normal size of the receive buffer. One read can fill it with several small frames.
const BASE_BUFFER_BYTES: usize = 64 << 10;
/// The step in which the receive buffer grows for a long frame, and in which its memory is charged to the budget.
const GROWTH_STEP_BYTES: usize = 256 << 10;
/// The time limit for writing one frame, as a multiple of the setting `silence_timeout`. The limit for reading one is twice that.
const FRAME_TIMEOUT_FACTOR: u32 = 4;

/// Exchanges messages until the connection ends, and then reports the end to `link`.
///
/// `generation` is this connection's serial number within the link. `peer` holds what the peer has sent in the handshake, such as its
/// minor protocol version and its *incarnation* (the id of its data directory).
pub async fn run(link: &Link, generation: u64, (stream, peer): (Stream, Peer)) {
    let Stream {
        reader,
        writer,
        chain,
        ..
    } = stream;
    let common = &link.common;
    // A peer with a recent protocol version expects frequent pings, so that it soon notices a silent node.
    let ping_period = if peer.minor >= FREQUENT_PINGS_SINCE_MINOR {
        common.config.ping_period.min(PULSE_PERIOD)
    } else {
        common.config.ping_period
    };
    // Besides a failed read or write, three events end the connection:
    // - The peer is no longer admitted. `chain` holds the certificates that it has presented.
    // - The cluster records another incarnation for the peer.
    // - A newer connection replaces this one.
    let write_and_watch = async {
        tokio::select! {
            result = write_frames(writer, link, generation, ping_period) => result,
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

/// Writes the link's queued messages as frames, and a ping after each idle `ping_period`.
async fn write_frames(
    writer: Writer,
    link: &Link,
    generation: u64,
    ping_period: Duration,
) -> Result<(), Error> {
    let Common {
        config, metrics, ..
    } = &*link.common;
    let [frames_sent, bytes_sent] = [&metrics.frames_sent, &metrics.bytes_sent]
        .map(|family| family.get_or_create(&link.label).clone());
    let heartbeats_per_frame = link.heartbeats_per_frame.clone();
    let frame_writer = FrameWriter::new(writer, frames_sent, bytes_sent, heartbeats_per_frame);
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
            match link.take_items(generation, &mut frame_writer.items)? {
                TakenItems::Messages => {}
                TakenItems::Nothing { wake_task } if Instant::now() < ping_at => break wake_task,
                TakenItems::Nothing { .. } => link.on_idle(), // a ping is due; `on_idle` frees the queue's spare memory
            }
            // `encode_items` encodes the taken messages as a frame, or a ping if there are none.
            frame_writer.encode_items(|item| link.on_oversized(item));
            ping_at = Instant::now() + ping_period;
        };
        drop(frame_writer);
        // The task sleeps until a message is queued, a message that was held back for batching is due, or a ping is due.
        let deadline = link.deadline().map_or(ping_at, |due| due.min(ping_at));
        timeout_at(deadline, wake_task.notified()).await.ok();
    }
}

/// Reads frames and delivers their messages. Partly received frames are charged to the memory budget that all connections share.
async fn read_frames(mut reader: Reader, link: &Link, incarnation: u64) -> Result<(), Error> {
    let Common {
        config,
        metrics,
        receiving: budget,
        ..
    } = &*link.common;
    let bytes_received = metrics.bytes_received.get_or_create(&link.label).clone();
    let silence = config.silence_timeout;
    let mut buffer = BytesMut::new();
    loop {
        fill(&mut reader, &mut buffer, HEADER_BYTES, silence, budget).await?;
        let header = buffer.split_to(HEADER_BYTES);
        let header = header.first_chunk().expect("filled to this length");
        let header = frame::decode_header(header)?;
        // The body has two sections: the messages ("meta"), and the blocks of log entries that they carry.
        let body_bytes = header.meta_bytes + header.block_bytes;
        if buffer.len() < body_bytes {
            // `fill` limits each pause between two reads. The outer timeout limits the time for the whole body.
            let filling = fill(&mut reader, &mut buffer, body_bytes, silence, budget);
            let filled = timeout(silence * 2 * FRAME_TIMEOUT_FACTOR, filling).await;
            filled.map_err(|_| Error::Silent)??;
        }
        let body = buffer.split_to(body_bytes).freeze();
        if body_bytes > BASE_BUFFER_BYTES && buffer.is_empty() {
            buffer = BytesMut::new(); // an idle connection does not keep its last large frame
        }
        let received = (HEADER_BYTES + body_bytes) as u64;
        bytes_received.inc_by(received);
        link.received_frames.fetch_add(1, Ordering::Relaxed);
        deliver(link, incarnation, header, body)?;
    }
}

/// Decodes a frame and passes its messages to the observer, which is the Raft engine. The messages name no sender or receiver on
/// the wire, because those are the two ends of the connection.
fn deliver(link: &Link, incarnation: u64, header: frame::Header, body: Bytes) -> Result<(), Error> {
    let (from, to) = (link.node, link.common.config.node);
    let envelope = |item: Item| Envelope {
        group: item.group,
        from,
        to,
        term: item.term,
        incarnation,
        message: item.message,
    };
    let envelopes = frame::decode_body_as(header, body, envelope)?;
    if let Some(observer) = link.common.observer().filter(|_| !envelopes.is_empty()) {
        (link.traffic).count(from, &envelopes, |counters, bytes| {
            counters.received_bytes += bytes;
        });
        observer.run_messages(envelopes);
    }
    Ok(())
}

/// Reads until the buffer holds at least `wanted_bytes`. Fails if nothing arrives for the duration `silence`.
///
/// Memory grows with the received bytes rather than the announced length, and is charged to `budget`. The read fails when the
/// budget is exhausted. Waiting instead could deadlock, because partly received frames would wait for each other.
pub(crate) async fn fill(
    reader: &mut (impl AsyncRead + Unpin),
    buffer: &mut BytesMut,
    wanted_bytes: usize,
    silence: Duration,
    budget: &Arc<Budget>,
) -> Result<(), Error> {
    // The budget is charged for each full `GROWTH_STEP_BYTES` that has arrived, so a short frame costs nothing. The charges are
    // released on return.
    let mut charges = Vec::new();
    while buffer.len() < wanted_bytes {
        while charges.len() < buffer.len() / GROWTH_STEP_BYTES {
            charges.push(budget.take(GROWTH_STEP_BYTES).ok_or(Error::Overloaded)?);
        }
        // The next read needs space for the missing bytes, but for at most one step.
        let needed = (wanted_bytes - buffer.len()).min(GROWTH_STEP_BYTES);
        // Read-ahead space fills the buffer up to its base size, so that one read can take several small frames. A longer buffer gets
        // none, because growing it would copy a long frame.
        let read_ahead = BASE_BUFFER_BYTES.saturating_sub(buffer.len());
        let free = buffer.capacity() - buffer.len();
        // To save allocations, the read-ahead space is restored only when less than a quarter of it is free.
        if free < needed.max(read_ahead / 4) {
            buffer.reserve(needed.max(read_ahead));
        }
        let read = timeout(silence, reader.read_buf(buffer)).await;
        if read.map_err(|_| Error::Silent)?? == 0 {
            return Err(Error::Closed);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::task::{Context, Poll};

    use tokio::io::ReadBuf;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);

    /// A reader whose bytes have all arrived. The fields are the remaining bytes and the number of reads so far.
    struct Arrived(Vec<u8>, usize);

    impl AsyncRead for Arrived {
        fn poll_read(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            out: &mut ReadBuf<'_>,
        ) -> Poll<std::io::Result<()>> {
            self.1 += 1;
            let bytes = self.0.len().min(out.remaining());
            out.put_slice(&self.0[..bytes]);
            self.0.drain(..bytes);
            Poll::Ready(Ok(()))
        }
    }

    #[tokio::test]
    async fn a_buffer_grows_with_what_arrives_and_not_with_what_is_announced() {
        let (mut reader, mut buffer) = (Arrived(vec![0; 1000], 0), BytesMut::new());
        let filled = fill(&mut reader, &mut buffer, 80 << 20, TIMEOUT, &Budget::new(0)).await;
        assert!(matches!(filled, Err(Error::Closed)));
        assert!(buffer.capacity() <= 2 * GROWTH_STEP_BYTES);
    }

    #[tokio::test]
    async fn an_exhausted_budget_refuses_large_frames_only() {
        let budget = Budget::new(4 << 20);
        let receive = async |bytes| {
            let mut reader = Arrived(vec![0; bytes], 0);
            fill(&mut reader, &mut BytesMut::new(), bytes, TIMEOUT, &budget).await
        };
        let other_frames = budget.take(4 << 20);
        assert!(matches!(receive(4 << 20).await, Err(Error::Overloaded)));
        receive(GROWTH_STEP_BYTES).await.expect("a small frame");
        drop(other_frames);
        for _ in 0..4 {
            receive(4 << 20)
                .await
                .expect("each frame gives its bytes back");
        }
    }

    #[tokio::test]
    async fn one_read_takes_several_small_frames() {
        const FRAME_BYTES: usize = 1000;
        let mut reader = Arrived(vec![0; 10 * FRAME_BYTES], 0);
        let mut buffer = BytesMut::new();
        for _ in 0..10 {
            for bytes in [HEADER_BYTES, FRAME_BYTES - HEADER_BYTES] {
                let filled = fill(&mut reader, &mut buffer, bytes, TIMEOUT, &Budget::new(0)).await;
                filled.expect("all is here");
                drop(buffer.split_to(bytes));
            }
        }
        assert_eq!(reader.1, 1);
    }
}
