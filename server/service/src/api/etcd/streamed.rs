//! Response streams for `KV.RangeStream` and `Election.Observe`, whose messages can be large.
//!
//! Each message reserves its size in the node's memory budget until it is sent. Tonic's encoder would defeat this accounting,
//! because it keeps a buffer for its largest message until the stream ends. This module therefore encodes the messages itself, and
//! routes both calls past the generated servers.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::Router;
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use bytes::{BufMut, Bytes};
use hyper::body::Frame;
use multiraft_proto::codec::MessageCodec;
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::codec::Codec;
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic::{Request, Response as Reply, Status, Streaming};

use super::election::ElectionService;
use super::kv::KvService;
use crate::admission::budget::attach_guard;
use crate::admission::responses::ResponseReservation;
use crate::groups::{Backend, Gate};
use crate::methods::PREFIX_BYTES;

const RANGE_STREAM: &str = "/etcdserverpb.KV/RangeStream";
const OBSERVE: &str = "/v3electionpb.Election/Observe";

/// The response stream type of tonic's generated servers.
pub(super) type Messages<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// The messages of a response stream, each with its memory reservation.
pub(super) struct MessageStream<T> {
    messages: mpsc::Receiver<Result<(T, Option<ResponseReservation>), Status>>,
    /// Whether the trailers were sent.
    has_ended: bool,
}

impl<T: Send + 'static> MessageStream<T> {
    /// Converts the stream for a generated tonic server. Each reservation then ends when tonic takes the message.
    pub fn into_reply(self) -> Reply<Messages<T>> {
        Reply::new(Box::pin(
            ReceiverStream::new(self.messages).map(|next| next.map(|(message, _)| message)),
        ))
    }
}

/// The sending side of a [`MessageStream`].
pub(super) struct Sink<T>(mpsc::Sender<Result<(T, Option<ResponseReservation>), Status>>);

impl<T> Sink<T> {
    /// Sends a message, and waits until the stream can take the next one.
    pub async fn send(&self, message: T, reservation: Option<ResponseReservation>) {
        let channel = &self.0;
        // Both calls fail only after the client has disconnected. The errors are ignored, because `produce` then drops the producer.
        drop(channel.send(Ok((message, reservation))).await);
        // The channel has one slot, and `reserve` waits until it is free. The producer thus builds no message while one is queued.
        drop(channel.reserve().await);
    }
}

/// Spawns `producer`, and returns the stream of its messages. The producer runs until it returns or the client disconnects.
pub(super) fn produce<T, F>(producer: impl FnOnce(Sink<T>) -> F) -> MessageStream<T>
where
    T: Send + 'static,
    F: Future<Output = Result<(), Status>> + Send + 'static,
{
    let (sender, messages) = mpsc::channel(1);
    let producing = producer(Sink(sender.clone()));
    tokio::spawn(async move {
        tokio::select! {
            biased;
            // The client has disconnected.
            () = sender.closed() => {}
            result = producing => if let Err(status) = result {
                drop(sender.send(Err(status)).await);
            },
        }
    });
    MessageStream {
        messages,
        has_ended: false,
    }
}

/// Returns the routes for `RangeStream` and `Observe`, which bypass the generated servers.
pub(crate) fn router<B: Backend>(gate: &Gate<B>) -> Router {
    let (range_gate, election_gate) = (gate.clone(), gate.clone());
    let range = move |request| async move {
        let service = KvService::new(range_gate);
        serve(request, |request| service.stream_range(request))
            .await
            .unwrap_or_else(Status::into_http)
    };
    let observe = move |request| async move {
        let service = ElectionService::new(election_gate);
        serve(request, |request| service.stream_leaders(request))
            .await
            .unwrap_or_else(Status::into_http)
    };
    Router::new()
        .route(RANGE_STREAM, post(range))
        .route(OBSERVE, post(observe))
}

/// Decodes the single request message, calls `method`, and returns its stream as the response body.
async fn serve<Q, T, F>(
    request: axum::extract::Request,
    method: impl FnOnce(Request<Q>) -> F,
) -> Result<Response, Status>
where
    Q: prost::Name + Default + 'static,
    T: Message + 'static,
    F: Future<Output = Result<MessageStream<T>, Status>>,
{
    let (metadata, extensions, body) = Request::from_http(request).into_parts();
    let decoder = MessageCodec::<(), Q>::default().decoder();
    let message = Streaming::new_request(decoder, body, None, None)
        .message()
        .await?;
    let message = message
        .ok_or_else(|| Status::invalid_argument("multiraft: this call takes one message"))?;
    let messages = method(Request::from_parts(metadata, extensions, message)).await?;
    let body = axum::body::Body::new(messages);
    Ok(([(header::CONTENT_TYPE, GRPC_CONTENT_TYPE)], body).into_response())
}

impl<T: Message> hyper::body::Body for MessageStream<T> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.has_ended {
            return Poll::Ready(None);
        }
        // A closed channel ends the stream with the status OK.
        let frame = match ready!(self.messages.poll_recv(cx)).unwrap_or_else(|| Err(Status::ok("")))
        {
            Ok((message, reservation)) => {
                let length = message.encoded_len();
                let mut bytes = Vec::with_capacity(PREFIX_BYTES + length);
                bytes.put_u8(0); // not compressed
                bytes.put_u32(length.try_into().expect("a message has a few MiB"));
                message.encode(&mut bytes).expect("the buffer grows");
                // The memory stays reserved until HTTP/2 drops these bytes.
                Frame::data(attach_guard(bytes.into(), reservation))
            }
            Err(status) => {
                self.has_ended = true;
                let mut trailers = HeaderMap::new();
                status.add_header(&mut trailers)?;
                Frame::trailers(trailers)
            }
        };
        Poll::Ready(Some(Ok(frame)))
    }
}
