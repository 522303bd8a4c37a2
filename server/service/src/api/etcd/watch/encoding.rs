//! Encodes watch responses, so that many watchers share the same bytes.
//!
//! A thousand watchers may receive the same event. The event's key and value are therefore encoded only once, when the
//! change is applied and stored. The events of one response are assembled once for all watchers of a stream that have the same filter.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use multiraft_kv::Change;
use multiraft_proto::etcdserverpb::WatchResponse;
use multiraft_proto::mvccpb::event::EventType;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};
use tonic::Status;

/// The approximate size of the events in one response.
const PART_BYTES: usize = 1 << 20;
/// The most space that `EncodedResponse::begin` reserves for the events in its output buffer. More is not needed, because the caller
/// copies the events into that buffer in pieces of this size.
const MAX_PREALLOCATED_BYTES: usize = 32 << 10;
/// The protobuf field number of `WatchResponse.events`.
const EVENTS: u32 = 11;
/// The protobuf field numbers of an event's fields.
const TYPE: u32 = 1;
const KV: u32 = 2;
const PREV_KV: u32 = 3;

/// A change, and the key's previous version if the watcher has set `prev_kv`.
pub type Event = (Arc<Change>, Option<Arc<Change>>);

/// The encoded events of one response.
#[derive(Debug, Clone)]
pub struct Part {
    events: Bytes,
    /// Whether the response is marked as a fragment, which tells the client that the next response continues it.
    is_fragment: bool,
}

/// A `WatchResponse` whose events, if it has any, are already encoded.
#[derive(Debug)]
pub struct EncodedResponse {
    /// The response without its events. The box keeps this struct small, because a channel allocates slots for dozens of responses.
    message: Box<WatchResponse>,
    events: Bytes,
}

impl From<WatchResponse> for EncodedResponse {
    fn from(message: WatchResponse) -> Self {
        let events = Bytes::new();
        Self {
            message: Box::new(message),
            events,
        }
    }
}

impl EncodedResponse {
    /// Writes the gRPC prefix and all fields except the events to `out`, and returns the events, which the caller must send next.
    /// Protobuf allows fields in any order.
    pub fn begin(self, out: &mut BytesMut) -> Result<Bytes, Status> {
        let length = u32::try_from(self.message.encoded_len() + self.events.len());
        let length = length.map_err(|_| {
            Status::resource_exhausted("multiraft: the revision is too large for one message")
        })?;
        // 64 bytes usually cover the prefix and the other fields.
        out.reserve(64 + self.events.len().min(MAX_PREALLOCATED_BYTES));
        out.put_u8(0); // not compressed
        out.put_u32(length);
        self.message.encode(out).expect("the buffer grows");
        Ok(self.events)
    }
}

impl Part {
    /// Encodes `events` in parts, because many clients accept only 4 MiB per message. A revision is split between parts only if
    /// the watcher accepts fragments.
    ///
    /// `attach_reservation` wraps the bytes of each part, so that they count against the memory budget until they are dropped.
    pub fn all(
        events: &[Event],
        accepts_fragments: bool,
        attach_reservation: impl Fn(Bytes) -> Bytes,
    ) -> Vec<Self> {
        let mut parts = Vec::new();
        let mut remaining = events;
        while !remaining.is_empty() {
            // A part takes events until it has `PART_BYTES`, so it has at least one. `last_revision` is 0 before the first event.
            let (mut length, mut last_revision) = (0, 0);
            let fitting = remaining.iter().take_while(|(change, previous)| {
                let must_stay_in_part = !accepts_fragments && change.revision.main == last_revision;
                let fits = length < PART_BYTES || must_stay_in_part;
                if fits {
                    last_revision = change.revision.main;
                    length += field_len(event_len(change, previous.as_deref()));
                }
                fits
            });
            let part_events;
            (part_events, remaining) = remaining.split_at(fitting.count());
            // The capacity is exact. A growing buffer could take twice the memory that the budget counts.
            let mut bytes = BytesMut::with_capacity(length);
            for (change, previous) in part_events {
                put_event(&mut bytes, change, previous.as_deref());
            }
            parts.push(Self {
                events: attach_reservation(bytes.freeze()),
                is_fragment: accepts_fragments && !remaining.is_empty(),
            });
        }
        parts
    }

