//! Implements etcd's JSON gateway, through which clients call the gRPC API with `POST /v3/…`.
//!
//! A request is converted to gRPC before the dispatcher sees it, and the response is converted to JSON as the last step. A call
//! thus passes the same routing, authorization, limits, audit and metrics in both forms.
//!
//! The details match etcd's gateway: an empty body means `{}`, the content type is ignored, and a watch continues after its
//! request body has ended. An error before the first response message sets the HTTP status that corresponds to its gRPC code.

use std::sync::{Arc, LazyLock};
use std::time::Instant;

use axum::http::uri::PathAndQuery;
use axum::http::{
    HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri, Version, header,
};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{once, try_unfold, unfold};
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use prost_reflect::MethodDescriptor;
use rustc_hash::FxHashMap;
use serde_json::json;
use tokio::time::timeout_at;
use tonic::body::Body;
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic::{Code, Status};

use crate::admission::budget::attach_guard;
use crate::admission::connection::OpenCall;
use crate::admission::request_body::{MESSAGE_TIME, message_timeout};
use crate::error::BackendError;
use crate::methods::{self, PREFIX_BYTES};
use crate::transcode::{Requests, ResponseWriter};

/// The prefix of the HTTP headers that are passed on as gRPC metadata.
const METADATA_PREFIX: &str = "grpc-metadata-";
/// A longer unary response is sent in pieces of this size.
const PIECE_BYTES: usize = 64 << 10;

/// One method of the gateway.
pub(super) struct Endpoint {
    grpc_path: &'static str,
    method: MethodDescriptor,
}

static ENDPOINTS: LazyLock<FxHashMap<&str, Endpoint>> = LazyLock::new(|| {
    let endpoint = |(path, grpc_path)| {
        let method = methods::descriptor(grpc_path).expect("the path is that of a method");
        (path, Endpoint { grpc_path, method })
    };
    methods::gateway_paths().map(endpoint).collect()
});

/// Rewrites the head of a gateway request into its gRPC form, and returns the method that it calls.
///
/// `None` means that the request is not for the gateway. `Some(Err(_))` means that the gateway refuses it.
pub(super) fn translate<B>(request: &mut Request<B>) -> Option<Result<&'static Endpoint, Status>> {
    let endpoint = ENDPOINTS.get(endpoint_path(request)?);
    let endpoint = endpoint.ok_or_else(|| Status::not_found("Not Found"));
    Some(endpoint.and_then(|endpoint| endpoint.rewrite(request).map(|()| endpoint)))
}

/// Returns a request's path below the gateway's prefix, or `None` if the request is not for the gateway.
pub(super) fn endpoint_path<B>(request: &Request<B>) -> Option<&str> {
    let path = request.uri().path();
    path.strip_prefix("/v3/")
        .or_else(|| path.strip_prefix("/v3beta/"))
}

impl Endpoint {
    /// Replaces a request's path, version and headers with those of the gRPC call.
    fn rewrite<B>(&self, request: &mut Request<B>) -> Result<(), Status> {
        if request.method() != Method::POST {
            return Err(Status::unimplemented("Method Not Allowed"));
        }
        // Refuse requests from browsers. A malicious page could otherwise use the user's certificate, or reach a port that is open
        // only to this machine. A browser sends `Origin` with each POST, even in a DNS rebinding attack.
        let headers = request.headers_mut();
        if headers.contains_key(header::ORIGIN) || headers.contains_key("sec-fetch-site") {
            return Err(Status::permission_denied(
                "multiraft: the gateway takes no requests from web pages: send no Origin header",
            ));
        }
        let metadata = headers.iter().filter_map(|(name, value)| {
            let name = name.as_str().strip_prefix(METADATA_PREFIX)?;
            Some((HeaderName::try_from(name).ok()?, value.clone()))
        });
        for (name, value) in metadata.collect::<Vec<_>>() {
            headers.append(name, value);
        }
        headers.remove("grpc-encoding");
        headers.insert(header::CONTENT_TYPE, GRPC_CONTENT_TYPE);
        let mut uri = request.uri().clone().into_parts();
        uri.path_and_query = Some(PathAndQuery::from_static(self.grpc_path));
        *request.uri_mut() =
            Uri::from_parts(uri).map_err(|error| Status::invalid_argument(error.to_string()))?;
        *request.version_mut() = Version::HTTP_2;
        Ok(())
    }

    /// Converts a JSON request body into gRPC messages. For a call with a single request, an empty body means `{}`.
    pub fn grpc_body(&self, body: Incoming, version: Version, open_call: Arc<OpenCall>) -> Body {
        let reader = JsonRequestReader {
            body: Some(body),
            decoder: Requests::new(self.method.input(), open_call.message_bytes()),
            needs_message: !self.method.is_client_streaming(),
            http1_bytes: (version < Version::HTTP_2).then_some(0),
            open_call,
        };
        Body::new(StreamBody::new(try_unfold(reader, async |mut reader| {
            let message = reader.next().await?;
            Ok::<_, Status>(message.map(|message| (Frame::data(message), reader)))
        })))
    }

