//! The testkit passes a sound machine, and names the bug of each faulty one.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::thread;

use bytes::{Buf, Bytes};
use multiraft::StateMachine;
use multiraft::machine::{
    Entry, EntryKind, GroupError, GroupId, Index, Leading, Outputs, RestoreError, SnapshotIn,
    SnapshotOut, SnapshotView, StateError, Term,
};
use multiraft::testkit::{
    Failure, Report, Rule, Simulation, check_failing_command, check_state_machine, simulate,
};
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
    UnknownGroupHasAnIndex,
    OmitsAnOutput,
    OutputDependsOnOtherGroups,
    ExecutesConfigurationChanges,
    FailsAtEmptyCommand,
    FailsAtGroupZero,
    FailsAtOverlap,
    FlushStoresAPartOfAnEntry,
    ViewIgnoresItsWriter,
    RestoreKeepsNewerState,
    RestoreClearsOtherGroups,
    RestoreIsNotStored,
    RestoreIgnoresItsReader,
    RestoreBlamesTheMachine,
    FailedRestoreKeepsItsIndex,
    FlushOfGroupDoesNothing,
    StopStoresAppliedAlone,
    RemovalOfUnknownGroupFails,
    RemovalKeepsTheState,
    RemovalClearsOtherGroups,
    FailureKeepsItsChanges,
    FailureAdvancesTheIndex,
    DamageSparesLaterEntries,
    DamageSpreadsToOtherGroups,
    DamageOutlastsRestore,
    DamageOutlastsRemoval,
}

/// The applied index and the sum of each group.
type Rows = Arc<Mutex<BTreeMap<GroupId, (Index, u64)>>>;

/// Adds up the bytes of commands.
struct Sums {
    bug: Bug,
    memory: Rows,
    stored: Rows,
    /// The calls of `apply` that have begun, and those of `flush` that have ended.
    applies: AtomicU64,
    flushes: AtomicU64,
    /// Whether later flushes are lost, as if the process had ended here.
    is_crashed: AtomicBool,
    /// The groups that have returned a `GroupError`.
    damaged: Mutex<BTreeSet<GroupId>>,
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
            applies: AtomicU64::new(0),
            flushes: AtomicU64::new(0),
            is_crashed: AtomicBool::new(false),
            damaged: Mutex::default(),
        }
    }
}

fn row(rows: &Rows, group: GroupId) -> (Index, u64) {
    rows.lock().get(&group).copied().unwrap_or_default()
}

fn look(machine: &Sums, group: GroupId) -> u64 {
    row(&machine.memory, group).1
}

struct View(Bug, Box<dyn Fn() -> io::Result<u64> + Send>);

impl SnapshotView for View {
    fn write_to(&mut self, out: &mut dyn SnapshotOut) -> io::Result<()> {
        let written = out.write_all(&self.1()?.to_le_bytes());
        if self.0 == Bug::ViewIgnoresItsWriter {
            return Ok(());
        }
        written
    }
}

impl Sums {
    /// Injects the bugs that need a second thread. Such a call waits for the other one, so that no test depends on the scheduler.
    fn race(&self, entries: &[(GroupId, Entry)]) -> io::Result<()> {
        let (group, entry) = &entries[0];
        // Only the check's own threads have no name.
        let is_racing = *group == GroupId(0) && thread::current().name().is_none();
        let wait_for = |count: &AtomicU64, calls: u64| {
            let before = count.load(SeqCst);
            while is_racing && count.load(SeqCst) < before + calls {
                thread::yield_now();
            }
        };
        self.applies.fetch_add(1, SeqCst);
        match self.bug {
            Bug::FailsAtOverlap if is_racing => {
                wait_for(&self.applies, 1);
                return Err(io::Error::other("the database is busy"));
            }
            Bug::FlushStoresAPartOfAnEntry if is_racing && entry.index == Index(2) => {
                // Of three flushes on two threads, at least one begins and ends in here.
                self.memory.lock().entry(*group).or_default().0 = entry.index;
                wait_for(&self.flushes, 3);
                self.is_crashed.store(true, SeqCst);
            }
            _ => {}
        }
        Ok(())
    }

    /// Fails at the commands `damage`, `error` and `panic`, each in its own way.
    fn fail(&self, group: GroupId, entry: &Entry) -> io::Result<()> {
        if !matches!(&*entry.payload, b"damage" | b"error" | b"panic") {
            return Ok(());
        }
        let mut memory = self.memory.lock();
        let (applied, sum) = memory.entry(group).or_default();
        match self.bug {
            Bug::FailureKeepsItsChanges => *sum += 1,
            Bug::FailureAdvancesTheIndex => *applied = entry.index,
            _ => {}
        }
        assert_ne!(entry.payload, "panic");
        if entry.payload == "error" {
            return Err(io::Error::other("the disk is gone"));
        }
        self.damaged.lock().insert(group);
        Ok(())
    }

