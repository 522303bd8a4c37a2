//! The embedded store: one database a node, six keyspaces that all groups share. It keeps what the groups' memory is
//! built from.
//!
//! Writes are batches, atomic over keyspaces and handed to the operating system without a sync: a
//! killed process loses nothing, a power failure loses the newest batches whole. [`Store::flush`]
//! makes all durable. Batches are kept in their order: what a crash leaves is all of them up to one.
//! Reads go through a [`View`], which shows whole batches ([`commits`]) and no later one. After a write that failed the database is opened
//! anew ([`reopen`]); calls say [`StoreError::Stopped`] until then.

use std::fs::{self, File};
use std::io;
use std::ops::{Bound, RangeBounds};
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub(crate) use aside::give_up_if_damaged;
use fjall::{Guard, KvPair, PersistMode, Readable, Snapshot, UserKey, UserValue};
use multiraft_engine::types::GroupId;
use parking_lot::RwLock;
use tables::{GROUPS, REVISIONS, SETTINGS, Tables, VALUES};

use super::change::Change;
use super::digest::Digest;
use super::error::StoreError;
use super::keys::Dropped;
use super::lease::checkpoint::Checkpoint;
use super::rows::head::{Head, MOST_WHOLE_BYTES, is_head, put_together, take_apart};
use super::rows::{
    GroupRow, GroupState, Revision, RowKind, decode_digest, encode_digest, group_key, group_of,
    revision_key, revision_of, row_key, without_group,
};

mod aside;
mod commits;
mod digests;
mod reopen;
mod tables;
mod verified;

/// Where a batch of many rows is full: the journal is locked while it is written, and other groups'
/// applies wait for it.
const FULL_ROWS: usize = 4096;
/// As [`FULL_ROWS`], in bytes of keys and values.
const FULL_BYTES: usize = 1 << 20;

/// The database, open but for the moments in which it is replaced.
pub(crate) struct Store {
    dir: PathBuf,
    cache_bytes: u64,
    current: RwLock<Current>,
    waiting: reopen::Waiting,
}

struct Current {
    /// Changes when the database is replaced.
    generation: u64,
    tables: Option<Arc<Tables>>,
}

impl Store {
    /// Opens or creates the database in `dir`. `cache_bytes` bounds the cache of blocks.
    ///
    /// A new one gets its name when it is complete: of one that is half made, since the process was killed
    /// in its first start, fjall would make nothing more.
    pub fn open(dir: &Path, cache_bytes: u64) -> Result<Self, StoreError> {
        if is_absent(dir)? {
            let half_made = dir.with_extension("new");
            if half_made.exists() {
                fs::remove_dir_all(&half_made)?;
            }
            let tables = Tables::open(&half_made, cache_bytes)?;
            tables.database.persist(PersistMode::SyncAll)?;
            drop(tables);
            fs::rename(&half_made, dir)?;
            if let Some(parent) = dir.parent() {
                File::open(parent)?.sync_all()?;
            }
        }
        let current = Current {
            generation: 0,
            tables: Some(Arc::new(Tables::open(dir, cache_bytes)?)),
        };
        Ok(Self {
            dir: dir.to_owned(),
            cache_bytes,
            current: RwLock::new(current),
            waiting: reopen::Waiting::default(),
        })
    }

    /// The open database, and which one it is.
    fn tables(&self) -> Result<(u64, Arc<Tables>), StoreError> {
        let current = self.current.read();
        let tables = current.tables.as_ref().ok_or(StoreError::Stopped)?;
        Ok((current.generation, Arc::clone(tables)))
    }

    /// The store as it is now. While it is being reopened, each look at the view says so.
    pub fn view(self: &Arc<Self>) -> View {
        let shown = self.tables().ok();
        View {
            store: Arc::clone(self),
            shown: shown.map(|(generation, tables)| {
                (generation, tables.commits.snapshot(&tables.database))
            }),
        }
    }

    /// Changes that take effect together.
    pub fn batch(&self) -> Batch<'_> {
        Batch {
            store: self,
            rows: Vec::new(),
            bytes: 0,
        }
    }

    /// Makes all committed batches durable: one sync.
    pub fn flush(&self) -> Result<(), StoreError> {
        let (_, tables) = self.tables()?;
        Ok(tables.database.persist(PersistMode::SyncAll)?)
    }

    /// Moves all rows from the journal into tables and merges them, as happens by itself in time.
    #[cfg(test)]
    pub fn compact(&self) -> Result<(), StoreError> {
        let (_, tables) = self.tables()?;
        for (keyspace, _) in tables.keyspaces() {
            keyspace.rotate_memtable_and_wait()?;
            keyspace.major_compact()?;
        }
        Ok(())
    }

    /// The keyspace of the groups' rows, to write one that does not decode.
    #[cfg(test)]
    pub fn raw_groups(&self) -> fjall::Keyspace {
        let (_, tables) = self.tables().expect("an open store");
        tables.groups.clone()
    }
}

