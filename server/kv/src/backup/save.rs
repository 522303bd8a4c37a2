//! Writes a group's state as an etcd database. This serves `etcdctl snapshot save`, the salvage of a damaged store, and a restore from
//! the continuous backup.
//!
//! The state has two tables. `revisions` has a row for each change of a key. `settings` has the rows for everything else: leases,
//! users, roles, the name, alarms and options. The etcd database is a bbolt file, whose tables are called buckets.

use std::io::{self, Write};

use bytes::Bytes;
use multiraft_engine::types::Index;
use multiraft_proto::mvccpb::KeyValue;
use prost::Message;

use super::{
    BUCKET_KEY, BUCKET_LEASE, BUCKET_META, DELETED, EMPTY_BUCKETS, Lease, META_INDEX,
    META_SCHEDULED, META_TERM, auth, revision_bytes,
};
use crate::bolt::{self, Buckets, Layout, Tree};
use crate::rows::{self, FIRST_REVISION, GroupState, Revision, Setting};
use crate::settings::Rows;
use crate::snapshot::GroupView;

/// A point-in-time view of a group, which can be written while the group keeps applying entries.
pub struct Backup {
    view: GroupView,
    layout: Layout,
}

impl Backup {
    /// Reads the whole state to compute the file's length, which may take minutes. Fails early once `is_wanted` returns false, which
    /// means that the caller has cancelled the backup.
    pub(crate) fn new(view: GroupView, is_wanted: &dyn Fn() -> bool) -> io::Result<Self> {
        let layout = bolt::measure(&mut CancellableSink(is_wanted), |buckets| {
            fill(&view, buckets)
        })?;
        Ok(Self { view, layout })
    }

    /// Returns the length of the file in bytes.
    pub fn bytes(&self) -> u64 {
        self.layout.bytes()
    }

    /// Returns the newest revision in the backup.
    pub fn revision(&self) -> i64 {
        self.view.state().revision
    }

    /// Writes the file, without the trailing SHA-256.
    pub fn write_to(&self, out: &mut dyn Write) -> io::Result<()> {
        bolt::write(out, self.layout, |buckets| fill(&self.view, buckets))
    }
}

/// Discards the pages of the measuring pass, and fails once its function returns false.
struct CancellableSink<'a>(&'a dyn Fn() -> bool);

impl Write for CancellableSink<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if !(self.0)() {
            return Err(io::Error::other("nobody waits for the copy any more"));
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A state that can be written as an etcd database.
pub(super) trait Source {
    /// Returns the group's state (its applied index and term, and its newest and compacted revisions), and the rows of `settings`.
    fn summary(&self) -> (GroupState, &Rows);

    /// Passes the key and the value of each row of `revisions` to `take`. Every call must yield the same rows, because the file is
    /// measured in one pass and written in another.
    fn each_row(&self, take: impl FnMut(&[u8], &[u8]) -> io::Result<()>) -> io::Result<()>;
}

impl Source for GroupView {
    fn summary(&self) -> (GroupState, &Rows) {
        (self.state(), self.settings())
    }

    fn each_row(&self, take: impl FnMut(&[u8], &[u8]) -> io::Result<()>) -> io::Result<()> {
        self.each_change(take)
    }
}

/// Adds all buckets of an etcd database to `file`.
pub(super) fn fill(view: &impl Source, file: &mut Buckets<'_>) -> io::Result<()> {
    file.add(BUCKET_KEY, |bucket| put_changes(view, bucket))?;
    let (state, settings) = view.summary();
    file.add(BUCKET_LEASE, |bucket| {
        let settings = settings.iter();
        for setting in settings.filter_map(|(key, value)| Setting::decode(key, value)) {
            if let Setting::Lease { id, ttl, .. } = setting {
                let lease = Lease { id, ttl };
                bucket.put(&id.to_be_bytes(), &lease.encode_to_vec())?;
            }
        }
        Ok(())
    })?;
    auth::save(settings, file)?;
    file.add(BUCKET_META, |bucket| put_meta(state, bucket))?;
    for name in EMPTY_BUCKETS {
        file.add(name, |_| Ok(()))?;
    }
    Ok(())
}

/// Writes all changes of keys into the bucket `key`.
///
/// `etcdutl` takes the current revision from the last row. An import with `--bump-revision` raises the revision without a change.
/// Such a revision gets an empty row, like the one that `etcdutl` writes itself.
fn put_changes(view: &impl Source, bucket: &mut Tree<'_, '_>) -> io::Result<()> {
    let mut last_row_revision = FIRST_REVISION;
    view.each_row(|key, row| {
        let revision = rows::revision_of(key).expect("it was looked at");
        // `main` is the revision that clients see, and `sub` numbers the changes within it.
        last_row_revision = revision.main;
        put_change(bucket, revision, row)
    })?;
    let current_revision = view.summary().0.revision;
    if last_row_revision < current_revision {
        bucket.put(
            &revision_bytes(Revision {
                main: current_revision,
                sub: 0,
            }),
            &[],
        )?;
    }
    Ok(())
}

/// Writes one row of `revisions` in etcd's format.
fn put_change(bucket: &mut Tree<'_, '_>, revision: Revision, row: &[u8]) -> io::Result<()> {
    let mut key = revision_bytes(revision).to_vec();
    if let Some(kv) = rows::encoded_put(row) {
        return bucket.put(&key, kv);
    }
    // The row is a deletion. etcd marks it with a suffix of the bucket key, and stores only the deleted key as the value.
    let deletion = rows::decode_change(&Bytes::copy_from_slice(row));
    let (_, deletion) = deletion.expect("it was looked at");
    key.push(DELETED);
    let key_only = KeyValue {
        key: deletion.key,
        ..KeyValue::default()
    };
    bucket.put(&key, &key_only.encode_to_vec())
}

/// Writes the `meta` bucket. The compaction is recorded as scheduled and not as finished, because the file may still have rows that
/// the compaction has made obsolete. The server that restores the file then deletes them.
fn put_meta(state: GroupState, bucket: &mut Tree<'_, '_>) -> io::Result<()> {
    let Index(index) = state.applied;
    bucket.put(META_INDEX, &index.to_be_bytes())?;
    if state.compacted > 0 {
        let compacted = Revision {
            main: state.compacted,
            sub: 0,
        };
        bucket.put(META_SCHEDULED, &revision_bytes(compacted))?;
    }
    bucket.put(META_TERM, &state.term.0.to_be_bytes())
}
