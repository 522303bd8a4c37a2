//! Runs real clusters under faults, and judges what their clients were told.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::{Parser, Subcommand, ValueEnum};
use multiraft_server::stop::StopSignals;
use multiraft_tests::campaign::disaster;
use multiraft_tests::controller::volumes;
use multiraft_tests::{
    Check, Choice, Fault, Outcome, Plan, Porcupine, Problem, Settings, campaign, check_small_disks,
    controller,
};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

/// Called with one of these first, the program is `multiraft` itself, so that the nodes are always of the same build.
const MULTIRAFT: [&str; 8] = [
    "serve", "node", "certs", "group", "top", "backup", "cluster", "kv",
];
/// Registers of which a judge may be unable to decide, of a hundred.
const UNDECIDED_PERCENT: u64 = 1;
/// How late the machine may wake this process before it is said: a third of an election timeout.
const BUSY: Duration = Duration::from_millis(333);
/// Histories after which every kind of fault and of check must have come up.
const ALL_KINDS: u32 = 10;

/// Runs clusters of real processes under faults that overlap, with clients on few keys, and judges whether what the
/// clients were told can be true. A failure leaves a directory with the smallest part of the history that shows it,
/// the faults' timeline, and the nodes' messages and data.
#[derive(Parser)]
#[command(args_conflicts_with_subcommands = true)]
struct Arguments {
    #[command(subcommand)]
    mode: Option<Mode>,
    /// The first history's seed; each further one has the next.
    #[arg(long, global = true, default_value_t = 1)]
    seed: u64,
    /// How many histories to run. The default is 1, or no limit if --minutes is given.
    #[arg(long, global = true)]
    runs: Option<u32>,
    /// Begin no further history after so many minutes.
    #[arg(long, global = true)]
    minutes: Option<u64>,
    /// Histories at the same time.
    #[arg(long, default_value_t = 1)]
    jobs: u32,
    /// Kinds of faults to draw from, separated by commas. The default is all.
    #[arg(long, value_delimiter = ',', value_enum)]
    faults: Vec<Fault>,
    /// Without --faults: the clusters have a directory, and their nodes are wiped, retired and added while groups move.
    #[arg(long, conflicts_with = "faults")]
    directory: bool,
    /// Times that faults overlap and are healed, in each history.
    #[arg(long, default_value_t = 3)]
    rounds: u32,
    /// Nodes that vote and have no data, 0 or 1; drawn for each history if it is not given.
    #[arg(long, value_parser = clap::value_parser!(u32).range(0..=1))]
    witnesses: Option<u32>,
    /// How many election timeouts (1 s) after a heal every group has to work through every node.
    #[arg(long, global = true, default_value_t = 10)]
    recovery: u32,
    /// Another program to run the nodes, as `PROGRAM serve …`: an older build, for instance.
    #[arg(long, global = true)]
    program: Option<PathBuf>,
    /// Where failures are written down.
    #[arg(long, global = true, default_value = "target/cluster")]
    out: PathBuf,
}

#[derive(Subcommand)]
enum Mode {
    /// Five nodes serve many tenants, under one fault after the other, while an operator changes the tenants.
    Campaign(campaign::Options),
    /// A cluster is lost, and restored from a faulty bucket onto other nodes, one of which is sick.
    Disaster(disaster::Options),
    /// A controller restarts, wipes, grows and shrinks groups through the Node API, with slow links and small disks.
    Controller(controller::Options),
    /// Nodes start without their volumes, get them back, or get earlier copies, while a controller repeats its calls.
    Volumes(volumes::Options),
}

impl Arguments {
    /// The seeds of the histories. The sequence ends when the minutes are over.
    fn seeds(&self) -> impl Iterator<Item = u64> {
        let (began, minutes) = (Instant::now(), self.minutes);
        let runs = self
            .runs
            .unwrap_or(if minutes.is_some() { u32::MAX } else { 1 });
        let has_time = move |_: &u64| minutes.is_none_or(|it| began.elapsed().as_secs() < 60 * it);
        (self.seed..).take(runs as usize).take_while(has_time)
    }
}

/// What the histories add up to.
#[derive(Default)]
struct Sum {
    runs: u32,
    failed: u32,
    answered: u64,
    refused: u64,
    unknown: u64,
    registers: u64,
    undecided: u64,
    checked: BTreeMap<Check, u64>,
    recoveries: Vec<Duration>,
    stragglers: Vec<Duration>,
    fired: BTreeMap<Fault, u64>,
}

