//! The gRPC codec. It encodes like `tonic_prost::ProstCodec`, but uses less memory and rejects abusive requests.
//!
//! `ProstCodec` allocates 8 KiB for each request and each response, although most have only a few hundred bytes. With a thousand
//! calls in flight, that memory adds up.

use std::any::TypeId;
use std::marker::PhantomData;

use prost::bytes::Buf;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost::{Message, Name};
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic_prost::{ProstCodec, ProstDecoder};

use crate::etcdserverpb::{LeaseKeepAliveRequest, TxnRequest};

/// The initial size of a message's buffer, which grows as needed.
const INITIAL_BUFFER_BYTES: usize = 512;
/// The bytes of a stream's messages that are buffered before they are sent together.
const YIELD_THRESHOLD_BYTES: usize = 32 << 10;
/// The maximum number of comparisons and operations in a transaction. A larger one is rejected before it is decoded, because two
/// encoded bytes can take a hundred in memory. No valid transaction reaches this limit.
const MAX_TXN_PARTS: usize = 16 << 10;
/// The bytes that a request may have beyond twice the size of its known fields, for example for a newer client's fields.
const MAX_PADDING_BYTES: usize = 4 << 10;
/// The corresponding limit for a lease renewal, which is charged far less than other requests.
const MAX_RENEWAL_PADDING_BYTES: usize = 64;

fn buffers() -> BufferSettings {
    BufferSettings::new(INITIAL_BUFFER_BYTES, YIELD_THRESHOLD_BYTES)
}

/// A protobuf codec with small initial buffers, which encodes `T` and decodes `U`.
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

/// The encoder of [`MessageCodec`].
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

/// The decoder of [`MessageCodec`]. It rejects oversized transactions, and requests that consist mostly of unknown fields.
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

/// Returns whether a request's wire size, `bytes`, far exceeds the size of its known fields. Rate limits charge only for those
/// fields, although all bytes had to be read. A response is not charged, so it never counts as padded.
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

/// Counts the comparisons and operations of an encoded transaction, including those of nested transactions. Returns `None` if
/// there are too many, or if a field is malformed and could hide some.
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
