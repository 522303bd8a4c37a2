#![allow(clippy::unwrap_used, reason = "tests end at the first surprise")]
//! States that are well formed but for one thing, and snapshots in memory for other tests.

use bytes::Bytes;
use multiraft_proto::mvccpb::KeyValue;

use super::*;
use crate::rows::{Setting, encode_change, revision_key};

/// A snapshot being written, in memory.
#[derive(Debug, Default)]
pub struct Memory(pub Vec<u8>);

impl Write for Memory {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl SnapshotOut for Memory {
    fn begin_file(&mut self, name: &str) -> io::Result<()> {
        panic!("all is in one stream, and not in {name}");
    }
}

/// What happens where a reader has taken all bytes up to some place.
type Hook<'a> = Box<dyn FnOnce() -> io::Result<()> + 'a>;

/// A snapshot being read, from memory.
pub struct Source<'a> {
    bytes: &'a [u8],
    position: usize,
    hook: Option<(usize, Hook<'a>)>,
    files: usize,
}

impl<'a> Source<'a> {
    pub fn new(bytes: &'a [u8]) -> Self {
        Self {
            bytes,
            position: 0,
            hook: None,
            files: 0,
        }
    }

    /// Calls `hook` when all before `at` is read and more is asked for; an error of it is the
    /// reader's.
    pub fn with_hook(
        bytes: &'a [u8],
        at: usize,
        hook: impl FnOnce() -> io::Result<()> + 'a,
    ) -> Self {
        Self {
            hook: Some((at, Box::new(hook))),
            ..Self::new(bytes)
        }
    }
}

impl Read for Source<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let due = self.hook.take_if(|(at, _)| *at <= self.position);
        if let Some((_, hook)) = due {
            hook()?;
        }
        let stop = self.hook.as_ref().map_or(self.bytes.len(), |(at, _)| *at);
        let read = (&self.bytes[self.position..stop]).read(buffer)?;
        self.position += read;
        Ok(read)
    }
}

impl SnapshotIn for Source<'_> {
    fn next_file(&mut self) -> io::Result<Option<String>> {
        let file = self.files.checked_sub(1);
        self.files = file.unwrap_or_default();
        Ok(file.map(|_| "beside".to_owned()))
    }
}

const STATE: GroupState = GroupState {
    applied: Index(9),
    term: Term(3),
    revision: 7,
    compacted: 4,
};

/// Its kind, key and value.
pub type StoredRow = (u8, Vec<u8>, Vec<u8>);

fn state_bytes(rows: &[StoredRow], counts: [u64; 2]) -> Vec<u8> {
    let mut header = Vec::new();
    write_header(&mut header, STATE).unwrap();
    finished(&header, rows, counts)
}

/// As the first version wrote it.
pub fn old_state_bytes(
    (applied, term, revision): (Index, Term, u64),
    rows: &[StoredRow],
    counts: [u64; 2],
) -> Vec<u8> {
    let numbers = [applied.0, term.0, revision].map(u64::to_le_bytes);
    let header = [&MAGIC[..], &1_u32.to_le_bytes(), &numbers.concat()].concat();
    finished(&header, rows, counts)
}

/// The rows of a state.
pub fn stored_rows(state: &[u8]) -> Vec<StoredRow> {
    let mut source = Source::new(state);
    let mut reader = Reader::open(&mut source).unwrap();
    let mut rows = Vec::new();
    while let Some(row) = reader.next().unwrap() {
        let kind = match row.kind {
            RowKind::Revision => KIND_REVISION,
            RowKind::Setting => KIND_SETTING,
        };
        rows.push((kind, row.key.to_vec(), row.value.to_vec()));
    }
    rows
}

fn finished(header: &[u8], rows: &[StoredRow], counts: [u64; 2]) -> Vec<u8> {
    let mut out = Checksummed::new(Vec::new());
    out.write_all(header).unwrap();
    for (kind, key, value) in rows {
        out.write_all(&[*kind]).unwrap();
        for bytes in [key, value] {
            out.write_all(&length(bytes).unwrap().to_le_bytes())
                .unwrap();
        }
        out.write_all(&[&key[..], value].concat()).unwrap();
    }
    write_end(&mut out, counts).unwrap();
    out.inner
}