fn main() -> ExitCode {
    if std::env::args()
        .nth(1)
        .is_some_and(|first| MULTIRAFT.contains(&first.as_str()))
    {
        return multiraft_server::program::run();
    }
    let mut arguments = Arguments::parse();
    match arguments.mode.take() {
        Some(Mode::Campaign(options)) => return until_signal(run_campaign(&arguments, options)),
        Some(Mode::Disaster(options)) => {
            let history = async |seed, settings: &_| disaster::run(seed, &options, settings).await;
            return until_signal(run_reports(&arguments, history));
        }
        Some(Mode::Controller(options)) => {
            return until_signal(run_controller(&arguments, options));
        }
        Some(Mode::Volumes(options)) => {
            let history = async |seed, settings: &_| volumes::run(seed, &options, settings).await;
            return until_signal(run_reports(&arguments, history));
        }
        None => {}
    }
    if arguments.faults.is_empty() {
        let all = Fault::value_variants().iter().copied();
        arguments.faults = all.filter(|it| it.suits(arguments.directory)).collect();
        if let Err(error) = check_small_disks() {
            println!("no disk can be filled here: {error}");
            arguments.faults.retain(|&fault| fault != Fault::FullDisk);
        }
    }
    let has_directory = arguments.faults.iter().any(|it| it.needs_directory());
    if let Some(&fault) = arguments.faults.iter().find(|it| !it.suits(has_directory)) {
        println!("{} cannot hit a cluster with a directory", name(fault));
        return ExitCode::FAILURE;
    }
    until_signal(async { Ok(report(&arguments, run_all(&arguments).await?)) })
}

fn until_signal(work: impl Future<Output = Result<ExitCode, Problem>>) -> ExitCode {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build();
    let result = runtime.map_err(Problem::from).and_then(|runtime| {
        runtime.block_on(async {
            let mut signals = StopSignals::new()?;
            tokio::select! {
                result = work => result,
                () = signals.recv() => Err(Problem("stopped by a signal".to_owned())),
            }
        })
    });
    match result {
        Ok(code) => code,
        Err(problem) => {
            println!("{}", problem.0);
            ExitCode::FAILURE
        }
    }
}

fn settings(arguments: &Arguments) -> Result<Settings, Problem> {
    std::fs::create_dir_all(&arguments.out)?;
    let out = arguments.out.canonicalize()?;
    let porcupine = match Porcupine::build(&out) {
        Ok(porcupine) => Some(porcupine),
        Err(error) => {
            println!("judged without porcupine: {error}");
            None
        }
    };
    let program = match &arguments.program {
        Some(program) => program.canonicalize()?,
        None => std::env::current_exe()?,
    };
    Ok(Settings {
        program,
        out,
        porcupine,
        recovery: Duration::from_secs(arguments.recovery.into()),
    })
}

async fn run_campaign(
    arguments: &Arguments,
    mut options: campaign::Options,
) -> Result<ExitCode, Problem> {
    if let Err(error) = options.drop_impossible_faults() {
        println!("{error}");
    }
    let history = async |seed, settings: &_| campaign::run(seed, &options, settings).await;
    run_reports(arguments, history).await
}

async fn run_reports(
    arguments: &Arguments,
    history: impl AsyncFn(u64, &Settings) -> Result<campaign::Report, Problem>,
) -> Result<ExitCode, Problem> {
    let settings = settings(arguments)?;
    let mut sum = campaign::Report::default();
    for seed in arguments.seeds() {
        let report = history(seed, &settings).await?;
        if report.problems.is_empty() {
            println!("seed {seed}: sound");
        } else {
            println!("seed {seed}: FAILED\n  {}", report.problems.join("\n  "));
        }
        sum.add(report);
    }
    print!("{sum}");
    Ok(ExitCode::from(u8::from(!sum.problems.is_empty())))
}

async fn run_controller(
    arguments: &Arguments,
    mut options: controller::Options,
) -> Result<ExitCode, Problem> {
    if let Err(error) = options.check_disks() {
        println!("no disk can be filled here: {error}");
    }
    let (settings, mut sum) = (settings(arguments)?, Sum::default());
    for seed in arguments.seeds() {
        let outcome = controller::run(seed, &options, &settings).await;
        add(
            &mut sum,
            |seed| format!("the same flags with --seed {seed}"),
            (seed, outcome),
        )?;
    }
    Ok(report(arguments, sum))
}

async fn run_all(arguments: &Arguments) -> Result<Sum, Problem> {
    let settings = Arc::new(settings(arguments)?);
    let choice = Choice {
        faults: arguments.faults.clone(),
        rounds: arguments.rounds,
        witnesses: arguments.witnesses,
    };
    let jobs = Arc::new(Semaphore::new(arguments.jobs.max(1) as usize));
    let (mut sum, mut histories) = (Sum::default(), JoinSet::new());
    let mut seeds = arguments.seeds();
    loop {
        let job = Arc::clone(&jobs).acquire_owned().await?;
        while let Some(ended) = histories.try_join_next() {
            add(&mut sum, |seed| replay(arguments, seed), ended?)?;
        }
        let Some(seed) = seeds.next() else {
            break;
        };
        let (plan, settings) = (Plan::draw(seed, &choice), Arc::clone(&settings));
        histories.spawn(async move {
            let outcome = multiraft_tests::run(&plan, &settings).await;
            drop(job);
            (seed, outcome)
        });
    }
    while let Some(ended) = histories.join_next().await {
        add(&mut sum, |seed| replay(arguments, seed), ended?)?;
    }
    Ok(sum)
}

