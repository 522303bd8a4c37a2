//! A [`StateMachine`] with a file of its own, on three nodes in this process: each group hands out ranges of unique ids.
//! The tests at the end show the testkit.
//!
//! ```sh
//! cargo run --release -p multiraft --example state_machine
//! ```

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};

use bytes::{Buf, BufMut};
use multiraft::machine::{
    Entry, EntryKind, GroupId, Index, Outputs, RestoreError, SnapshotIn, SnapshotOut, SnapshotView,
    StateError, Term,
};
use multiraft::{Node, StateMachine};
use parking_lot::Mutex;

/// The state of one group. The applied index is stored with it.
#[derive(Default, Clone, Copy)]
struct Sequence {
    applied: Index,
    next: u64,
}

impl Sequence {
    /// A command is the number of ids to take. A bad command gets an output too, never an error.
    fn execute(&mut self, entry: &Entry) -> Option<Range<u64>> {
        if entry.kind != EntryKind::Normal {
            return None;
        }
        let count = str::from_utf8(&entry.payload).ok()?.parse().ok()?;
        let ids = self.next..self.next.checked_add(count)?;
        self.next = ids.end;
        Some(ids)
    }
}

/// A copy of the state serves as the point-in-time view for a snapshot.
impl SnapshotView for Sequence {
    fn write_to(&mut self, out: &mut dyn SnapshotOut) -> io::Result<()> {
        out.write_all(&self.next.to_le_bytes())
    }
}

/// The state machine, which holds the sequences of all groups of a node.
struct Sequences {
    dir: PathBuf,
    groups: Mutex<BTreeMap<GroupId, Sequence>>,
}

impl Sequences {
    fn open(dir: &Path) -> io::Result<Self> {
        std::fs::create_dir_all(dir)?;
        let file = match std::fs::read(dir.join("sequences")) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            file => file?,
        };
        let (mut rows, mut groups) = (file.as_slice(), BTreeMap::new());
        while !rows.is_empty() {
            let group = GroupId(rows.try_get_u32_le()?);
            let (applied, next) = (Index(rows.try_get_u64_le()?), rows.try_get_u64_le()?);
            groups.insert(group, Sequence { applied, next });
        }
        let (dir, groups) = (dir.to_owned(), Mutex::new(groups));
        Ok(Self { dir, groups })
    }

    fn get(&self, group: GroupId) -> Sequence {
        self.groups.lock().get(&group).copied().unwrap_or_default()
    }
}

impl StateMachine for Sequences {
    type Output = Option<Range<u64>>;
    type Error = io::Error;

    fn applied(&self, group: GroupId) -> Result<Index, StateError<io::Error>> {
        Ok(self.get(group).applied)
    }

    /// Changes only the memory. After a crash, the engine reapplies the entries that the file lacks.
    fn apply(&self, entries: &[(GroupId, Entry)]) -> io::Result<Outputs<Self::Output>> {
        let mut groups = self.groups.lock();
        let apply = |(group, entry): &(GroupId, Entry)| {
            // The entry changes a copy. If it panics, a concurrent flush stores no part of it.
            let mut sequence = groups.get(group).copied().unwrap_or_default();
            let ids = sequence.execute(entry);
            sequence.applied = entry.index;
            groups.insert(*group, sequence);
            Ok(ids)
        };
        Ok(entries.iter().map(apply).collect())
    }

    /// Replaces the file atomically. The lock keeps concurrent flushes in order.
    #[expect(clippy::disallowed_types, reason = "this machine has a file")]
    fn flush(&self) -> io::Result<()> {
        let (groups, mut rows) = (self.groups.lock(), Vec::new());
        for (group, sequence) in groups.iter() {
            rows.put_u32_le(group.0);
            rows.put_u64_le(sequence.applied.0);
            rows.put_u64_le(sequence.next);
        }
        let mut file = std::fs::File::create(self.dir.join("new"))?;
        file.write_all(&rows)?;
        file.sync_all()?;
        std::fs::rename(self.dir.join("new"), self.dir.join("sequences"))?;
        std::fs::File::open(&self.dir)?.sync_all()
    }

    fn keeps_state(&self) -> bool {
        true
    }

    fn snapshot(&self, group: GroupId) -> Result<Box<dyn SnapshotView>, StateError<io::Error>> {
        Ok(Box::new(self.get(group)))
    }

    fn restore(
        &self,
        group: GroupId,
        applied: Index,
        _: Term,
        from: &mut dyn SnapshotIn,
    ) -> Result<(), RestoreError<io::Error>> {
        let mut saved = Vec::new();
        from.read_to_end(&mut saved)?;
        let next = saved.as_slice().try_get_u64_le().map_err(io::Error::from)?;
        self.groups.lock().insert(group, Sequence { applied, next });
        self.flush().map_err(RestoreError::Machine)
    }

    fn remove(&self, group: GroupId) -> Result<(), StateError<io::Error>> {
        self.groups.lock().remove(&group);
        self.flush().map_err(StateError::Machine)
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    const USERS: u32 = 1;
    const INVOICES: u32 = 2;
    let root = tempfile::tempdir()?;
    let (mut nodes, mut members) = (Vec::new(), Vec::new());
    for id in 1..=3 {
        let dir = root.path().join(format!("node-{id}"));
        let machine = Sequences::open(&dir.join("state"))?;
        let node = Node::builder(id, dir).start(machine).await?;
        members.push((id, node.address().to_owned()));
        nodes.push(node);
    }
    for node in &nodes {
        node.create_all([USERS, INVOICES], members.clone()).await?;
    }

    for (node, first) in nodes.iter().zip([0, 100, 200]) {
        let ids = node.propose(USERS, "100").await?.ok_or("refused")?;
        println!("{} takes the user ids {ids:?}", node.address());
        assert_eq!(ids, first..first + 100);
    }
    assert_eq!(nodes[1].propose(INVOICES, "5").await?, Some(0..5));

    nodes[0].read_index(USERS).await?; // the read below is linearizable
    assert_eq!(nodes[0].machine().get(GroupId(USERS)).next, 300);
    Ok(())
}

#[cfg(test)]
mod tests {
    use multiraft::testkit::{Failure, Simulation, check_state_machine, simulate};

    use super::*;

    fn open(dir: &Path) -> Sequences {
        Sequences::open(dir).expect("the file is readable")
    }

    fn inspect(machine: &Sequences, group: GroupId) -> u64 {
        machine.get(group).next
    }

    #[test]
    fn runs() -> Result<(), Box<dyn std::error::Error>> {
        main()
    }

    #[test]
    fn the_machine_keeps_the_rules() {
        check_state_machine(open, inspect, &["1", "20", "many", "300"]);
    }

    #[test]
    fn replicas_agree_through_faults() -> Result<(), Failure> {
        for seed in 0..3 {
            let workload = |_group, random: u64| (random % 100).to_string();
            simulate(Simulation::new(seed), open, inspect, workload)?;
        }
        Ok(())
    }
}