    /// Converts a gRPC response into JSON. The HTTP status is sent only after the first message, so that it can reflect an error.
    pub async fn respond(&self, response: Response<Body>) -> Response<Body> {
        let is_stream = self.method.is_server_streaming();
        let header_status = Status::from_header_map(response.headers());
        let (head, body) = response.into_parts();
        let mut messages = ResponseReader {
            body,
            rest: Bytes::new(),
        };
        let first = match header_status {
            Some(status) if status.code() != Code::Ok => Err(status),
            Some(_) | None => messages.next().await,
        };
        let body = match first {
            Ok(Some(first)) if is_stream => Ok(self.stream_body(first, messages)),
            Ok(Some(first)) => self.unary_body(first),
            Ok(None) => Ok(Body::empty()),
            Err(status) => Err(status),
        };
        match body {
            Ok(body) => {
                let mut response = json_response(StatusCode::OK, body);
                *response.extensions_mut() = head.extensions;
                response
            }
            Err(status) => failure(&status, is_stream),
        }
    }

    /// Converts a single response message. A large one is converted piece by piece, as the client reads it.
    fn unary_body(&self, Received { bytes, frames }: Received) -> Result<Body, Status> {
        let mut writer = ResponseWriter::new(self.method.output(), bytes);
        let frames = Arc::new(frames);
        let mut next_piece = move || {
            let mut piece = String::new();
            writer.write(&mut piece, PIECE_BYTES)?;
            Ok::<_, Status>((
                // The piece keeps `frames` alive, so the response's memory stays reserved until the client has read it.
                attach_guard(piece.into(), Arc::clone(&frames)),
                writer.is_done(),
            ))
        };
        let (first, is_done) = next_piece()?;
        if is_done {
            return Ok(Body::new(Full::new(first)));
        }
        // The state of the stream is the function `next_piece`, or `None` after the last piece.
        let rest = try_unfold(Some(next_piece), async |next_piece| {
            let Some(mut next_piece) = next_piece else {
                return Ok::<_, Status>(None);
            };
            tokio::task::consume_budget().await; // lets other tasks run during a long conversion
            let (piece, is_done) = next_piece()?;
            Ok(Some((Frame::data(piece), (!is_done).then_some(next_piece))))
        });
        let first = once(std::future::ready(Ok(Frame::data(first))));
        Ok(Body::new(StreamBody::new(first.chain(rest))))
    }

    /// Converts a response stream. Each message is one line and one chunk, because some clients parse a chunk at a time.
    fn stream_body(&self, first: Received, messages: ResponseReader) -> Body {
        let output = self.method.output();
        let to_line = move |Received { bytes, frames }| {
            let mut line = String::from(r#"{"result":"#);
            ResponseWriter::new(output.clone(), bytes).write(&mut line, usize::MAX)?;
            line.push_str("}\n");
            Ok(attach_guard(line.into(), frames))
        };
        // The state of the stream is the reader, or `None` after an error.
        let rest = unfold(Some(messages), async |messages| {
            let mut messages = messages?;
            let next = messages.next().await.transpose()?;
            let is_ok = next.is_ok();
            Some((next, is_ok.then_some(messages)))
        });
        let all = once(std::future::ready(Ok(first))).chain(rest);
        Body::new(StreamBody::new(all.map(move |next| {
            let line = next.and_then(&to_line);
            let is_stream = true;
            Ok::<_, Status>(Frame::data(
                line.unwrap_or_else(|status| error_body(&status, is_stream)),
            ))
        })))
    }
}

/// Reads gRPC messages from a JSON request body.
struct JsonRequestReader {
    /// The body, or `None` once it has ended.
    body: Option<Incoming>,
    /// Parses the JSON objects, and converts each into a gRPC message.
    decoder: Requests,
    /// Whether the call takes exactly one message, and none has arrived yet.
    needs_message: bool,
    /// The number of bytes received so far, if the body arrives over HTTP/1.
    http1_bytes: Option<usize>,
    /// The call's share of its connection's memory budget and rate limit.
    open_call: Arc<OpenCall>,
}

impl JsonRequestReader {
    /// Returns the next message with its gRPC prefix, or `None` at the end of the body.
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        let mut deadline = None;
        while let Some(body) = &mut self.body {
            let started_at = Instant::now();
            let message = self.decoder.next_message();
            let decoded_bytes = message.iter().flatten().map(Bytes::len).sum();
            // The decoding time counts toward the connection's rate limit.
            self.open_call
                .on_decoding(started_at.elapsed(), decoded_bytes);
            if let Some(message) = message? {
                self.needs_message = false;
                return Ok(Some(message));
            }
            // `end` succeeds if no object is incomplete.
            let frame = if self.decoder.end().is_ok() {
                body.frame().await // a stream may be idle between two messages
            } else {
                let deadline = *deadline.get_or_insert(started_at + MESSAGE_TIME);
                timeout_at(deadline.into(), body.frame())
                    .await
                    .map_err(|_| message_timeout())?
            };
            let Some(frame) = frame else {
                self.body = None;
                self.decoder.end()?;
                break;
            };
            let frame = frame.map_err(|error| Status::from_error(error.into()))?;
            let data = frame.into_data().unwrap_or_default();
            // The connection's rate limit cannot tell an HTTP/1 body from headers, so it has charged these bytes at the higher price of
            // headers. `on_http1_body` takes the bytes' offsets within the body, and refunds the difference.
            if let Some(bytes) = &mut self.http1_bytes {
                self.open_call
                    .balance()
                    .on_http1_body(*bytes..*bytes + data.len());
                *bytes += data.len();
            }
            let buffered_bytes = self.decoder.feed(&data);
            if !self.open_call.try_reserve_if_large(buffered_bytes) {
                return Err(BackendError::Busy.into());
            }
        }
        // A prefix of zeros is an empty gRPC message, which corresponds to `{}`.
        let empty = Bytes::from_static(&[0; PREFIX_BYTES]);
        Ok(std::mem::take(&mut self.needs_message).then_some(empty))
    }
}