fn add(
    sum: &mut Sum,
    replay: impl Fn(u64) -> String,
    (seed, outcome): (u64, Result<Outcome, Problem>),
) -> Result<(), Problem> {
    let outcome = outcome?;
    sum.runs += 1;
    sum.answered += outcome.answered;
    sum.refused += outcome.refused;
    sum.unknown += outcome.unknown;
    sum.registers += outcome.registers;
    sum.undecided += outcome.undecided;
    sum.recoveries.extend(&outcome.recoveries);
    sum.stragglers.extend(&outcome.stragglers);
    for (&fault, &count) in &outcome.fired {
        *sum.fired.entry(fault).or_default() += count;
    }
    for (&check, &count) in &outcome.checked {
        *sum.checked.entry(check).or_default() += count;
    }
    let list = |times: &[Duration]| {
        let seconds = times
            .iter()
            .map(|time| format!("{:.2}", time.as_secs_f64()));
        seconds.collect::<Vec<String>>().join(", ")
    };
    let heals = if outcome.recoveries.is_empty() {
        String::new()
    } else {
        let (works, slowest) = (list(&outcome.recoveries), list(&outcome.stragglers));
        format!("; after the heals: works in {works} s, last straggler {slowest} s")
    };
    println!(
        "seed {seed}: {} answered, {} refused, {} unknown{heals}: {}",
        outcome.answered,
        outcome.refused,
        outcome.unknown,
        if outcome.problems.is_empty() {
            "sound"
        } else {
            "FAILED"
        }
    );
    if outcome.stall > BUSY {
        let stall = outcome.stall;
        println!(
            "  the machine was busy: it kept this process waiting for {stall:.2?}, and the nodes as well"
        );
    }
    if !outcome.problems.is_empty() {
        sum.failed += 1;
        for problem in &outcome.problems {
            println!("  {problem}");
        }
        println!("  written down in {}", outcome.dir.display());
        println!("  replay: {}", replay(seed));
    }
    Ok(())
}

fn name(fault: Fault) -> String {
    let value = fault.to_possible_value();
    value.map_or_else(String::new, |value| value.get_name().to_owned())
}

fn replay(arguments: &Arguments, seed: u64) -> String {
    let faults: Vec<String> = arguments.faults.iter().copied().map(name).collect();
    let witnesses = arguments.witnesses;
    format!(
        "cargo run --release -p multiraft-tests --bin cluster -- --seed {seed} --rounds {} --recovery {}{} --faults {}",
        arguments.rounds,
        arguments.recovery,
        witnesses.map_or(String::new(), |count| format!(" --witnesses {count}")),
        faults.join(",")
    )
}

fn print_times(what: &str, times: &mut [Duration]) {
    times.sort();
    if let (Some(median), Some(longest)) = (times.get(times.len() / 2), times.last()) {
        println!("{what} {median:.2?} after a heal (median), {longest:.2?} at most");
    }
}

fn report(arguments: &Arguments, mut sum: Sum) -> ExitCode {
    println!(
        "{} histories: {} operations answered, {} refused, {} unknown; {} registers judged, {} undecided",
        sum.runs, sum.answered, sum.refused, sum.unknown, sum.registers, sum.undecided
    );
    let checked: Vec<String> = sum
        .checked
        .iter()
        .map(|(check, count)| format!("{check:?} {count}"))
        .collect();
    println!("judged by revisions: {}", checked.join(", "));
    print_times("all groups worked through all nodes", &mut sum.recoveries);
    print_times(
        "the last operation from before it ended",
        &mut sum.stragglers,
    );
    for &fault in &arguments.faults {
        println!(
            "  {:>16} {}",
            name(fault),
            sum.fired.get(&fault).unwrap_or(&0)
        );
    }
    let mut is_sound = sum.failed == 0;
    if sum.failed > 0 {
        println!("{} histories failed", sum.failed);
    }
    if sum.undecided * 100 > sum.registers * UNDECIDED_PERCENT {
        println!("rejected: a judge could not decide too often");
        is_sound = false;
    }
    let is_silent = |fault: &&Fault| !sum.fired.contains_key(fault);
    let silent: Vec<Fault> = arguments.faults.iter().filter(is_silent).copied().collect();
    if !silent.is_empty() && sum.runs >= ALL_KINDS {
        println!("rejected: these faults never had an effect: {silent:?}");
        is_sound = false;
    }
    let is_missing = |check: &Check| sum.checked.get(check).is_none_or(|&count| count == 0);
    let missing: Vec<Check> = Check::ALL.into_iter().filter(is_missing).collect();
    if !missing.is_empty() && sum.runs >= ALL_KINDS {
        println!("rejected: of these there was nothing to check: {missing:?}");
        is_sound = false;
    }
    if is_sound {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}
