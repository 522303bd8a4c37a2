//! A node's state machine and snapshot files in memory. They hold one group at most.

use std::convert::Infallible;
use std::io::{self, Cursor, Read, Write};

use multiraft_engine::block::Entry;
use multiraft_engine::raft::effects::Snapshot;
use multiraft_engine::snapshot::{
    IncomingSnapshot, SnapshotError, SnapshotFile, SnapshotIn, SnapshotOut, SnapshotStore,
    SnapshotView,
};
use multiraft_engine::state_machine::{
    GroupError, Outputs, RestoreError, StateError, StateMachine,
};
use multiraft_engine::types::{GroupId, Index, Term};
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};

use crate::judge::State;

/// When the state machine's content becomes durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    AtOnce,
    OnFlush,
    Never,
}

/// A snapshot's file.
#[derive(Debug, Clone)]
pub struct File {
    pub snapshot: Snapshot,
    pub state: State,
    pub is_damaged: bool,
}

/// All that a [`Storage`] holds.
#[derive(Debug, Clone, Default)]
pub struct Contents {
    pub state: State,
    /// The state after a crash.
    pub durable: State,
    /// The state machine fails until its state is replaced.
    pub is_damaged: bool,
    /// By rising index.
    pub files: Vec<File>,
}

/// See the module's documentation.
pub struct Storage {
    group: GroupId,
    durability: Durability,
    inner: Mutex<Inner>,
}

struct Inner {
    contents: Contents,
    /// The contents after each durable change, while [`Storage::interrupt`] runs.
    stages: Option<Vec<Contents>>,
}

impl Storage {
    pub fn new(group: GroupId, durability: Durability, contents: Contents) -> Self {
        let stages = None;
        Self {
            group,
            durability,
            inner: Mutex::new(Inner { contents, stages }),
        }
    }

    pub fn contents(&self) -> MappedMutexGuard<'_, Contents> {
        MutexGuard::map(self.inner.lock(), |inner| &mut inner.contents)
    }

    /// The state machine loses what is not durable.
    pub fn crash(&self) {
        let mut contents = self.contents();
        contents.state = contents.durable;
        contents.is_damaged &= self.durability != Durability::Never;
    }

    /// Runs `work`, and keeps only its first durable change.
    pub fn interrupt(&self, work: impl FnOnce()) {
        self.inner.lock().stages = Some(Vec::new());
        work();
        let mut inner = self.inner.lock();
        if let Some(first) = inner.stages.take().into_iter().flatten().next() {
            inner.contents = first;
        }
    }

    pub fn file(&self, index: Index) -> Option<File> {
        let contents = self.contents();
        let mut files = contents.files.iter();
        files.find(|it| it.snapshot.index == index).cloned()
    }

    /// The file replaces one with the same index.
    pub fn put(&self, file: File) {
        self.change(|Contents { files, .. }| {
            files.retain(|it| it.snapshot.index != file.snapshot.index);
            files.push(file);
            files.sort_by_key(|it| it.snapshot.index);
        });
    }

    /// Makes one durable change.
    fn change<T>(&self, change: impl FnOnce(&mut Contents) -> T) -> T {
        let Inner { contents, stages } = &mut *self.inner.lock();
        let result = change(contents);
        if let Some(stages) = stages {
            stages.push(contents.clone());
        }
        result
    }

    fn replace_state(&self, state: State) {
        self.change(|contents| {
            (contents.state, contents.is_damaged) = (state, false);
            if self.durability != Durability::Never {
                contents.durable = state;
            }
        });
    }

    fn whole_state(&self) -> Result<State, GroupError> {
        let contents = self.contents();
        if contents.is_damaged {
            return Err(damage());
        }
        Ok(contents.state)
    }

    /// A damaged file is set aside when it is read.
    fn whole_file(&self, index: Index) -> Result<File, SnapshotError> {
        let group = self.group;
        let file = self.file(index);
        let file = file.ok_or(SnapshotError::NotFound { group, index })?;
        if file.is_damaged {
            SnapshotStore::remove(self, group, index)?;
            let what = "a step has damaged it";
            return Err(SnapshotError::Damaged { group, index, what });
        }
        Ok(file)
    }
}

/// The error of a damaged state.
pub fn damage() -> GroupError {
    GroupError::Damaged("a step has damaged it".to_owned())
}

impl StateMachine for Storage {
    /// The state after the entry.
    type Output = State;
    type Error = Infallible;

    fn applied(&self, _: GroupId) -> Result<Index, StateError<Infallible>> {
        Ok(self.whole_state()?.applied)
    }

