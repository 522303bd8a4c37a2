//! The snapshot format of a group's state, with its writer and reader. The Raft engine sends such a snapshot to a follower that is too
//! far behind for the log.
//!
//! A snapshot is a sequence of rows, whose encoding is defined in `rows`. A *revision row* holds one *change*: a put or a deletion of a
//! key. The *settings rows* hold everything else: leases, users, roles, the name, alarms and options.
//!
//! ```text
//! state   = header | row … | end                   one stream, integers little endian
//! header  = "MRKVSNAP", version u32, applied u64, term u64, revision u64, compacted u64
//! row     = kind u8 (2: revisions, 3: settings), key length u32, value length u32, key, value
//! end     = 255 u8, number of revision rows u64, number of settings rows u64, CRC-32 of all preceding bytes u32
//! ```
//! Rows are sorted by kind, then by key. Their keys have no group id, so a snapshot can be installed under another id. Version 1
//! had no compacted revision, and had rows of kind 1 with the current state of each key.
//!
//! Invariants:
//! - A snapshot has all readable history, so a read at an old revision gets the same response on every replica.
//! - The reader detects a truncated stream by its missing `end` record, independently of the enclosing file.
//! - Neither side holds more than a few rows at once. The reader allocates memory as a row's bytes arrive, not by its stated length.
//!
//! The data is verified from end to end:
//!
//! 1. The writer checks its rows against the group's *digest*, which is a sum of the hashes of the group's rows.
//! 2. The CRC-32 protects the stream in transit.
//! 3. The receiver computes the digest of the rows that arrive, and checks the installed group against it.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufReader, BufWriter, ErrorKind, Read, Write};
use std::sync::Arc;

use multiraft_engine::snapshot::{SnapshotIn, SnapshotOut, SnapshotView};
use multiraft_engine::types::{GroupId, Index, Term};

use super::change::Change;
use super::digest::Sum;
use super::error::StoreError;
use super::group::Group;
use super::rows::{GroupState, MAX_ROW_VALUE_BYTES, Revision, RowKind, checksum, revision_key};
use super::settings::Rows;
use super::store::View;

const MAGIC: [u8; 8] = *b"MRKVSNAP";
/// The version that is written. All earlier versions can be read.
const VERSION: u32 = 2;
/// The kind of a row with a key's current state. Only version 1 has such rows, and the reader skips them.
const KIND_V1_KEY: u8 = 1;
const KIND_REVISION: u8 = 2;
const KIND_SETTING: u8 = 3;
const KIND_END: u8 = 255;

/// The maximum length of a row's key, which is the store's limit.
const MAX_ROW_KEY_BYTES: usize = 65_000;

/// The size of the I/O buffers, and the step by which a row's buffer grows.
const STEP_BYTES: usize = 64 << 10;

/// A point-in-time view of a group, which can be written while the group keeps applying entries.
pub(crate) struct GroupView {
    /// The group's rows in the on-disk store.
    stored: View,
    group: GroupId,
    state: GroupState,
    /// The first revision that comes from `unstored` instead of the store.
    first_unstored: Revision,
    /// The changes that were only in memory when the view was taken.
    unstored: Vec<Arc<Change>>,
    /// The changes that a compaction has removed from the in-memory index of keys. `stored` or `unstored` may still have them, but the
    /// snapshot leaves them out.
    obsolete_changes: Vec<Revision>,
    /// The sum of the hashes of all changes, without those in `obsolete_changes`.
    expected_sum: Sum,
    settings: Rows,
    /// Replacements for stored changes that cannot be read. Only the salvage of a damaged store (`backup/salvage.rs`) sets them.
    substitutes: BTreeMap<Revision, Arc<Change>>,
}

impl GroupView {
    /// Captures a group's current state. The caller must hold the group's lock from taking the view `stored` until this call returns.
    pub fn new(stored: View, group: &Group) -> Self {
        Self {
            stored,
            group: group.id,
            state: group.state,
            first_unstored: group.first_unstored(),
            unstored: group.recent.unstored().cloned().collect(),
            obsolete_changes: group
                .obsolete_changes
                .iter()
                .map(|change| change.revision)
                .collect(),
            expected_sum: group.keys.sum(),
            settings: group.settings.rows().clone(),
            substitutes: BTreeMap::new(),
        }
    }

    /// Replaces an unreadable stored change by `change`, which has the same revision. `old_checksum` belongs to the replaced row.
    pub fn substitute(&mut self, change: Arc<Change>, old_checksum: u32) {
        self.expected_sum -= Sum::of_change(change.revision, old_checksum);
        self.expected_sum += Sum::of_change(change.revision, checksum(change.row()));
        self.substitutes.insert(change.revision, change);
    }

