//! Fuzzes the Raft core for a given time, on a stable compiler.

use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::builder::PossibleValuesParser;
use clap::error::ErrorKind;
use clap::{CommandFactory, Parser};
use multiraft_judges::caught::caught;
use multiraft_judges::fuzz::search::{Finding, Inputs, Passed, Search, Share};
use multiraft_judges::fuzz::{raft_input, raft_step, raft_volumes};
use multiraft_judges_scenarios::judge::Situation;
use multiraft_judges_scenarios::search::{self as schedules, Guidance};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const TARGETS: [Share; 4] = [
    Share {
        name: "raft_search",
        inputs: Inputs::Schedules(Guidance::States),
        weight: 70,
    },
    Share {
        name: "raft_input",
        inputs: Inputs::Bytes(raft_input),
        weight: 2,
    },
    Share {
        name: "raft_step",
        inputs: Inputs::Bytes(raft_step),
        weight: 8,
    },
    Share {
        name: "raft_volumes",
        inputs: Inputs::Bytes(raft_volumes),
        weight: 20,
    },
];

/// Fuzzes the Raft core. The exit code is 1 if an input breaks a rule, or cannot be read.
#[derive(Parser)]
struct Arguments {
    /// The duration of the search.
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// One target instead of all: schedules of one group, one replica with arbitrary peers, a simulated cluster, or one whose
    /// nodes swap their volumes.
    #[arg(long, value_parser = PossibleValuesParser::new(TARGETS.map(|target| target.name)))]
    target: Option<String>,
    /// The seed of the first input. The default is random.
    #[arg(long)]
    seed: Option<u64>,
    /// The number of threads. The default is the number of cores.
    #[arg(long)]
    jobs: Option<NonZero<usize>>,
    /// Start each schedule from a new group, and keep no corpus.
    #[arg(long)]
    unguided: bool,
    /// Fail if the schedules miss a rare situation. This needs a search of several minutes.
    #[arg(long)]
    require_coverage: bool,
    /// The directory for a failing input.
    #[arg(long, value_name = "DIR", default_value = "target/fuzz")]
    out: PathBuf,
    /// Run only the input in this file, which may also come from libFuzzer.
    #[arg(long, value_name = "FILE", requires = "target", conflicts_with_all = ["seconds", "seed", "jobs", "out", "unguided", "require_coverage"])]
    replay: Option<PathBuf>,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let mut targets = TARGETS.to_vec();
    targets.retain(|it| arguments.target.as_ref().is_none_or(|only| only == it.name));
    let has_schedules = (targets.iter()).any(|it| matches!(it.inputs, Inputs::Schedules(_)));
    if (arguments.unguided || arguments.require_coverage) && !has_schedules {
        let message = "--unguided and --require-coverage apply only to the target raft_search";
        Arguments::command()
            .error(ErrorKind::ArgumentConflict, message)
            .exit();
    }
    for target in &mut targets {
        if arguments.unguided
            && let Inputs::Schedules(guidance) = &mut target.inputs
        {
            *guidance = Guidance::None;
        }
    }
    let outcome = match &arguments.replay {
        Some(file) => replay(targets[0].inputs, file),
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

/// A finding has the message of its panic.
fn silence_panics() {
    std::panic::set_hook(Box::new(|_| ()));
}

/// The panic hook stays for the first run, so that a failure shows its place in the source.
fn replay(inputs: Inputs, file: &Path) -> Result<String, String> {
    let name = file.display();
    let input = std::fs::read(file).map_err(|error| format!("{name}: {error}"))?;
    let broken = format!("{name} breaks a rule");
    let text = std::str::from_utf8(&input).ok();
    match (inputs, text) {
        (_, Some(text)) if schedules::is_scenario(text) => {
            let outcome = schedules::replay(text).map_err(|error| format!("{name}: {error}"))?;
            let skipped = outcome.map_err(|finding| {
                silence_panics();
                format!("{}\n{broken}", finding.explanation())
            })?;
            for step in skipped {
                println!("skipped, because it is not possible: {step}");
            }
        }
        (_, Some(text)) if text.contains("\n----\n") => {
            return Err(format!(
                "{name} has no command `judge`: raftscript runs other scenarios"
            ));
        }
        (Inputs::Bytes(target), _) => caught(|| target(&input)).map_err(|_| broken)?,
        (Inputs::Schedules(_), _) => schedules::run_on_bytes(&input).map_err(|finding| {
            silence_panics();
            let finding = finding.shrunk();
            print!("{}", finding.scenario());
            format!("\n{}\n{broken}", finding.explanation())
        })?,
    }
    Ok(name.to_string())
}

fn search(targets: &[Share], arguments: &Arguments) -> Result<String, String> {
    silence_panics();
    let cores = std::thread::available_parallelism().unwrap_or(NonZero::<usize>::MIN);
    let seconds = arguments.seconds;
    let search = Search {
        targets,
        first_seed: (arguments.seed).unwrap_or_else(|| rand::random::<u32>().into()),
        time: Duration::from_secs(seconds),
        jobs: arguments.jobs.unwrap_or(cores),
    };
    let names: Vec<_> = targets.iter().map(|target| target.name).collect();
    eprintln!(
        "fuzzing {} for {seconds} s, from seed {}",
        names.join(", "),
        search.first_seed
    );
    let progress =
        |time: Duration, inputs| eprintln!("{:>4} of {seconds} s: {inputs} inputs", time.as_secs());
    let passed = search
        .run(progress)
        .map_err(|finding| report(*finding, &arguments.out))?;
    print_coverage(targets, &passed);
    let situations = Situation::NAMES.iter();
    let missed = situations.filter(|it| passed.coverage.tally.of(it.0) == 0);
    let missed: Vec<_> = missed.map(|it| it.1).collect();
    if arguments.require_coverage && !missed.is_empty() {
        return Err(format!("never reached: {}", missed.join("; ")));
    }
    let inputs = passed.inputs.iter().map(|(inputs, _)| inputs);
    Ok(format!("{} inputs", inputs.sum::<u64>()))
}

/// Explains and saves a finding, and returns the last lines of the report.
fn report(mut finding: Finding, out: &Path) -> String {
    let Finding { target, seed, .. } = finding;
    let after = finding.after.as_secs_f64();
    if let Some(schedule) = &finding.schedule {
        let ([rule, ..], steps) = (schedule.violation.rule.text(), schedule.steps());
        eprintln!("{target} breaks a rule after {after:.2} s: {rule}: shrinking {steps} steps");
    }
    finding.shrink();
    eprintln!(
        "{target} failed at seed {seed} after {after:.2} s: {}",
        finding.rule
    );
    let mut advice = "";
    if let Some(schedule) = &finding.schedule {
        eprintln!("\n{}", schedule.explanation());
        advice = "A copy of this file in tests/raft/scenarios is a regression test.\n";
    }
    match finding.save(out) {
        Ok(command) => format!("{advice}replay: {command}"),
        Err(error) => format!(
            "{}: {error}: repeat with --target {target} --seed {seed} and another --out",
            out.display()
        ),
    }
}

fn print_coverage(targets: &[Share], passed: &Passed) {
    for (target, (inputs, time)) in targets.iter().zip(&passed.inputs) {
        let (name, seconds) = (target.name, time.as_secs_f64());
        print!("{name}: {inputs} inputs in {seconds:.1} s of all threads");
        if let Inputs::Bytes(_) = target.inputs {
            println!();
            continue;
        }
        let (steps, states) = (passed.coverage.steps, passed.coverage.states.count());
        let rate = u128::from(steps) * 1_000 / time.as_millis().max(1);
        println!(", {steps} steps ({rate} a second), {states} distinct states");
        for (situation, name) in Situation::NAMES {
            let count = passed.coverage.tally.of(situation);
            let mark = if count == 0 { "  <- never reached" } else { "" };
            println!("{count:>12}  {name}{mark}");
        }
    }
}
