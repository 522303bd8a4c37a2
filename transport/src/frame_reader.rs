//! The read half of the connection that carries Raft messages from a peer. It assembles frames, and delivers their messages.
//!
//! A long frame arrives in [fragments](crate::fragments), with whole frames in between. Partly received frames are charged to the
//! memory budget that all connections share.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use multiraft_engine::budget::{Budget, Charge};
use multiraft_engine::raft::message::Envelope;
use tokio::io::{AsyncRead, AsyncReadExt, ReadBuf};
use tokio::time::{Instant, timeout, timeout_at};

use crate::codec::Item;
use crate::error::Error;
use crate::fragments;
use crate::frame::{self, HEADER_BYTES};
use crate::link::Link;
use crate::notes;
use crate::stream::Reader;

/// The normal size of the receive buffer. One read can fill it with several small frames.
const BASE_BUFFER_BYTES: usize = 64 << 10;
/// The step in which the receive buffer grows for a long frame, and in which its memory is charged to the budget.
const GROWTH_STEP_BYTES: usize = 256 << 10;
/// The time limit for writing one frame, as a multiple of the setting `silence_timeout`. The limit for reading one is twice that.
pub(crate) const FRAME_TIMEOUT_FACTOR: u32 = 4;
/// The minimum rate at which a long frame must arrive. Each fragment extends the frame's time limit by its transfer time at this rate.
/// A slower peer loses its connection, so that it cannot hold the shared memory budget for ever.
const MIN_BYTES_PER_MILLISECOND: u64 = 16;

/// A reader that counts its completed reads. The count shows that the peer is alive, even while no frame completes.
struct CountingReader<'a> {
    reader: Reader,
    reads: &'a AtomicU64,
}

impl AsyncRead for CountingReader<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.reader).poll_read(context, out);
        if polled.is_ready() {
            self.reads.fetch_add(1, Ordering::Relaxed);
        }
        polled
    }
}

/// The received part of a long frame.
struct LongFrame {
    bytes: BytesMut,
    /// The reservations for `bytes` in the shared memory budget. Dropping them releases that memory.
    charges: Vec<Charge>,
    /// The time limit for the next fragment.
    deadline: Instant,
}

impl LongFrame {
    /// Takes the first frame, if it is complete.
    fn take_complete(&mut self) -> Result<Option<(frame::Header, Bytes)>, Error> {
        let header = self.bytes.first_chunk().map(frame::decode_header);
        let Some(header) = header.transpose()? else {
            return Ok(None);
        };
        let body_bytes = header.meta_bytes + header.block_bytes;
        if self.bytes.len() < HEADER_BYTES + body_bytes {
            return Ok(None);
        }
        self.bytes.advance(HEADER_BYTES);
        Ok(Some((header, self.bytes.split_to(body_bytes).freeze())))
    }
}

struct FrameReader<'a> {
    reader: CountingReader<'a>,
    link: &'a Link,
    /// The id of the peer's data directory.
    incarnation: u64,
    buffer: BytesMut,
    long_frame: Option<LongFrame>,
}

/// Reads frames and delivers their messages, until the connection fails.
pub(crate) async fn read_frames(
    reader: Reader,
    link: &Link,
    incarnation: u64,
) -> Result<(), Error> {
    let bytes_received = &link.common.metrics.bytes_received;
    let bytes_received = bytes_received.get_or_create(&link.label).clone();
    let reads = &link.reads;
    let mut frames = FrameReader {
        reader: CountingReader { reader, reads },
        link,
        incarnation,
        buffer: BytesMut::new(),
        long_frame: None,
    };
    loop {
        let header = frames.read_header().await?;
        if let Some(bytes) = fragments::decode_header(&header)? {
            bytes_received.inc_by(bytes as u64);
            frames.read_fragment(bytes).await?;
        } else if let Some(header) = notes::Header::decode(&header)? {
            let note = frames.read_body(header.bytes).await?;
            bytes_received.inc_by((HEADER_BYTES + note.len()) as u64);
            header.check(&note)?;
            if let Some(observer) = link.common.observer() {
                observer.on_note(link.node, incarnation, &note);
            }
        } else {
            let header = frame::decode_header(&header)?;
            let body = frames
                .read_body(header.meta_bytes + header.block_bytes)
                .await?;
            bytes_received.inc_by((HEADER_BYTES + body.len()) as u64);
            deliver(link, incarnation, header, body)?;
        }
    }
}

