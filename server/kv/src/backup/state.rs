//! Writes the initial state of an imported group as a Raft snapshot. The readers of both backup formats use this module: `restore`
//! for etcd's format, and `migrate` for `MRBACKUP` files.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};

use bytes::Bytes;
use multiraft_engine::snapshot::SnapshotOut;
use multiraft_engine::types::{Index, Term};
use multiraft_proto::etcdserverpb::PutRequest;
use multiraft_proto::mvccpb::KeyValue;

use super::Users;
use super::restore::invalid;
use crate::check::MAX_REQUEST_BYTES;
use crate::command::{Request, encode_command};
use crate::rows::{
    GroupState, MAX_ROW_VALUE_BYTES, Revision, RowKind, SETTING_BYTES, decode_change, revision_key,
};
use crate::snapshot::Writer;

/// The index and term of an imported group's first snapshot. Its log starts after this entry.
pub const BEGINNING: (Index, Term) = (Index(1), Term(1));

/// The highest revision that a [`Bump`] may produce. The upper half of the range is left for later writes.
const MAX_BUMPED_REVISION: i64 = i64::MAX / 2;

/// The revision and size of a restored group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Restored {
    /// The newest revision.
    pub revision: i64,
    /// The approximate size in bytes, as [`KvMachine::size`](crate::KvMachine::size) counts it.
    pub bytes: u64,
}

/// The result of an import.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Imported {
    /// The revision and size of the new group.
    pub restored: Restored,
    /// The last log entry that the backup's source had applied; zero if the backup does not record it.
    pub index: Index,
    /// Keys whose current value is too large for a put. They can be read, overwritten and deleted.
    pub oversized: BTreeSet<Bytes>,
    /// Whether the new group has the [`Users`] that the import was given, and not those of the backup.
    pub keeps_users: bool,
}

/// How an import raises ("bumps") the revision, as `--bump-revision` requests. The new revision is
/// `max(backup's revision, least) + amount`.
#[derive(Debug, Clone, Copy, Default)]
pub struct Bump {
    /// The amount added to the revision. With 0, the revision and the history stay unchanged.
    pub amount: u64,
    /// A lower bound for the revision to which `amount` is added.
    pub least: i64,
}

/// The applied index, the current revision and the compacted revision of the server or group from which a backup was taken.
#[derive(Debug, Clone, Copy)]
pub(super) struct Position {
    pub index: Index,
    pub revision: i64,
    pub compacted: i64,
}

/// Validates the changes of keys (puts and deletions), and writes them into the snapshot. They must arrive in revision order.
pub(super) struct StateWriter<'a> {
    writer: Writer<'a>,
    /// The state before the bump, against which the changes are validated.
    source: GroupState,
    last_revision: Option<Revision>,
    imported: Imported,
}

impl<'a> StateWriter<'a> {
    /// Starts the snapshot. If `bump.amount` is not zero, the revision is raised, and all earlier history is marked compacted.
    pub fn begin(out: &'a mut dyn SnapshotOut, from: Position, bump: Bump) -> io::Result<Self> {
        let (applied, term) = BEGINNING;
        let source = GroupState {
            applied,
            term,
            revision: from.revision,
            compacted: from.compacted,
        };
        let mut state = source;
        if bump.amount > 0 {
            state.revision = bumped(from.revision.max(bump.least), bump.amount)?;
            state.compacted = state.revision;
        }
        Ok(Self {
            writer: Writer::begin(out, state)?,
            source,
            last_revision: None,
            imported: Imported {
                restored: Restored {
                    revision: state.revision,
                    bytes: 0,
                },
                index: from.index,
                oversized: BTreeSet::new(),
                keeps_users: false,
            },
        })
    }

    /// Validates and writes one change of a key. `row` is the encoded change.
    pub fn change(&mut self, revision: Revision, row: &Bytes) -> io::Result<()> {
        let key = &revision_key(revision);
        let is_valid = row.len() <= MAX_ROW_VALUE_BYTES
            && RowKind::Revision.is_valid(key, row, self.source.revision);
        let Some((_, kv)) = decode_change(row).filter(|_| is_valid) else {
            return Err(invalid("a change of a key is damaged"));
        };
        // A later change of a key replaces an oversized value, so the key then leaves the set again.
        if is_oversized(&kv) {
            // The key is copied, because a `Bytes` slice would keep the whole row in memory.
            let key = Bytes::copy_from_slice(&kv.key);
            self.imported.oversized.insert(key);
        } else {
            self.imported.oversized.remove(&kv.key);
        }
        self.imported.restored.bytes += row.len() as u64;
        self.last_revision = Some(revision);
        self.writer.put(RowKind::Revision, key, row)
    }

    /// Writes the `settings` (the rows for everything but keys, such as leases and users), and ends the snapshot. `kept` are the users
    /// of the group that the import replaces.
    pub fn end(
        mut self,
        mut settings: BTreeMap<Vec<u8>, Vec<u8>>,
        kept: Option<&Users>,
    ) -> io::Result<Imported> {
        if !self.source.matches_last_change(self.last_revision) {
            return Err(invalid("its newest change is missing"));
        }
        self.imported.keeps_users = kept.is_some_and(|users| users.replace_in(&mut settings));
        for (key, value) in &settings {
            self.writer.put(RowKind::Setting, key, value)?;
            self.imported.restored.bytes += SETTING_BYTES + value.len() as u64;
        }
        self.writer.end()?;
        Ok(self.imported)
    }
}

/// Returns `revision + bump`, or an error if that exceeds [`MAX_BUMPED_REVISION`].
fn bumped(revision: i64, bump: u64) -> io::Result<i64> {
    let sum = revision.checked_add_unsigned(bump);
    sum.filter(|sum| *sum <= MAX_BUMPED_REVISION).ok_or_else(|| {
        let text = format!(
            "revision {revision} plus {bump} exceeds {MAX_BUMPED_REVISION}: choose a smaller --bump-revision"
        );
        io::Error::new(ErrorKind::InvalidInput, text)
    })
}

/// Whether a put of this key and value would be refused as too large.
fn is_oversized(kv: &KeyValue) -> bool {
    let put = || PutRequest {
        key: kv.key.clone(),
        value: kv.value.clone(),
        lease: kv.lease,
        ..PutRequest::default()
    };
    // The size test comes first, so that small values need not be encoded.
    kv.key.len() + kv.value.len() > MAX_REQUEST_BYTES / 2
        && encode_command(Request::Put(put())).is_err()
}
