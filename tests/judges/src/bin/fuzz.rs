//! Fuzzes the Raft core for a given time, on a stable compiler.

use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use clap::builder::PossibleValuesParser;
use multiraft_judges::caught::caught;
use multiraft_judges::fuzz::search::Search;
use multiraft_judges::fuzz::{Target, raft_input, raft_step};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const TARGETS: [(&str, Target); 2] = [("raft_step", raft_step), ("raft_input", raft_input)];

/// Fuzzes the Raft core with random inputs. The exit code is 1 if an input breaks a rule.
#[derive(Parser)]
struct Arguments {
    /// The duration of the search.
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// One target instead of both: a simulated cluster, or one replica with arbitrary peers.
    #[arg(long, value_parser = PossibleValuesParser::new(TARGETS.map(|target| target.0)))]
    target: Option<String>,
    /// The seed of the first input. The default is random.
    #[arg(long)]
    seed: Option<u64>,
    /// The number of threads. The default is the number of cores.
    #[arg(long)]
    jobs: Option<NonZero<usize>>,
    /// The directory for a failing input.
    #[arg(long, value_name = "DIR", default_value = "target/fuzz")]
    out: PathBuf,
    /// Run only the input in this file, which may also come from libFuzzer.
    #[arg(long, value_name = "FILE", requires = "target", conflicts_with_all = ["seconds", "seed", "jobs", "out"])]
    replay: Option<PathBuf>,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let mut targets = TARGETS.to_vec();
    targets.retain(|(name, _)| arguments.target.as_ref().is_none_or(|only| only == name));
    let outcome = match &arguments.replay {
        Some(file) => replay(targets[0].1, file),
        None => search(&targets, &arguments),
    };
    match outcome {
        Ok(inputs) => {
            println!("{inputs}: all rules held");
            ExitCode::SUCCESS
        }
        Err(failure) => {
            eprintln!("{failure}");
            ExitCode::FAILURE
        }
    }
}

/// The panic hook stays, so that a failure shows its place in the source.
fn replay(target: Target, file: &Path) -> Result<String, String> {
    let name = file.display();
    let input = std::fs::read(file).map_err(|error| format!("{name}: {error}"))?;
    caught(|| target(&input)).map_err(|_| format!("{name} breaks a rule"))?;
    Ok(name.to_string())
}

fn search(targets: &[(&'static str, Target)], arguments: &Arguments) -> Result<String, String> {
    std::panic::set_hook(Box::new(|_| ())); // a finding has the message
    let cores = std::thread::available_parallelism().unwrap_or(NonZero::<usize>::MIN);
    let seconds = arguments.seconds;
    let search = Search {
        targets,
        first_seed: (arguments.seed).unwrap_or_else(|| rand::random::<u32>().into()),
        time: Duration::from_secs(seconds),
        jobs: arguments.jobs.unwrap_or(cores),
    };
    let names: Vec<_> = targets.iter().map(|target| target.0).collect();
    eprintln!(
        "fuzzing {} for {seconds} s, from seed {}",
        names.join(" and "),
        search.first_seed
    );
    let progress =
        |time: Duration, inputs| eprintln!("{:>4} of {seconds} s: {inputs} inputs", time.as_secs());
    let inputs = search.run(progress).map_err(|finding| {
        eprintln!(
            "{} failed at seed {}: {}",
            finding.target, finding.seed, finding.rule
        );
        match finding.save(&arguments.out) {
            Ok(command) => format!("replay: {command}"),
            Err(error) => format!(
                "{}: {error}: repeat with --seed {} and another --out",
                arguments.out.display(),
                finding.seed
            ),
        }
    })?;
    Ok(format!("{inputs} inputs"))
}
