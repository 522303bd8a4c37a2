//! The format in which a group's state is stored, as rows of a sorted key-value store.
//!
//! The rows form two main tables. A row of `revisions` holds one *change*: a put or a deletion of a key. The rows of `settings` hold
//! the other replicated state, such as leases and users. The first byte of a row's key says what the row holds. In the following
//! layout, commas separate the fields, and a bare number is one constant byte:
//!
//! ```text
//! key (big endian: sorted)    value (little endian)
//! 1, main u64, sub u32, 0     a change: type u8 (1 put, 2 deletion), previous main u64, previous sub u32, KeyValue
//!                             or the head of a long change: type u8 = 3, then see `rows/head.rs`
//! 1, main u64, sub u32, 1     the value of a long change
//! 2, setting type u8, name    a setting: 1 leases, 2 to 4 users and roles (`auth/rows.rs`), 5 the group's name,
//!                             6 CORRUPT alarms, 7 the options
//! 3                           the time since each lease's last renewal, as last recorded in the Raft log
//! 4                           the summary: 1 u8, applied u64, term u64, revision u64, compacted u64, sum of changes u64,
//!                             sum of settings u64, number of changes u64, their bytes u64, swept revision u64
//! 5                           the bytes of deleted changes, for garbage collection: u64
//! ```
//! - `main` and `sub` are the two parts of a [`Revision`].
//! - A *long* change, one above 1 KiB, is split into two rows: its value, and a *head* with everything else.
//! - The fields of `Summary` explain the summary row.
//!
//! The changes, in revision order, are the group's history. Each points to the previous change of the same key, or to revision zero if
//! there is none. The current state of a key is not stored separately: `group/load.rs` builds the in-memory index of keys from these rows.
//!
//! The functions in this file take and return row keys without their first byte. The submodule `key` adds that byte.
//!
//! A snapshot carries whole changes and settings in this encoding, so a new encoding also needs a new version in `snapshot.rs`.

use bytes::{BufMut, Bytes, BytesMut};
use multiraft_engine::block::MAX_BLOCK_BYTES;
use multiraft_engine::types::{Index, Term};
use multiraft_proto::kv_command::GroupOptions;
use multiraft_proto::mvccpb::KeyValue;
use prost::Message;

use super::auth::AuthRow;
use super::digest::{Digest, Sum};
use super::name::check_name;

pub(crate) mod head;
pub(crate) mod key;

/// The first byte of an encoded [`GroupState`].
const STATE_PRESENT: u8 = 1;
/// The first byte of an encoded change.
const TYPE_PUT: u8 = 1;
const TYPE_DELETION: u8 = 2;

/// The length of the header that precedes the `KeyValue` in a row of `revisions`.
pub(crate) const REVISION_HEADER_BYTES: usize = 13;
/// The length of an encoded [`GroupState`].
const STATE_BYTES: usize = 33;
/// The length of a state without a compacted revision, which the migration of a store can meet.
const SHORT_STATE_BYTES: usize = 25;
/// The length of a revision that is encoded as a key.
const REVISION_BYTES: usize = 12;

/// The maximum length of a row's value, in bytes. A row comes from one log entry, and adds only a few numbers to it.
pub(crate) const MAX_ROW_VALUE_BYTES: usize = MAX_BLOCK_BYTES + 1024;

/// The revision of an empty store, as in etcd.
pub(crate) const FIRST_REVISION: i64 = 1;

/// Identifies one change by the revision of its request and its position within that request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Revision {
    /// The revision, which rises by one for each request that changes a key.
    pub main: i64,
    /// The position of the change within its request, from 0.
    pub sub: u32,
}

/// A group's applied position in the log, and its range of revisions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct GroupState {
    /// The index of the last applied entry.
    pub applied: Index,
    /// The term of that entry.
    pub term: Term,
    /// The newest revision.
    pub revision: i64,
    /// The first revision that can be read; zero if history was never compacted.
    pub compacted: i64,
}

impl GroupState {
    /// The state of a group to which no entry has been applied.
    pub const EMPTY: Self = Self {
        applied: Index::ZERO,
        term: Term::ZERO,
        revision: FIRST_REVISION,
        compacted: 0,
    };