fn revision_row(main: i64, sub: u32) -> StoredRow {
    let kv = KeyValue {
        key: Bytes::from_static(b"k"),
        mod_revision: main,
        version: 1,
        ..KeyValue::default()
    };
    let key = revision_key(Revision { main, sub });
    let value = encode_change(Revision::default(), &kv);
    (KIND_REVISION, key.to_vec(), value.to_vec())
}

fn lease_row(id: i64) -> StoredRow {
    let lease = Setting::Lease {
        id,
        ttl: 60,
        renewal_index: Index(8),
    };
    (KIND_SETTING, Setting::lease_key(id), lease.encode())
}

/// Where a key stood, in the first version: newest revision, revision at which it came into being, version.
pub fn old_key_row(key: &str, main: u64, created: u64, version: u64) -> StoredRow {
    let value = [
        &main.to_le_bytes()[..],
        &0_u32.to_le_bytes(),
        &created.to_le_bytes(),
        &version.to_le_bytes(),
    ];
    (KIND_V1_KEY, key.into(), value.concat())
}

/// Reads all; the rows, or what was wrong.
fn read_all(source: &mut Source<'_>) -> Result<usize, String> {
    let mut read = || {
        let mut reader = Reader::open(source)?;
        assert_eq!(reader.state().revision, STATE.revision);
        let mut rows = 0;
        while reader.next()?.is_some() {
            rows += 1;
        }
        Ok(rows)
    };
    read().map_err(|error: io::Error| {
        assert_eq!(error.kind(), ErrorKind::InvalidData, "{error}");
        error.to_string()
    })
}

#[test]
fn a_whole_state_is_read() {
    let rows = [
        revision_row(6, 1),
        revision_row(7, 0),
        lease_row(1),
        lease_row(2),
        lease_row(-1),
    ];
    let bytes = state_bytes(&rows, [2, 3]);
    assert_eq!(
        Reader::open(&mut Source::new(&bytes)).unwrap().state(),
        STATE
    );
    assert_eq!(read_all(&mut Source::new(&bytes)), Ok(5));
    assert_eq!(read_all(&mut Source::new(&state_bytes(&[], [0, 0]))), Ok(0));
}

#[test]
fn of_a_state_of_the_first_version_the_rows_of_keys_are_passed() {
    let rows = [
        old_key_row("k", 7, 7, 1),
        old_key_row("l", 6, 0, 0),
        revision_row(6, 1),
        revision_row(7, 0),
    ];
    let (applied, term) = (STATE.applied, STATE.term);
    let old = |rows: &[StoredRow], counts| old_state_bytes((applied, term, 7), rows, counts);
    let bytes = old(&rows, [2, 2]);
    let mut source = Source::new(&bytes);
    let mut reader = Reader::open(&mut source).unwrap();
    let compacted = 0;
    assert_eq!(reader.state(), GroupState { compacted, ..STATE });
    for (_, key, value) in &rows[2..] {
        let row = reader.next().unwrap().unwrap();
        assert_eq!((row.key, row.value), (&key[..], &value[..]));
    }
    assert!(reader.next().unwrap().is_none());
    for (rows, counts, want) in [
        (&rows[..], [1, 2], "rows are missing"),
        (&rows, [2, 1], "rows are missing"),
        (&[lease_row(1)], [0, 1], "a kind of row that is not known"),
    ] {
        let bytes = old(rows, counts);
        let error = read_all(&mut Source::new(&bytes)).unwrap_err();
        assert!(error.contains(want), "{error}, not {want}");
    }
}

