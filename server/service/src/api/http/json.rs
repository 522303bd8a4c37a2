//! Calls a gRPC method with proto3 JSON in place of protobuf, for the web console.

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use multiraft_proto::etcdserverpb::SnapshotResponse;
use prost::Message;
use prost_reflect::{DynamicMessage, SerializeOptions};
use tokio_stream::StreamExt;
use tonic::codec::Codec;
use tonic::codegen::Service;
use tonic::{Status, Streaming};
use tonic_prost::ProstCodec;

use crate::methods::{self, PREFIX_BYTES};

const MAX_REQUEST_BYTES: usize = 16 << 10;
const MAX_RESPONSE_BYTES: usize = 8 << 20;

/// Calls the method at `path` in `services` with the JSON in `body`, and returns the method's response as JSON.
///
/// The only supported streaming method is the snapshot download. Its data is returned as raw bytes.
pub(crate) async fn call(
    mut services: Router,
    path: &'static str,
    mut head: Parts,
    body: Body,
) -> Result<Response, Status> {
    let method = methods::descriptor(path).expect("the path is that of a method");
    let json = to_bytes(body, MAX_REQUEST_BYTES).await.map_err(invalid)?;
    let message = DynamicMessage::deserialize(
        method.input(),
        &mut serde_json::Deserializer::from_slice(&json),
    );
    let message = message.map_err(invalid)?.encode_to_vec();
    let length = u32::try_from(message.len()).map_err(invalid)?.to_be_bytes();
    head.uri = hyper::Uri::from_static(path);
    head.headers
        .insert(header::CONTENT_TYPE, tonic::metadata::GRPC_CONTENT_TYPE);
    // The body is one gRPC message: the flag 0 (not compressed), the length, and the bytes.
    let Ok(response) = services
        .call(Request::from_parts(
            head,
            Body::from([&[0][..], &length, &message].concat()),
        ))
        .await;
    // A gRPC status in the headers, instead of the trailers, means that the call has failed without a response message.
    if let Some(status) = Status::from_header_map(response.headers()) {
        return Err(status);
    }
    if method.is_server_streaming() {
        let decoder = ProstCodec::<(), SnapshotResponse>::default().decoder();
        let parts =
            Streaming::new_response(decoder, response.into_body(), StatusCode::OK, None, None);
        return Ok(Body::from_stream(parts.map(|part| part.map(|part| part.blob))).into_response());
    }
    let (mut head, body) = response.into_parts();
    let output = to_bytes(body, MAX_RESPONSE_BYTES).await.map_err(invalid)?;
    let output = DynamicMessage::decode(
        method.output(),
        output.get(PREFIX_BYTES..).unwrap_or_default(),
    )
    .map_err(invalid)?;
    let mut json = serde_json::Serializer::new(Vec::new());
    output
        .serialize_with_options(
            &mut json,
            &SerializeOptions::new().skip_default_fields(false),
        )
        .map_err(invalid)?;
    head.headers.insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/json"),
    );
    Ok(Response::from_parts(head, json.into_inner().into()))
}

fn invalid(error: impl std::error::Error) -> Status {
    Status::invalid_argument(error.to_string())
}
