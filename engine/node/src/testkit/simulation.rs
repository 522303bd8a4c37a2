//! The entry point of a deterministic cluster simulation that tests an application's state machine, with its settings and results.

use std::fmt::{self, Debug, Display};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

use bytes::Bytes;
use multiraft_engine::host::panic_message;
use multiraft_engine::state_machine::StateMachine;
use multiraft_engine::types::GroupId;

use super::cluster::{Cluster, Subject};

/// The number of trace lines that a failure prints.
const SHOWN_LINES: usize = 12;
/// The most replicas of a cluster, which has one for each node and group. More could exhaust the memory.
const MAX_REPLICAS: u64 = 1 << 18;
/// The most pairs of replicas within the groups. Each replica stores all members of its group, and sends to each of them.
const MAX_PAIRS: u64 = 1 << 22;

/// The settings of one run of [`simulate`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Simulation {
    /// The seed that determines all faults, all delays, and the random numbers that the workload receives.
    pub seed: u64,
    /// The number of nodes. Each is a voter of every group.
    pub nodes: u32,
    /// The number of groups, with ids from 1 on.
    pub groups: u32,
    /// How long the workload and the faults run. A tick simulates 100 ms, in which one command is proposed on average.
    pub ticks: u32,
}

impl Simulation {
    /// Returns the settings for three nodes, two groups and one simulated minute.
    pub fn new(seed: u64) -> Self {
        Self {
            seed,
            nodes: 3,
            groups: 2,
            ticks: 600,
        }
    }

    fn check_size(&self) -> Result<(), (Rule, String)> {
        let replicas = u64::from(self.nodes) * u64::from(self.groups);
        if (1..=MAX_REPLICAS).contains(&replicas) && replicas * u64::from(self.nodes) <= MAX_PAIRS {
            return Ok(());
        }
        let limits = format!(
            "nodes × groups must be 1 to {MAX_REPLICAS}, and nodes × nodes × groups at most {MAX_PAIRS}"
        );
        Err((Rule::Settings, limits))
    }
}

/// The statistics and the trace of a successful run.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Report {
    /// Commands whose client got an output.
    pub acknowledged: u64,
    /// Crashes of nodes.
    pub crashes: u64,
    /// Partitions of the network.
    pub partitions: u64,
    /// Snapshots that the state machines have written.
    pub snapshots: u64,
    /// Snapshots that running nodes have restored from a peer.
    pub installs: u64,
    /// Faults, elections and snapshots in their order, one line each.
    pub trace: Vec<String>,
}

/// The rule that a run has violated. Its message suggests where to look for the bug.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages explain the variants")]
pub enum Rule {
    #[error(
        "Equal entries must give equal states and outputs. Look in `apply` for clocks, random numbers, the order of a hash \
         map, a dependence on batches or on other groups, and for hidden state that a snapshot or a restart loses."
    )]
    Determinism,
    #[error(
        "`restore` must replace the state by the one at the call of `snapshot`. Look for fields that are left out, old state \
         that stays, and a view that changes with later entries."
    )]
    Snapshot,
    #[error(
        "`applied` must name the last entry in the state, commands or not. Store both as one atomic unit."
    )]
    Applied,
    #[error("With `keeps_state`, the results of `flush` and `restore` must survive a restart.")]
    Durability,
    #[error("The machine must neither fail nor panic. Refuse a bad command by an output.")]
    NoFailure,
    #[error(
        "The engine must keep acknowledged commands and recover from faults. This is probably a bug of multiraft: please \
         report it with the seed."
    )]
    Replication,
    #[error("A simulation needs a node, a group, and enough ticks for an election and a command.")]
    Settings,
}

/// A violated rule, and the evidence.
pub(super) type Violation = (Rule, String);

/// Why a run failed. `Debug` prints the same as `Display`, so that `unwrap` is readable.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub struct Failure {
    /// The settings that reproduce the run.
    pub simulation: Simulation,
    /// The violated rule.
    pub rule: Rule,
    /// A description of the violation: the node, the group, the entry and the values that differ.
    pub evidence: String,
    /// The faults, elections and snapshots up to the failure, as in [`Report::trace`].
    pub trace: Vec<String>,
}

