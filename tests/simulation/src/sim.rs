//! Whole clusters in one thread, drawn from one seed: the real core, shard loop, log, wire codec and
//! apply stage; only clock, disk and network are simulated.
//!
//! ```text
//! seed ─▶ plan (nodes, groups, roles, which faults) ─▶ world: ticks
//!   each tick  frames arrive ─ nodes turn ─ writers sync ─ machines apply ─ clients ask
//!              and every promise on the wire is held against the disks (invariants)
//!   then everything heals: leaders, progress and equal states within a bound
//! ```
//! Equal seeds give equal runs, to the byte: no clock, no thread and no unordered map is in here. An
//! [`Outcome`] carries a hash of all that happened. A broken rule panics with words; [`run`] turns
//! that into a [`Failure`].
//!
//! A run with [`Options::swaps_volumes`] goes beyond what Raft tolerates, and has its own rules (`sim/world/volumes.rs`). In all others,
//! faults overlap as far as each group can survive them (`sim/invariants/bearable.rs`).
//!
//! Those runs check these rules:
//!
//! | When | Rule |
//! |---|---|
//! | Always | Election safety, log matching, leader completeness and state machine safety hold. |
//! | Always | Each applied entry is on the disks of a quorum, in both halves of a joint configuration. |
//! | Always | No disk that could win an election lacks a committed entry. An acknowledged entry stays until a later term. |
//! | Always | A change gives the same configuration on all members. A lost replica leaves with the term of its removal, or a later one. |
//! | Always | A read's index covers all that was committed when the read began. |
//! | Always | No message leaves before the state that it depends on is durable. |
//! | Always | Each replica holds `check_invariants` after each step. A restarted member takes its founding call, and no other. |
//! | At the end | Each key's history is linearizable. A run with more than 1 % undecided keys is rejected. |
//! | After the faults end | Each group serves a write and a read within ten election timeouts, and converges to its initial membership. Only nodes whose log failed are restarted. |
//! | After every second wipe | A bootstrapped replica regains its role without an operator. |
//! | With long quiescence, in half of the seeds | No replica stays quiesced under a stale leader. A connected quorum elects a leader within ten election timeouts without any client. All replicas end under the preferred leader. |
//! | In a quarter of those seeds | A node that stalls eight times gets its leaderships back at most three times. |

mod client;
mod dice;
mod faults;
mod invariants;
mod ledger;
mod machine;
mod network;
pub mod node;
mod trace;
pub mod transfers;
mod volume;
mod world;

use multiraft_judges_wire::codec::Item;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::caught::caught;

pub use self::client::Judged;
use self::dice::Dice;
pub use self::faults::{Counters, Fault, FaultSet};
pub use self::trace::Trace;
pub use self::world::Cases;
use self::world::World;

/// Whether a directory has enrolled the nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Enrolment {
    /// No directory: a node is wiped only once its groups know its incarnation.
    Off,
    /// A minority is wiped at any time, and comes back under new ids.
    On,
    /// The same wipes, but no node checks its peers. Some seeds must fail.
    Unchecked,
}

impl std::fmt::Display for Enrolment {
    /// As in `--enrolment`.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&format!("{self:?}").to_lowercase())
    }
}

/// What a run is drawn from, besides its seed.
#[derive(Debug, Clone)]
pub struct Options {
    /// How many nodes; drawn if `None`.
    pub nodes: Option<u32>,
    /// How many groups; drawn if `None`.
    pub groups: Option<u32>,
    /// Ticks with faults.
    pub ticks: u64,
    /// The faults to draw from.
    pub faults: FaultSet,
    /// Whether the nodes are enrolled.
    pub enrolment: Enrolment,
    /// Whether nodes start on empty volumes, former ones and earlier copies.
    pub swaps_volumes: bool,
    /// Whether to keep a trace.
    pub traces: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            nodes: None,
            groups: None,
            ticks: 20_000,
            faults: FaultSet::all(),
            enrolment: Enrolment::Off,
            swaps_volumes: false,
            traces: false,
        }
    }
}

impl Options {
    /// The flag of `simulate` that chooses this kind of run.
    pub fn mode_flag(&self) -> String {
        if self.swaps_volumes {
            "--volumes".to_owned()
        } else {
            format!("--enrolment {}", self.enrolment)
        }
    }

    /// These options for a run that swaps volumes. It keeps the faults that neither damage a disk nor change a membership.
    #[must_use]
    pub fn with_volumes(self) -> Self {
        let allowed = [
            Fault::Crash,
            Fault::CrashAll,
            Fault::SlowDisk,
            Fault::Drop,
            Fault::Duplicate,
            Fault::Delay,
            Fault::Partition,
            Fault::OneWay,
            Fault::Partial,
            Fault::Reset,
            Fault::ClockRate,
            Fault::Pause,
            Fault::FalseEvidence,
            Fault::SlowApply,
            Fault::Transfer,
            Fault::Snapshot,
            Fault::Move,
        ];
        let faults: Vec<Fault> = self
            .faults
            .iter()
            .filter(|it| allowed.contains(it))
            .collect();
        Self {
            faults: FaultSet::of(&faults),
            groups: self.groups.or(Some(3)),
            swaps_volumes: true,
            ..self
        }
    }
}