    /// Returns the group's applied position and revisions.
    pub fn state(&self) -> GroupState {
        self.state
    }

    /// Returns the settings rows.
    pub fn settings(&self) -> &Rows {
        &self.settings
    }

    /// Returns the changes from `first` on, including those in `obsolete_changes`.
    pub fn changes(&self, first: Revision) -> impl Iterator<Item = io::Result<Arc<Change>>> {
        // The store keeps a long value apart from the rest of its change, the *head*. `read_whole_change` joins the two.
        let stored = self
            .stored
            .heads_between(first, self.first_unstored)
            .map(|row| {
                let (revision, head) = row?;
                let substitute = self.substitutes.get(&revision).cloned();
                substitute.map_or_else(|| self.stored.read_whole_change(revision, head), Ok)
            });
        let unstored = self
            .unstored
            .iter()
            .filter(move |change| change.revision >= first);
        stored
            .map(|change| change.map_err(unreadable))
            .chain(unstored.cloned().map(Ok))
    }

    /// Writes the whole state.
    pub fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut out = Writer::begin(out, self.state)?;
        self.each_change(|key, value| out.put(RowKind::Revision, key, value))?;
        out.end_with(&self.settings)
    }

    /// Passes the key and value of each revision row to `visit`, in order. Fails at the end if the rows do not match the group's
    /// digest.
    pub fn each_change(
        &self,
        mut visit: impl FnMut(&[u8], &[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let obsolete_changes: BTreeSet<&Revision> = self.obsolete_changes.iter().collect();
        let mut sum = Sum::default();
        for change in self.changes(Revision::default()) {
            let change = change?;
            if !obsolete_changes.contains(&change.revision) {
                sum += Sum::of_change(change.revision, checksum(change.row()));
                visit(&revision_key(change.revision), change.row())?;
            }
        }
        if sum != self.expected_sum {
            return Err(unreadable(StoreError::Mismatch { group: self.group }));
        }
        Ok(())
    }
}

/// Converts a store error into an I/O error. Damage becomes `InvalidData`.
fn unreadable(error: StoreError) -> io::Error {
    let kind = if error.is_damage() {
        ErrorKind::InvalidData
    } else {
        ErrorKind::Other
    };
    io::Error::new(kind, error)
}

impl SnapshotView for GroupView {
    fn write_to(&mut self, out: &mut dyn SnapshotOut) -> io::Result<()> {
        self.write(out)
    }
}

/// Writes a group's state. The caller supplies the rows in sorted order.
pub(crate) struct Writer<'a> {
    out: Checksummed<BufWriter<&'a mut dyn Write>>,
    /// The number of rows written so far, by kind.
    counts: [u64; RowKind::ALL.len()],
}

impl<'a> Writer<'a> {
    /// Writes the header.
    pub fn begin(out: &'a mut dyn Write, state: GroupState) -> io::Result<Self> {
        let mut out = Checksummed::new(BufWriter::with_capacity(STEP_BYTES, out));
        write_header(&mut out, state)?;
        let counts = [0; RowKind::ALL.len()];
        Ok(Self { out, counts })
    }

    /// Writes a row.
    pub fn put(&mut self, kind: RowKind, key: &[u8], value: &[u8]) -> io::Result<()> {
        self.counts[kind as usize] += 1;
        write_row(&mut self.out, kind, key, value)
    }

    /// Writes these settings rows, and then the `end` record.
    pub fn end_with(mut self, settings: &Rows) -> io::Result<()> {
        for (key, value) in settings {
            self.put(RowKind::Setting, key, value)?;
        }
        self.end()
    }

    /// Writes the `end` record, after the last row.
    pub fn end(mut self) -> io::Result<()> {
        write_end(&mut self.out, self.counts)?;
        self.out.inner.flush()
    }
}

fn write_header(out: &mut impl Write, state: GroupState) -> io::Result<()> {
    out.write_all(&MAGIC)?;
    out.write_all(&VERSION.to_le_bytes())?;
    out.write_all(&state.applied.0.to_le_bytes())?;
    out.write_all(&state.term.0.to_le_bytes())?;
    out.write_all(&state.revision.to_le_bytes())?;
    out.write_all(&state.compacted.to_le_bytes())
}

fn write_row(out: &mut impl Write, kind: RowKind, key: &[u8], value: &[u8]) -> io::Result<()> {
    let kind = match kind {
        RowKind::Revision => KIND_REVISION,
        RowKind::Setting => KIND_SETTING,
    };
    out.write_all(&[kind])?;
    out.write_all(&length(key)?.to_le_bytes())?;
    out.write_all(&length(value)?.to_le_bytes())?;
    out.write_all(key)?;
    out.write_all(value)
}

