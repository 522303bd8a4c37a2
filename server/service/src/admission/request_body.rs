//! Bounds the memory and the time that requests use while they are being received. The request dispatcher (`net::dispatch`) wraps
//! request bodies in `RequestBody`.
//!
//! A message is buffered completely before a service sees it. Without a bound, a client could open thousands of calls, and send all
//! but one byte of a 4 MiB message on each. The node would run out of memory, and all its groups would fail.
//!
//! A call with a single request gets its complete message only when the client has ended its stream. Otherwise the service would
//! decode the message, and keep it in memory while it waits for that end. A decoded message can be fifty times as large as its encoding.
//!
//! A request stream also affects its connection's *balance*, a credit that protects the node from floods of HTTP/2 frames (see
//! [`super::address`]). The listener deducts every frame that it reads, and pauses a connection whose balance is negative. This module
//! refunds the frames that carry a stream's messages, so that a busy stream is not mistaken for a flood.

mod gzip;
mod read_ahead;

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Either;
use hyper::Request;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::time::{Sleep, sleep};
use tonic::Status;

use self::read_ahead::ReadAhead;
use super::address::Outcome;
use super::connection::{OpenCall, SMALL_BYTES};
use super::pacing::BatchDriver;
use crate::error::BackendError;
use crate::methods::{Kind, Method, PREFIX_BYTES, Shape};

/// How long one message may take from its first byte to its last.
pub(crate) const MESSAGE_TIME: Duration = Duration::from_secs(60);
/// The memory overhead of a header, in addition to its name and value.
const HEADER_OVERHEAD_BYTES: usize = 128;

/// Returns the error for a message that exceeds its call's size limit, with the code that etcd uses.
fn too_large(call: &OpenCall) -> Status {
    Status::resource_exhausted(format!(
        "multiraft: the request has more than {} bytes without compression",
        call.message_bytes()
    ))
}

/// Returns the error for a message that takes longer than [`MESSAGE_TIME`].
pub(crate) fn message_timeout() -> Status {
    Status::deadline_exceeded("multiraft: the request did not arrive within a minute")
}

/// Reads the single message of a call, including its gRPC prefix.
pub(crate) async fn read_message(body: axum::body::Body, call: &OpenCall) -> Result<Bytes, Status> {
    let read = axum::body::to_bytes(body, PREFIX_BYTES + call.message_bytes()).await;
    read.map_err(|error| match error.into_inner() {
        error if error.is::<http_body_util::LengthLimitError>() => too_large(call),
        error => Status::from_error(error),
    })
}

/// Whether a request needs [`RequestBody::for_router`] to decompress it.
pub(crate) fn is_compressed<B>(request: &Request<B>) -> bool {
    gzip::is_used(request.headers())
}

/// A request body whose memory is charged to its connection and its client's address.
///
/// The charge covers the largest message, the headers, and the bytes that were read ahead.
pub(crate) struct RequestBody {
    body: Either<Incoming, tonic::body::Body>,
    method: Method,
    /// The last frame of a call's single message, held back until the client ends its stream.
    withheld_frame: Option<Frame<Bytes>>,
    framing: Framing,
    /// The bytes of memory that the request's headers and path use, or zero if they are too small to be counted.
    header_memory: usize,
    /// Bytes that wait in the stream's `ReadAhead` buffer until the service takes them.
    read_ahead_bytes: usize,
    call: Arc<OpenCall>,
    /// The time by which the unfinished message must be complete.
    deadline: Option<Pin<Box<Sleep>>>,
}

/// Tracks the boundaries of the gRPC messages in a request body.
#[derive(Debug, Default)]
struct Framing {
    /// The gRPC prefix of the unfinished message: a compression flag and the length.
    prefix: [u8; PREFIX_BYTES],
    /// Bytes of the unfinished message, its prefix included.
    received_bytes: usize,
    /// The largest number of bytes received for one message. The decoder keeps a buffer of that size until the call ends.
    largest_bytes: usize,
}

impl Framing {
    /// Returns how many messages have ended in these bytes.
    fn feed(&mut self, mut bytes: &[u8]) -> usize {
        let mut completed_messages = 0;
        while !bytes.is_empty() {
            let (part, rest) = bytes.split_at(self.missing_bytes().min(bytes.len()));
            if self.received_bytes < PREFIX_BYTES {
                self.prefix[self.received_bytes..][..part.len()].copy_from_slice(part);
            }
            bytes = rest;
            self.received_bytes += part.len();
            self.largest_bytes = self.largest_bytes.max(self.received_bytes);
            if self.missing_bytes() == 0 {
                (self.received_bytes, completed_messages) = (0, completed_messages + 1);
            }
        }
        completed_messages
    }

    /// Returns the bytes missing from the prefix or, once the prefix is complete, from the message.
    fn missing_bytes(&self) -> usize {
        let [_, length @ ..] = self.prefix;
        match self.received_bytes.checked_sub(PREFIX_BYTES) {
            Some(payload_received) => u32::from_be_bytes(length) as usize - payload_received,
            None => PREFIX_BYTES - self.received_bytes,
        }
    }
}