#[test]
fn rows_out_of_order_or_missing_are_refused() {
    let order = "rows are not in order";
    let missing = "rows are missing";
    for (rows, counts, want) in [
        (vec![lease_row(2), lease_row(1)], [0, 2], order),
        (vec![lease_row(1), lease_row(1)], [0, 2], order),
        (vec![lease_row(1), revision_row(7, 0)], [1, 1], order),
        (vec![revision_row(7, 0), revision_row(6, 1)], [2, 0], order),
        (vec![lease_row(1)], [0, 2], missing),
        (vec![lease_row(1)], [1, 0], missing),
        (vec![revision_row(7, 0)], [0, 0], missing),
        (vec![revision_row(8, 0)], [1, 0], "a row does not decode"),
        (vec![lease_row(0)], [0, 1], "a row does not decode"),
    ] {
        let bytes = state_bytes(&rows, counts);
        let error = read_all(&mut Source::new(&bytes)).unwrap_err();
        assert!(error.contains(want), "{error}, not {want}");
    }
}

#[test]
fn other_bytes_are_refused_by_name() {
    let good = state_bytes(&[revision_row(7, 0)], [1, 0]);
    let header_bytes = state_bytes(&[], [0, 0]).len() - 21;
    let with = |at: usize, new: &[u8]| {
        let mut bytes = good.clone();
        bytes[at..at + new.len()].copy_from_slice(new);
        bytes
    };
    for (bytes, want) in [
        (with(0, b"m"), "not a state of the key-value machine"),
        (
            with(8, &[0]),
            "in version 0, this node reads up to version 2",
        ),
        (
            with(8, &[3]),
            "in version 3, this node reads up to version 2",
        ),
        (with(28, &[0]), "a revision that no group has"),
        (with(35, &[0x80]), "a revision that no group has"),
        (with(36, &[8]), "a revision that no group has"), // compacted beyond the newest
        (with(header_bytes, &[1]), "a kind of row that is not known"),
        (with(header_bytes, &[4]), "a kind of row that is not known"),
        (
            with(good.len() - 1, &[good[good.len() - 1] ^ 1]),
            "the checksum is not right",
        ),
        (good[..good.len() - 1].to_vec(), "it ends too early"),
        (Vec::new(), "it ends too early"),
        ([&good[..], b"."].concat(), "there is more after the end"),
    ] {
        let error = read_all(&mut Source::new(&bytes)).unwrap_err();
        assert!(error.contains(want), "{error}, not {want}");
    }
    let mut with_file = Source {
        files: 1,
        ..Source::new(&good)
    };
    let error = read_all(&mut with_file).unwrap_err();
    assert!(error.contains("there is more after the end"), "{error}");
}

#[test]
fn lengths_at_the_limit_are_believed_only_as_bytes_come() {
    let mut header = Vec::new();
    write_header(&mut header, STATE).unwrap();
    for (key, value, want) in [
        (12, MAX_ROW_VALUE_BYTES, "it ends too early"),
        (12, MAX_ROW_VALUE_BYTES + 1, "a row is too long"),
        (MAX_ROW_KEY_BYTES, 0, "it ends too early"),
        (MAX_ROW_KEY_BYTES + 1, 0, "a row is too long"),
    ] {
        let mut bytes = header.clone();
        bytes.push(KIND_REVISION);
        bytes.extend(u32::try_from(key).unwrap().to_le_bytes());
        bytes.extend(u32::try_from(value).unwrap().to_le_bytes());
        bytes.extend([0; 12 + 5]); // and cut off there
        let mut source = Source::new(&bytes);
        let mut reader = Reader::open(&mut source).unwrap();
        let error = reader.next().map(|_| ()).unwrap_err();
        assert!(error.to_string().contains(want), "{error}, not {want}");
        assert!(reader.value.capacity() <= 2 * STEP_BYTES);
    }
}

#[test]
fn a_state_at_another_entry_is_refused() {
    assert!(check_position(STATE, Index(9), Term(3)).is_ok());
    for (index, term) in [(8, 3), (9, 2), (10, 4)] {
        let error = check_position(STATE, Index(index), Term(term)).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidData);
    }
}
