//! A small deterministic key-value machine: what it has applied survives a crash only up to its last
//! flush, as the engine's trait allows.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use multiraft_engine::block::{Entry, EntryKind};
use multiraft_engine::snapshot::{SnapshotIn, SnapshotOut, SnapshotView};
use multiraft_engine::state_machine::{
    GroupError, Outputs, RestoreError, StateError, StateMachine,
};
use multiraft_engine::types::{GroupId, Index, Term};
use parking_lot::Mutex;

/// A key.
pub type Key = u8;
/// A value: the serial number of the write that made it, unique in a run. Zero: no write has happened yet.
pub type Value = u64;

/// What a client wants done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Command {
    /// Sets a key.
    Put(Key, Value),
    /// Sets it if it has the first value.
    Swap(Key, Value, Value),
    /// Clears it and leaves its serial number there: a read that finds nothing names the delete that it saw, and
    /// the judge of histories has nothing to guess.
    Delete(Key, Value),
}

impl Command {
    /// The bytes of an entry.
    pub fn encode(self) -> Bytes {
        let mut out = BytesMut::new();
        let (kind, key, old, new) = match self {
            Self::Put(key, new) => (1, key, 0, new),
            Self::Swap(key, old, new) => (2, key, old, new),
            Self::Delete(key, new) => (3, key, 0, new),
        };
        out.put_u8(kind);
        out.put_u8(key);
        out.put_u64_le(old);
        out.put_u64_le(new);
        out.freeze()
    }

    /// Nothing but our commands and empty entries is ever in a log.
    pub fn of(entry: &Entry) -> Option<Self> {
        let mut bytes = &entry.payload[..];
        if entry.kind != EntryKind::Normal || bytes.is_empty() {
            return None;
        }
        assert!(bytes.len() == 18, "an entry that no client proposed");
        let (kind, key) = (bytes.get_u8(), bytes.get_u8());
        let (old, new) = (bytes.get_u64_le(), bytes.get_u64_le());
        Some(match kind {
            1 => Self::Put(key, new),
            2 => Self::Swap(key, old, new),
            3 => Self::Delete(key, new),
            _ => panic!("an entry of unknown kind {kind}"),
        })
    }
}

/// What became of a command: where it was applied, and the value that was there before.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Output {
    /// The entry.
    pub index: Index,
    /// Before it.
    pub old: Value,
}

/// One group's state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct State {
    /// Applied up to.
    pub applied: Index,
    /// What is set.
    pub keys: BTreeMap<Key, Value>,
}

impl State {
    /// What the view wrote; the file's checksums have seen to it that it is.
    fn decode(mut bytes: &[u8]) -> Self {
        let applied = Index(bytes.get_u64_le());
        let mut keys = BTreeMap::new();
        while !bytes.is_empty() {
            let key = bytes.get_u8();
            keys.insert(key, bytes.get_u64_le());
        }
        Self { applied, keys }
    }

    fn apply(&mut self, entry: &Entry) -> Output {
        assert!(
            entry.index == self.applied.next(),
            "entry {} applied after {}",
            entry.index,
            self.applied
        );
        self.applied = entry.index;
        let index = entry.index;
        let Some(command) = Command::of(entry) else {
            return Output { index, old: 0 };
        };
        let (Command::Put(key, _) | Command::Swap(key, ..) | Command::Delete(key, _)) = command;
        let old = self.keys.get(&key).copied().unwrap_or(0);
        match command {
            Command::Put(key, new) | Command::Delete(key, new) => {
                self.keys.insert(key, new);
            }
            Command::Swap(key, expected, new) if expected == old => {
                self.keys.insert(key, new);
            }
            Command::Swap(..) => {}
        }
        Output { index, old }
    }
}

type Groups = BTreeMap<GroupId, State>;

/// All groups of a node.
#[derive(Debug, Default)]
pub struct Machine {
    /// As they are now, and as they were flushed.
    groups: Mutex<(Groups, Groups)>,
    /// Those whose next entry meets damage, until their state is replaced.
    damaged: Mutex<BTreeSet<GroupId>>,
    /// The value before each put, and its own.
    puts: Mutex<Vec<(Value, Value)>>,
    keeps_state: bool,
}

