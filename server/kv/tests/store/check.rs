//! Each way of reading a group, compared with the model. An error is the machine's refusal; a wrong answer panics.

use std::collections::BTreeMap;
use std::io::{self, Cursor, Read, Write};

use bytes::{Buf, Bytes};
use multiraft_engine::snapshot::{SnapshotIn, SnapshotOut, SnapshotView};
use multiraft_engine::types::{GroupId, Index};
use multiraft_kv::{KvError, KvMachine, StoreError, backup};
use multiraft_proto::etcdserverpb::RangeRequest;
use multiraft_proto::mvccpb::KeyValue;
use prost::Message;

use crate::model::{Group, Point};

/// A snapshot being written.
#[derive(Default)]
struct Out(Vec<u8>);

impl Write for Out {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl SnapshotOut for Out {
    fn begin_file(&mut self, name: &str) -> io::Result<()> {
        panic!("a state is one stream, without {name}");
    }
}

/// A snapshot being read.
pub struct In<'a>(pub &'a [u8]);

impl Read for In<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer)
    }
}

impl SnapshotIn for In<'_> {
    fn next_file(&mut self) -> io::Result<Option<String>> {
        Ok(None)
    }
}

/// One group of one replica.
#[derive(Clone, Copy)]
pub struct Subject<'a> {
    pub machine: &'a KvMachine,
    pub id: GroupId,
    pub model: &'a Group,
}

impl Subject<'_> {
    /// All keys at a revision; 0 is the newest one.
    pub fn range(self, revision: i64) -> Result<(), KvError> {
        let request = RangeRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            revision,
            ..RangeRequest::default()
        };
        let response = self.machine.range(self.id, &request)?;
        let newest = response.header.unwrap().revision;
        let at = if revision == 0 { newest } else { revision };
        self.assert_same("a range", &response.kvs, &self.model.keys_at(at));
        Ok(())
    }

    /// What a watcher from this revision on gets.
    pub fn history(self, from: i64) -> Result<(), KvError> {
        if let Ok(told) = self.machine.changes(self.id, from, 1 << 20)? {
            let found: Vec<KeyValue> = told.changes.iter().map(|c| c.kv.clone()).collect();
            self.assert_same("a watch", &found, self.model.changes(from..told.next));
        }
        Ok(())
    }

    /// Gives the snapshot and the entry that it ends with.
    pub fn snapshot(self) -> Result<(Index, Bytes), KvError> {
        let mut out = Out::default();
        let mut view = self.machine.snapshot_group(self.id)?;
        view.write_to(&mut out).map_err(store_error)?;
        let bytes = Bytes::from(out.0);
        let (index, found) = self.state(bytes.clone());
        let want = &self.model.points[usize::try_from(index.0).unwrap()];
        assert_eq!(
            format!("{found:?}"),
            format!("{want:?}"),
            "a snapshot of group {}",
            self.id
        );
        Ok((index, bytes))
    }

    /// An export, read again as by an import.
    pub fn export(self) -> Result<(), KvError> {
        let export = self.machine.backup(self.id, Index::ZERO, &|| true)?;
        let (mut file, mut out) = (Vec::new(), Out::default());
        export.write_to(&mut file).map_err(store_error)?;
        backup::restore((Cursor::new(file), export.bytes()), [0; 32], &mut out).unwrap();
        let (_, found) = self.state(out.0.into());
        let is_found = |point: &Point| {
            (point.revision, &point.leases, &point.roles)
                == (export.revision(), &found.leases, &found.roles)
        };
        assert!(
            self.model.points.iter().any(is_found),
            "an export: {found:?}"
        );
        Ok(())
    }

    /// Decodes a state without the machine's help, and checks its keys and history.
    fn state(self, mut bytes: Bytes) -> (Index, Point) {
        bytes.advance(12); // magic and version
        let (index, _term) = (Index(bytes.get_u64_le()), bytes.get_u64_le());
        let mut point = Point {
            revision: bytes.get_i64_le(),
            compacted: bytes.get_i64_le(),
            ..Point::default()
        };
        let mut changes = Vec::new();
        while let kind @ (2 | 3) = bytes.get_u8() {
            let lengths = (bytes.get_u32_le() as usize, bytes.get_u32_le() as usize);
            let (mut key, value) = (bytes.split_to(lengths.0), bytes.split_to(lengths.1));
            let text = |bytes: &Bytes| String::from_utf8(bytes.to_vec()).unwrap();
            match (kind, key.get_u8()) {
                (2, _) => changes.push(KeyValue::decode(value.slice(13..)).unwrap()),
                (_, 1) => assert!(point.leases.insert(key.get_i64())),
                (_, 4) => assert!(point.roles.insert(text(&key))),
                (_, 5) => point.name = text(&value),
                _ => {} // the revision of the roles
            }
        }
        let newest: BTreeMap<_, _> = changes.iter().map(|kv| (&kv.key, kv)).collect();
        let live: Vec<KeyValue> = newest
            .into_values()
            .filter(|kv| kv.version > 0)
            .cloned()
            .collect();
        self.assert_same(
            "the keys of a state",
            &live,
            &self.model.keys_at(point.revision),
        );
        changes.retain(|kv| kv.mod_revision >= point.compacted);
        let want = self.model.changes(point.compacted..point.revision + 1);
        self.assert_same("the history of a state", &changes, want);
        (index, point)
    }

    /// Names the first difference; values may be large.
    fn assert_same(self, what: &str, found: &[KeyValue], want: &[KeyValue]) {
        let same = found.iter().zip(want).take_while(|(a, b)| a == b).count();
        let first = |all: &[KeyValue]| all.get(same).map(|kv| (kv.key.clone(), kv.mod_revision));
        assert!(
            found.len() == same && want.len() == same,
            "{what} of group {} has {} items for {}: {:?} for {:?}",
            self.id,
            found.len(),
            want.len(),
            first(found),
            first(want),
        );
    }
}

fn store_error(error: io::Error) -> KvError {
    error.downcast::<StoreError>().unwrap().into()
}
