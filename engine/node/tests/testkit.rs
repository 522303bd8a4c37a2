//! The testkit passes a sound machine, and names the bug of each faulty one.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Buf, Bytes};
use multiraft::StateMachine;
use multiraft::machine::{
    Entry, EntryKind, GroupId, Index, Leading, Outputs, RestoreError, SnapshotIn, SnapshotOut,
    SnapshotView, StateError, Term,
};
use multiraft::testkit::{Failure, Report, Rule, Simulation, check_state_machine, simulate};
use parking_lot::Mutex;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Bug {
    None,
    RandomOutput,
    StateDependsOnBatch,
    ViewIsLive,
    ViewFails,
    RestoreMerges,
    RestoreFails,
    AppliedSkipsNoops,
    StoresAppliedAlone,
    StoresStateAlone,
    FlushDoesNothing,
    RemovalIsNotStored,
    PanicsAtItsOwnCommand,
}

/// The applied index and the sum of each group.
type Rows = Arc<Mutex<BTreeMap<GroupId, (Index, u64)>>>;

/// Adds up the bytes of commands.
struct Sums {
    bug: Bug,
    memory: Rows,
    stored: Rows,
}

/// Opens machines whose stores outlive them.
fn opener(bug: Bug) -> impl Fn(&Path) -> Sums {
    let disks = Mutex::new(BTreeMap::<PathBuf, Rows>::new());
    move |dir| {
        let stored = Arc::clone(disks.lock().entry(dir.to_owned()).or_default());
        let memory = Arc::new(Mutex::new(stored.lock().clone()));
        Sums {
            bug,
            memory,
            stored,
        }
    }
}

fn row(rows: &Rows, group: GroupId) -> (Index, u64) {
    rows.lock().get(&group).copied().unwrap_or_default()
}

fn look(machine: &Sums, group: GroupId) -> u64 {
    row(&machine.memory, group).1
}

struct View(Box<dyn Fn() -> io::Result<u64> + Send>);

impl SnapshotView for View {
    fn write_to(&mut self, out: &mut dyn SnapshotOut) -> io::Result<()> {
        out.write_all(&self.0()?.to_le_bytes())
    }
}

impl StateMachine for Sums {
    type Output = u64;
    type Error = io::Error;

    fn applied(&self, group: GroupId) -> Result<Index, StateError<io::Error>> {
        Ok(row(&self.memory, group).0)
    }

    fn apply(&self, entries: &[(GroupId, Entry)]) -> io::Result<Outputs<u64>> {
        let (mut memory, mut stored) = (self.memory.lock(), self.stored.lock());
        let apply = |(group, entry): &(GroupId, Entry)| {
            let (applied, sum) = memory.entry(*group).or_default();
            let previous = std::mem::replace(applied, entry.index);
            let added: u64 = entry.payload.iter().copied().map(u64::from).sum();
            *sum += added;
            match self.bug {
                Bug::RandomOutput => return Ok(rand::random()),
                Bug::StateDependsOnBatch => *sum += entries.len() as u64,
                Bug::AppliedSkipsNoops if entry.kind != EntryKind::Normal => *applied = previous,
                Bug::StoresAppliedAlone => stored.entry(*group).or_default().0 = *applied,
                Bug::StoresStateAlone => stored.entry(*group).or_default().1 = *sum,
                Bug::PanicsAtItsOwnCommand => assert_ne!(entry.payload, "timer"),
                _ => {}
            }
            Ok(added)
        };
        Ok(entries.iter().map(apply).collect())
    }

    fn flush(&self) -> io::Result<()> {
        if self.bug != Bug::FlushDoesNothing {
            self.stored.lock().clone_from(&self.memory.lock());
        }
        Ok(())
    }

    fn keeps_state(&self) -> bool {
        true
    }

    fn snapshot(&self, group: GroupId) -> Result<Box<dyn SnapshotView>, StateError<io::Error>> {
        let (bug, frozen, live) = (self.bug, look(self, group), Arc::clone(&self.memory));
        Ok(Box::new(View(Box::new(move || match bug {
            Bug::ViewIsLive => Ok(row(&live, group).1),
            Bug::ViewFails => Err(io::Error::other("cannot encode")),
            _ => Ok(frozen),
        }))))
    }

    fn restore(
        &self,
        group: GroupId,
        index: Index,
        _: Term,
        from: &mut dyn SnapshotIn,
    ) -> Result<(), RestoreError<io::Error>> {
        let mut bytes = [0; 8];
        from.read_exact(&mut bytes)?;
        let mut sum = bytes.as_slice().get_u64_le();
        match self.bug {
            Bug::RestoreMerges => sum += look(self, group),
            Bug::RestoreFails => from.read_exact(&mut bytes)?,
            _ => {}
        }
        self.memory.lock().insert(group, (index, sum));
        Ok(self.flush()?)
    }

    fn on_time(&self, leading: &Leading) -> Vec<(GroupId, Bytes)> {
        let led = leading.time(GroupId(1));
        Vec::from_iter(led.map(|_| (GroupId(1), "timer".into())))
    }

