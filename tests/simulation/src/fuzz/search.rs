//! A timed search for an input that breaks a rule. It needs no coverage of code, and so no special compiler flags.

use std::num::NonZero;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use multiraft_judges_scenarios::search::{self as schedules, Coverage, Guidance};
use parking_lot::Mutex;

use super::{Target, random_input};
use crate::caught::caught;

/// The longest input, as in `fuzz/run.py`.
const MAX_INPUT_BYTES: usize = 8192;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// How a target gets its inputs.
#[derive(Clone, Copy)]
pub enum Inputs {
    /// The random bytes of consecutive seeds.
    Bytes(Target),
    /// The schedules of a search of its own. Each thread's search has the next seed.
    Schedules(Guidance),
}

/// A target, and its part of the time.
#[derive(Clone, Copy)]
pub struct Share {
    /// The target's name.
    pub name: &'static str,
    /// Its inputs.
    pub inputs: Inputs,
    /// Its time, relative to that of the others.
    pub weight: u32,
}

/// Gives inputs to each target in turn.
pub struct Search<'a> {
    /// The targets.
    pub targets: &'a [Share],
    /// The seed of each target's first input.
    pub first_seed: u64,
    /// The time after which no further input starts. Each thread tries at least one.
    pub time: Duration,
    /// The number of threads.
    pub jobs: NonZero<usize>,
}

/// A search without a finding.
pub struct Passed {
    /// For each target: its inputs, and the time of all threads.
    pub inputs: Vec<(u64, Duration)>,
    /// What the schedules have reached.
    pub coverage: Coverage,
}

/// An input that breaks a rule.
#[derive(Debug)]
pub struct Finding {
    /// The target's name.
    pub target: &'static str,
    /// The seed of the input, or of the search for schedules.
    pub seed: u64,
    /// The time since the start of the search.
    pub after: Duration,
    /// The broken rule.
    pub rule: String,
    /// The input, unless it is the seed's bytes.
    pub schedule: Option<schedules::Finding>,
}

/// What the threads share.
struct Progress {
    began: Instant,
    /// The inputs that each target has begun.
    inputs: Vec<AtomicU64>,
    passed: Mutex<Passed>,
    found: OnceLock<Finding>,
}

impl Search<'_> {
    /// Ends at the first finding. `on_progress` gets the time and the inputs so far.
    pub fn run(&self, on_progress: impl Fn(Duration, u64)) -> Result<Passed, Box<Finding>> {
        let progress = Progress {
            began: Instant::now(),
            inputs: self.targets.iter().map(|_| AtomicU64::new(0)).collect(),
            passed: Mutex::new(Passed {
                inputs: vec![Default::default(); self.targets.len()],
                coverage: Coverage::default(),
            }),
            found: OnceLock::new(),
        };
        std::thread::scope(|scope| {
            // The channel closes when the last thread ends.
            let (running, ended) = channel::<()>();
            for (job, running) in (0..).zip(std::iter::repeat_n(running, self.jobs.get())) {
                let progress = &progress;
                scope.spawn(move || {
                    self.work(self.first_seed.wrapping_add(job), progress);
                    drop(running);
                });
            }
            while ended.recv_timeout(PROGRESS_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let inputs = progress.inputs.iter().map(|count| count.load(Relaxed));
                on_progress(progress.began.elapsed(), inputs.sum());
            }
        });
        match progress.found.into_inner() {
            Some(finding) => Err(Box::new(finding)),
            None => Ok(progress.passed.into_inner()),
        }
    }

    /// One thread. The next input goes to the target that is furthest behind its part of the time.
    fn work(&self, own_seed: u64, progress: &Progress) {
        let mut search = schedules::Search::new(own_seed);
        let mut spent = vec![(0, Duration::ZERO); self.targets.len()];
        let behind = |spent: &[(u64, Duration)]| {
            (0..spent.len()).min_by_key(|&at| spent[at].1 / self.targets[at].weight)
        };
        while let Some(at) = behind(&spent) {
            let (Share { name, inputs, .. }, began) = (self.targets[at], Instant::now());
            let seed = self
                .first_seed
                .wrapping_add(progress.inputs[at].fetch_add(1, Relaxed));
            let outcome = match inputs {
                Inputs::Bytes(run) => caught(|| run(&random_input(seed, MAX_INPUT_BYTES)))
                    .map_err(|rule| (seed, rule, None)),
                Inputs::Schedules(guidance) => search
                    .run(guidance)
                    .map_err(|it| (own_seed, it.violation.to_string(), Some(it))),
            };
            spent[at] = (spent[at].0 + 1, spent[at].1 + began.elapsed());
            let after = progress.began.elapsed();
            if let Err((seed, rule, schedule)) = outcome {
                progress.found.get_or_init(|| Finding {
                    target: name,
                    seed,
                    after,
                    rule,
                    schedule,
                });
            }
            if progress.found.get().is_some() || after >= self.time {
                break;
            }
        }
        let mut passed = progress.passed.lock();
        passed.coverage.merge(&search.coverage);
        for (sum, (inputs, time)) in passed.inputs.iter_mut().zip(spent) {
            *sum = (sum.0 + inputs, sum.1 + time);
        }
    }
}

impl Finding {
    /// Shrinks a schedule. The rule then names the nodes and entries of the shorter run.
    pub fn shrink(&mut self) {
        self.schedule = self.schedule.take().map(schedules::Finding::shrunk);
        if let Some(schedule) = &self.schedule {
            self.rule = schedule.violation.to_string();
        }
    }

    /// Writes the input into `dir`, and returns the shell command that replays it.
    pub fn save(&self, dir: &Path) -> std::io::Result<String> {
        let Self { target, seed, .. } = self;
        let (name, input) = match &self.schedule {
            Some(schedule) => (
                format!("{target}-{seed}.txt"),
                schedule.scenario().into_bytes(),
            ),
            None => (
                format!("{target}-{seed}"),
                random_input(*seed, MAX_INPUT_BYTES),
            ),
        };
        let path = dir.join(name);
        std::fs::create_dir_all(dir)?;
        std::fs::write(&path, input)?;
        let path = path.to_string_lossy().replace('\'', r"'\''");
        Ok(format!(
            "cargo run --release -p multiraft-judges --bin fuzz -- --target {target} --replay '{path}'"
        ))
    }
}