    /// Returns the size of the encoded events.
    pub fn bytes(&self) -> usize {
        self.events.len()
    }

    /// Combines these events with the other fields of one watcher's response.
    pub fn response(&self, message: WatchResponse) -> EncodedResponse {
        EncodedResponse {
            message: Box::new(WatchResponse {
                fragment: self.is_fragment,
                ..message
            }),
            events: self.events.clone(),
        }
    }
}

/// Returns the encoded size of a length-delimited field whose value has `value_len` bytes.
fn field_len(value_len: usize) -> usize {
    // The field's tag (its number and wire type) takes one byte.
    1 + encoded_len_varint(value_len as u64) + value_len
}

/// Returns the encoded size of an event, without the event's own tag and length.
fn event_len(change: &Change, previous: Option<&Change>) -> usize {
    // A put is the default event type, and is not encoded. The type field of a deletion takes two bytes.
    let type_len = if change.is_deletion() { 2 } else { 0 };
    let kvs = [Some(change), previous].into_iter().flatten();
    type_len + kvs.map(|kv| field_len(kv.encoded().len())).sum::<usize>()
}

/// Appends one element of `WatchResponse.events` to `buffer`.
fn put_event(buffer: &mut BytesMut, change: &Change, previous: Option<&Change>) {
    encode_key(EVENTS, WireType::LengthDelimited, buffer);
    encode_varint(event_len(change, previous) as u64, buffer);
    let (kv, previous) = (change.encoded(), previous.map(Change::encoded));
    if change.is_deletion() {
        encode_key(TYPE, WireType::Varint, buffer);
        encode_varint(EventType::Delete as u64, buffer);
    }
    for (field, kv) in [(KV, Some(kv)), (PREV_KV, previous)] {
        if let Some(kv) = kv {
            encode_key(field, WireType::LengthDelimited, buffer);
            encode_varint(kv.len() as u64, buffer);
            buffer.put_slice(kv);
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests end at the first surprise")]
mod tests {
    use multiraft_kv::{Credentials, command};
    use multiraft_proto::etcdserverpb::{
        DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
    };
    use multiraft_proto::mvccpb;

    use super::*;
    use crate::groups::testing::{GROUPS, GroupOfOne};
    use crate::groups::{Backend, Gate};

    impl EncodedResponse {
        /// Decodes the response as a client would.
        pub fn read(&self) -> WatchResponse {
            let mut bytes = self.message.encode_to_vec();
            bytes.extend_from_slice(&self.events);
            WatchResponse::decode(&bytes[..]).unwrap()
        }
    }

    #[tokio::test]
    async fn encoded_events_match_the_encoding_by_prost() {
        let gate = Gate::new(GroupOfOne::new());
        for value in ["one", "", "three"] {
            let put = command::Request::Put(PutRequest {
                key: "k".into(),
                value: value.into(),
                ..PutRequest::default()
            });
            let put = gate.propose::<PutResponse>(GROUPS[0], &Credentials::None, put);
            put.await.unwrap();
        }
        let deletion = command::Request::DeleteRange(DeleteRangeRequest {
            key: "k".into(),
            ..DeleteRangeRequest::default()
        });
        let deletion = gate.propose::<DeleteRangeResponse>(GROUPS[0], &Credentials::None, deletion);
        deletion.await.unwrap();
        let changes = gate.backend().machine().changes_now(GROUPS[0], 2);
        let changes = changes.unwrap().unwrap().changes;
        let previous_versions = std::iter::once(None).chain(changes.iter().cloned().map(Some));
        let events: Vec<Event> = changes.iter().cloned().zip(previous_versions).collect();
        let encoded =
            Part::all(&events, false, |bytes| bytes)[0].response(WatchResponse::default());
        let want = events.iter().map(|(change, before)| mvccpb::Event {
            r#type: i32::from(change.is_deletion()),
            kv: Some(change.kv.clone()),
            prev_kv: before.as_ref().map(|before| before.kv.clone()),
        });
        let want = WatchResponse {
            events: want.collect(),
            ..WatchResponse::default()
        };
        assert_eq!(want.events.len(), 4);
        assert_eq!(encoded.events, want.encode_to_vec());
        assert_eq!(encoded.read(), want);
    }
}
