//! A search for a schedule that breaks a rule of Raft.
//!
//! ```text
//! a new setup, or a kept prefix ─▶ random steps, each one judged ─▶ healing ─▶ a finding is shrunk, and written as a scenario
//!         ▲                              │ a new abstract state
//!         └──────────── the corpus ◀─────┘
//! ```
//! Each run enables a random subset of the options and of the kinds of steps (swarm testing). A search depends only on its
//! seed.

mod choose;
mod corpus;
mod dice;
mod mutate;
mod plans;
mod report;
mod schedule;
mod shrink;
mod states;
mod swarm;

use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};

use self::choose::Chooser;
use self::corpus::Corpus;
use self::dice::ByteDice;
pub use self::report::Finding;
use self::schedule::Schedule;
pub(crate) use self::schedule::{COMMAND, PASSED, run_command, skipped_steps};
pub use self::schedule::{is_scenario, replay};
pub use self::states::States;
use crate::judge::{Tally, Verdict};
use crate::model::{Flag, Step, World};

/// What a search starts its runs from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Guidance {
    /// Each run starts from a new group.
    None,
    /// Most runs continue a prefix that has reached a new abstract state or a rare situation.
    States,
}

/// What a search has done.
#[derive(Default)]
pub struct Coverage {
    /// The runs that were healed and judged.
    pub runs: u64,
    /// Their steps.
    pub steps: u64,
    /// The abstract states between these steps.
    pub states: States,
    /// The rare situations in them.
    pub tally: Tally,
}

impl Coverage {
    /// Adds the coverage of another search.
    pub fn merge(&mut self, other: &Self) {
        self.runs += other.runs;
        self.steps += other.steps;
        self.states.merge(&other.states);
        self.tally += other.tally;
    }
}

/// See the module's documentation.
pub struct Search {
    /// What it has done so far.
    pub coverage: Coverage,
    rng: SmallRng,
    corpus: Corpus,
    /// The option that each new group gets besides the drawn ones.
    bug: Option<Flag>,
}

impl Search {
    /// A search with an empty corpus.
    pub fn new(seed: u64) -> Self {
        Self {
            coverage: Coverage::default(),
            rng: SmallRng::seed_from_u64(seed),
            corpus: Corpus::default(),
            bug: None,
        }
    }

    /// The same search over leaders that commit entries of earlier terms by counting replicas. It tests the search, without
    /// a second build of the core.
    #[must_use]
    pub fn with_commit_by_counting(mut self) -> Self {
        self.bug = Some(Flag::CommitByCounting);
        self
    }

    /// A prefix from the corpus, or a new group.
    fn beginning(&mut self, guidance: Guidance) -> Schedule {
        let continues = guidance == Guidance::States && !self.rng.random_ratio(1, 4);
        let prefix = continues.then(|| self.corpus.draw(&mut self.rng));
        prefix.flatten().unwrap_or_else(|| {
            let setup = swarm::setup(&mut self.rng);
            Schedule::new(self.bug.map_or(setup, |flag| setup.toggled(flag)))
        })
    }

    /// Tries one schedule. The finding is not shrunk yet.
    pub fn run(&mut self, guidance: Guidance) -> Result<(), Finding> {
        let mut schedule = self.beginning(guidance);
        let replayed = schedule.steps.len();
        let longest = match replayed {
            0 => 300,
            _ => dice::pick(&mut self.rng, &[30, 60, 150]),
        };
        let length = self.rng.random_range(10..longest);
        let states = &mut self.coverage.states;
        let mut marks = Vec::new();
        let on_step = |world: &mut World, steps: usize| {
            let situations = world.judge.tally.take_recent();
            let is_new = steps > replayed && world.has_changed && states.insert(world);
            marks.extend(
                Corpus::marks(situations, is_new)
                    .filter(|_| steps > replayed)
                    .map(|shelf| (shelf, steps)),
            );
        };
        let world = schedule.explore(&mut self.rng, on_step, |_, drawn| drawn < length)?;
        self.coverage.runs += 1;
        self.coverage.steps += world.steps;
        self.coverage.tally += world.judge.tally;
        self.corpus.keep(schedule, &marks, &mut self.rng);
        Ok(())
    }
}

/// One run whose every choice these bytes decide, for a fuzzer that mutates bytes.
pub fn run_on_bytes(bytes: &[u8]) -> Result<(), Finding> {
    let mut dice = ByteDice::new(bytes);
    let mut schedule = Schedule::new(swarm::setup(&mut dice));
    schedule
        .explore(&mut dice, |_, _| (), |dice, _| !dice.is_spent())
        .map(drop)
}

impl Schedule {
    /// Replays the schedule, extends it by random steps while `goes_on`, and heals the group.
    fn explore<R: Rng>(
        &mut self,
        rng: &mut R,
        mut on_step: impl FnMut(&mut World, usize),
        goes_on: impl Fn(&R, usize) -> bool,
    ) -> Result<World, Finding> {
        let (setup, steps) = (self.setup, &mut self.steps);
        let outcome = schedule::judged(|| {
            let mut world = World::new(setup)?;
            let mut take = |world: &mut World, steps: &mut Vec<Step>, step| -> Verdict {
                steps.push(step);
                if world.take(step)? {
                    on_step(world, steps.len());
                } else {
                    steps.pop();
                }
                Ok(())
            };
            for step in std::mem::take(steps) {
                take(&mut world, steps, step)?;
            }
            let mut chooser = Chooser::new(rng, &world, steps);
            while goes_on(rng, chooser.drawn) || chooser.has_plan() {
                let step = chooser.next(rng, &world);
                take(&mut world, steps, step)?;
            }
            if let Some(step) = chooser.last_fault(rng, &world) {
                take(&mut world, steps, step)?;
            }
            world.heal().map(|()| world)
        });
        outcome.map_err(|violation| Finding::new(self.clone(), violation))
    }
}