fn write_end<W: Write>(
    out: &mut Checksummed<W>,
    counts: [u64; RowKind::ALL.len()],
) -> io::Result<()> {
    out.write_all(&[KIND_END])?;
    for count in counts {
        out.write_all(&count.to_le_bytes())?;
    }
    let crc = out.crc();
    out.write_all(&crc.to_le_bytes())
}

fn length(bytes: &[u8]) -> io::Result<u32> {
    u32::try_from(bytes.len()).map_err(|_| invalid("a row is too long"))
}

/// A row that was read from a snapshot.
pub(crate) struct Row<'a> {
    pub kind: RowKind,
    pub key: &'a [u8],
    pub value: &'a [u8],
}

/// Reads and validates a group's state. Invalid data fails with [`ErrorKind::InvalidData`].
pub(crate) struct Reader<'a> {
    from: Checksummed<BufReader<&'a mut dyn SnapshotIn>>,
    state: GroupState,
    /// The kind of the previous row, for checking the order; `None` before the first row.
    previous_kind: Option<RowKind>,
    /// The key and the value of the current row.
    key: Vec<u8>,
    value: Vec<u8>,
    /// The key of the previous row, for checking the order.
    previous_key: Vec<u8>,
    /// The number of rows read so far, by kind.
    counts: [u64; RowKind::ALL.len()],
    /// The number of `KIND_V1_KEY` rows so far. The field also tells the versions apart: it is `Some` only in version 1.
    v1_key_rows: Option<u64>,
}

impl<'a> Reader<'a> {
    /// Reads the header.
    pub fn open(from: &'a mut dyn SnapshotIn) -> io::Result<Self> {
        let mut from = Checksummed::new(BufReader::with_capacity(STEP_BYTES, from));
        if from.take_bytes()? != MAGIC {
            return Err(invalid("not a state of the key-value machine"));
        }
        let version = from.take_u32()?;
        if !(1..=VERSION).contains(&version) {
            return Err(unknown_version(version));
        }
        let state = GroupState {
            applied: Index(from.take_u64()?),
            term: Term(from.take_u64()?),
            revision: from.take_i64()?,
            compacted: if version == 1 { 0 } else { from.take_i64()? },
        };
        if !state.is_valid() {
            return Err(invalid("a revision that no group has"));
        }
        Ok(Self {
            from,
            state,
            previous_kind: None,
            key: Vec::new(),
            value: Vec::new(),
            previous_key: Vec::new(),
            counts: [0; RowKind::ALL.len()],
            v1_key_rows: (version == 1).then_some(0),
        })
    }

    /// Returns the applied position and the revisions from the header.
    pub fn state(&self) -> GroupState {
        self.state
    }

    /// Returns the next row. After the last row it verifies the `end` record, checks that nothing follows, and returns `None`.
    pub fn next(&mut self) -> io::Result<Option<Row<'_>>> {
        let kind = loop {
            let [kind] = self.from.take_bytes()?;
            match (kind, &mut self.v1_key_rows) {
                (KIND_REVISION, _) => break RowKind::Revision,
                (KIND_SETTING, None) => break RowKind::Setting,
                (KIND_V1_KEY, Some(count)) => *count += 1,
                (KIND_END, _) => return self.check_end().map(|()| None),
                _ => return Err(invalid("a kind of row that is not known")),
            }
            // Only a `KIND_V1_KEY` row gets here. It is read and ignored.
            self.take_row()?;
        };
        std::mem::swap(&mut self.key, &mut self.previous_key);
        self.take_row()?;
        let is_sorted = self.previous_kind.is_none_or(|previous_kind| {
            (previous_kind, self.previous_key.as_slice()) < (kind, self.key.as_slice())
        });
        if !is_sorted {
            return Err(invalid("rows are not in order"));
        }
        if !kind.is_valid(&self.key, &self.value, self.state.revision) {
            return Err(invalid("a row does not decode"));
        }
        self.previous_kind = Some(kind);
        self.counts[kind as usize] += 1;
        Ok(Some(Row {
            kind,
            key: &self.key,
            value: &self.value,
        }))
    }

    /// Reads a row's key and value into `self.key` and `self.value`.
    fn take_row(&mut self) -> io::Result<()> {
        let key_bytes = self.take_length(MAX_ROW_KEY_BYTES)?;
        let value_bytes = self.take_length(MAX_ROW_VALUE_BYTES)?;
        self.from.fill(&mut self.key, key_bytes)?;
        self.from.fill(&mut self.value, value_bytes)
    }

    fn take_length(&mut self, limit: usize) -> io::Result<usize> {
        usize::try_from(self.from.take_u32()?)
            .ok()
            .filter(|length| *length <= limit)
            .ok_or_else(|| invalid("a row is too long"))
    }

    /// Verifies the row counts and the checksum, and that nothing follows them.
    fn check_end(&mut self) -> io::Result<()> {
        let [revisions, settings] = self.counts;
        // Version 1 counts its `KIND_V1_KEY` rows first, and has no settings rows.
        let counts = match self.v1_key_rows {
            Some(v1_key_rows) => [v1_key_rows, revisions],
            None => [revisions, settings],
        };
        for count in counts {
            if self.from.take_u64()? != count {
                return Err(invalid("rows are missing"));
            }
        }
        let crc = self.from.crc();
        if self.from.take_u32()? != crc {
            return Err(invalid("the checksum is not right"));
        }
        let from = &mut self.from.inner;
        let extra_byte = from.by_ref().bytes().next().transpose()?;
        // The engine's snapshots may consist of several files, but this format has only one.
        if extra_byte.is_some() || from.get_mut().next_file()?.is_some() {
            return Err(invalid("there is more after the end"));
        }
        Ok(())
    }
}

