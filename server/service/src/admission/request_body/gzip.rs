//! Decompresses requests with `grpc-encoding: gzip` before a service sees them. `RequestBody::for_router` adds this step.
//!
//! The decompressed bytes count against the client's memory budget. The decompression time counts against the client's rate limit.
//! Tonic's own decompression would count neither.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::Instant;

use axum::body::{Body, BodyDataStream};
use bytes::{Buf, Bytes, BytesMut};
use flate2::write::MultiGzDecoder;
use futures_util::StreamExt;
use futures_util::stream::try_unfold;
use hyper::HeaderMap;
use tonic::Status;

use super::too_large;
use crate::admission::connection::OpenCall;
use crate::error::BackendError;
use crate::methods::PREFIX_BYTES;

pub(super) const ENCODING: &str = "grpc-encoding";
/// The input size of one decompression step. A step's output is at most 32 KiB.
const STEP_BYTES: usize = 2 << 10;
/// The task yields after this many steps.
const STEPS_PER_POLL: usize = 8;
/// The memory of a decoder.
const DECODER_BYTES: usize = 80 << 10;

/// Whether the messages of a request may be compressed with gzip.
pub(super) fn is_used(headers: &HeaderMap) -> bool {
    headers.get(ENCODING).is_some_and(|name| name == "gzip")
}

/// Returns a body with the messages of `body` decompressed.
pub(super) fn decompressed(body: Body, call: Arc<OpenCall>) -> Body {
    let messages = Messages {
        body: body.into_data_stream(),
        buffer: BytesMut::new(),
        steps: 0,
        call,
    };
    Body::from_stream(try_unfold(messages, |mut messages| async {
        let next = messages.next().await?;
        Ok::<_, Status>(next.map(|message| (message, messages)))
    }))
}

/// Splits a request body into gRPC messages, and decompresses each.
struct Messages {
    body: BodyDataStream,
    buffer: BytesMut,
    /// The number of decompression steps so far.
    steps: usize,
    /// The call's accounting: its size limit for a message (`message_bytes`), its memory reservation, and its rate limit.
    call: Arc<OpenCall>,
}

impl Messages {
    /// Returns the next message, decompressed, with its gRPC prefix (a flag byte and the length). An incomplete last message or
    /// an invalid flag is passed on unchanged, so that the service reports the error.
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            if let Some(&[flag, length @ ..]) = self.buffer.first_chunk::<PREFIX_BYTES>() {
                let length = u32::from_be_bytes(length) as usize;
                if length > self.call.message_bytes() {
                    return Err(too_large(&self.call));
                }
                if self.buffer.len() >= PREFIX_BYTES + length {
                    let message = self.buffer.split_to(PREFIX_BYTES + length).freeze();
                    // The flag 1 marks a compressed message.
                    return match flag {
                        1 => self.inflate(&message[PREFIX_BYTES..]).await.map(Some),
                        _ => Ok(Some(message)),
                    };
                }
            }
            match self.body.next().await {
                Some(Ok(bytes)) => self.buffer.extend_from_slice(&bytes),
                Some(Err(error)) => return Err(Status::from_error(error.into_inner())),
                None => return Ok((!self.buffer.is_empty()).then(|| self.buffer.split().freeze())),
            }
        }
    }

    /// Decompresses one message, and gives it a new prefix whose flag is 0 (not compressed).
    async fn inflate(&mut self, compressed: &[u8]) -> Result<Bytes, Status> {
        // The output starts with a zeroed prefix, whose length is filled in at the end.
        let mut decoder = MultiGzDecoder::new(vec![0; PREFIX_BYTES]);
        let mut rest = compressed;
        while !rest.is_empty() {
            self.steps += 1;
            if self.steps.is_multiple_of(STEPS_PER_POLL) {
                self.check_size(decoder.get_ref(), compressed.len() + DECODER_BYTES)?;
                tokio::task::yield_now().await;
            }
            let (started_at, previous_length) = (Instant::now(), decoder.get_ref().len());
            let written = decoder.write(&rest[..rest.len().min(STEP_BYTES)]);
            // This charges the step's time to the connection.
            self.call.on_decoding(
                started_at.elapsed(),
                decoder.get_ref().len() - previous_length,
            );
            match written.map_err(|error| invalid(&error))? {
                0 => return Err(invalid(&io::ErrorKind::WriteZero.into())),
                consumed => rest.advance(consumed),
            }
        }
        let mut decompressed_message = decoder.finish().map_err(|error| invalid(&error))?;
        let length = self.check_size(&decompressed_message, compressed.len())?;
        decompressed_message[1..PREFIX_BYTES].copy_from_slice(&length.to_be_bytes());
        Ok(decompressed_message.into())
    }

    /// Reserves memory for `decompressed_message` plus `other_bytes`, and returns the message's length without its prefix. Fails
    /// if the message exceeds the size limit, or if the memory budget is exhausted.
    fn check_size(&self, decompressed_message: &[u8], other_bytes: usize) -> Result<u32, Status> {
        let length = u32::try_from(decompressed_message.len() - PREFIX_BYTES).ok();
        let length = length.filter(|length| *length as usize <= self.call.message_bytes());
        let length = length.ok_or_else(|| too_large(&self.call))?;
        let bytes = decompressed_message.len() + other_bytes;
        if !self.call.try_reserve_if_large(bytes) {
            return Err(BackendError::Busy.into());
        }
        Ok(length)
    }
}

fn invalid(error: &io::Error) -> Status {
    Status::invalid_argument(format!("multiraft: the request is not valid gzip: {error}"))
}