/// Reads messages from the body of a gRPC response.
struct ResponseReader {
    body: Body,
    /// The unread part of the last frame.
    rest: Bytes,
}

/// A message, or the prefix of one, that was read from a gRPC response.
struct Received {
    bytes: Bytes,
    /// The original frames. Dropping them releases the response's memory reservation, so they must live as long as the JSON.
    frames: Vec<Bytes>,
}

impl ResponseReader {
    /// Reads the next message, without its gRPC prefix. Returns `None` if the call has ended without an error.
    async fn next(&mut self) -> Result<Option<Received>, Status> {
        let Some(prefix) = self.take(PREFIX_BYTES).await? else {
            return Ok(None);
        };
        let mut length = [0; 4];
        length.copy_from_slice(&prefix.bytes[1..]);
        let message = self.take(u32::from_be_bytes(length) as usize).await?;
        let mut message = message.ok_or(BackendError::Timeout)?;
        message.frames.extend(prefix.frames);
        Ok(Some(message))
    }

    /// Reads the given number of bytes. Returns `None` if the call has ended without an error.
    async fn take(&mut self, mut remaining: usize) -> Result<Option<Received>, Status> {
        let mut frames = Vec::new();
        while remaining > 0 {
            if self.rest.len() > remaining {
                frames.push(self.rest.split_to(remaining));
                break;
            }
            if !self.rest.is_empty() {
                remaining -= self.rest.len();
                frames.push(std::mem::take(&mut self.rest));
                continue;
            }
            let Some(frame) = self.body.frame().await.transpose()? else {
                return Ok(None);
            };
            let status = frame.trailers_ref().and_then(Status::from_header_map);
            if let Some(status) = status.filter(|status| status.code() != Code::Ok) {
                return Err(status);
            }
            self.rest = frame.into_data().unwrap_or_default();
        }
        let bytes = match &frames[..] {
            [whole] => whole.clone(),
            parts => parts.concat().into(),
        };
        Ok(Some(Received { bytes, frames }))
    }
}

fn json_response(status: StatusCode, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    let json = HeaderValue::from_static("application/json");
    response.headers_mut().insert(header::CONTENT_TYPE, json);
    response
}

/// Returns the response to a call that has failed before its first message.
pub(super) fn failure(status: &Status, is_stream: bool) -> Response<Body> {
    let code = match status.code() {
        Code::Ok => 200,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => 400,
        Code::Unauthenticated => 401,
        Code::PermissionDenied => 403,
        Code::NotFound => 404,
        Code::AlreadyExists | Code::Aborted => 409,
        Code::ResourceExhausted => 429,
        Code::Cancelled => 499,
        Code::Unknown | Code::Internal | Code::DataLoss => 500,
        Code::Unimplemented => 501,
        Code::Unavailable => 503,
        Code::DeadlineExceeded => 504,
    };
    let code = StatusCode::from_u16(code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    json_response(code, Body::new(Full::new(error_body(status, is_stream))))
}

fn error_body(status: &Status, is_stream: bool) -> Bytes {
    let error = json!({"code": i32::from(status.code()), "message": status.message()});
    if is_stream {
        format!("{}\n", json!({ "error": error })).into()
    } else {
        error.to_string().into()
    }
}
