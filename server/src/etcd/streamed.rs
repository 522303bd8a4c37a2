//! Streams of large answers, each of which is counted until its client has it, and no longer.
//!
//! An encoder of tonic keeps room for its largest message as long as its stream lives. So the router gives these calls to the
//! services' methods past the generated servers.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::Router;
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use bytes::{BufMut, Bytes};
use hyper::body::Frame;
use multiraft_engine::types::GroupId;
use multiraft_proto::codec::MessageCodec;
use multiraft_proto::etcdserverpb::kv_server::Kv;
use multiraft_proto::v3electionpb::election_server::Election;
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::codec::Codec;
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic::{Request, Response as Reply, Status, Streaming};

use super::answers::{Answers, Held};
use super::election::ElectionService;
use super::kv::KvService;
use super::{Backend, Gate};
use crate::uploads::PREFIX_BYTES;

pub(crate) const RANGE_STREAM: &str = "/etcdserverpb.KV/RangeStream";
const OBSERVE: &str = "/v3electionpb.Election/Observe";

pub(super) type Messages<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Takes the messages of a stream.
pub(super) struct Sink<T>(mpsc::Sender<Result<(T, Option<Held>), Status>>);

impl<T> Sink<T> {
    /// Returns when the next message is wanted.
    pub async fn send(&self, message: T, held: Option<Held>) {
        drop(self.0.send(Ok((message, held))).await); // without a client the producer is dropped
        drop(self.0.reserve().await);
    }
}

/// The messages of a producer, which runs until it returns or the client has gone.
pub(super) fn produce<T, F>(producer: impl FnOnce(Sink<T>) -> F) -> Reply<Messages<T>>
where
    T: Send + 'static,
    F: Future<Output = Result<(), Status>> + Send + 'static,
{
    let (sender, receiver) = mpsc::channel(1);
    let producing = producer(Sink(sender.clone()));
    tokio::spawn(async move {
        tokio::select! {
            biased;
            () = sender.closed() => {}
            end = producing => if let Err(status) = end {
                drop(sender.send(Err(status)).await);
            },
        }
    });
    Reply::new(Box::pin(
        ReceiverStream::new(receiver).map(|next| next.map(|(message, _)| message)),
    ))
}

/// See the module's documentation.
pub(crate) fn router<B: Backend>(gate: &Gate<B>) -> Router {
    let (ranges, elections) = (gate.clone(), gate.clone());
    let range = move |request| async move {
        let service = KvService::new(ranges.clone());
        serve(&ranges, request, |request| service.range_stream(request))
            .await
            .unwrap_or_else(Status::into_http)
    };
    let observe = move |request| async move {
        let service = ElectionService::new(elections.clone());
        serve(&elections, request, |request| service.observe(request))
            .await
            .unwrap_or_else(Status::into_http)
    };
    Router::new()
        .route(RANGE_STREAM, post(range))
        .route(OBSERVE, post(observe))
}

async fn serve<Q, T, F>(
    gate: &Gate<impl Backend>,
    request: axum::extract::Request,
    method: impl FnOnce(Request<Q>) -> F,
) -> Result<Response, Status>
where
    Q: Message + Default + 'static,
    T: Message + 'static,
    F: Future<Output = Result<Reply<Messages<T>>, Status>>,
{
    let (metadata, extensions, body) = Request::from_http(request).into_parts();
    let group = gate.group_of(&metadata, &extensions)?;
    let decoder = MessageCodec::<(), Q>::default().decoder();
    let message = Streaming::new_request(decoder, body, None, None)
        .message()
        .await?;
    let message = message
        .ok_or_else(|| Status::invalid_argument("multiraft: this call takes one message"))?;
    let reply = method(Request::from_parts(metadata, extensions, message)).await?;
    let body = axum::body::Body::new(Encoded {
        messages: Some(reply.into_inner()),
        answers: gate.answers().clone(),
        group,
    });
    Ok(([(header::CONTENT_TYPE, GRPC_CONTENT_TYPE)], body).into_response())
}

struct Encoded<T> {
    /// `None` behind the trailers.
    messages: Option<Messages<T>>,
    answers: Answers,
    group: GroupId,
}

impl<T: Message> hyper::body::Body for Encoded<T> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Some(messages) = &mut self.messages else {
            return Poll::Ready(None);
        };
        let frame =
            match ready!(messages.as_mut().poll_next(cx)).unwrap_or_else(|| Err(Status::ok(""))) {
                Ok(message) => {
                    let length = message.encoded_len();
                    let mut bytes = Vec::with_capacity(PREFIX_BYTES + length);
                    bytes.put_u8(0); // not compressed
                    bytes.put_u32(length.try_into().expect("a message has a few MiB"));
                    message.encode(&mut bytes).expect("the buffer grows");
                    Frame::data(self.answers.count(self.group, bytes.into()))
                }
                Err(status) => {
                    self.messages = None;
                    let mut trailers = HeaderMap::new();
                    status.add_header(&mut trailers)?;
                    Frame::trailers(trailers)
                }
            };
        Poll::Ready(Some(Ok(frame)))
    }
}
