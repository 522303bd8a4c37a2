//! Reads a request stream into a buffer before its service asks for the data, so that all its bytes count against the memory
//! budget. `RequestBody::for_router` adds this buffer to bidirectional streams.
//!
//! Without this, a client could exhaust the node's memory:
//! 1. The client reads no responses, so its watch stream stops taking requests.
//! 2. It sends another MiB, which HTTP/2 buffers outside of any budget.
//! 3. It does the same on thousands of connections.
//!
//! The buffer is not a channel, because a channel takes a kilobyte more, and a node can have tens of thousands of streams.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{AbortHandle, abortable};
use hyper::body::{Body, Frame};
use parking_lot::Mutex;
use tonic::Status;

use super::RequestBody;
use crate::admission::connection::OpenCall;
use crate::admission::pacing::BatchDriver;

/// The largest piece that the service receives at a time.
const PIECE_BYTES: usize = 16 << 10;

/// The body that the service reads.
pub(super) struct ReadAhead {
    buffer: Arc<Mutex<Buffer>>,
    /// Stops the future that fills the buffer.
    reader_abort_handle: AbortHandle,
    /// Keeps the buffer's memory reserved. The buffer can outlive a call that the client resets.
    _call: Arc<OpenCall>,
}

#[derive(Default)]
struct Buffer {
    /// A copy of the received bytes. A slice of a frame would keep the connection's whole receive buffer alive.
    bytes: VecDeque<u8>,
    /// How the stream ended. The service sees this after the buffered bytes.
    end: Option<Result<(), Status>>,
    /// The waker of the service, while it waits for bytes.
    service_waker: Option<Waker>,
}

/// The handle that fills a buffer. It is dropped when the connection ends, and then ends an unfinished stream with an error.
struct BufferWriter(Arc<Mutex<Buffer>>);

impl Drop for BufferWriter {
    fn drop(&mut self) {
        let mut buffer = self.0.lock();
        if buffer.end.is_none() {
            buffer.push(Some(Err(Status::cancelled("the connection has ended"))));
        }
    }
}

impl ReadAhead {
    /// Starts to read `request_body` into a buffer. The *reader* is the future that fills the buffer. `batch_driver` polls it on the
    /// connection's task, after each batch of received frames.
    pub fn new(mut request_body: RequestBody, batch_driver: &BatchDriver) -> Self {
        let (buffer, call) = (
            Arc::<Mutex<Buffer>>::default(),
            Arc::clone(&request_body.call),
        );
        let writer = BufferWriter(Arc::clone(&buffer));
        let (reader, reader_abort_handle) = abortable(poll_fn(move |cx| {
            let BufferWriter(buffer) = &writer;
            loop {
                // `request_body` adds the buffered bytes to its memory reservation.
                request_body.read_ahead_bytes = buffer.lock().bytes.len();
                let frame = ready!(Pin::new(&mut request_body).poll_frame(cx));
                if buffer.lock().push(frame) {
                    return Poll::Ready(());
                }
            }
        }));
        batch_driver.add_reader(reader.map(drop).boxed());
        Self {
            buffer,
            reader_abort_handle,
            _call: call,
        }
    }
}

impl Buffer {
    /// Appends the next frame, or records the end of the stream. Returns whether the stream has ended.
    fn push(&mut self, frame: Option<Result<Frame<Bytes>, Status>>) -> bool {
        match frame {
            Some(Ok(frame)) => self.bytes.extend(&*frame.into_data().unwrap_or_default()),
            Some(Err(status)) => self.end = Some(Err(status)),
            None => self.end = Some(Ok(())),
        }
        if let Some(service_waker) = self.service_waker.take() {
            service_waker.wake();
        }
        self.end.is_some()
    }
}

impl Body for ReadAhead {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let buffer = &mut *self.buffer.lock();
        let piece: Vec<u8> = match buffer.bytes.len() {
            0 => {
                let Some(end) = &mut buffer.end else {
                    buffer.service_waker = Some(cx.waker().clone());
                    return Poll::Pending;
                };
                // An error is returned once. Later polls see a normal end.
                return Poll::Ready(std::mem::replace(end, Ok(())).err().map(Err));
            }
            1..=PIECE_BYTES => std::mem::take(&mut buffer.bytes).into(),
            _ => buffer.bytes.drain(..PIECE_BYTES).collect(),
        };
        Poll::Ready(Some(Ok(Frame::data(piece.into()))))
    }
}

impl Drop for ReadAhead {
    fn drop(&mut self) {
        self.reader_abort_handle.abort();
    }
}