    /// Whether the revisions are consistent with each other.
    pub fn is_valid(self) -> bool {
        self.revision >= FIRST_REVISION && (0..=self.revision).contains(&self.compacted)
    }

    /// Whether `last`, the revision of the newest stored change, is consistent with this state.
    ///
    /// `last` must be the state's revision, because compaction never removes the newest change. There are two exceptions, which have no
    /// change at their revision:
    /// - The state of a group that was never written. Its revision is `FIRST_REVISION`.
    /// - A state imported from an etcd backup whose revision `etcdutl` has raised. The raised revision is marked as compacted.
    pub fn matches_last_change(self, last: Option<Revision>) -> bool {
        last.is_some_and(|last| last.main == self.revision)
            || self.revision <= self.compacted.max(FIRST_REVISION)
    }

    pub fn encode(self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(STATE_BYTES);
        bytes.put_u8(STATE_PRESENT);
        bytes.put_u64_le(self.applied.0);
        bytes.put_u64_le(self.term.0);
        bytes.put_i64_le(self.revision);
        bytes.put_i64_le(self.compacted);
        bytes
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let state = Self {
            applied: Index(u64_at(bytes, 1)?),
            term: Term(u64_at(bytes, 9)?),
            revision: i64_at(bytes, 17)?,
            compacted: i64_at(bytes, 25).unwrap_or(0),
        };
        let has_valid_length = matches!(bytes.len(), STATE_BYTES | SHORT_STATE_BYTES);
        (bytes[0] == STATE_PRESENT && has_valid_length && state.is_valid()).then_some(state)
    }
}

/// A group's state, checksums and totals, which are available without reading its changes. The summary is stored each time the
/// group's in-memory changes are written to the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Summary {
    pub state: GroupState,
    /// The checksums of the changes and of the settings. Each is a sum of the hashes of the rows.
    pub digest: Digest,
    /// The number of stored changes.
    pub changes: u64,
    /// The size of the stored changes, in bytes.
    pub bytes: u64,
    /// The latest compacted revision whose obsolete changes are all deleted. That deletion, the *sweep*, runs after the compaction.
    pub swept_revision: i64,
}

impl Summary {
    /// Creates the summary for an import of rows, which [`Self::add`] then counts. `swept_revision` is zero, because imported rows may
    /// include obsolete changes.
    pub fn without_rows(state: GroupState) -> Self {
        Self {
            state,
            digest: Digest::default(),
            changes: 0,
            bytes: 0,
            swept_revision: 0,
        }
    }

    /// Adds a whole change, including its value, to the digest and the totals.
    pub fn add(&mut self, revision: Revision, row: &[u8]) {
        self.digest.changes += Sum::of_change(revision, checksum(row));
        self.changes += 1;
        self.bytes += row.len() as u64;
    }

    pub fn encode(self) -> Vec<u8> {
        let mut bytes = self.state.encode();
        bytes.put_u64_le(self.digest.changes.0);
        bytes.put_u64_le(self.digest.settings.0);
        bytes.put_u64_le(self.changes);
        bytes.put_u64_le(self.bytes);
        bytes.put_i64_le(self.swept_revision);
        bytes
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (state, rest) = bytes.split_at_checked(STATE_BYTES)?;
        Some(Self {
            state: GroupState::decode(state)?,
            digest: Digest {
                changes: Sum(u64_at(rest, 0)?),
                settings: Sum(u64_at(rest, 8)?),
            },
            changes: u64_at(rest, 16)?,
            bytes: u64_at(rest, 24)?,
            swept_revision: i64_at(rest, 32)?,
        })
    }
}

/// Returns the checksum of a whole row of `revisions`, including its value.
pub(crate) fn checksum(change: &[u8]) -> u32 {
    crc32fast::hash(change)
}

/// Encodes a row of `revisions`: a change, and the revision of its key's previous change.
pub(crate) fn encode_change(previous: Revision, kv: &KeyValue) -> Bytes {
    let mut bytes = BytesMut::with_capacity(REVISION_HEADER_BYTES + kv.encoded_len());
    bytes.put_u8(change_type(kv));
    bytes.put_i64_le(previous.main);
    bytes.put_u32_le(previous.sub);
    kv.encode_raw(&mut bytes);
    bytes.freeze()
}