impl FrameReader<'_> {
    /// Returns the time limit for reading one frame.
    fn frame_timeout(&self) -> Duration {
        self.link.common.config.silence_timeout * 2 * FRAME_TIMEOUT_FACTOR
    }

    async fn fill(&mut self, wanted_bytes: usize) -> Result<(), Error> {
        let common = &self.link.common;
        let (silence, budget) = (common.config.silence_timeout, &common.receiving);
        fill(
            &mut self.reader,
            &mut self.buffer,
            wanted_bytes,
            silence,
            budget,
        )
        .await
    }

    async fn read_header(&mut self) -> Result<[u8; HEADER_BYTES], Error> {
        if (self.long_frame.as_ref()).is_some_and(|frame| Instant::now() > frame.deadline) {
            return Err(Error::Silent);
        }
        self.fill(HEADER_BYTES).await?;
        let mut header = [0; HEADER_BYTES];
        self.buffer.copy_to_slice(&mut header);
        Ok(header)
    }

    /// Reads the bytes that follow the header of a frame or of a note.
    async fn read_body(&mut self, body_bytes: usize) -> Result<Bytes, Error> {
        if self.buffer.len() < body_bytes {
            // `fill` limits each pause between two reads. The outer timeout limits the time for the whole body.
            let filled = timeout(self.frame_timeout(), self.fill(body_bytes)).await;
            filled.map_err(|_| Error::Silent)??;
        }
        let body = self.buffer.split_to(body_bytes).freeze();
        if body_bytes > BASE_BUFFER_BYTES && self.buffer.is_empty() {
            self.buffer = BytesMut::new(); // an idle connection does not keep its last large frame
        }
        Ok(body)
    }

    /// Appends a fragment of this length to the long frame, and delivers each frame that it completes.
    async fn read_fragment(&mut self, bytes: usize) -> Result<(), Error> {
        let new_deadline = Instant::now() + self.frame_timeout();
        let mut long_frame = self.long_frame.take().unwrap_or_else(|| LongFrame {
            bytes: BytesMut::new(),
            charges: Vec::new(),
            deadline: new_deadline,
        });
        long_frame.deadline += Duration::from_millis(bytes as u64 / MIN_BYTES_PER_MILLISECOND);
        // Buffered bytes are copied to the long frame. The rest of the fragment is read directly into it.
        let wanted_bytes = long_frame.bytes.len() + bytes;
        let buffered = self.buffer.split_to(bytes.min(self.buffer.len()));
        long_frame.bytes.extend_from_slice(&buffered);
        let mut rest = (&mut self.reader).take((bytes - buffered.len()) as u64);
        let common = &self.link.common;
        let filling = fill_keeping_charges(
            &mut rest,
            &mut long_frame.bytes,
            wanted_bytes,
            common.config.silence_timeout,
            &common.receiving,
            &mut long_frame.charges,
        );
        let filled = timeout_at(long_frame.deadline, filling).await;
        filled.map_err(|_| Error::Silent)??;
        while let Some((header, body)) = long_frame.take_complete()? {
            long_frame.charges.clear();
            long_frame.deadline = Instant::now() + self.frame_timeout();
            deliver(self.link, self.incarnation, header, body)?;
        }
        charge(
            &mut long_frame.charges,
            long_frame.bytes.len(),
            &common.receiving,
        )?;
        self.long_frame = Some(long_frame).filter(|frame| !frame.bytes.is_empty());
        Ok(())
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
    fill_keeping_charges(
        reader,
        buffer,
        wanted_bytes,
        silence,
        budget,
        &mut Vec::new(),
    )
    .await
}

/// Charges the budget for each full `GROWTH_STEP_BYTES` of `bytes` that `charges` does not cover yet. A short frame costs nothing.
fn charge(charges: &mut Vec<Charge>, bytes: usize, budget: &Arc<Budget>) -> Result<(), Error> {
    while charges.len() < bytes / GROWTH_STEP_BYTES {
        charges.push(budget.take(GROWTH_STEP_BYTES).ok_or(Error::Overloaded)?);
    }
    Ok(())
}

/// Like [`fill`], but the buffer stays charged until the caller drops `charges`.
async fn fill_keeping_charges(
    reader: &mut (impl AsyncRead + Unpin),
    buffer: &mut BytesMut,
    wanted_bytes: usize,
    silence: Duration,
    budget: &Arc<Budget>,
    charges: &mut Vec<Charge>,
) -> Result<(), Error> {
    while buffer.len() < wanted_bytes {
        charge(charges, buffer.len(), budget)?;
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
