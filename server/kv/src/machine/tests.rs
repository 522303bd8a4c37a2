#![allow(clippy::unwrap_used, reason = "tests end at the first surprise")]
//! One test for each rule of etcd that the machine keeps, for what a crash may leave behind, and for
//! what snapshots carry.

use std::path::Path;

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
use crate::rows::Revision;
use crate::store::Batch;
use crate::store::tests::copy_dir;

mod applying;
mod auth;
mod backups;
mod compaction;
mod comparing;
mod concurrent;
mod crashes;
mod damage;
mod deletions;
mod digests;
mod footprints;
mod full_disk;
mod hashes;
mod histories;
mod idle;
mod leases;
mod light;
mod loading;
mod migration;
mod names;
mod reach;
mod reads;
pub(super) mod restore;
mod restore_crashes;
mod space;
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
        let entries = [entry];
        let light = self.machine.apply_light(&entries).unwrap().pop();
        let outcome = light.unwrap_or_else(|| self.machine.apply(&entries).unwrap().remove(0));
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
        let view = self.machine.inner.store.view(GROUP).unwrap();
        let rows = view.heads(Revision::default());
        rows.map(|row| row.unwrap().0.main).collect()
    }
}

pub(super) fn open(dir: &Path) -> Arc<KvMachine> {
    let config = KvConfig {
        cache_bytes: 1 << 20,
        ..KvConfig::default()
    };
    KvMachine::open(dir, config).unwrap()
}

/// Sweeps the group, and stores all that is new.
pub(super) fn settle(machine: &KvMachine) {
    let slot = machine.inner.find_or_create_slot(GROUP);
    let effort = machine.inner.store.effort();
    machine.inner.collect_garbage(GROUP, &slot, effort).unwrap();
    machine.flush().unwrap();
}

/// Writes rows behind the machine's back.
fn edit_rows(machine: &KvMachine, edit: impl FnOnce(&mut Batch<'_>) -> Result<(), StoreError>) {
    machine.flush().unwrap();
    machine.inner.store.write(GROUP, 0, edit).unwrap();
}

/// Overwrites the row of a change, as the disk may.
fn damage_row(machine: &KvMachine, main: i64) {
    edit_rows(machine, |batch| {
        batch.put_change(Revision { main, sub: 0 }, b"?")
    });
}

/// Restarts the machine, and applies nothing.
fn restarted(bench: Bench) -> Bench {
    let Bench { dir, machine, log } = bench;
    drop(machine);
    let machine = open(dir.path());
    Bench { dir, machine, log }
}

/// What another process finds of a directory as it is now.
fn crashed(dir: &Path) -> (tempfile::TempDir, Arc<KvMachine>) {
    let copy = tempfile::tempdir().unwrap();
    copy_dir(dir, copy.path());
    let machine = open(copy.path());
    (copy, machine)
}

/// Waits for background work.
fn until(what: &str, is_done: impl Fn() -> bool) {
    let began = std::time::Instant::now();
    while !is_done() {
        assert!(began.elapsed().as_secs() < 120, "not yet: {what}");
        std::thread::sleep(std::time::Duration::from_millis(5));
    }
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