/// Decodes a row of `revisions` into the revision of the key's previous change, and the key's new state. The key and the value are
/// slices of `bytes`, not copies.
pub(crate) fn decode_change(bytes: &Bytes) -> Option<(Revision, KeyValue)> {
    let previous = Revision {
        main: i64_at(bytes, 1)?,
        sub: u32_at(bytes, 9)?,
    };
    if bytes.len() < REVISION_HEADER_BYTES {
        return None;
    }
    let kv = KeyValue::decode(bytes.slice(REVISION_HEADER_BYTES..)).ok()?;
    let is_valid = bytes[0] == change_type(&kv) && !kv.key.is_empty();
    is_valid.then_some((previous, kv))
}

/// Returns the encoded `KeyValue` in a row of `revisions`, or `None` if the row is a deletion.
pub(crate) fn encoded_put(row: &[u8]) -> Option<&[u8]> {
    (row.first() == Some(&TYPE_PUT)).then(|| row.get(REVISION_HEADER_BYTES..))?
}

/// Returns the type byte of a change. A deletion has version 0, and a put has a version of at least 1.
fn change_type(kv: &KeyValue) -> u8 {
    if kv.version == 0 {
        TYPE_DELETION
    } else {
        TYPE_PUT
    }
}

/// The kinds of rows that make up a group's state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RowKind {
    /// A row of `revisions`: one change of a key.
    Revision,
    /// A row of `settings`; see [`Setting`].
    Setting,
}

impl RowKind {
    /// All kinds, in the order in which a snapshot has them.
    pub const ALL: [Self; 2] = [Self::Revision, Self::Setting];

    /// Whether a row decodes, and is consistent with a group whose newest revision is `newest`. The check does not look up the
    /// previous change that the row points to.
    pub fn is_valid(self, key: &[u8], value: &[u8], newest: i64) -> bool {
        match self {
            Self::Revision => revision_of(key).is_some_and(|revision| {
                let is_in_history = FIRST_REVISION < revision.main && revision.main <= newest;
                let matches_key = |(previous, kv): (Revision, KeyValue)| {
                    previous < revision && kv.mod_revision == revision.main
                };
                is_in_history
                    && decode_change(&Bytes::copy_from_slice(value)).is_some_and(matches_key)
            }),
            Self::Setting => Setting::decode(key, value).is_some(),
        }
    }
}

/// The approximate memory overhead of a row of `settings`, in bytes.
pub(crate) const SETTING_BYTES: u64 = 128;

// The setting types. The type is the first byte of a setting's key.
const SETTING_LEASE: u8 = 1;
const SETTING_NAME: u8 = 5;
/// The type of a CORRUPT alarm. The row's key has the member id, and its value is empty.
const SETTING_CORRUPT: u8 = 6;
/// The type of the options row. It exists only in a group that has applied a command of format 2 (see `command.rs`).
const SETTING_OPTIONS: u8 = 7;

/// A row of `settings`, which hold all of a group's replicated state other than its keys.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Setting {
    /// A lease, with its TTL in seconds and the log index of its last renewal.
    Lease {
        id: i64,
        ttl: i64,
        renewal_index: Index,
    },
    /// The group's name.
    Name(String),
    /// A row of the access rules: a user, a role, or the row with etcd's auth revision and the flag that enables authentication.
    Auth(AuthRow),
    /// The id of a member for which etcd's CORRUPT alarm is raised.
    Corrupt(u64),
    /// The group's options, such as its own client port and the alarms that clients have raised.
    Options(GroupOptions),
}

impl Setting {
    /// The key of the row with the group's name.
    pub const NAME_KEY: [u8; 1] = [SETTING_NAME];

    /// The key of the row with the group's options.
    pub const OPTIONS_KEY: [u8; 1] = [SETTING_OPTIONS];

    /// Returns the key of a lease's row.
    pub fn lease_key(id: i64) -> Vec<u8> {
        let mut key = vec![SETTING_LEASE];
        key.put_i64(id);
        key
    }

