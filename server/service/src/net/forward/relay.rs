//! Relays the request and response bodies of a call that this node forwards to a member of the call's group.
//!
//! The forwarder wraps the request body in an `Upload`, and offers it to one member after another. It then passes the response of
//! the accepting member to `relay`.
//!
//! Forwarded calls share a *tunnel*, which is an HTTP/2 connection between two nodes. The flow-control window of the whole tunnel
//! is too large to limit memory, so each call is limited separately:
//! - A unary request is buffered within the client's memory budget.
//! - A response is relayed frame by frame, as fast as its client reads. The member may send ahead, up to the call's own flow-control
//!   window. This node reserves the memory for those bytes in the budget of the call's group.

use std::future::ready;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderMap, Response};
use bytes::Bytes;
use futures_util::{FutureExt, Stream, StreamExt, stream};
use http_body_util::{BodyStream, StreamBody};
use hyper::body::Frame;
use multiraft_engine::types::GroupId;
use tokio::sync::mpsc::error::SendTimeoutError;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

use super::Protocol;
use crate::admission::connection::OpenCall;
use crate::admission::responses::{ResponseBudget, ResponseReservation};
use crate::admission::{Admission, request_body};
use crate::cluster::links::{CALL_WINDOW_BYTES, STREAM_WINDOW_BYTES};
use crate::error::BackendError;
use crate::groups::gate::response_too_large;
use crate::methods::{Method, PREFIX_BYTES, Shape};

/// A client that takes no frame for this long counts as not reading.
const STALL_TIMEOUT: Duration = Duration::from_millis(200);

/// The error, if any, with which this node has aborted a client's request stream (its *upload*).
///
/// The abort resets the forwarded call, and that reset looks like a lost tunnel. The true error is therefore recorded here, and is
/// reported to the client instead.
#[derive(Clone, Default)]
pub(super) struct UploadError {
    recorded: Arc<OnceLock<Status>>,
}

impl UploadError {
    /// Wraps a request body so that its error is recorded. As in tonic, a cancellation counts as a normal end.
    fn record_errors(&self, body: Body) -> Body {
        let upload_error = self.clone();
        let frames = BodyStream::new(body).scan((), move |(), frame| {
            ready(
                match frame.map_err(|error| Status::from_error(error.into_inner())) {
                    Err(status) if status.code() == Code::Cancelled => None,
                    Err(status) => Some(Err(upload_error.recorded.get_or_init(|| status).clone())),
                    frame => Some(frame),
                },
            )
        });
        Body::new(StreamBody::new(frames))
    }

    /// Returns the recorded error if there is one, and otherwise `fallback`.
    pub fn recorded_or(&self, fallback: impl Into<Status>) -> Status {
        self.recorded
            .get()
            .cloned()
            .unwrap_or_else(|| fallback.into())
    }
}

/// The body of a request, in a form that can be offered to one member after another.
pub(super) enum Upload {
    /// A single message, which is buffered and can be sent again.
    Message(Bytes),
    /// A bidirectional stream, which is held back until a member has accepted the call.
    Duplex(Body),
    /// A client stream. A member responds only after the stream has ended. The stream therefore cannot be held back, and only one
    /// member can be tried.
    ClientStream(Body),
}

impl Upload {
    /// Prepares a request body for forwarding. A single message is read completely.
    pub async fn of(
        body: Body,
        method: Method,
        call: &OpenCall,
        upload_error: &UploadError,
    ) -> Result<Self, Status> {
        Ok(match method.shape {
            // With `Shape::Responses` only the server streams. With `Shape::Upload` only the client streams.
            Shape::Unary | Shape::Responses => {
                Self::Message(request_body::read_message(body, call).await?)
            }
            Shape::Duplex => Self::Duplex(upload_error.record_errors(body)),
            Shape::Upload => Self::ClientStream(upload_error.record_errors(body)),
        })
    }

    /// Returns a request body for one member. For a bidirectional stream, that body stays empty until the returned sender is passed
    /// to [`Self::release_duplex`].
    pub fn body_for_member(&mut self) -> (Body, Option<oneshot::Sender<Body>>) {
        match self {
            Self::Message(message) => (message.clone().into(), None),
            Self::ClientStream(body) => (std::mem::take(body), None),
            Self::Duplex(_) => {
                let (body_sender, body_receiver) = oneshot::channel::<Body>();
                let frames = body_receiver.map(|body| BodyStream::new(body.unwrap_or_default()));
                (
                    Body::new(StreamBody::new(frames.flatten_stream())),
                    Some(body_sender),
                )
            }
        }
    }

    /// Releases a bidirectional stream to the member that has accepted the call.
    pub fn release_duplex(&mut self, body_sender: Option<oneshot::Sender<Body>>) {
        if let (Self::Duplex(body), Some(body_sender)) = (self, body_sender) {
            drop(body_sender.send(std::mem::take(body))); // the member may have ended the call
        }
    }

    pub fn into_body(self) -> Body {
        match self {
            Self::Message(message) => message.into(),
            Self::Duplex(body) | Self::ClientStream(body) => body,
        }
    }
}

/// Copies a frame, because the original would keep the tunnel's whole receive buffer alive.
fn copied(frame: Frame<Bytes>) -> Frame<Bytes> {
    frame.map_data(|data| Bytes::copy_from_slice(&data))
}

