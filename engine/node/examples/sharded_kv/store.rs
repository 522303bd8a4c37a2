//! The state machine. One redb database holds all groups of a node, and each key of its tables starts with the group's id.
//!
//! Each call is one transaction. That makes the state atomic with its applied index, serializes overlapping calls, and rolls back
//! the changes of a call that fails or panics.

use std::io::{self, BufRead, BufReader};
use std::ops::Bound;
use std::path::Path;

use bytes::{Buf, BufMut};
use multiraft::machine::{
    Entry, EntryKind, GroupId, Index, Outputs, RestoreError, SnapshotIn, SnapshotOut, SnapshotView,
    StateError, Term,
};
use multiraft::{SessionStore, StateMachine, Told, apply_once};
use redb::{
    Database, Durability, ReadTransaction, ReadableDatabase, ReadableTable, Table, TableDefinition,
    TableHandle, WriteTransaction,
};

type Result<T, E = redb::Error> = std::result::Result<T, E>;
/// A group, and a key within that group.
type Key<'a> = (u32, &'a [u8]);
type Rows = TableDefinition<'static, Key<'static>, &'static [u8]>;

const APPLIED: TableDefinition<u32, u64> = TableDefinition::new("applied");
const VALUES: Rows = TableDefinition::new("values");
const SESSIONS: Rows = TableDefinition::new("sessions");

/// The first byte of a command. The key's length, the key and a value follow.
#[derive(Clone, Copy)]
pub enum Command {
    Set = 1,
    Append = 2,
}

impl Command {
    pub fn encode(self, key: &str, value: &[u8]) -> Vec<u8> {
        let mut command = vec![self as u8];
        command.put_u64_le(key.len() as u64);
        command.put_slice(key.as_bytes());
        command.put_slice(value);
        command
    }

    /// Returns the command, its key and its value.
    fn decode(mut bytes: &[u8]) -> Option<(Self, &[u8], &[u8])> {
        let command = match bytes.try_get_u8().ok()? {
            1 => Self::Set,
            2 => Self::Append,
            _ => return None,
        };
        let key_length = usize::try_from(bytes.try_get_u64_le().ok()?).ok()?;
        let (key, value) = bytes.split_at_checked(key_length)?;
        Some((command, key, value))
    }
}

/// Returns the range of all keys of a group.
fn keys_of(group: u32) -> (Bound<Key<'static>>, Bound<Key<'static>>) {
    let first_key = |group| (group, [].as_slice());
    let next_group = group.checked_add(1).map(first_key);
    let end = next_group.map_or(Bound::Unbounded, Bound::Excluded);
    (Bound::Included(first_key(group)), end)
}

pub struct Store(Database);

impl Store {
    pub fn open(dir: &Path) -> Result<Self> {
        let store = Self(Database::create(dir.join("state.redb"))?);
        // A read fails on a missing table, so the first start creates them.
        store.write(Durability::Immediate, |transaction| {
            transaction.open_table(APPLIED)?;
            Tables::open(transaction, 0).map(drop)
        })?;
        Ok(store)
    }

    /// Returns a group's applied index and a key's value, both from the same moment.
    pub fn get(&self, group: u32, key: &str) -> Result<(Index, Option<Vec<u8>>)> {
        let transaction = self.0.begin_read()?;
        let indexes = transaction.open_table(APPLIED)?;
        let applied = indexes.get(group)?;
        let values = transaction.open_table(VALUES)?;
        let value = values.get((group, key.as_bytes()))?;
        let applied = applied.map_or(Index::ZERO, |index| Index(index.value()));
        Ok((applied, value.map(|value| value.value().to_vec())))
    }

    /// Runs `change` in a transaction, and commits it.
    fn write<T>(
        &self,
        durability: Durability,
        change: impl FnOnce(&WriteTransaction) -> Result<T>,
    ) -> Result<T> {
        let mut transaction = self.0.begin_write()?;
        transaction.set_durability(durability)?;
        let result = change(&transaction)?;
        transaction.commit()?;
        Ok(result)
    }

    /// Replaces a group's rows with a snapshot. The outer error is the database's, and the inner one the snapshot's.
    ///
    /// redb has one writer at a time, so the other groups wait for this call. A service with large groups would fill new tables in
    /// several transactions, and switch to them in the last one.
    fn replace(
        &self,
        group: u32,
        index: Index,
        from: &mut dyn SnapshotIn,
    ) -> Result<io::Result<()>> {
        let transaction = self.0.begin_write()?;
        delete_group(&transaction, group)?;
        for rows in [VALUES, SESSIONS] {
            let mut table = transaction.open_table(rows)?;
            for row in read_rows(from, rows.name()) {
                match row {
                    Ok([key, value]) => table.insert((group, &*key), &*value)?,
                    Err(error) => return Ok(Err(error)), // dropping the transaction rolls it back
                };
            }
        }
        transaction.open_table(APPLIED)?.insert(group, index.0)?;
        transaction.commit()?; // durable by default
        Ok(Ok(()))
    }
}

fn delete_group(transaction: &WriteTransaction, group: u32) -> Result<()> {
    transaction.open_table(APPLIED)?.remove(group)?;
    for rows in [VALUES, SESSIONS] {
        let mut table = transaction.open_table(rows)?;
        table.retain_in(keys_of(group), |_, _| false)?;
    }
    Ok(())
}

impl StateMachine for Store {
    /// `None` for an entry that is not a command.
    type Output = Option<Told>;
    type Error = redb::Error;

    fn applied(&self, group: GroupId) -> Result<Index, StateError<redb::Error>> {
        let (applied, _) = self.get(group.0, "").map_err(StateError::Machine)?;
        Ok(applied)
    }