    /// Returns the key of the row with a member's CORRUPT alarm.
    pub fn corrupt_key(member: u64) -> Vec<u8> {
        let mut key = vec![SETTING_CORRUPT];
        key.put_u64(member);
        key
    }

    /// Encodes the row's value.
    pub fn encode(self) -> Vec<u8> {
        match self {
            Self::Lease {
                ttl, renewal_index, ..
            } => [ttl.to_le_bytes(), renewal_index.0.to_le_bytes()].concat(),
            Self::Name(name) => name.into_bytes(),
            Self::Auth(row) => row.encode(),
            Self::Corrupt(_) => Vec::new(),
            Self::Options(options) => options.encode_to_vec(),
        }
    }

    /// Decodes a row. Returns `None` if it is invalid.
    pub fn decode(key: &[u8], value: &[u8]) -> Option<Self> {
        let (&setting_type, name) = key.split_first()?;
        match setting_type {
            SETTING_LEASE => {
                let id = i64::from_be_bytes(name.try_into().ok()?);
                let (ttl, renewal_index) = (i64_at(value, 0)?, Index(u64_at(value, 8)?));
                let is_valid = id != 0 && ttl > 0 && value.len() == 16;
                is_valid.then_some(Self::Lease {
                    id,
                    ttl,
                    renewal_index,
                })
            }
            SETTING_NAME if name.is_empty() => {
                let name = std::str::from_utf8(value).ok()?;
                check_name(name)
                    .is_ok()
                    .then(|| Self::Name(name.to_owned()))
            }
            SETTING_CORRUPT => {
                let member = u64::from_be_bytes(name.try_into().ok()?);
                value.is_empty().then_some(Self::Corrupt(member))
            }
            SETTING_OPTIONS if name.is_empty() => {
                GroupOptions::decode(value).ok().map(Self::Options)
            }
            _ => AuthRow::decode(setting_type, name, value).map(Self::Auth),
        }
    }
}

/// Encodes a revision as a key that sorts in revision order.
pub(crate) fn revision_key(revision: Revision) -> [u8; REVISION_BYTES] {
    let mut key = [0; REVISION_BYTES];
    key[..8].copy_from_slice(&revision.main.to_be_bytes());
    key[8..].copy_from_slice(&revision.sub.to_be_bytes());
    key
}

/// Decodes a key made by [`revision_key`].
pub(crate) fn revision_of(key: &[u8]) -> Option<Revision> {
    let bytes: [u8; REVISION_BYTES] = key.try_into().ok()?;
    let (main, sub) = bytes.split_at(8);
    Some(Revision {
        main: i64::from_be_bytes(main.try_into().ok()?),
        sub: u32::from_be_bytes(sub.try_into().ok()?),
    })
}

fn bytes_at<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}

pub(crate) fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    bytes_at(bytes, at).map(u16::from_le_bytes)
}

pub(crate) fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    bytes_at(bytes, at).map(u32::from_le_bytes)
}

pub(crate) fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    bytes_at(bytes, at).map(u64::from_le_bytes)
}

