//! Splits a long change into two rows for the on-disk store, and joins them again for reads. A change is one put or deletion of a key.
//!
//! The first row, the *head*, has the key and its metadata. The second row has the value. A group's in-memory index of keys can thus be
//! built without reading the long values, of which the group may have gigabytes.
//!
//! ```text
//! head = 3 u8, size of the whole change u32, the encoded change with a 4-byte checksum in place of its value
//! ```
//! The checksum covers the whole change. Stored heads can lack it.

use bytes::{BufMut, Bytes, BytesMut};
use multiraft_proto::mvccpb::KeyValue;

use super::{Revision, checksum, decode_change, encode_change, u32_at};

/// The maximum size of a change that is stored as a single row, in bytes.
pub(crate) const MAX_INLINE_BYTES: usize = 1024;

/// The first byte of a head. A whole change starts with 1 (a put) or 2 (a deletion).
const KIND_HEAD: u8 = 3;
/// The length of a head's prefix: its kind byte, and the size of the whole change. The change follows, without its value.
const HEADER_BYTES: usize = 5;

/// The parts of a change that the index of keys needs.
#[derive(Debug, PartialEq)]
pub(crate) struct Head {
    /// The revision of the same key's previous change.
    pub previous: Revision,
    /// The key and its metadata. The `value` field must be ignored, because for a long change it holds the checksum instead.
    pub kv: KeyValue,
    /// The size of the whole change, in bytes.
    pub bytes: usize,
    /// The checksum of the whole change; `None` if the stored head lacks it.
    pub checksum: Option<u32>,
}

impl Head {
    /// Decodes the first row of a change, which is either a head or a whole short change.
    pub fn decode(row: &Bytes) -> Option<Self> {
        let (bytes, encoded_change) = match whole_change_bytes(row) {
            Some(bytes) => (bytes, row.slice(HEADER_BYTES..)),
            None => (row.len(), row.clone()),
        };
        let (previous, kv) = decode_change(&encoded_change)?;
        let checksum = if has_separate_value(row) {
            u32_at(&kv.value, 0)
        } else {
            Some(checksum(row))
        };
        Some(Self {
            previous,
            kv,
            bytes,
            checksum,
        })
    }
}

/// Splits a long change into its head and its value. Returns `None` if the change is to be stored as a single row.
pub(crate) fn split_change(change: &[u8]) -> Option<(Bytes, Bytes)> {
    if change.len() <= MAX_INLINE_BYTES {
        return None;
    }
    let whole_bytes = u32::try_from(change.len()).ok()?;
    let (previous, mut kv) = decode_change(&Bytes::copy_from_slice(change))?;
    let stored_checksum = Bytes::copy_from_slice(&checksum(change).to_le_bytes());
    let value = std::mem::replace(&mut kv.value, stored_checksum);
    let encoded_change = encode_change(previous, &kv);
    let mut head = BytesMut::with_capacity(HEADER_BYTES + encoded_change.len());
    head.put_u8(KIND_HEAD);
    head.put_u32_le(whole_bytes);
    head.put(encoded_change);
    Some((head.freeze(), value))
}

/// Whether this row is a head, as opposed to a whole change.
pub(crate) fn has_separate_value(row: &[u8]) -> bool {
    row.first() == Some(&KIND_HEAD)
}

/// Rebuilds a whole change from its head and its value. Returns `None` if they do not belong together.
pub(crate) fn join_change(head: &[u8], value: Bytes) -> Option<Bytes> {
    let whole_bytes = whole_change_bytes(head)?;
    let encoded_change = Bytes::copy_from_slice(head.get(HEADER_BYTES..)?);
    let (previous, mut kv) = decode_change(&encoded_change)?;
    let stored_checksum = u32_at(&std::mem::replace(&mut kv.value, value), 0);
    let change = encode_change(previous, &kv);
    let is_intact = change.len() == whole_bytes
        && stored_checksum.is_none_or(|stored_checksum| stored_checksum == checksum(&change));
    is_intact.then_some(change)
}

/// Returns the size of the whole change, as stored in its head. Returns `None` if the row is not a head.
fn whole_change_bytes(row: &[u8]) -> Option<usize> {
    let has_separate_value = has_separate_value(row);
    has_separate_value.then(|| usize::try_from(u32_at(row, 1)?).ok())?
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests end at the first surprise")]
mod tests {
    use super::*;

    fn change(value_bytes: usize, version: i64) -> (Revision, KeyValue) {
        let previous = Revision { main: 7, sub: 3 };
        let kv = KeyValue {
            key: Bytes::from_static(b"k"),
            value: vec![1; value_bytes].into(),
            lease: 5,
            version,
            mod_revision: 8,
            create_revision: 2,
        };
        (previous, kv)
    }

    #[test]
    fn long_change_survives_split_and_join() {
        for value_bytes in [MAX_INLINE_BYTES, 2 << 20] {
            let (previous, kv) = change(value_bytes, 2);
            let whole = encode_change(previous, &kv);
            let (head, value) = split_change(&whole).unwrap();
            assert!(has_separate_value(&head) && head.len() < 64 && value == kv.value);
            let decoded = Head::decode(&head).unwrap();
            assert_eq!((decoded.previous, decoded.bytes), (previous, whole.len()));
            assert_eq!(decoded.checksum, Some(checksum(&whole)));
            assert_eq!((decoded.kv.lease, decoded.kv.version), (5, 2));
            assert_eq!(join_change(&head, value), Some(whole));
        }
    }

    #[test]
    fn short_change_is_not_split() {
        let (previous, kv) = change(100, 2);
        let whole = encode_change(previous, &kv);
        assert_eq!(split_change(&whole), None);
        assert!(!has_separate_value(&whole));
        let decoded = Head::decode(&whole).unwrap();
        assert_eq!((decoded.kv, decoded.bytes), (kv, whole.len()));
    }

    #[test]
    fn mismatched_or_truncated_parts_are_rejected() {
        let (previous, kv) = change(5000, 2);
        let (head, value) = split_change(&encode_change(previous, &kv)).unwrap();
        assert_eq!(join_change(&head, value.slice(1..)), None);
        assert_eq!(join_change(&head, vec![2; 5000].into()), None);
        assert_eq!(join_change(&head[..4], value.clone()), None);
        assert_eq!(join_change(&head[..20], value), None);
        assert_eq!(Head::decode(&head.slice(..4)), None);
        // A row that does not decode is stored unchanged, and its reader reports the damage.
        assert_eq!(split_change(&[9; 5000]), None);
    }
}
