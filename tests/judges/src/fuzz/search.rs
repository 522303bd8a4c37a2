//! A timed search for an input that breaks a rule. It needs no coverage, and so no special compiler flags.

use std::num::NonZero;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use super::{Target, random_input};
use crate::caught::caught;

/// The longest input, as in `fuzz/run.py`.
const MAX_INPUT_BYTES: usize = 8192;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Gives the inputs of consecutive seeds to each target.
pub struct Search<'a> {
    /// The targets, with their names.
    pub targets: &'a [(&'static str, Target)],
    /// The seed of the first input.
    pub first_seed: u64,
    /// The time after which no further input starts. Each thread tries at least one.
    pub time: Duration,
    /// The number of threads.
    pub jobs: NonZero<usize>,
}

/// An input that breaks a rule.
#[derive(Debug)]
pub struct Finding {
    /// The target's name.
    pub target: &'static str,
    /// The input's seed.
    pub seed: u64,
    /// The message of the panic.
    pub rule: String,
}

impl Search<'_> {
    /// Returns the number of inputs, or the first finding. `on_progress` gets the time and the inputs so far.
    pub fn run(&self, on_progress: impl Fn(Duration, u64)) -> Result<u64, Finding> {
        let (began, inputs, found) = (Instant::now(), AtomicU64::new(0), OnceLock::new());
        let work = || loop {
            let seed = self.first_seed.wrapping_add(inputs.fetch_add(1, Relaxed));
            if let Err(finding) = self.try_seed(seed) {
                found.get_or_init(|| finding);
            }
            if found.get().is_some() || began.elapsed() >= self.time {
                return;
            }
        };
        std::thread::scope(|scope| {
            // The channel closes when the last thread ends.
            let (running, ended) = channel::<()>();
            for running in std::iter::repeat_n(running, self.jobs.get()) {
                scope.spawn(move || {
                    work();
                    drop(running);
                });
            }
            while ended.recv_timeout(PROGRESS_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                on_progress(began.elapsed(), inputs.load(Relaxed));
            }
        });
        found.into_inner().map_or(Ok(inputs.into_inner()), Err)
    }

    fn try_seed(&self, seed: u64) -> Result<(), Finding> {
        let input = random_input(seed, MAX_INPUT_BYTES);
        self.targets.iter().try_for_each(|&(target, run)| {
            caught(|| run(&input)).map_err(|rule| Finding { target, seed, rule })
        })
    }
}

impl Finding {
    /// Writes the input into `dir`, and returns the shell command that replays it.
    pub fn save(&self, dir: &Path) -> std::io::Result<String> {
        let Self { target, seed, .. } = self;
        let path = dir.join(format!("{target}-{seed}"));
        std::fs::create_dir_all(dir)?;
        std::fs::write(&path, random_input(*seed, MAX_INPUT_BYTES))?;
        let path = path.to_string_lossy().replace('\'', r"'\''");
        Ok(format!(
            "cargo run --release -p multiraft-judges --bin fuzz -- --target {target} --replay '{path}'"
        ))
    }
}
