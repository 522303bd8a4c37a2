//! The fuzz targets of the Raft core. A target is a function of bytes that panics when a rule is broken.

#[allow(clippy::unwrap_used, reason = "a panic is the finding")]
mod raft_input;
pub mod search;

use arbitrary::Unstructured;
use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};

pub use self::raft_input::raft_input;
use crate::sim::{self, Enrolment, Fault, FaultSet, Options, Plan};

/// A target's function.
pub type Target = fn(&[u8]);

/// The bytes of a random input, at most so many, by its number.
pub fn random_input(seed: u64, max_bytes: usize) -> Vec<u8> {
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut bytes = vec![0; rng.random_range(0..=max_bytes)];
    rng.fill_bytes(&mut bytes);
    bytes
}

/// Bytes that steer a cluster for one tick, about.
const BYTES_PER_TICK: usize = 24;

/// In the first word of an input, above the faults: no directory has enrolled the nodes.
const UNENROLLED: u32 = 1 << 31;

/// A small cluster whose every chance the bytes decide: what is lost, who crashes, who asks what.
/// All rules of the simulator are checked.
pub fn raft_step(data: &[u8]) {
    let mut input = Unstructured::new(data);
    let faults: u32 = input.arbitrary().unwrap_or(0);
    let nodes = input.int_in_range(3..=5).unwrap_or(3);
    let groups = input.int_in_range(1..=2).unwrap_or(1);
    let bytes = input.take_rest();
    let enrolment = match faults & UNENROLLED {
        0 => Enrolment::On,
        _ => Enrolment::Off,
    };
    let is_in = |fault: &Fault| faults & (1 << *fault as u32) != 0;
    let faults: Vec<Fault> = FaultSet::all().iter().filter(is_in).collect();
    let plan = Plan {
        swaps_volumes: false,
        seed: 1,
        nodes,
        groups,
        ticks: 60 + (bytes.len() / BYTES_PER_TICK) as u64,
        faults: FaultSet::of(&faults),
        enrolment,
    };
    sim::run_on_bytes(&plan, bytes);
}

/// One group of bare cores, whose every step the bytes decide.
pub fn raft_search(data: &[u8]) {
    if let Err(finding) = multiraft_judges_scenarios::search::run_on_bytes(data) {
        panic!("{}", finding.violation);
    }
}

/// Ticks of a run that swaps volumes.
const VOLUME_TICKS: u64 = 2_000;

/// A simulated cluster whose nodes start on empty, former and earlier volumes. The first bytes are the seed of `simulate --volumes`.
pub fn raft_volumes(data: &[u8]) {
    let seed: u32 = Unstructured::new(data).arbitrary().unwrap_or(0);
    let options = Options {
        ticks: VOLUME_TICKS,
        ..Options::default()
    };
    let plan = Plan::draw(seed.into(), &options.with_volumes());
    if let Err(failure) = sim::run(&plan, false) {
        panic!(
            "simulate --volumes --ticks {VOLUME_TICKS} --seed {seed}: {}",
            failure.what
        );
    }
}