fn i64_at(bytes: &[u8], at: usize) -> Option<i64> {
    bytes_at(bytes, at).map(i64::from_le_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kv(version: i64, mod_revision: i64) -> KeyValue {
        KeyValue {
            key: Bytes::from_static(b"k"),
            version,
            mod_revision,
            ..KeyValue::default()
        }
    }

    #[test]
    fn rows_round_trip_through_their_encoding() {
        let state = GroupState {
            applied: Index(9),
            term: Term(2),
            revision: 7,
            compacted: 3,
        };
        let mut summary = Summary::without_rows(state);
        summary.add(Revision::default(), b"row");
        (summary.digest.settings, summary.swept_revision) = (Sum(5), 2);
        assert_eq!(Summary::decode(&summary.encode()), Some(summary));
        let previous = Revision { main: 7, sub: 3 };
        for version in [0, 2] {
            let row = encode_change(previous, &kv(version, 8));
            assert_eq!(decode_change(&row), Some((previous, kv(version, 8))));
        }
        let lease = Setting::Lease {
            id: -5,
            ttl: 60,
            renewal_index: Index(3),
        };
        assert_eq!(
            Setting::decode(&Setting::lease_key(-5), &lease.clone().encode()),
            Some(lease)
        );
        let name = Setting::Name("orders".to_owned());
        assert_eq!(
            Setting::decode(&Setting::NAME_KEY, &name.clone().encode()),
            Some(name)
        );
        let corrupt = Setting::Corrupt(3);
        assert_eq!(
            Setting::decode(&Setting::corrupt_key(3), &corrupt.clone().encode()),
            Some(corrupt)
        );
    }

    #[test]
    fn the_old_state_format_without_a_compacted_revision_decodes() {
        let state = GroupState {
            applied: Index(9),
            term: Term(2),
            revision: 7,
            compacted: 0,
        };
        let row = state.encode();
        let old = &row[..SHORT_STATE_BYTES];
        assert_eq!(GroupState::decode(old), Some(state));
    }

    #[test]
    fn a_group_compacted_beyond_its_newest_revision_is_damaged() {
        for (compacted, is_valid) in [(-1, false), (0, true), (7, true), (8, false)] {
            let state = GroupState {
                revision: 7,
                compacted,
                ..GroupState::EMPTY
            };
            let row = GroupState::decode(&state.encode());
            assert_eq!(row.is_some(), is_valid, "{compacted}");
        }
    }

    #[test]
    fn damaged_rows_do_not_decode() {
        for bytes in [
            &[][..],
            &[5],
            &[STATE_PRESENT, 1],
            &[2; STATE_BYTES],
            &[STATE_PRESENT; STATE_BYTES - 1],
        ] {
            assert_eq!(GroupState::decode(bytes), None, "{bytes:?}");
            assert_eq!(decode_change(&Bytes::from_static(bytes)), None, "{bytes:?}");
        }
        // The first row has a kind that contradicts its version. The second has an empty key.
        let mut row = encode_change(Revision::default(), &kv(0, 8)).to_vec();
        row[0] = TYPE_PUT;
        assert_eq!(decode_change(&row.into()), None);
        let nameless = encode_change(Revision::default(), &KeyValue::default());
        assert_eq!(decode_change(&nameless), None);
        for (key, value) in [
            (&b""[..], &[1; 16][..]),
            (&[9, 1], &[]),
            (&[SETTING_LEASE; 9], &[1; 15]),
            (&[SETTING_LEASE; 9], &[0; 16]),
            (&[SETTING_LEASE; 8], &[1; 16]),
            (&[SETTING_LEASE, 0, 0, 0, 0, 0, 0, 0, 0], &[1; 16]),
            (&[SETTING_NAME], b""),
            (&[SETTING_NAME, 0], b"orders"),
            (&[SETTING_CORRUPT, 1], b""),
            (&[SETTING_CORRUPT; 9], b"1"),
        ] {
            assert_eq!(Setting::decode(key, value), None, "{key:?}");
        }
    }

    #[test]
    fn a_change_is_valid_only_if_its_revisions_are_consistent() {
        let key = |main, sub| revision_key(Revision { main, sub });
        let previous = Revision { main: 6, sub: 4 };
        let row = |mod_revision| encode_change(previous, &kv(1, mod_revision));
        for (key, value, want) in [
            (&key(7, 0)[..], &row(7)[..], true),
            (&key(7, 0)[1..], &row(7), false),
            (&key(8, 0), &row(8), false), // newer than the group
            (&key(6, 5), &row(7), false), // the key and the value have different revisions
            (&key(6, 5), &row(6), true),
            (&key(6, 4), &row(6), false), // points to itself
            (&key(7, 0), &row(7)[..12], false),
        ] {
            assert_eq!(RowKind::Revision.is_valid(key, value, 7), want, "{value:?}");
        }
    }

    #[test]
    fn revisions_sort_by_main_then_sub() {
        let key = |main, sub| key::change(Revision { main, sub }, key::Part::Value);
        assert!(key(1, 256) < key(256, 0) && key(256, 0) < key(256, 1));
        assert!(key(i64::MAX, u32::MAX)[..] < key::setting(&[])[..]);
    }
}
