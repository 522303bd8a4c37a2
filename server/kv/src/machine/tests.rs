#![allow(clippy::unwrap_used, reason = "tests end at the first surprise")]
//! One test for each rule of etcd that the machine keeps, for what a crash may leave behind, and for
//! what snapshots carry.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use multiraft_engine::block::{Entry, EntryKind};
use multiraft_engine::state_machine::{GroupError, Outputs, StateError};
use multiraft_engine::types::Term;
use multiraft_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse,
};
use multiraft_proto::mvccpb::KeyValue;

use super::*;
use crate::auth::Credentials;
use crate::command::{Request, encode_command};
use crate::rows::{Revision, RowKind};

mod applying;
mod auth;
mod backups;
mod compaction;
mod comparing;
mod concurrent;
mod crashes;
mod damage;
mod digests;
mod full_disk;
mod hashes;
mod histories;
mod leases;
mod loading;
mod names;
mod old_directories;
mod reach;
mod reads;
pub(super) mod restore;
mod restore_crashes;
mod testkit;
mod txns;
mod writes;

pub(super) const GROUP: GroupId = GroupId(7);
const OTHER: GroupId = GroupId(8);
pub(super) const TERM: Term = Term(3);

/// A machine in a directory of its own, and the log of its group.
pub(super) struct Bench {
    pub dir: tempfile::TempDir,
    pub machine: Arc<KvMachine>,
    pub log: Vec<(GroupId, Entry)>,
}

impl Bench {
    pub fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let machine = open(dir.path());
        Self {
            dir,
            machine,
            log: Vec::new(),
        }
    }

    /// The last entry.
    pub fn last(&self) -> Index {
        self.log
            .last()
            .map_or(Index::ZERO, |(_, entry)| entry.index)
    }

    /// Makes the next entry.
    pub fn entry(&mut self, kind: EntryKind, payload: Bytes) -> (GroupId, Entry) {
        let entry = Entry {
            index: self.last().next(),
            term: TERM,
            kind,
            payload,
        };
        self.log.push((GROUP, entry));
        self.log.last().unwrap().clone()
    }

    pub fn request_entry(&mut self, request: Request) -> (GroupId, Entry) {
        self.entry(EntryKind::Normal, encode_command(request).unwrap())
    }

    pub fn request(&mut self, request: Request) -> Result<Response, Refusal> {
        let entry = self.request_entry(request);
        let outcome = self.machine.apply(&[entry]).unwrap().remove(0);
        outcome.unwrap().result
    }

    /// The process is killed, and another one applies the rest of the log.
    pub fn reopen(self) -> Self {
        let Self { dir, machine, log } = self;
        drop(machine);
        let machine = open(dir.path());
        let applied = usize::try_from(machine.applied(GROUP).unwrap().0).unwrap();
        let outcomes = machine.apply(&log[applied..]).unwrap();
        assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
        Self { dir, machine, log }
    }

    pub fn put(&mut self, request: PutRequest) -> Result<PutResponse, Refusal> {
        match self.request(Request::Put(request))? {
            Response::Put(response) => Ok(response),
            other => panic!("{other:?}"),
        }
    }

    pub fn delete(&mut self, request: DeleteRangeRequest) -> Result<DeleteRangeResponse, Refusal> {
        match self.request(Request::DeleteRange(request))? {
            Response::DeleteRange(response) => Ok(response),
            other => panic!("{other:?}"),
        }
    }

    pub fn compact(&mut self, revision: i64) -> Result<CompactionResponse, Refusal> {
        let request = CompactionRequest {
            revision,
            physical: false,
        };
        match self.request(Request::Compact(request))? {
            Response::Compact(response) => Ok(response),
            other => panic!("{other:?}"),
        }
    }

    fn set(&mut self, key: &'static str, value: &'static str) -> i64 {
        let header = self.put(put(key, value)).unwrap().header.unwrap();
        assert_eq!(header.raft_term, TERM.0);
        header.revision
    }

    fn range(&self, request: &RangeRequest) -> RangeResponse {
        self.machine.range(GROUP, request).unwrap()
    }

    /// Keys of an answer, each with `more` and the count.
    fn keys(&self, request: &RangeRequest) -> (Vec<Bytes>, bool, i64) {
        let response = self.range(request);
        let keys = response.kvs.into_iter().map(|kv| kv.key).collect();
        (keys, response.more, response.count)
    }

    /// The rows of changes that the store has.
    fn stored(&self) -> Vec<i64> {
        self.machine.flush().unwrap();
        let view = self.machine.inner.store.view();
        let rows = view.rows(GROUP, RowKind::Revision);
        let revision = |key: &[u8]| crate::rows::revision_of(&key[4..]).unwrap().main;
        rows.map(|row| revision(&row.unwrap().0)).collect()
    }
}

pub(super) fn open(dir: &Path) -> Arc<KvMachine> {
    let config = KvConfig {
        cache_bytes: 1 << 20,
        ..KvConfig::default()
    };
    KvMachine::open(dir, config).unwrap()
}

/// Overwrites the row of a change, as the disk may.
fn damage_row(machine: &KvMachine, group: GroupId, main: i64) {
    machine.flush().unwrap();
    let key = crate::rows::revision_key(group, Revision { main, sub: 0 });
    let mut batch = machine.inner.store.batch();
    batch.put_row(group, RowKind::Revision, &key[4..], b"?");
    batch.commit().unwrap();
}

fn put(key: &'static str, value: &'static str) -> PutRequest {
    PutRequest {
        key: key.into(),
        value: value.into(),
        ..PutRequest::default()
    }
}

fn delete(key: &'static str, end: &'static str) -> DeleteRangeRequest {
    DeleteRangeRequest {
        key: key.into(),
        range_end: end.into(),
        prev_kv: true,
    }
}

fn range(key: &'static str, end: &'static str) -> RangeRequest {
    RangeRequest {
        key: key.into(),
        range_end: end.into(),
        ..RangeRequest::default()
    }
}

/// All keys at a revision.
pub(super) fn all_at(revision: i64) -> RangeRequest {
    RangeRequest {
        revision,
        ..range("\0", "\0")
    }
}

fn kv(key: &'static str, value: &'static str, revisions: (i64, i64, i64)) -> KeyValue {
    let (create_revision, mod_revision, version) = revisions;
    KeyValue {
        key: key.into(),
        value: value.into(),
        create_revision,
        mod_revision,
        version,
        lease: 0,
    }
}

fn payload(request: &PutRequest) -> Bytes {
    encode_command(Request::Put(request.clone())).unwrap()
}

/// The files of a store as a power failure at this moment may leave them.
fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).unwrap();
        }
    }
}

/// The file in which a store's newest batches are.
fn journal_of(dir: &Path) -> PathBuf {
    let files = std::fs::read_dir(dir).unwrap();
    let mut journals = files
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|e| e == "jnl"));
    let journal = journals.next().unwrap();
    assert_eq!(journals.next(), None, "small stores have one journal");
    journal
}

/// How many bytes two files have in common from their start on.
fn common_bytes(one: &Path, other: &Path) -> u64 {
    let (one, other) = (std::fs::read(one).unwrap(), std::fs::read(other).unwrap());
    let common = one.iter().zip(&other).take_while(|(a, b)| a == b).count();
    u64::try_from(common).unwrap()
}