/// Relays a member's response to the client.
///
/// If the tunnel fails, a stream ends with UNAVAILABLE, so that etcd's clients resume it. Any other call may already have taken
/// effect, so it ends with a timeout, which clients do not retry automatically.
pub(super) async fn relay(
    response: Response<Body>,
    method: Method,
    protocol: Protocol,
    upload_error: UploadError,
    admission: &Admission,
    group: GroupId,
) -> Result<Response<Body>, Status> {
    let (mut head, body) = response.into_parts();
    // A status in the headers means that the response has no body.
    if head.headers.contains_key("grpc-status") {
        return Ok(Response::from_parts(head, Body::empty()));
    }
    let mut frames = BodyStream::new(body).map(move |frame| {
        frame.map(copied).map_err(|_| {
            upload_error.recorded_or(if method.has_response_stream() {
                BackendError::Unavailable(
                    "the node that served the stream is no longer reached".to_owned(),
                )
            } else {
                BackendError::Timeout
            })
        })
    });
    let frames = if method.has_response_stream() {
        let (sender, receiver) = mpsc::channel(1);
        tokio::spawn(relay_stream(
            frames,
            sender,
            admission.responses.clone(),
            group,
        ));
        ReceiverStream::new(receiver).left_stream()
    } else {
        // A unary response: its first frame shows how much memory to reserve.
        let first_frame = frames.next().await.transpose()?;
        let bytes = first_frame
            .as_ref()
            .and_then(Frame::data_ref)
            .map_or(0, |data| max_buffered_bytes(data, protocol));
        let reservation = match reserve_response(admission, group, bytes).await {
            Ok(reservation) => reservation,
            Err(busy) if method.is_repeatable() => return Err(busy),
            // A write has already taken effect, so its error must not make the client retry.
            Err(_) => return Err(response_too_large()),
        };
        if let Some(reservation) = reservation {
            // The reservation travels with the response.
            head.extensions.insert(reservation);
        }
        stream::iter(first_frame.map(Ok))
            .chain(frames)
            .right_stream()
    };
    // gRPC reports an error in the trailers. An HTTP page has none, so its body is aborted.
    let frames = frames.map(move |frame| match frame {
        Err(status) if protocol != Protocol::HttpPage => {
            let mut trailers = HeaderMap::new();
            status
                .add_header(&mut trailers)
                .map(|()| Frame::trailers(trailers))
        }
        frame => frame,
    });
    Ok(Response::from_parts(
        head,
        Body::new(StreamBody::new(frames)),
    ))
}

/// Returns the maximum number of bytes that this node buffers of a unary response. `first_data` is the data of its first frame.
fn max_buffered_bytes(first_data: &[u8], protocol: Protocol) -> usize {
    // The buffered bytes are bounded by twice the flow-control window of a call.
    let window_bytes = 2 * CALL_WINDOW_BYTES as usize;
    // A gRPC message starts with a compression flag and its length.
    let message_bytes = match first_data.first_chunk::<PREFIX_BYTES>() {
        Some(&[_, length @ ..]) => u32::from_be_bytes(length) as usize,
        None => window_bytes,
    };
    match protocol {
        Protocol::OfficialGrpc | Protocol::OtherGrpc => message_bytes.min(window_bytes),
        Protocol::Json => message_bytes, // the gateway translates whole messages
        Protocol::HttpPage => first_data.len(), // plain HTTP has no length prefix
    }
}

/// Reserves `bytes` in the group's response budget, and waits for capacity as a local read would. Returns `Ok(None)` for a response
/// that is too small to be counted.
async fn reserve_response(
    admission: &Admission,
    group: GroupId,
    bytes: usize,
) -> Result<Option<ResponseReservation>, Status> {
    let budget = &admission.responses;
    // `hold` succeeds only if the memory is available at once.
    if let Ok(reservation) = budget.hold(group, bytes) {
        return Ok(reservation);
    }
    let waiting = tokio::time::timeout(admission.limits.timeout, budget.wait_for(group, bytes));
    let mut reservation = Box::pin(waiting).await.map_err(|_| BackendError::Busy)??;
    // The wait has set memory aside for a response that is still empty. `add` enters the response's size, and returns false if the
    // budget cannot hold that size. `end` returns the finished reservation.
    if reservation.add(bytes) {
        Ok(reservation.end())
    } else {
        Err(reservation.refusal())
    }
}

/// Relays a response stream. Most streams are idle, so memory is reserved for a stream only while its client does not read.
async fn relay_stream(
    mut frames: impl Stream<Item = Result<Frame<Bytes>, Status>> + Unpin,
    client: mpsc::Sender<Result<Frame<Bytes>, Status>>,
    budget: ResponseBudget,
    group: GroupId,
) {
    let final_status = loop {
        let frame = tokio::select! {
            frame = frames.next() => frame,
            () = client.closed() => return,
        };
        let frame = match frame {
            None => return,
            Some(Err(status)) => break status,
            Some(frame) => frame,
        };
        let sent = client.send_timeout(frame, STALL_TIMEOUT).await;
        let Err(SendTimeoutError::Timeout(frame)) = sent else {
            continue;
        };
        // The client is not reading. Reserve memory for what the tunnel may buffer, or else end the stream.
        let Some(_reservation) = budget.room_for(group, 2 * STREAM_WINDOW_BYTES as usize) else {
            let reason = "the stream was not read, and its memory is needed";
            break BackendError::Unavailable(reason.to_owned()).into();
        };
        drop(client.send(frame).await);
    };
    drop(frames); // ends the member's stream before the wait for the client
    drop(client.send(Err(final_status)).await);
}