/// Whether there is nothing at this path, or an empty directory.
fn is_absent(dir: &Path) -> io::Result<bool> {
    match fs::read_dir(dir) {
        Ok(mut files) => Ok(files.next().is_none()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(true),
        Err(error) => Err(error),
    }
}

/// The store at one moment. Keeps what it shows on disk, until the database is replaced.
pub(crate) struct View {
    store: Arc<Store>,
    /// Of which database, and what; `None` if none was open.
    shown: Option<(u64, Snapshot)>,
}

impl View {
    /// The database and the moment that is shown.
    fn look(&self) -> Result<(Arc<Tables>, &Snapshot), StoreError> {
        let (shown, snapshot) = self.shown.as_ref().ok_or(StoreError::Stopped)?;
        match self.store.tables()? {
            (generation, tables) if generation == *shown => Ok((tables, snapshot)),
            _ => Err(StoreError::Stopped),
        }
    }

    /// A group's row, if it has one.
    pub fn group(&self, group: GroupId) -> Result<Option<GroupRow>, StoreError> {
        let (tables, snapshot) = self.look()?;
        let row = snapshot.get(&tables.groups, group_key(group))?;
        row.map(|bytes| GroupRow::decode(&bytes).ok_or(damaged(group, GROUPS)))
            .transpose()
    }

    /// The digest that was stored with a group's state; `None`: an earlier version wrote the group, and none was
    /// computed since.
    pub fn digest(&self, group: GroupId, state: GroupState) -> Result<Option<Digest>, StoreError> {
        let (tables, snapshot) = self.look()?;
        let row = snapshot.get(&tables.digests, group_key(group))?;
        match row.and_then(|row| decode_digest(&row)) {
            Some((of, digest)) if of == state => Ok(digest),
            Some(_) | None => Err(StoreError::Mismatch { group }),
        }
    }

    /// The last checkpoint of a group's leases, unless it is missing or damaged.
    pub fn checkpoint(&self, group: GroupId) -> Result<Option<Checkpoint>, StoreError> {
        let (tables, snapshot) = self.look()?;
        let row = snapshot.get(&tables.checkpoints, group_key(group))?;
        Ok(row.and_then(|row| Checkpoint::from_row(&row)))
    }

    /// Whether any keyspace has a row of the group.
    pub fn has_rows(&self, group: GroupId) -> bool {
        let mut places = Place::OF_GROUPS.into_iter().chain([Place::Groups]);
        places.any(|place| self.row_keys(group, place).next().is_some())
    }

    /// All groups that have a row, by id; `None` in place of one that is damaged.
    pub fn groups(&self) -> Result<Vec<(GroupId, Option<GroupRow>)>, StoreError> {
        let (tables, snapshot) = self.look()?;
        let rows = snapshot.iter(&tables.groups);
        rows.filter_map(|row| match row.into_inner() {
            Ok((key, value)) => Some(Ok((group_of(&key)?, GroupRow::decode(&value)))),
            Err(error) => Some(Err(error.into())),
        })
        .collect()
    }

    /// A change of a group; `None`: it is not stored, or not any more.
    pub fn change(
        &self,
        group: GroupId,
        revision: Revision,
    ) -> Result<Option<Arc<Change>>, StoreError> {
        let (tables, snapshot) = self.look()?;
        let row_key = revision_key(group, revision);
        let Some(row) = snapshot.get(&tables.revisions, row_key)? else {
            return Ok(None);
        };
        let row = self.whole(&row_key, row)?;
        let change = Change::decode(revision, row.to_vec().into());
        Ok(Some(Arc::new(change.ok_or(damaged(group, REVISIONS))?)))
    }

    /// A change of which the index says that it is there.
    pub fn expect_change(
        &self,
        group: GroupId,
        revision: Revision,
    ) -> Result<Arc<Change>, StoreError> {
        let change = self.change(group, revision)?;
        change.ok_or(damaged(group, REVISIONS))
    }

    /// A row of `revisions`, with its value if that is elsewhere.
    pub fn whole(&self, row_key: &[u8], row: UserValue) -> Result<UserValue, StoreError> {
        if !is_head(&row) {
            return Ok(row);
        }
        let (tables, snapshot) = self.look()?;
        let value = snapshot.get(&tables.values, row_key)?;
        let change = value.and_then(|value| put_together(&row, value.to_vec().into()));
        let group = group_of(row_key).unwrap_or(GroupId(0));
        Ok((&*change.ok_or(damaged(group, VALUES))?).into())
    }

    /// All rows of `settings`, of all groups.
    pub fn all_settings(&self) -> impl Iterator<Item = Result<KvPair, StoreError>> {
        self.scan::<&[u8]>(Place::Settings, ..)
            .map(|row| Ok(row?.into_inner()?))
    }

    /// The changes of a group from a revision on, as they are stored.
    pub fn changes_from(
        &self,
        group: GroupId,
        first: Revision,
    ) -> impl Iterator<Item = Result<KvPair, StoreError>> {
        self.heads_from(group, first).map(|row| {
            let (key, row) = row?;
            let row = self.whole(&key, row)?;
            Ok((key, row))
        })
    }

    /// The same without long values, which [`Self::whole`] adds.
    pub fn heads_from(
        &self,
        group: GroupId,
        first: Revision,
    ) -> impl Iterator<Item = Result<KvPair, StoreError>> {
        let last = Revision {
            main: i64::MAX,
            sub: u32::MAX,
        };
        let range = revision_key(group, first)..=revision_key(group, last);
        self.scan(Place::Revisions, range)
            .map(|row| Ok(row?.into_inner()?))
    }

    /// All rows of a group of one kind, by key, as they are stored.
    pub fn rows(
        &self,
        group: GroupId,
        kind: RowKind,
    ) -> impl Iterator<Item = Result<KvPair, StoreError>> {
        self.scan(kind.into(), rows_of(group)).map(move |row| {
            let (key, row) = row?.into_inner()?;
            let row = match kind {
                RowKind::Revision => self.whole(&key, row)?,
                RowKind::Setting => row,
            };
            Ok((key, row))
        })
    }

    /// The changes of a group, without long values.
    pub fn heads(
        &self,
        group: GroupId,
    ) -> impl Iterator<Item = Result<(Revision, Head), StoreError>> {
        let rows = self.scan(Place::Revisions, rows_of(group));
        rows.map(move |row| {
            let (key, row) = row?.into_inner()?;
            let revision = revision_of(without_group(&key));
            let head = revision.zip(Head::decode(&row.to_vec().into()));
            let head = head.filter(|(revision, head)| head.previous < *revision);
            head.ok_or(damaged(group, REVISIONS))
        })
    }

    /// The keys of a group's rows in one keyspace.
    pub fn row_keys(
        &self,
        group: GroupId,
        place: Place,
    ) -> impl Iterator<Item = Result<UserKey, StoreError>> {
        let rows = self.scan(place, rows_of(group));
        rows.map(|row| Ok(row?.key()?))
    }

    fn scan<K: AsRef<[u8]>>(
        &self,
        place: Place,
        range: impl RangeBounds<K>,
    ) -> impl Iterator<Item = Result<Guard, StoreError>> {
        let (rows, error) = match self.look() {
            Ok((tables, snapshot)) => (Some(snapshot.range(tables.at(place), range)), None),
            Err(error) => (None, Some(Err(error))),
        };
        error.into_iter().chain(rows.into_iter().flatten().map(Ok))
    }
}

/// The keys of a group's rows begin with it.
fn rows_of(group: GroupId) -> (Bound<Vec<u8>>, Bound<Vec<u8>>) {
    let next = group.0.checked_add(1).map(GroupId);
    let end = next.map_or(Bound::Unbounded, |next| {
        Bound::Excluded(group_key(next).into())
    });
    (Bound::Included(group_key(group).into()), end)
}

/// Changes of rows that take effect together, or not at all.
#[must_use = "a dropped batch changes nothing"]
pub(crate) struct Batch<'a> {
    store: &'a Store,
    /// Where, the key, and the value; without one the row is deleted.
    rows: Vec<(Place, UserKey, Option<UserValue>)>,
    /// Of the rows that go in whole.
    bytes: usize,
}

