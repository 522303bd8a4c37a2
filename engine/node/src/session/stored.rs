//! [`apply_once`] keeps a group's sessions as rows in the application's own storage.
//!
//! The rows are stored data, so their layout must not change. Numbers are big endian, so that keys sort by them.
//!
//! | Key | Value |
//! |---|---|
//! | 0, the clock at a session's last use | The session's id |
//! | 1, a session's id | The clock at its last use, its sequence number, and its last output |
//! | 2 | The clock |
//! | 3 | The number of sessions |

use bytes::{Buf, BufMut};

use super::{Record, Sessions, Told};

/// The first bytes of the keys. `BY_LAST_USE` is the lowest, so that the store's first row names the least recently used session.
const BY_LAST_USE: u8 = 0;
const BY_ID: u8 = 1;
const CLOCK: u8 = 2;
const COUNT: u8 = 3;

/// One group's storage, as [`apply_once`] needs it. It is usually the open transaction of
/// [`StateMachine::apply`](crate::StateMachine::apply), together with the group's id.
///
/// The first four methods access the *session rows*: an ordered map from bytes to bytes, which only `apply_once` uses. These rows are
/// a part of the group's state:
///
/// - They must be stored atomically with the application's data and the applied index.
/// - A snapshot must include them, `restore` must replace them, and `remove` must delete them.
pub trait SessionStore {
    /// A failure of the storage. It ends [`apply_once`], whose changes must then be rolled back.
    type Error;

    /// Returns the value of a session row.
    fn get(&mut self, key: &[u8]) -> Result<Option<Vec<u8>>, Self::Error>;

    /// Creates or replaces a session row.
    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), Self::Error>;

    /// Deletes a session row.
    fn delete(&mut self, key: &[u8]) -> Result<(), Self::Error>;

    /// Returns the value of the group's session row with the lowest key, in the order of bytes.
    fn first(&mut self) -> Result<Option<Vec<u8>>, Self::Error>;

    /// Applies a command to the application's data, and returns its output. A command that the application rejects has an output too.
    fn execute(&mut self, command: &[u8]) -> Result<Vec<u8>, Self::Error>;
}

/// Applies one command of a state machine with its own storage, unless it is a duplicate. Call it for the payload of each
/// [`Normal`](crate::machine::EntryKind::Normal) entry, and return its result as that entry's output.
///
/// The commands of [`Node::propose_once`](crate::Node::propose_once) reach [`SessionStore::execute`] at most once. A command without
/// a session reaches it each time. All nodes must use this function before the first session begins.
///
/// ```
/// use std::collections::BTreeMap;
/// use std::convert::Infallible;
///
/// use multiraft::{SessionStore, Told, apply_once};
///
/// /// Stands for a transaction of a database.
/// #[derive(Default)]
/// struct Transaction {
///     sessions: BTreeMap<Vec<u8>, Vec<u8>>,
///     text: Vec<u8>,
/// }
///
/// impl SessionStore for Transaction {
///     type Error = Infallible;
///
///     fn get(&mut self, key: &[u8]) -> Result<Option<Vec<u8>>, Infallible> {
///         Ok(self.sessions.get(key).cloned())
///     }
///     fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), Infallible> {
///         self.sessions.insert(key.to_vec(), value.to_vec());
///         Ok(())
///     }
///     fn delete(&mut self, key: &[u8]) -> Result<(), Infallible> {
///         self.sessions.remove(key);
///         Ok(())
///     }
///     fn first(&mut self) -> Result<Option<Vec<u8>>, Infallible> {
///         Ok(self.sessions.values().next().cloned())
///     }
///     fn execute(&mut self, command: &[u8]) -> Result<Vec<u8>, Infallible> {
///         self.text.extend(command);
///         Ok(self.text.clone())
///     }
/// }
///
/// let told = apply_once(&mut Transaction::default(), b"abc");
/// assert_eq!(told, Ok(Told::Output(b"abc".to_vec())));
/// ```
///
/// # Errors
/// The first error of `store`.
pub fn apply_once<S: SessionStore>(store: &mut S, command: &[u8]) -> Result<Told, S::Error> {
    super::apply(&mut Rows(store), command)
}

/// Encodes sessions as the rows of a store.
struct Rows<'a, S>(&'a mut S);

fn key(kind: u8, number: u64) -> Vec<u8> {
    [[kind].as_slice(), &number.to_be_bytes()].concat()
}

fn decode_number(value: &[u8]) -> Option<u64> {
    value.try_into().ok().map(u64::from_be_bytes)
}

fn decode_record(mut value: &[u8]) -> Option<Record> {
    Some(Record {
        last_used: value.try_get_u64().ok()?,
        sequence: value.try_get_u64().ok()?,
        output: value.to_vec(),
    })
}

impl<S: SessionStore> Rows<'_, S> {
    /// Adds `change` to the counter with this key, which starts at zero. Returns its new value.
    fn add(&mut self, key: u8, change: i64) -> Result<u64, S::Error> {
        let stored = self.0.get(&[key])?;
        let old = stored.as_deref().and_then(decode_number).unwrap_or(0);
        let new = old.saturating_add_signed(change);
        self.0.put(&[key], &new.to_be_bytes())?;
        Ok(new)
    }
}

impl<S: SessionStore> Sessions for Rows<'_, S> {
    type Error = S::Error;

    fn advance_clock(&mut self) -> Result<u64, S::Error> {
        self.add(CLOCK, 1)
    }

    fn take(&mut self, id: u64) -> Result<Option<Record>, S::Error> {
        let stored = self.0.get(&key(BY_ID, id))?;
        let Some(record) = stored.as_deref().and_then(decode_record) else {
            return Ok(None);
        };
        self.0.delete(&key(BY_ID, id))?;
        self.0.delete(&key(BY_LAST_USE, record.last_used))?;
        self.add(COUNT, -1)?;
        Ok(Some(record))
    }

    fn insert(&mut self, id: u64, record: Record) -> Result<u64, S::Error> {
        let mut value = Vec::new();
        value.put_u64(record.last_used);
        value.put_u64(record.sequence);
        value.put_slice(&record.output);
        self.0.put(&key(BY_ID, id), &value)?;
        (self.0).put(&key(BY_LAST_USE, record.last_used), &id.to_be_bytes())?;
        self.add(COUNT, 1)
    }

    fn oldest(&mut self) -> Result<Option<u64>, S::Error> {
        Ok(self.0.first()?.as_deref().and_then(decode_number))
    }

    fn execute(&mut self, command: &[u8]) -> Result<Vec<u8>, S::Error> {
        self.0.execute(command)
    }
}
