//! The test kit finds a machine that does not treat its session rows as a part of a group's state.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use multiraft::machine::{
    Entry, EntryKind, GroupId, Index, Outputs, RestoreError, SnapshotIn, SnapshotOut, SnapshotView,
    StateError, Term,
};
use multiraft::testkit::check_state_machine;
use multiraft::{SessionStore, StateMachine, Told, apply_once};
use parking_lot::Mutex;

/// The call that forgets the session rows.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Bug {
    None,
    Snapshot,
    Restore,
    Remove,
    Flush,
}

#[derive(Clone, Default)]
struct Group {
    applied: Index,
    text: Vec<u8>,
    rows: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl SessionStore for Group {
    type Error = Infallible;

    fn get(&mut self, key: &[u8]) -> Result<Option<Vec<u8>>, Infallible> {
        Ok(self.rows.get(key).cloned())
    }

    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), Infallible> {
        self.rows.insert(key.to_vec(), value.to_vec());
        Ok(())
    }

    fn delete(&mut self, key: &[u8]) -> Result<(), Infallible> {
        self.rows.remove(key);
        Ok(())
    }

    fn first(&mut self) -> Result<Option<Vec<u8>>, Infallible> {
        Ok(self.rows.values().next().cloned())
    }

    fn execute(&mut self, command: &[u8]) -> Result<Vec<u8>, Infallible> {
        self.text.extend(command);
        Ok(self.text.len().to_le_bytes().to_vec())
    }
}

type Groups = BTreeMap<GroupId, Group>;

/// The storage that outlives the machines of one check.
#[derive(Default)]
struct Storage {
    disks: BTreeMap<PathBuf, Groups>,
    /// A snapshot's bytes are only its position in this list.
    snapshots: Vec<Group>,
}

struct Texts {
    bug: Bug,
    dir: PathBuf,
    groups: Mutex<Groups>,
    storage: Arc<Mutex<Storage>>,
}

impl Texts {
    fn group(&self, group: GroupId) -> Group {
        self.groups.lock().get(&group).cloned().unwrap_or_default()
    }

    /// Replaces a group's state durably. With the bug `call`, the old session rows stay.
    fn replace(&self, group: GroupId, mut state: Group, call: Bug) {
        if self.bug == call {
            state.rows.extend(self.group(group).rows);
        }
        self.groups.lock().insert(group, state);
        let Ok(()) = self.flush();
    }
}

struct Position(usize);

impl SnapshotView for Position {
    fn write_to(&mut self, out: &mut dyn SnapshotOut) -> io::Result<()> {
        out.write_all(&self.0.to_le_bytes())
    }
}

impl StateMachine for Texts {
    type Output = Option<Told>;
    type Error = Infallible;

    fn applied(&self, group: GroupId) -> Result<Index, StateError<Infallible>> {
        Ok(self.group(group).applied)
    }

    fn apply(&self, entries: &[(GroupId, Entry)]) -> Result<Outputs<Option<Told>>, Infallible> {
        let mut groups = self.groups.lock();
        let apply = |(group, entry): &(GroupId, Entry)| {
            let group = groups.entry(*group).or_default();
            group.applied = entry.index;
            let is_command = entry.kind == EntryKind::Normal;
            Ok(is_command.then(|| apply_once(group, &entry.payload).unwrap()))
        };
        Ok(entries.iter().map(apply).collect())
    }

    fn flush(&self) -> Result<(), Infallible> {
        let mut storage = self.storage.lock();
        let mut groups = self.groups.lock().clone();
        if self.bug == Bug::Flush {
            for group in groups.values_mut() {
                group.rows.clear();
            }
        }
        storage.disks.insert(self.dir.clone(), groups);
        Ok(())
    }

    fn keeps_state(&self) -> bool {
        true
    }

    fn snapshot(&self, group: GroupId) -> Result<Box<dyn SnapshotView>, StateError<Infallible>> {
        let mut state = self.group(group);
        if self.bug == Bug::Snapshot {
            state.rows.clear();
        }
        let snapshots = &mut self.storage.lock().snapshots;
        snapshots.push(state);
        Ok(Box::new(Position(snapshots.len() - 1)))
    }

    fn restore(
        &self,
        group: GroupId,
        index: Index,
        _: Term,
        from: &mut dyn SnapshotIn,
    ) -> Result<(), RestoreError<Infallible>> {
        let mut position = [0; size_of::<usize>()];
        from.read_exact(&mut position)?;
        let mut state = self.storage.lock().snapshots[usize::from_le_bytes(position)].clone();
        state.applied = index;
        self.replace(group, state, Bug::Restore);
        Ok(())
    }

    fn remove(&self, group: GroupId) -> Result<(), StateError<Infallible>> {
        self.replace(group, Group::default(), Bug::Remove);
        Ok(())
    }
}

fn check(bug: Bug) {
    let storage = Arc::new(Mutex::new(Storage::default()));
    let open = |dir: &Path| Texts {
        bug,
        dir: dir.to_owned(),
        groups: Mutex::new(storage.lock().disks.get(dir).cloned().unwrap_or_default()),
        storage: Arc::clone(&storage),
    };
    check_state_machine(open, |texts, group| texts.group(group).text, &["a", "bc"]);
}

#[test]
fn each_call_that_forgets_the_session_rows_is_found() {
    check(Bug::None);
    for (bug, rule) in [
        (Bug::Snapshot, "after a restored snapshot"),
        (Bug::Restore, "after a restored snapshot"),
        (Bug::Remove, "removed and created again"),
        (Bug::Flush, "after a restart"),
    ] {
        let text = multiraft_tests_seeds::caught(|| check(bug)).expect_err(rule);
        assert!(text.contains("session rows"), "{bug:?}: {text}");
        assert!(text.contains(rule), "{bug:?}: {text}");
    }
}