    fn refuses(&self, group: GroupId, entry: &Entry) -> bool {
        let damaged = self.damaged.lock();
        match self.bug {
            Bug::DamageSparesLaterEntries => entry.payload == "damage",
            Bug::DamageSpreadsToOtherGroups => !damaged.is_empty(),
            _ => damaged.contains(&group),
        }
    }
}

impl StateMachine for Sums {
    type Output = u64;
    type Error = io::Error;

    fn applied(&self, group: GroupId) -> Result<Index, StateError<io::Error>> {
        let least = Index(u64::from(self.bug == Bug::UnknownGroupHasAnIndex));
        Ok(row(&self.memory, group).0.max(least))
    }

    fn apply(&self, entries: &[(GroupId, Entry)]) -> io::Result<Outputs<u64>> {
        self.race(entries)?;
        self.fail(entries[0].0, &entries[0].1)?; // The kit puts the failing command first.
        let (mut memory, mut stored) = (self.memory.lock(), self.stored.lock());
        let apply = |(group, entry): &(GroupId, Entry)| {
            if self.refuses(*group, entry) {
                return Err(GroupError::Damaged("a table is corrupt".to_owned()));
            }
            let groups = memory.len() as u64;
            let (applied, sum) = memory.entry(*group).or_default();
            let previous = std::mem::replace(applied, entry.index);
            let is_command = entry.kind == EntryKind::Normal;
            let is_executed = is_command || self.bug == Bug::ExecutesConfigurationChanges;
            let bytes = entry.payload.iter().filter(|_| is_executed);
            let added: u64 = bytes.copied().map(u64::from).sum();
            *sum += added;
            match self.bug {
                Bug::RandomOutput => return Ok(rand::random()),
                Bug::StateDependsOnBatch => *sum += entries.len() as u64,
                Bug::AppliedSkipsNoops if entry.kind != EntryKind::Normal => *applied = previous,
                Bug::StoresAppliedAlone => stored.entry(*group).or_default().0 = *applied,
                Bug::StoresStateAlone => stored.entry(*group).or_default().1 = *sum,
                Bug::PanicsAtItsOwnCommand => assert_ne!(entry.payload, "timer"),
                Bug::OutputDependsOnOtherGroups => return Ok(added + groups),
                Bug::FailsAtEmptyCommand if is_command && entry.payload.is_empty() => {
                    return Err(GroupError::Damaged("no opcode".to_owned()));
                }
                Bug::FailsAtGroupZero => assert_ne!(group.0, 0, "group zero"),
                _ => {}
            }
            Ok(added)
        };
        let mut outputs: Vec<_> = entries.iter().map(apply).collect();
        if self.bug == Bug::OmitsAnOutput {
            outputs.truncate(2);
        }
        Ok(outputs)
    }

    fn flush_group(&self, _: GroupId) -> io::Result<bool> {
        if self.bug != Bug::FlushOfGroupDoesNothing {
            self.flush()?;
        }
        Ok(true)
    }

    fn flush_before_stop(&self) -> io::Result<()> {
        self.flush()?;
        if self.bug == Bug::StopStoresAppliedAlone {
            self.stored.lock().values_mut().for_each(|row| row.1 = 0);
        }
        Ok(())
    }

    fn flush(&self) -> io::Result<()> {
        let memory = self.memory.lock();
        if self.bug != Bug::FlushDoesNothing && !self.is_crashed.load(SeqCst) {
            self.stored.lock().clone_from(&memory);
        }
        self.flushes.fetch_add(1, SeqCst);
        Ok(())
    }

    fn keeps_state(&self) -> bool {
        true
    }

    fn snapshot(&self, group: GroupId) -> Result<Box<dyn SnapshotView>, StateError<io::Error>> {
        let (bug, frozen, live) = (self.bug, look(self, group), Arc::clone(&self.memory));
        Ok(Box::new(View(
            bug,
            Box::new(move || match bug {
                Bug::ViewIsLive => Ok(row(&live, group).1),
                Bug::ViewFails => Err(io::Error::other("cannot encode")),
                _ => Ok(frozen),
            }),
        )))
    }

    fn restore(
        &self,
        group: GroupId,
        index: Index,
        _: Term,
        from: &mut dyn SnapshotIn,
    ) -> Result<(), RestoreError<io::Error>> {
        let mut bytes = [0; 8];
        if self.bug == Bug::FailedRestoreKeepsItsIndex {
            self.memory.lock().entry(group).or_default().0 = index;
        }
        match (from.read_exact(&mut bytes), self.bug) {
            (Ok(()), _) | (_, Bug::RestoreIgnoresItsReader) => {}
            (Err(error), Bug::RestoreBlamesTheMachine) => return Err(RestoreError::Machine(error)),
            (Err(error), _) => return Err(error.into()),
        }
        let mut sum = bytes.as_slice().get_u64_le();
        match self.bug {
            Bug::RestoreMerges => sum += look(self, group),
            Bug::RestoreFails => from.read_exact(&mut bytes)?,
            Bug::RestoreKeepsNewerState => sum = sum.max(look(self, group)),
            Bug::RestoreClearsOtherGroups => self.memory.lock().clear(),
            _ => {}
        }
        self.memory.lock().insert(group, (index, sum));
        if self.bug != Bug::DamageOutlastsRestore {
            self.damaged.lock().remove(&group);
        }
        if self.bug == Bug::RestoreIsNotStored {
            return Ok(());
        }
        Ok(self.flush()?)
    }