/// What a seed makes of the options.
#[derive(Debug, Clone)]
pub struct Plan {
    /// The seed.
    pub seed: u64,
    /// Nodes.
    pub nodes: u32,
    /// Groups.
    pub groups: u32,
    /// Ticks with faults.
    pub ticks: u64,
    /// The faults of this run: a random part of those allowed (swarm testing).
    pub faults: FaultSet,
    /// Whether the nodes are enrolled.
    pub enrolment: Enrolment,
    /// Whether nodes start on empty volumes, former ones and earlier copies.
    pub swaps_volumes: bool,
}

impl Plan {
    /// Draws it.
    pub fn draw(seed: u64, options: &Options) -> Self {
        let mut rng = SmallRng::seed_from_u64(seed ^ 0x5eed_5eed);
        let nodes = *[3, 3, 3, 4, 5, 5, 6, 7]
            .get(rng.random_range(0..8))
            .expect("in range");
        let groups = *[1, 1, 1, 2, 2, 3, 5, 8, 16, 64]
            .get(rng.random_range(0..10))
            .expect("in range");
        let mut faults = options.faults.draw(&mut rng);
        if options.enrolment != Enrolment::Off && options.faults.has(Fault::Wipe) {
            faults = faults.with(Fault::Wipe);
        }
        Self {
            seed,
            nodes: options.nodes.unwrap_or(nodes),
            groups: options.groups.unwrap_or(groups),
            ticks: options.ticks,
            faults,
            enrolment: options.enrolment,
            swaps_volumes: options.swaps_volumes,
        }
    }
}

/// How a run went.
#[derive(Debug, Clone)]
pub struct Outcome {
    /// Of all that happened, in order.
    pub hash: u64,
    /// How often each fault happened.
    pub counters: Counters,
    /// How often the cases of an enrolled cluster happened.
    pub cases: Cases,
    /// Entries committed, over all groups.
    pub committed: u64,
    /// Operations of clients that were acknowledged.
    pub acknowledged: u64,
    /// Histories of keys that were judged.
    pub judged: Judged,
    /// Ticks from the heal until everything was settled.
    pub healed_ticks: u64,
    /// Wiped replicas that learned that they were not counted, and became ready again.
    pub rejoined: u64,
}

/// A rule was broken.
#[derive(Debug, Clone)]
pub struct Failure {
    /// In words.
    pub what: String,
    /// What led to it, if traces were kept.
    pub trace: Trace,
}

/// Runs one plan.
///
/// # Errors
/// The rule that was broken.
pub fn run(plan: &Plan, traces: bool) -> Result<Outcome, Box<Failure>> {
    let mut world = World::new(plan, traces);
    let result = caught(|| world.run());
    result.map_err(|what| {
        Box::new(Failure {
            what,
            trace: world.take_trace(),
        })
    })
}

/// Runs a plan whose chances come from bytes. Panics when a rule is broken, with its trace if
/// `MULTIRAFT_TRACE` is set.
pub fn run_on_bytes(plan: &Plan, bytes: &[u8]) -> Outcome {
    let traces = std::env::var_os("MULTIRAFT_TRACE").is_some();
    if traces {
        drop(std::panic::take_hook()); // a fuzzer's hook would end the process first
    }
    let mut world = World::with_dice(plan, Dice::with_bytes(plan.seed, bytes.to_vec()), traces);
    caught(|| world.run()).unwrap_or_else(|what| panic!("{}{what}", world.take_trace().text()))
}

/// Runs a plan and gives what was said in it, by turns.
pub fn listen(plan: &Plan) -> Vec<Vec<Item>> {
    World::new(plan, false).run_and_listen()
}

/// Looks for a shorter plan that still fails: fewer ticks, then fewer faults, groups and nodes.
pub fn shrink(plan: &Plan) -> Plan {
    let fails = |plan: &Plan| run(plan, false).is_err();
    let mut best = plan.clone();
    loop {
        let mut candidates = Vec::new();
        for ticks in [best.ticks / 2, best.ticks * 3 / 4, best.ticks * 9 / 10] {
            candidates.push(Plan {
                ticks,
                ..best.clone()
            });
        }
        for fault in best.faults.iter() {
            candidates.push(Plan {
                faults: best.faults.without(fault),
                ..best.clone()
            });
        }
        candidates.push(Plan {
            groups: (best.groups / 2).max(1),
            ..best.clone()
        });
        candidates.push(Plan {
            nodes: (best.nodes - 1).max(3),
            ..best.clone()
        });
        let is_smaller = |p: &Plan| {
            (p.ticks, p.faults.len(), p.groups, p.nodes)
                != (best.ticks, best.faults.len(), best.groups, best.nodes)
                && p.ticks > 0
        };
        match candidates.into_iter().find(|p| is_smaller(p) && fails(p)) {
            Some(smaller) => best = smaller,
            None => return best,
        }
    }
}
