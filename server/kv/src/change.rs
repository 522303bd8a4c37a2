//! One change of a key: what the store keeps, what watchers are told and what a read gives.
//!
//! Each change is allocated once. The index, the next checkpoint, watchers and responses all refer to that allocation.

use std::sync::Arc;

use bytes::Bytes;
use multiraft_proto::mvccpb::KeyValue;

use super::rows::{REVISION_HEADER_BYTES, Revision, decode_change, encode_change};

/// A change, shared by all who need it.
#[derive(Debug, Clone, PartialEq)]
pub struct Change {
    /// When it happened.
    pub revision: Revision,
    /// The change before of the same key; zero if this is the first.
    pub previous: Revision,
    /// The key after the change; after a deletion only key and `mod_revision`, as in etcd's events.
    pub kv: KeyValue,
    /// What the store keeps. Key and value are parts of it: it is the only copy.
    row: Bytes,
}

impl Change {
    /// A new change; copies key and value, which may be parts of a large frame.
    pub(crate) fn new(revision: Revision, previous: Revision, kv: &KeyValue) -> Arc<Self> {
        let row = encode_change(previous, kv);
        let change = Self::decode(revision, row);
        Arc::new(change.expect("what was encoded decodes"))
    }

    /// A change as the store keeps it.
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

    /// Whether the key came into being with it.
    pub(crate) fn is_creation(&self) -> bool {
        self.kv.version == 1
    }

    /// Whether the key is gone with it.
    pub fn is_deletion(&self) -> bool {
        self.kv.version == 0
    }

    /// [`Self::kv`] as a message of protobuf.
    pub fn encoded(&self) -> &[u8] {
        &self.row[REVISION_HEADER_BYTES..]
    }

    /// What the store keeps.
    pub(crate) fn row(&self) -> &Bytes {
        &self.row
    }

    /// Bytes that it takes in memory, about.
    pub(crate) fn bytes(&self) -> usize {
        size_of::<Self>() + self.row.len()
    }
}
