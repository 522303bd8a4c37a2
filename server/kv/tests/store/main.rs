//! The state machine on real files and threads, compared with a model.
//!
//! A child process runs two replicas of several groups. In it, applies, flushes, merges, compactions, snapshots, restores,
//! exports and reads overlap. The parent kills the child, flips single bits in its files, and starts the next one, until
//! both replicas have applied the whole log. A replica may refuse after damage; it may never answer wrongly.
//!
//! The seed fixes the log, the kills and the choice of damage, but not the order of threads.
//!
//! | Variable | Meaning |
//! |---|---|
//! | `SEEDS=FROM..TO` | The seeds. The default is seed 1, or all from there on if the time is limited. |
//! | `STORE_TEST_MINUTES` | No further seed starts after this time. |
#![allow(clippy::unwrap_used, reason = "tests end at the first surprise")]

mod check;
mod damage;
mod model;
mod replica;

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, fs};

use multiraft_tests_seeds as seeds;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use replica::{PROGRESS, REPLICAS, RESTART};

const TEST: &str = "replicas_match_the_model";
/// Set in the child: the directory of the replicas.
const CHILD: &str = "STORE_TEST_CHILD";
/// The last child of a seed is not killed.
const KILLS: usize = 5;
/// Each damaged file can ask for one restart.
const MOST_STARTS: usize = 3 * KILLS;

#[test]
#[ignore = "takes long"]
fn replicas_match_the_model() {
    let minutes = env::var("STORE_TEST_MINUTES").ok();
    let time = minutes.map(|text| Duration::from_secs(60 * text.parse::<u64>().unwrap()));
    let seeds = seeds::chosen(1..time.map_or(2, |_| u64::MAX));
    if let Some(dir) = env::var_os(CHILD) {
        replica::run(Path::new(&dir), seeds.start);
        return;
    }
    let began = Instant::now();
    for seed in seeds {
        run_seed(seed);
        if time.is_some_and(|time| began.elapsed() >= time) {
            break;
        }
    }
}

fn run_seed(seed: u64) {
    let dir = tempfile::tempdir().unwrap();
    let mut random = StdRng::seed_from_u64(seed);
    let mut flips = Vec::new();
    let (variable, only) = seeds::only(seed);
    // Without damage no refusal is allowed either.
    let is_damaged = !seed.is_multiple_of(3);
    for start in 0..MOST_STARTS {
        let mut child = Command::new(env::current_exe().unwrap())
            .args(["--exact", TEST, "--include-ignored", "--nocapture"])
            .env(CHILD, dir.path())
            .env(variable, &only)
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        // The first child runs until the trees have several checkpoints.
        let share = if start == 0 { 55..70 } else { 2..25 };
        let steps = REPLICAS * model::ENTRIES * random.random_range(share) / 100;
        let kill_at = (start < KILLS).then_some(steps);
        let flip_at = ((1..KILLS).contains(&start) && random.random_bool(0.3)).then_some(steps / 2);
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let progress = lines.filter(|line| line.as_ref().unwrap().ends_with(PROGRESS));
        for (step, _) in progress.enumerate() {
            if is_damaged && Some(step) == flip_at {
                flips.extend(flip(dir.path(), start % REPLICAS, &mut random));
            }
            if Some(step) == kill_at {
                child.kill().unwrap();
            }
        }
        let status = child.wait().unwrap();
        let was_killed = std::os::unix::process::ExitStatusExt::signal(&status) == Some(9);
        if status.success() {
            assert!(start > 0, "the first child has ended before its kill");
            println!("seed {seed}: {} starts, flipped {flips:?}", start + 1);
            return;
        }
        assert!(
            was_killed || status.code() == Some(RESTART),
            "{variable}={only} fails at start {start} with {status}; flipped {flips:?}"
        );
        for replica in 0..REPLICAS {
            if is_damaged && was_killed && random.random_bool(if start == 0 { 0.8 } else { 0.3 }) {
                flips.extend(flip(dir.path(), replica, &mut random));
            }
        }
    }
    panic!("{variable}={only}: the replicas do not recover; flipped {flips:?}");
}

/// Damages one replica. From then on that replica may report damage.
fn flip(dir: &Path, replica: usize, random: &mut StdRng) -> Option<String> {
    let store = replica::store_of(dir, replica);
    fs::write(replica::damage_mark(&store), "").unwrap();
    let (file, bit) = damage::flip_bit(&store, random)?;
    Some(format!(
        "{} bit {bit}",
        file.strip_prefix(dir).unwrap().display()
    ))
}