impl Machine {
    /// An empty one, which lets the log be compacted behind a flush, or only behind a snapshot.
    pub fn new(keeps_state: bool) -> Self {
        Self {
            keeps_state,
            ..Self::default()
        }
    }

    /// Whether a group would be here after a crash with all up to `index`, without a snapshot.
    pub fn keeps(&self, group: GroupId, index: Index) -> bool {
        let (_, flushed) = &*self.groups.lock();
        self.keeps_state
            && index
                <= flushed
                    .get(&group)
                    .map_or(Index::ZERO, |state| state.applied)
    }

    /// The process ended: what was not flushed is lost.
    pub fn crash(&self) {
        let (now, flushed) = &mut *self.groups.lock();
        now.clone_from(flushed);
    }

    /// Another machine with what this one has flushed.
    pub fn durable_copy(&self) -> Self {
        let (_, flushed) = &*self.groups.lock();
        Self {
            groups: Mutex::new((flushed.clone(), flushed.clone())),
            ..Self::new(self.keeps_state)
        }
    }

    /// The puts since the last call, each with the value before it and its own.
    pub fn take_puts(&self) -> Vec<(Value, Value)> {
        std::mem::take(&mut self.puts.lock())
    }

    /// One group as it is now.
    pub fn state(&self, group: GroupId) -> State {
        self.groups
            .lock()
            .0
            .get(&group)
            .cloned()
            .unwrap_or_default()
    }

    /// What is here of a group cannot be used any more.
    pub fn damage(&self, group: GroupId) {
        self.damaged.lock().insert(group);
    }

    /// Whether it is so.
    pub fn is_damaged(&self, group: GroupId) -> bool {
        self.damaged.lock().contains(&group)
    }

    /// Damage that nobody has met yet is gone.
    pub fn mend(&self) {
        self.damaged.lock().clear();
    }
}

impl StateMachine for Machine {
    type Output = Output;
    type Error = Infallible;

    fn applied(&self, group: GroupId) -> Result<Index, StateError<Infallible>> {
        Ok(self.state(group).applied)
    }

    fn apply(&self, entries: &[(GroupId, Entry)]) -> Result<Outputs<Output>, Infallible> {
        let (groups, damaged) = (&mut self.groups.lock().0, self.damaged.lock());
        let apply = |(group, entry): &(GroupId, Entry)| {
            if damaged.contains(group) {
                return Err(GroupError::Damaged("a row".to_owned()));
            }
            let output = groups.entry(*group).or_default().apply(entry);
            if let Some(Command::Put(_, new)) = Command::of(entry) {
                self.puts.lock().push((output.old, new));
            }
            Ok(output)
        };
        Ok(entries.iter().map(apply).collect())
    }

    fn flush(&self) -> Result<(), Infallible> {
        let (now, flushed) = &mut *self.groups.lock();
        flushed.clone_from(now);
        Ok(())
    }

    fn keeps_state(&self) -> bool {
        self.keeps_state
    }

    fn snapshot(&self, group: GroupId) -> Result<Box<dyn SnapshotView>, StateError<Infallible>> {
        Ok(Box::new(self.state(group)))
    }

    fn restore(
        &self,
        group: GroupId,
        index: Index,
        _: Term,
        from: &mut dyn SnapshotIn,
    ) -> Result<(), RestoreError<Infallible>> {
        let mut bytes = Vec::new();
        from.read_to_end(&mut bytes)?;
        assert!(from.next_file()?.is_none(), "a file that nobody wrote");
        let state = State::decode(&bytes);
        assert!(
            state.applied == index,
            "another snapshot than was announced"
        );
        let (now, flushed) = &mut *self.groups.lock();
        self.damaged.lock().remove(&group);
        now.insert(group, state.clone());
        flushed.insert(group, state);
        Ok(())
    }

    fn remove(&self, group: GroupId) -> Result<(), StateError<Infallible>> {
        let (now, flushed) = &mut *self.groups.lock();
        self.damaged.lock().remove(&group);
        now.remove(&group);
        flushed.remove(&group);
        Ok(())
    }
}

impl SnapshotView for State {
    fn write_to(&mut self, out: &mut dyn SnapshotOut) -> io::Result<()> {
        out.write_all(&self.applied.0.to_le_bytes())?;
        for (key, value) in &self.keys {
            out.write_all(&[*key])?;
            out.write_all(&value.to_le_bytes())?;
        }
        Ok(())
    }
}