impl Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "seed {}: {}", self.simulation.seed, self.evidence)?;
        writeln!(f, "{}\nThe last events:", self.rule)?;
        for line in &self.trace[self.trace.len().saturating_sub(SHOWN_LINES)..] {
            writeln!(f, "  {line}")?;
        }
        write!(f, "Repeat it with {:?}.", self.simulation)
    }
}

impl Debug for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Display::fmt(self, f)
    }
}

/// Runs a cluster of your state machine on this thread. It uses the real engine, log and snapshot files over a simulated disk,
/// network and clock. Nodes crash, the network splits, messages are lost and reordered, and lagging replicas get snapshots.
///
/// - `open` opens the state machine in a directory. It is called again after each crash.
/// - `inspect` returns the state of a group, or a digest of it. It is called after every entry, and may assert your invariants.
/// - `workload` makes a command for a group from a random number. The simulation adds a few empty commands.
///
/// A separate instance of your state machine, the reference, applies the committed entries one by one, without faults. Each replica's
/// outputs must equal those of the reference. The replica's state must also equal the reference's after every batch, restore and
/// restart. At the end all nodes lose power at once, and each replica must come back with every acknowledged command.
///
/// The simulation has these limits:
///
/// - It cannot detect a missing `fsync` in your state machine. The directory that `open` gets is on the real disk, and a simulated
///   crash only drops the state machine without a flush.
/// - A seed does not reproduce a run exactly if the state machine has threads or clocks of its own.
/// - The members of a group never change, and calls of the state machine never overlap.
///   [`check_state_machine`](super::check_state_machine) tests a configuration change and overlapping calls.
///
/// ```
/// # use multiraft::{InMemory, State};
/// # #[derive(Default)]
/// # struct Text(Vec<u8>);
/// # impl State for Text {
/// #     type Output = ();
/// #     fn apply(&mut self, command: &[u8]) { self.0.extend(command) }
/// #     fn save(&self) -> Vec<u8> { self.0.clone() }
/// #     fn load(saved: &[u8]) -> Option<Self> { Some(Self(saved.to_vec())) }
/// # }
/// use multiraft::testkit::{Simulation, simulate};
///
/// for seed in 0..3 {
///     simulate(
///         Simulation::new(seed),
///         |_dir| InMemory::<Text>::default(),
///         |machine, group| machine.peek(group, |text| text.0.clone()),
///         |_group, random| format!("{} ", random % 100),
///     )?;
/// }
/// # Ok::<(), multiraft::testkit::Failure>(())
/// ```
///
/// # Errors
/// The first violated rule, with the seed, the evidence and the events before it.
pub fn simulate<M, V, C>(
    simulation: Simulation,
    open: impl Fn(&Path) -> M,
    inspect: impl Fn(&M, GroupId) -> V,
    mut workload: impl FnMut(GroupId, u64) -> C,
) -> Result<Report, Failure>
where
    M: StateMachine<Output: PartialEq + Debug>,
    V: PartialEq + Debug,
    C: AsRef<[u8]>,
{
    let dir = tempfile::tempdir().expect("there is a directory for tests");
    let subject = Subject {
        dir: dir.path(),
        open: &open,
        inspect: &inspect,
        workload: &mut |group, random| Bytes::copy_from_slice(workload(group, random).as_ref()),
    };
    let mut report = Report::default();
    let run = AssertUnwindSafe(|| {
        simulation.check_size()?;
        Cluster::new(simulation, subject, &mut report).run()
    });
    let outcome = catch_unwind(run).unwrap_or_else(|panic| {
        let text = panic_message(&*panic);
        Err((Rule::NoFailure, format!("a panic: {text}")))
    });
    match outcome {
        Ok(()) => Ok(report),
        Err((rule, evidence)) => Err(Failure {
            simulation,
            rule,
            evidence,
            trace: report.trace,
        }),
    }
}