    fn remove(&self, group: GroupId) -> Result<(), StateError<io::Error>> {
        self.memory.lock().remove(&group);
        if self.bug != Bug::RemovalIsNotStored {
            self.stored.lock().remove(&group);
        }
        Ok(())
    }
}

fn run(bug: Bug, simulation: Simulation) -> Result<Report, Failure> {
    simulate(simulation, opener(bug), look, |_, n| n.to_string())
}

fn first_failure(bug: Bug) -> Failure {
    let failure = (0..20).find_map(|seed| run(bug, Simulation::new(seed)).err());
    failure.unwrap_or_else(|| panic!("{bug:?} is not found"))
}

#[test]
fn a_sound_machine_passes_through_all_kinds_of_faults() {
    let sound = |(seed, nodes)| {
        let simulation = Simulation {
            nodes,
            ..Simulation::new(seed)
        };
        run(Bug::None, simulation).unwrap()
    };
    let reports: Vec<_> = (0..20).zip((1..=5).cycle()).map(sound).collect();
    let total = |count: fn(&Report) -> u64| reports.iter().map(count).sum::<u64>();
    assert!(total(|report| report.acknowledged) > 3_000);
    assert!(total(|report| report.crashes) > 100);
    assert!(total(|report| report.partitions) > 20);
    assert!(total(|report| report.installs) > 20);
}

#[test]
fn a_seed_decides_the_run() {
    let report = |seed| run(Bug::None, Simulation::new(seed)).unwrap();
    assert_eq!(report(1), report(1));
    assert_ne!(report(1), report(2));
}

#[test]
fn simulate_names_the_broken_rule() {
    for (bug, rule, evidence) in [
        (Bug::RandomOutput, Rule::Determinism, "the output of entry"),
        (Bug::StateDependsOnBatch, Rule::Determinism, "the state at"),
        (Bug::ViewIsLive, Rule::Snapshot, "after `restore`"),
        (Bug::ViewFails, Rule::NoFailure, "write_to"),
        (Bug::RestoreMerges, Rule::Snapshot, "after `restore`"),
        (Bug::RestoreFails, Rule::Snapshot, "`restore` at"),
        (Bug::AppliedSkipsNoops, Rule::Applied, "after `apply`"),
        (Bug::StoresAppliedAlone, Rule::Applied, "after a start"),
        (Bug::StoresStateAlone, Rule::Applied, "after a start"),
        (Bug::FlushDoesNothing, Rule::Durability, "was durable"),
        (Bug::PanicsAtItsOwnCommand, Rule::NoFailure, "timer"),
    ] {
        let failure = first_failure(bug);
        assert_eq!(failure.rule, rule, "{bug:?}: {failure}");
        assert!(failure.evidence.contains(evidence), "{bug:?}: {failure}");
    }
}

#[test]
fn a_failure_tells_how_to_repeat_it() {
    let failure = first_failure(Bug::ViewIsLive);
    let text = failure.to_string();
    let seed = format!("seed {}: node ", failure.simulation.seed);
    for part in [&seed, "reference: ", "a view that changes", "gets group"] {
        assert!(text.contains(part), "{text}");
    }
    assert_eq!(run(Bug::ViewIsLive, failure.simulation), Err(failure));
}

#[test]
fn a_run_that_tests_nothing_fails() {
    let base = Simulation::new(0);
    for empty in [
        Simulation { nodes: 0, ..base },
        Simulation { groups: 0, ..base },
        Simulation { ticks: 0, ..base },
    ] {
        assert_eq!(run(Bug::None, empty).unwrap_err().rule, Rule::Settings);
    }
}

#[test]
fn commands_may_be_large() {
    let short = Simulation {
        ticks: 30,
        ..Simulation::new(0)
    };
    let open = |_: &Path| multiraft::InMemory::<()>::default();
    simulate(short, open, |_, _| (), |_, _| vec![1; 1 << 20]).unwrap();
}

#[test]
fn check_state_machine_names_the_broken_rule() {
    let check = |bug| check_state_machine(opener(bug), look, &["a", "bc", "d", "ef"]);
    check(Bug::None);
    for (bug, rule) in [
        (Bug::StateDependsOnBatch, "other batches"),
        (Bug::ViewIsLive, "that of its moment"),
        (Bug::RestoreMerges, "that of its moment"),
        (Bug::AppliedSkipsNoops, "applied after a batch"),
        (Bug::StoresAppliedAlone, "after a restart"),
        (Bug::StoresStateAlone, "after a restart"),
        (Bug::FlushDoesNothing, "what was flushed"),
        (Bug::RemovalIsNotStored, "a removed group is back"),
    ] {
        let panic = std::panic::catch_unwind(|| check(bug)).expect_err(rule);
        let text = panic.downcast_ref::<String>().unwrap();
        assert!(text.contains(rule), "{bug:?}: {text}");
    }
}