impl RequestBody {
    /// Wraps a request's body for accounting. Fails if too many calls are open, or if the headers exceed the memory budget.
    pub fn of(
        request: Request<Either<Incoming, tonic::body::Body>>,
        method: Method,
        call: Arc<OpenCall>,
    ) -> Result<Request<Self>, Status> {
        let headers = request.headers().iter();
        let headers =
            headers.map(|(name, value)| HEADER_OVERHEAD_BYTES + name.as_str().len() + value.len());
        let path = request.uri().path_and_query();
        let header_memory = headers.sum::<usize>() + path.map_or(0, |path| path.as_str().len());
        // A call has no slot if too many calls are open.
        if !call.has_slot() || !call.try_reserve_if_large(header_memory) {
            return Err(BackendError::Busy.into());
        }
        Ok(request.map(|body| Self {
            body,
            method,
            withheld_frame: None,
            framing: Framing::default(),
            header_memory: if header_memory > SMALL_BYTES {
                header_memory
            } else {
                0
            },
            read_ahead_bytes: 0,
            call,
            deadline: None,
        }))
    }

    /// Converts a request for the router, and adds decompression if the request is compressed.
    ///
    /// A bidirectional stream also gets a [`ReadAhead`] buffer, which receives the stream's bytes before the service asks for them.
    /// `batch_driver` polls the future that fills this buffer.
    pub fn for_router(
        request: Request<Self>,
        batch_driver: &BatchDriver,
    ) -> Request<axum::body::Body> {
        let (mut head, request_body) = request.into_parts();
        let call = Arc::clone(&request_body.call);
        let mut body = if request_body.method.shape == Shape::Duplex {
            axum::body::Body::new(ReadAhead::new(request_body, batch_driver))
        } else {
            axum::body::Body::new(request_body)
        };
        if gzip::is_used(&head.headers) {
            head.headers.remove(gzip::ENCODING);
            body = gzip::decompressed(body, call);
        }
        Request::from_parts(head, body)
    }

    /// Updates the connection's balance for one DATA frame of a request stream. The frame has `bytes` bytes.
    fn update_balance(&self, bytes: usize, completed_messages: usize) {
        if self.method.kind == Kind::Reflection {
            // No group's rate limit covers gRPC reflection, so the connection pays for each message as for a separate call.
            let bytes = self.framing.largest_bytes;
            (0..completed_messages).for_each(|_| {
                self.call.balance().on_call(bytes, Outcome::ChargedBySize);
            });
        } else if let Some(balance) = self.call.balance_if_accepted() {
            // The listener has already deducted this frame. Only a stream whose response has started without an error gets a refund.
            balance.refund_request_frame(bytes, completed_messages);
        }
    }

    /// Returns `Ready` with an error when the client has taken too long to send a message.
    fn poll_deadline(&mut self, cx: &mut Context<'_>) -> Poll<Status> {
        // A stream may be idle between two messages.
        if self.method.has_request_stream() && self.framing.received_bytes == 0 {
            return Poll::Pending;
        }
        let deadline = self
            .deadline
            .get_or_insert_with(|| Box::pin(sleep(MESSAGE_TIME)));
        deadline.as_mut().poll(cx).map(|()| message_timeout())
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        loop {
            let frame = match Pin::new(&mut self.body).poll_frame(cx) {
                Poll::Pending => return self.poll_deadline(cx).map(|refusal| Some(Err(refusal))),
                Poll::Ready(None) => return Poll::Ready(self.withheld_frame.take().map(Ok)),
                Poll::Ready(Some(frame)) => frame.map_err(Status::from_error)?,
            };
            let Some(data) = frame.data_ref().filter(|data| !data.is_empty()) else {
                continue;
            };
            // A withheld frame has completed the call's only message, so this data belongs to a second message. This check misses
            // extra bytes within the withheld frame itself. Tonic rejects those after the client has ended its stream.
            if self.withheld_frame.is_some() {
                let too_many_messages =
                    Status::invalid_argument("multiraft: this call takes one message");
                return Poll::Ready(Some(Err(too_many_messages)));
            }
            if let Some(group) = self.call.group.get() {
                group.received_bytes.fetch_add(data.len() as u64, Relaxed);
            }
            let completed_messages = self.framing.feed(data);
            // The length that the unfinished message's prefix announces. While that prefix is incomplete, the received and the missing
            // bytes add up to `PREFIX_BYTES`, which gives zero.
            let announced_bytes =
                self.framing.received_bytes + self.framing.missing_bytes() - PREFIX_BYTES;
            if self.method.is_etcd_api() && announced_bytes > self.call.message_bytes() {
                // Tonic's decoder would return `OUT_OF_RANGE`, which etcd uses for a compacted revision.
                return Poll::Ready(Some(Err(too_large(&self.call))));
            }
            if self.method.has_request_stream() {
                self.update_balance(data.len(), completed_messages);
            }
            let memory_bytes = self.header_memory
                + self.framing.largest_bytes.max(data.len())
                + self.read_ahead_bytes;
            if !self.call.try_reserve_if_large(memory_bytes) {
                return Poll::Ready(Some(Err(BackendError::Busy.into())));
            }
            if completed_messages > 0 {
                if !self.method.has_request_stream() {
                    self.withheld_frame = Some(frame);
                    continue;
                }
                self.deadline = None;
            }
            return Poll::Ready(Some(Ok(frame)));
        }
    }

    fn is_end_stream(&self) -> bool {
        self.withheld_frame.is_none() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_boundaries_do_not_depend_on_chunk_size() {
        let bytes = b"\0\0\0\0\x04four\0\0\0\0\0\0\0\0\0\x09ni";
        for size in 1..=bytes.len() {
            let mut framing = Framing::default();
            let ends: usize = bytes.chunks(size).map(|part| framing.feed(part)).sum();
            assert_eq!(ends, 2);
            assert_eq!(
                (
                    framing.largest_bytes,
                    framing.received_bytes,
                    framing.missing_bytes()
                ),
                (9, 7, 7)
            );
        }
    }
}