/// A reader or writer that computes the checksum of all bytes that pass through it.
struct Checksummed<T> {
    inner: T,
    hasher: crc32fast::Hasher,
}

impl<T> Checksummed<T> {
    fn new(inner: T) -> Self {
        let hasher = crc32fast::Hasher::new();
        Self { inner, hasher }
    }

    fn crc(&self) -> u32 {
        self.hasher.clone().finalize()
    }
}

impl<W: Write> Write for Checksummed<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(bytes)?;
        self.hasher.update(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

impl<R: Read> Checksummed<R> {
    fn take_bytes<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.take_exact(&mut bytes)?;
        Ok(bytes)
    }

    fn take_u32(&mut self) -> io::Result<u32> {
        self.take_bytes().map(u32::from_le_bytes)
    }

    fn take_u64(&mut self) -> io::Result<u64> {
        self.take_bytes().map(u64::from_le_bytes)
    }

    fn take_i64(&mut self) -> io::Result<i64> {
        self.take_bytes().map(i64::from_le_bytes)
    }

    /// Reads the next `bytes` bytes into `buffer`, replacing its content. The buffer grows as the bytes arrive, so a false length
    /// costs no memory.
    fn fill(&mut self, buffer: &mut Vec<u8>, bytes: usize) -> io::Result<()> {
        buffer.clear();
        while buffer.len() < bytes {
            let start = buffer.len();
            buffer.resize(start + STEP_BYTES.min(bytes - start), 0);
            self.take_exact(&mut buffer[start..])?;
        }
        Ok(())
    }

    fn take_exact(&mut self, bytes: &mut [u8]) -> io::Result<()> {
        self.inner
            .read_exact(bytes)
            .map_err(|error| match error.kind() {
                ErrorKind::UnexpectedEof => invalid("it ends too early"),
                _ => error,
            })?;
        self.hasher.update(bytes);
        Ok(())
    }
}

/// An error in the bytes of a snapshot.
#[derive(Debug, thiserror::Error)]
#[error("a group's state: {0}")]
struct Invalid(&'static str);

fn invalid(what: &'static str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, Invalid(what))
}

/// The snapshot comes from a newer version, and this node must be upgraded.
#[derive(Debug, thiserror::Error)]
#[error("a group's state in version {0}, this node reads up to version {VERSION}")]
struct UnknownVersion(u32);

/// Whether a state cannot be read because a newer version wrote it.
pub(crate) fn is_from_newer_version(error: &io::Error) -> bool {
    error
        .get_ref()
        .is_some_and(<dyn std::error::Error + Send + Sync>::is::<UnknownVersion>)
}

fn unknown_version(version: u32) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, UnknownVersion(version))
}

/// The index or term in the snapshot's header differs from the one that the caller expects.
#[derive(Debug, thiserror::Error)]
#[error("a group's state at {found:?}, not at {wanted:?}")]
struct Mismatch {
    found: (Index, Term),
    wanted: (Index, Term),
}

/// Checks that the state's last applied entry has this index and term.
pub(crate) fn check_position(state: GroupState, index: Index, term: Term) -> io::Result<()> {
    let (found, wanted) = ((state.applied, state.term), (index, term));
    if found == wanted {
        return Ok(());
    }
    let error = Mismatch { found, wanted };
    Err(io::Error::new(ErrorKind::InvalidData, error))
}

#[cfg(test)]
pub(crate) mod tests;
