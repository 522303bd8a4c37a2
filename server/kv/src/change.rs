//! One change of a key: a put or a deletion. The store keeps changes, watchers receive them, and reads return them.
//!
//! Each change is allocated once. The key index, the next write to the store, watchers and responses all share that allocation.
//!
//! A revision's `main` part numbers a write request, and its `sub` part numbers the changes within that request.

use std::sync::Arc;

use bytes::Bytes;
use multiraft_proto::mvccpb::KeyValue;

use super::rows::{REVISION_HEADER_BYTES, Revision, decode_change, encode_change};

/// A put or a deletion of one key.
#[derive(Debug, Clone, PartialEq)]
pub struct Change {
    /// The revision of this change.
    pub revision: Revision,
    /// The revision of the same key's previous change; zero if this is the first.
    pub previous: Revision,
    /// The key's value and metadata after the change. A deletion has only `key` and `mod_revision`, as in etcd's events.
    pub kv: KeyValue,
    /// The change as the store encodes it. The key and value in `kv` are slices of it, not copies.
    row: Bytes,
}

impl Change {
    /// Creates a change. The key and value are copied, because they may be slices of a large network frame.
    pub(crate) fn new(revision: Revision, previous: Revision, kv: &KeyValue) -> Arc<Self> {
        let row = encode_change(previous, kv);
        let change = Self::decode(revision, row);
        Arc::new(change.expect("a newly encoded row is valid"))
    }

    /// Decodes a stored row. Returns `None` if the row is malformed, or if the revisions in it contradict `revision`.
    pub(crate) fn decode(revision: Revision, row: Bytes) -> Option<Self> {
        let (previous, kv) = decode_change(&row)?;
        let is_valid = kv.mod_revision == revision.main && previous < revision;
        is_valid.then_some(Self {
            revision,
            previous,
            kv,
            row,
        })
    }

    /// Whether this change creates the key.
    pub(crate) fn is_creation(&self) -> bool {
        self.kv.version == 1
    }

    /// Whether this change deletes the key.
    pub fn is_deletion(&self) -> bool {
        self.kv.version == 0
    }

    /// Returns [`Self::kv`] encoded as a protobuf message.
    pub fn encoded(&self) -> &[u8] {
        &self.row[REVISION_HEADER_BYTES..]
    }

    /// Returns the encoded row.
    pub(crate) fn row(&self) -> &Bytes {
        &self.row
    }

    /// Returns the approximate size in memory, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        size_of::<Self>() + self.row.len()
    }
}
