//! How gRPC's messages become bytes: as `tonic_prost::ProstCodec` does it, but for the memory that a call takes.
//!
//! That one takes 8 KiB for each request and again for each answer, whatever is in them. Most have a few hundred bytes,
//! and a thousand calls under way keep all of it.

use std::any::TypeId;
use std::marker::PhantomData;

use prost::bytes::Buf;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost::{Message, Name};
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic_prost::{ProstCodec, ProstDecoder};

use crate::etcdserverpb::{LeaseKeepAliveRequest, TxnRequest};

/// What a message has at first; a longer one gets what it needs.
const INITIAL_BUFFER_BYTES: usize = 512;
/// Bytes of a stream's messages that are sent together.
const YIELD_THRESHOLD_BYTES: usize = 32 << 10;
/// A transaction with more parts is not decoded: two bytes of it can take a hundred in memory. No valid one has so many.
const MAX_TXN_PARTS: usize = 16 << 10;
/// What a request may have beyond twice the bytes of its known fields: a newer client's fields, for example.
const MAX_PADDING_BYTES: usize = 4 << 10;
/// The same for a lease's renewal, which costs far less than a call.
const MAX_RENEWAL_PADDING_BYTES: usize = 64;

fn buffers() -> BufferSettings {
    BufferSettings::new(INITIAL_BUFFER_BYTES, YIELD_THRESHOLD_BYTES)
}

/// See the module's documentation.
#[derive(Debug, Clone)]
pub struct MessageCodec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for MessageCodec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T, U> Codec for MessageCodec<T, U>
where
    T: Message + Send + 'static,
    U: Name + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = MessageEncoder<T>;
    type Decoder = MessageDecoder<U>;

    fn encoder(&mut self) -> Self::Encoder {
        MessageEncoder(PhantomData)
    }

    fn decoder(&mut self) -> Self::Decoder {
        MessageDecoder(ProstCodec::<T, U>::raw_decoder(buffers()))
    }
}

/// The half of [`MessageCodec`] that writes.
#[derive(Debug, Clone)]
pub struct MessageEncoder<T>(PhantomData<T>);

impl<T: Message> Encoder for MessageEncoder<T> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, item: T, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.reserve(item.encoded_len());
        let written = item.encode(buffer);
        written.map_err(|error| Status::internal(format!("the answer has no room: {error}")))
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffers()
    }
}

/// The half of [`MessageCodec`] that reads.
#[derive(Debug, Clone)]
pub struct MessageDecoder<U>(ProstDecoder<U>);

impl<U: Name + Default + 'static> Decoder for MessageDecoder<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        let is_txn = TypeId::of::<U>() == TypeId::of::<TxnRequest>();
        if is_txn && buffer.remaining() > MAX_TXN_PARTS && count_parts(buffer.chunk()).is_none() {
            return Err(Status::invalid_argument(
                "etcdserver: too many operations in txn request",
            ));
        }
        let bytes = buffer.remaining();
        let message = self.0.decode(buffer)?;
        if message
            .as_ref()
            .is_some_and(|message| is_padded(message, bytes))
        {
            return Err(Status::invalid_argument(
                "multiraft: most of the message consists of unknown or repeated fields",
            ));
        }
        Ok(message)
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffers()
    }
}

/// Whether a request has come in far more bytes than it needs. Rates go by its fields, but its bytes had to be read.
/// An answer never counts as padded: a newer node's may be mostly new fields.
fn is_padded<M: Name>(message: &M, bytes: usize) -> bool {
    let allowance = if M::NAME == LeaseKeepAliveRequest::NAME {
        MAX_RENEWAL_PADDING_BYTES
    } else {
        MAX_PADDING_BYTES
    };
    bytes > allowance && is_request(M::NAME) && bytes - allowance > 2 * message.encoded_len()
}

fn is_request(name: &str) -> bool {
    name.ends_with("Request")
}

/// Counts the comparisons and operations of an encoded transaction, with those of the transactions in it. `None`: they are
/// too many, or a field is malformed, and could hide some.
fn count_parts(txn: &[u8]) -> Option<usize> {
    let (mut open, mut parts) = (vec![(txn, true)], 0);
    while let Some((mut bytes, is_txn)) = open.pop() {
        while !bytes.is_empty() {
            let (field, kind) = decode_key(&mut bytes).ok()?;
            if kind != WireType::LengthDelimited {
                skip_field(kind, field, &mut bytes, DecodeContext::default()).ok()?;
                continue;
            }
            let length = usize::try_from(decode_varint(&mut bytes).ok()?).ok()?;
            let inner = bytes.split_off(..length)?;
            // `success` and `failure` hold operations, and an operation's `request_txn` holds a transaction.
            if matches!((is_txn, field), (true, 2 | 3) | (false, 4)) {
                open.push((inner, !is_txn));
            }
            parts = Some(parts + 1).filter(|parts| *parts <= MAX_TXN_PARTS)?;
        }
    }
    Some(parts)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::etcdserverpb::{RangeRequest, RangeResponse};

    #[test]
    fn requests_are_known_by_their_names() {
        for service in crate::descriptor_pool().services() {
            for method in service.methods() {
                assert!(is_request(method.input().name()), "{}", method.full_name());
                assert!(
                    !is_request(method.output().name()),
                    "{}",
                    method.full_name()
                );
            }
        }
    }

    #[test]
    fn a_renewal_has_little_room_for_unknown_fields_and_an_answer_has_any() {
        assert!(!is_padded(&LeaseKeepAliveRequest::default(), 60));
        assert!(is_padded(&LeaseKeepAliveRequest::default(), 1000));
        assert!(!is_padded(&RangeRequest::default(), 1000));
        assert!(is_padded(&RangeRequest::default(), 1 << 20));
        assert!(!is_padded(&RangeResponse::default(), 1 << 20));
    }
}