    fn apply(&self, entries: &[(GroupId, Entry)]) -> Result<Outputs<State>, Infallible> {
        let mut contents = self.contents();
        let apply = |(_, entry): &(GroupId, Entry)| {
            if contents.is_damaged {
                return Err(damage());
            }
            contents.state = contents.state.after(entry);
            if self.durability == Durability::AtOnce {
                contents.durable = contents.state;
            }
            Ok(contents.state)
        };
        Ok(entries.iter().map(apply).collect())
    }

    fn flush(&self) -> Result<(), Infallible> {
        if self.durability == Durability::OnFlush {
            self.change(|contents| contents.durable = contents.state);
        }
        Ok(())
    }

    fn keeps_state(&self) -> bool {
        self.durability != Durability::Never
    }

    fn snapshot(&self, _: GroupId) -> Result<Box<dyn SnapshotView>, StateError<Infallible>> {
        Ok(Box::new(View(self.whole_state()?)))
    }

    fn restore(
        &self,
        _: GroupId,
        applied: Index,
        _: Term,
        from: &mut dyn SnapshotIn,
    ) -> Result<(), RestoreError<Infallible>> {
        let digest = read_digest(from)?;
        self.replace_state(State { applied, digest });
        Ok(())
    }

    fn remove(&self, _: GroupId) -> Result<(), StateError<Infallible>> {
        self.replace_state(State::default());
        Ok(())
    }
}

impl SnapshotStore for Storage {
    fn of(&self, _: GroupId) -> Vec<Snapshot> {
        let contents = self.contents();
        let files = contents.files.iter();
        files.map(|it| it.snapshot.clone()).collect()
    }

    fn newest(&self) -> Vec<(GroupId, Snapshot)> {
        let newest = self.of(self.group).pop();
        newest.into_iter().map(|it| (self.group, it)).collect()
    }

    fn save(
        &self,
        _: GroupId,
        snapshot: &Snapshot,
        view: &mut dyn SnapshotView,
    ) -> Result<(), SnapshotError> {
        let mut bytes = FileBytes::default();
        view.write_to(&mut bytes)?;
        bytes.0.set_position(0);
        self.put(File {
            snapshot: snapshot.clone(),
            state: State {
                applied: snapshot.index,
                digest: read_digest(&mut bytes)?,
            },
            is_damaged: false,
        });
        Ok(())
    }

    fn load(&self, _: GroupId, index: Index) -> Result<Box<dyn SnapshotIn>, SnapshotError> {
        let mut bytes = FileBytes::default();
        View(self.whole_file(index)?.state).write_to(&mut bytes)?;
        bytes.0.set_position(0);
        Ok(Box::new(bytes))
    }

    fn remove(&self, _: GroupId, index: Index) -> Result<(), SnapshotError> {
        self.change(|it| it.files.retain(|file| file.snapshot.index != index));
        Ok(())
    }

    fn remove_others(&self, _: GroupId, keep: Option<Index>) -> Result<Vec<Index>, SnapshotError> {
        let is_other = |file: &mut File| Some(file.snapshot.index) != keep;
        Ok(self.change(|contents| {
            let others = contents.files.extract_if(.., is_other);
            others.map(|file| file.snapshot.index).collect()
        }))
    }

    fn verify(&self, _: GroupId, index: Index) -> Result<(), SnapshotError> {
        self.whole_file(index).map(drop)
    }

    fn open(&self, _: GroupId, _: Index) -> Result<Box<dyn SnapshotFile>, SnapshotError> {
        unreachable!("the model's network sends whole files");
    }

    fn receive(
        &self,
        _: GroupId,
        _: &Snapshot,
        _: u64,
        _: u32,
    ) -> Result<Box<dyn IncomingSnapshot>, SnapshotError> {
        unreachable!("the model's network delivers whole files");
    }
}

struct View(State);

impl SnapshotView for View {
    fn write_to(&mut self, out: &mut dyn SnapshotOut) -> io::Result<()> {
        out.write_all(&self.0.digest.to_le_bytes())
    }
}

fn read_digest(from: &mut dyn SnapshotIn) -> io::Result<u64> {
    let mut digest = [0; 8];
    from.read_exact(&mut digest)?;
    Ok(u64::from_le_bytes(digest))
}

/// A snapshot that is being written or read.
#[derive(Default)]
struct FileBytes(Cursor<[u8; 8]>);

impl Write for FileBytes {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl SnapshotOut for FileBytes {
    fn begin_file(&mut self, _: &str) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

impl Read for FileBytes {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        self.0.read(bytes)
    }
}

impl SnapshotIn for FileBytes {
    fn next_file(&mut self) -> io::Result<Option<String>> {
        Ok(None)
    }
}