    /// Does not sync. After a crash, the engine applies the entries after the last flush again.
    fn apply(&self, entries: &[(GroupId, Entry)]) -> Result<Outputs<Option<Told>>> {
        self.write(Durability::None, |transaction| {
            let mut applied = transaction.open_table(APPLIED)?;
            let mut outputs = Vec::with_capacity(entries.len());
            for (group, entry) in entries {
                let mut tables = Tables::open(transaction, group.0)?;
                let is_command = entry.kind == EntryKind::Normal;
                let told = is_command.then(|| apply_once(&mut tables, &entry.payload));
                outputs.push(Ok(told.transpose()?));
                applied.insert(group.0, entry.index.0)?;
            }
            Ok(outputs)
        })
    }

    /// A durable commit also stores all commits before it.
    fn flush(&self) -> Result<()> {
        self.write(Durability::Immediate, |_| Ok(()))
    }

    fn keeps_state(&self) -> bool {
        true
    }

    fn snapshot(&self, group: GroupId) -> Result<Box<dyn SnapshotView>, StateError<redb::Error>> {
        let transaction = self.0.begin_read();
        let transaction = transaction.map_err(|error| StateError::Machine(error.into()))?;
        Ok(Box::new(View { group, transaction }))
    }

    fn restore(
        &self,
        group: GroupId,
        index: Index,
        _: Term,
        from: &mut dyn SnapshotIn,
    ) -> Result<(), RestoreError<redb::Error>> {
        let replaced = self.replace(group.0, index, from);
        (replaced.map_err(RestoreError::Machine)?).map_err(RestoreError::Snapshot)
    }

    fn remove(&self, group: GroupId) -> Result<(), StateError<redb::Error>> {
        let delete = |transaction: &WriteTransaction| delete_group(transaction, group.0);
        (self.write(Durability::Immediate, delete)).map_err(StateError::Machine)
    }
}

/// One group's rows in an open transaction.
struct Tables<'a> {
    group: u32,
    values: Table<'a, Key<'static>, &'static [u8]>,
    sessions: Table<'a, Key<'static>, &'static [u8]>,
}

impl<'a> Tables<'a> {
    fn open(transaction: &'a WriteTransaction, group: u32) -> Result<Self> {
        Ok(Self {
            group,
            values: transaction.open_table(VALUES)?,
            sessions: transaction.open_table(SESSIONS)?,
        })
    }
}

impl SessionStore for Tables<'_> {
    type Error = redb::Error;

    fn get(&mut self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        let value = self.sessions.get((self.group, key))?;
        Ok(value.map(|value| value.value().to_vec()))
    }

    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        self.sessions.insert((self.group, key), value)?;
        Ok(())
    }

    fn delete(&mut self, key: &[u8]) -> Result<()> {
        self.sessions.remove((self.group, key))?;
        Ok(())
    }

    fn first(&mut self) -> Result<Option<Vec<u8>>> {
        let row = self.sessions.range(keys_of(self.group))?.next();
        Ok(row.transpose()?.map(|(_, value)| value.value().to_vec()))
    }

    /// Returns the value's new length. A bad command gets an output too, because an error would stop each node.
    fn execute(&mut self, command: &[u8]) -> Result<Vec<u8>> {
        let Some((command, key, bytes)) = Command::decode(command) else {
            return Ok(b"bad command".to_vec());
        };
        let key = (self.group, key);
        let old = match command {
            Command::Set => None,
            Command::Append => self.values.get(key)?.map(|value| value.value().to_vec()),
        };
        let value = [old.as_deref().unwrap_or_default(), bytes].concat();
        self.values.insert(key, value.as_slice())?;
        Ok(value.len().to_string().into_bytes())
    }
}

/// A read transaction keeps the state of its moment, so it serves as the view of a snapshot.
struct View {
    group: GroupId,
    transaction: ReadTransaction,
}

impl SnapshotView for View {
    /// Writes a file for each table. A row is a key and a value, each after its length.
    fn write_to(&mut self, out: &mut dyn SnapshotOut) -> io::Result<()> {
        for rows in [VALUES, SESSIONS] {
            out.begin_file(rows.name())?;
            let table = self
                .transaction
                .open_table(rows)
                .map_err(io::Error::other)?;
            for row in (table.range(keys_of(self.group.0))).map_err(io::Error::other)? {
                let (key, value) = row.map_err(io::Error::other)?;
                for field in [key.value().1, value.value()] {
                    out.write_all(&(field.len() as u64).to_le_bytes())?;
                    out.write_all(field)?;
                }
            }
        }
        Ok(())
    }
}

/// Returns the key and the value of each row in the snapshot's next file, which must have this name.
fn read_rows<'a>(
    from: &'a mut dyn SnapshotIn,
    name: &str,
) -> impl Iterator<Item = io::Result<[Vec<u8>; 2]>> + 'a {
    let error = match from.next_file() {
        Ok(found) if found.as_deref() == Some(name) => None,
        Ok(found) => Some(io::Error::other(format!("{found:?} is not {name}"))),
        Err(error) => Some(error),
    };
    let mut file = BufReader::new(from);
    let mut next_row = move || {
        if file.fill_buf()?.is_empty() {
            return Ok(None);
        }
        Ok(Some([read_field(&mut file)?, read_field(&mut file)?]))
    };
    let rows = std::iter::from_fn(move || next_row().transpose());
    error.map(Err).into_iter().chain(rows)
}

fn read_field(file: &mut impl io::Read) -> io::Result<Vec<u8>> {
    let mut length = [0; 8];
    file.read_exact(&mut length)?;
    let length = usize::try_from(u64::from_le_bytes(length)).map_err(io::Error::other)?;
    let mut field = vec![0; length];
    file.read_exact(&mut field)?;
    Ok(field)
}
