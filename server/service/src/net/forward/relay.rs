//! The bodies of a forwarded call.
//!
//! A unary request and its response are buffered within the client's memory budget. A stream passes frame by frame on a tunnel
//! whose window cannot be exhausted. While its client does not read, its own window is charged to its group.

use std::future::ready;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderMap, Response};
use bytes::Bytes;
use futures_util::{FutureExt, StreamExt};
use http_body_util::{BodyExt, BodyStream, StreamBody};
use hyper::body::Frame;
use multiraft_engine::types::GroupId;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

use crate::admission::connection::OpenCall;
use crate::admission::request_body;
use crate::admission::responses::ResponseBudget;
use crate::cluster::links::STREAM_WINDOW_BYTES;
use crate::error::BackendError;
use crate::methods::{Method, Shape};

/// A client that takes no frame for so long counts as not reading.
const STALL: Duration = Duration::from_millis(200);

/// Why this node has broken off a client's request stream. The member sees only a reset, which looks like a lost tunnel.
#[derive(Clone, Default)]
pub(super) struct Refusal(Arc<OnceLock<Status>>);

impl Refusal {
    /// The same requests, with their error noted. As in tonic, a cancellation is their regular end.
    fn watch(&self, body: Body) -> Body {
        let refusal = self.clone();
        let frames = BodyStream::new(body).scan((), move |(), frame| {
            ready(
                match frame.map_err(|error| Status::from_error(error.into_inner())) {
                    Err(status) if status.code() == Code::Cancelled => None,
                    Err(status) => Some(Err(refusal.0.get_or_init(|| status).clone())),
                    frame => Some(frame),
                },
            )
        });
        Body::new(StreamBody::new(frames))
    }

    /// The cause of a broken call: the refusal, if there is one.
    pub fn or(&self, other: BackendError) -> Status {
        self.0.get().cloned().unwrap_or_else(|| other.into())
    }
}

/// The body of a request, in a form that can be offered to one member after another.
pub(super) enum Upload {
    Message(Bytes),
    /// It is held back until a member has taken the call.
    Duplex(Body),
    /// Its receiver responds only at its end, so it goes to the first member.
    Once(Body),
}

impl Upload {
    pub async fn of(
        body: Body,
        method: Method,
        call: &OpenCall,
        refusal: &Refusal,
    ) -> Result<Self, Status> {
        Ok(match method.shape {
            Shape::Unary | Shape::Responses => {
                Self::Message(request_body::read_message(body, call).await?)
            }
            Shape::Duplex => Self::Duplex(refusal.watch(body)),
            Shape::Upload => Self::Once(refusal.watch(body)),
        })
    }

    /// A body for one member, and what [`Self::start`] needs if the member takes the call.
    pub fn offer(&mut self) -> (Body, Option<oneshot::Sender<Body>>) {
        match self {
            Self::Message(message) => (message.clone().into(), None),
            Self::Once(body) => (std::mem::take(body), None),
            Self::Duplex(_) => {
                let (start, started) = oneshot::channel::<Body>();
                let frames = started.map(|body| BodyStream::new(body.unwrap_or_default()));
                (
                    Body::new(StreamBody::new(frames.flatten_stream())),
                    Some(start),
                )
            }
        }
    }

    pub fn start(&mut self, start: Option<oneshot::Sender<Body>>) {
        if let (Self::Duplex(body), Some(start)) = (self, start) {
            drop(start.send(std::mem::take(body))); // the member may have ended the call
        }
    }

    pub fn into_body(self) -> Body {
        match self {
            Self::Message(message) => message.into(),
            Self::Duplex(body) | Self::Once(body) => body,
        }
    }
}

/// A frame of its own: the original would keep the tunnel's whole receive buffer.
fn copied(frame: Frame<Bytes>) -> Frame<Bytes> {
    frame.map_data(|data| Bytes::copy_from_slice(&data))
}

/// A member's response, for the client.
pub(super) async fn relay(
    response: Response<Body>,
    method: Method,
    (call, refusal): (&OpenCall, Refusal),
    budget: &ResponseBudget,
    group: Option<GroupId>,
) -> Result<Response<Body>, Status> {
    let (head, body) = response.into_parts();
    let body = if head.headers.contains_key("grpc-status") {
        Body::empty()
    } else if method.has_response_stream() {
        let (sender, frames) = mpsc::channel(1);
        tokio::spawn(pump(
            body,
            sender,
            budget.clone(),
            group.unwrap_or(GroupId(0)),
            refusal,
        ));
        Body::new(StreamBody::new(
            ReceiverStream::new(frames).map(Ok::<_, Status>),
        ))
    } else {
        buffered(body, call).await?
    };
    Ok(Response::from_parts(head, body))
}

/// Reads a whole body. The call may have taken effect, so no error invites the client to repeat it.
async fn buffered(mut body: Body, call: &OpenCall) -> Result<Body, Status> {
    let (mut frames, mut bytes) = (Vec::new(), 0);
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|_| BackendError::Timeout)?;
        bytes += frame.data_ref().map_or(0, Bytes::len);
        if !call.may_hold(bytes) {
            return Err(Status::resource_exhausted(
                "multiraft: the request has taken effect on another node, but its response is too large to be forwarded",
            ));
        }
        frames.push(Ok::<_, Status>(copied(frame)));
    }
    Ok(Body::new(StreamBody::new(tokio_stream::iter(frames))))
}

/// Passes a stream on until either end leaves. A stream that breaks ends with UNAVAILABLE, so that etcd's clients resume it.
async fn pump(
    mut body: Body,
    client: mpsc::Sender<Frame<Bytes>>,
    budget: ResponseBudget,
    group: GroupId,
    refusal: Refusal,
) {
    let cause = loop {
        let frame = tokio::select! {
            frame = body.frame() => frame,
            () = client.closed() => return,
        };
        let frame = match frame {
            None => return,
            Some(Ok(frame)) => copied(frame),
            Some(Err(_)) => break "the node that served the stream is no longer reached",
        };
        let Err(mpsc::error::SendTimeoutError::Timeout(frame)) =
            client.send_timeout(frame, STALL).await
        else {
            continue;
        };
        let Some(_unread) = budget.room_for(group, 2 * STREAM_WINDOW_BYTES as usize) else {
            break "the stream was not read, and its memory is needed";
        };
        drop(client.send(frame).await);
    };
    drop(body);
    let mut trailers = HeaderMap::new();
    if refusal
        .or(BackendError::Unavailable(cause.to_owned()))
        .add_header(&mut trailers)
        .is_ok()
    {
        drop(client.send(Frame::trailers(trailers)).await);
    }
}