/// The keyspace of a row.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Place {
    Groups,
    Revisions,
    /// Of long changes.
    Values,
    Settings,
    Digests,
    /// Of leases. They are no part of a group's state.
    Checkpoints,
}

impl Place {
    /// Where a group has rows beside its own.
    pub const OF_GROUPS: [Self; 5] = [
        Self::Revisions,
        Self::Values,
        Self::Settings,
        Self::Digests,
        Self::Checkpoints,
    ];
}

impl From<RowKind> for Place {
    fn from(kind: RowKind) -> Self {
        match kind {
            RowKind::Revision => Self::Revisions,
            RowKind::Setting => Self::Settings,
        }
    }
}

impl Batch<'_> {
    /// Writes how far a group is applied, and the digest of its rows once this batch is committed.
    pub fn put_state(&mut self, group: GroupId, state: GroupState, digest: Digest) {
        self.put_group(group, GroupRow::Present(state));
        let row = encode_digest(state, Some(digest));
        let key = group_key(group).into();
        self.rows.push((Place::Digests, key, Some(row.into())));
    }

    /// Writes a group's row alone: a mark.
    pub fn put_group(&mut self, group: GroupId, row: GroupRow) {
        let (key, value) = (group_key(group).into(), row.encode().into());
        self.rows.push((Place::Groups, key, Some(value)));
    }

    /// Writes the last checkpoint of a group's leases.
    pub fn put_checkpoint(&mut self, group: GroupId, checkpoint: &Checkpoint) {
        let (key, row) = (group_key(group).into(), checkpoint.to_row().into());
        self.rows.push((Place::Checkpoints, key, Some(row)));
    }

    /// Deletes a group's row.
    pub fn remove_group(&mut self, group: GroupId) {
        self.rows
            .push((Place::Groups, group_key(group).into(), None));
    }

    /// Writes a change.
    pub fn put_change(&mut self, group: GroupId, change: &Change) {
        let key = revision_key(group, change.revision);
        self.put_revision(key.into(), change.row());
    }

    /// Writes the head of a long change again, in the present format.
    pub fn put_head(&mut self, group: GroupId, change: &Change) {
        if let Some((head, _)) = take_apart(change.row()) {
            let key = revision_key(group, change.revision).into();
            self.rows
                .push((Place::Revisions, key, Some((&*head).into())));
        }
    }

    /// Writes a row of `revisions`, and the value of its own if it is long.
    fn put_revision(&mut self, row_key: UserKey, row: &[u8]) {
        self.bytes += row.len();
        if let Some((head, value)) = take_apart(row) {
            let value = (Place::Values, row_key.clone(), Some((&*value).into()));
            self.rows.push(value);
            self.rows
                .push((Place::Revisions, row_key, Some((&*head).into())));
        } else {
            self.rows
                .push((Place::Revisions, row_key, Some(row.into())));
        }
    }

    /// Deletes a change.
    pub fn remove_change(&mut self, group: GroupId, change: Dropped) {
        let row_key: UserKey = revision_key(group, change.revision).into();
        if change.bytes as usize > MOST_WHOLE_BYTES {
            self.remove_row(Place::Values, row_key.clone());
        }
        self.remove_row(Place::Revisions, row_key);
    }

    /// Writes a row of `settings`, or deletes it; `key` is without the group.
    pub fn put_setting(&mut self, group: GroupId, key: &[u8], value: Option<&[u8]>) {
        let row_key = row_key(group, key).into();
        self.rows
            .push((Place::Settings, row_key, value.map(Into::into)));
    }

    /// Writes a row of a group as another store had it; `key` is without the group.
    pub fn put_row(&mut self, group: GroupId, kind: RowKind, key: &[u8], value: &[u8]) {
        self.bytes += key.len();
        let row_key = row_key(group, key).into();
        match kind {
            RowKind::Revision => self.put_revision(row_key, value),
            RowKind::Setting => {
                self.bytes += value.len();
                self.rows
                    .push((Place::Settings, row_key, Some(value.into())));
            }
        }
    }

    /// Deletes a row by its whole key.
    pub fn remove_row(&mut self, place: Place, row_key: UserKey) {
        self.bytes += row_key.len();
        self.rows.push((place, row_key, None));
    }

    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Whether it holds as many whole rows as one batch should.
    pub fn is_full(&self) -> bool {
        self.rows.len() >= FULL_ROWS || self.bytes >= FULL_BYTES
    }

    /// Makes the batch take effect, without a sync. After an error that passes it may still do so when the
    /// store is open again; doing it twice is the same as once.
    pub fn commit(self) -> Result<(), StoreError> {
        let (_, tables) = self.store.tables()?;
        tables.make_room()?;
        let mut batch = tables.database.batch();
        for (place, key, value) in self.rows {
            let keyspace = tables.at(place);
            match value {
                Some(value) => batch.insert(keyspace, key, value),
                None => batch.remove(keyspace, key),
            }
        }
        Ok(tables.commits.commit(&tables.database, batch)?)
    }
}

/// A row that does not decode or does not fit its group.
pub(crate) fn damaged_row(group: GroupId, kind: RowKind) -> StoreError {
    damaged(
        group,
        match kind {
            RowKind::Revision => REVISIONS,
            RowKind::Setting => SETTINGS,
        },
    )
}

fn damaged(group: GroupId, keyspace: &'static str) -> StoreError {
    StoreError::Damaged { group, keyspace }
}

#[cfg(test)]
pub(crate) mod tests;
