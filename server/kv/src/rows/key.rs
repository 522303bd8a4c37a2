//! Encodes and decodes the row keys of a group's LSM tree, for the on-disk store. The first byte of a row key gives the kind of its row.
//!
//! A *change* is one put or deletion by a client. The rows of changes sort first, by revision. New changes, and the other rows, which
//! are rewritten regularly, are thus all at the end of the tree's key range.

use super::{REVISION_BYTES, Revision, revision_key, revision_of};

/// The first byte of the key of a change.
const CHANGE: u8 = 1;
/// The first byte of the key of a setting. Settings are the leases, users, roles, alarms and options, and the group's name.
const SETTING: u8 = 2;
/// The key of the row with the age of each lease (the time since its last renewal), as the leader last recorded it in the Raft log.
pub(crate) const LEASE_CHECKPOINT: [u8; 1] = [3];
/// The key of the row with the group's applied index, revisions, checksums and totals.
pub(crate) const SUMMARY: [u8; 1] = [4];
/// The key of the row that counts the bytes of deleted changes, for garbage collection.
pub(crate) const DELETED_BYTES: [u8; 1] = [5];

/// The two rows of a change with a long value. A change with a short value has only a head.
#[derive(Clone, Copy)]
pub(crate) enum Part {
    /// The change without its long value. A short value is part of this row.
    Head = 0,
    /// The long value.
    Value = 1,
}

/// Returns the key of one row of a change.
pub(crate) fn change(revision: Revision, part: Part) -> [u8; REVISION_BYTES + 2] {
    let mut key = [CHANGE; REVISION_BYTES + 2];
    key[1..=REVISION_BYTES].copy_from_slice(&revision_key(revision));
    key[REVISION_BYTES + 1] = part as u8;
    key
}

/// Returns the revision in a key made by [`change`].
pub(crate) fn of_change(key: &[u8]) -> Option<Revision> {
    revision_of(key.get(1..=REVISION_BYTES)?)
}

/// Whether this key of a change names its value row rather than its head.
pub(crate) fn is_value(key: &[u8]) -> bool {
    key.last() == Some(&(Part::Value as u8))
}

/// Returns the tree's key for a setting.
pub(crate) fn setting(key: &[u8]) -> Vec<u8> {
    [&[SETTING], key].concat()
}

/// Reverses [`setting`].
pub(crate) fn of_setting(key: &[u8]) -> &[u8] {
    key.get(1..).unwrap_or_default()
}