    fn on_time(&self, leading: &Leading) -> Vec<(GroupId, Bytes)> {
        let led = leading.time(GroupId(1));
        Vec::from_iter(led.map(|_| (GroupId(1), "timer".into())))
    }

    fn remove(&self, group: GroupId) -> Result<(), StateError<io::Error>> {
        let mut memory = self.memory.lock();
        match (memory.remove(&group), self.bug) {
            (None, Bug::RemovalOfUnknownGroupFails) => {
                return Err(GroupError::Damaged("no such table".to_owned()).into());
            }
            (Some((_, sum)), Bug::RemovalKeepsTheState) => {
                memory.insert(group, (Index::ZERO, sum));
            }
            (_, Bug::RemovalClearsOtherGroups) => memory.clear(),
            _ => {}
        }
        if self.bug != Bug::DamageOutlastsRemoval {
            self.damaged.lock().remove(&group);
        }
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
        (Bug::FailsAtEmptyCommand, Rule::NoFailure, "no opcode"),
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
fn a_huge_cluster_is_refused() {
    for (nodes, groups) in [
        (u32::MAX, 1),
        (1, u32::MAX),
        (1 << 10, 1 << 20),
        (1 << 10, 1 << 8),
    ] {
        let huge = Simulation {
            nodes,
            groups,
            ..Simulation::new(0)
        };
        assert_eq!(run(Bug::None, huge).unwrap_err().rule, Rule::Settings);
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
fn check_state_machine_needs_no_command() {
    let check = |bug| check_state_machine::<_, _, &str>(opener(bug), look, &[]);
    check(Bug::None);
    assert!(std::panic::catch_unwind(|| check(Bug::AppliedSkipsNoops)).is_err());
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
        (Bug::RandomOutput, "other outputs"),
        (Bug::ViewFails, "`write_to` succeeds"),
        (Bug::RestoreFails, "`restore` accepts"),
        (Bug::UnknownGroupHasAnIndex, "an unknown group"),
        (Bug::OmitsAnOutput, "one output for each entry"),
        (Bug::OutputDependsOnOtherGroups, "other outputs"),
        (Bug::ExecutesConfigurationChanges, "a configuration change"),
        (Bug::FailsAtEmptyCommand, "no opcode"),
        (Bug::FailsAtGroupZero, "group zero"),
        (Bug::FailsAtOverlap, "overlapping calls fail"),
        (Bug::FlushStoresAPartOfAnEntry, "a flush during `apply`"),
        (Bug::ViewIgnoresItsWriter, "its writer has failed"),
        (Bug::RestoreKeepsNewerState, "that of its moment"),
        (Bug::RestoreClearsOtherGroups, "has changed another group"),
        (Bug::RestoreIsNotStored, "what was restored"),
        (Bug::RestoreIgnoresItsReader, "its reader's failure"),
        (Bug::RestoreBlamesTheMachine, "its reader's failure"),
        (Bug::FailedRestoreKeepsItsIndex, "a failed `restore` leaves"),
        (Bug::FlushOfGroupDoesNothing, "flushed by `flush_group`"),
        (Bug::StopStoresAppliedAlone, "another state after a restart"),
        (Bug::RemovalOfUnknownGroupFails, "for an unknown group"),
        (Bug::RemovalKeepsTheState, "a removed group is not empty"),
        (Bug::RemovalClearsOtherGroups, "has changed another group"),
    ] {
        let text = multiraft_tests_seeds::caught(|| check(bug)).expect_err(rule);
        assert!(text.contains(rule), "{bug:?}: {text}");
    }
}

#[test]
fn check_failing_command_names_the_broken_rule() {
    let check = |bug, failing: &str| {
        check_failing_command(opener(bug), look, &["a", "bc"], failing.as_bytes());
    };
    let assert_found = |bug, failing, rule| {
        let text = multiraft_tests_seeds::caught(|| check(bug, failing)).expect_err(rule);
        assert!(text.contains(rule), "{bug:?} at {failing}: {text}");
    };
    for failing in ["damage", "error", "panic"] {
        check(Bug::None, failing);
        assert_found(Bug::FailureKeepsItsChanges, failing, "stored the changes");
        assert_found(Bug::FailureAdvancesTheIndex, failing, "the applied index");
    }
    for (bug, rule) in [
        (Bug::DamageSparesLaterEntries, "an entry succeeds after"),
        (Bug::DamageSpreadsToOtherGroups, "affected another group"),
        (Bug::DamageOutlastsRestore, "`restore` does not repair"),
        (Bug::DamageOutlastsRemoval, "`remove` does not delete"),
    ] {
        assert_found(bug, "damage", rule);
    }
    assert_found(Bug::None, "harmless", "does not fail");
}
