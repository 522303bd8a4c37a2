//! The `multiraft` program: reads the command line, does it, reports what failed. A function, so that a tool
//! that runs nodes of its own build can be the node's process as well.

use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use multiraft_kv::is_contained;
use tracing::level_filters::LevelFilter;

use crate::cli::{
    Command, ConfigCommand, Failure, Invocation, print_line, run_client, start_logging,
};
use crate::{bench, certs, dev, drop_in, log_tool, serve};

/// Idle blocking threads take tasks in turn. With tokio's 10 s, a few reads per second would keep all threads of the
/// largest burst alive, each with a heap of its own.
const IDLE_THREAD_LIFE: Duration = Duration::from_millis(100);

/// All that the program does, from its arguments to its exit code.
pub fn run() -> ExitCode {
    abort_on_panic();
    match execute(Invocation::parse_from(drop_in::with_subcommand(
        std::env::args_os(),
    ))) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            failure.report();
            ExitCode::from(failure.exit_code())
        }
    }
}

/// A broken invariant ends the whole process: all groups share memory and log, and a thread that is
/// missing would be silence where peers and clients wait. But one that is met while an entry is applied
/// ends the replica of that group alone.
fn abort_on_panic() {
    let show = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        show(panic);
        if !is_contained() {
            std::process::abort();
        }
    }));
}

fn execute(invocation: Invocation) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .on_thread_park(std::thread::yield_now) // as the engine's threads do: see its `mailbox`
        .thread_keep_alive(IDLE_THREAD_LIFE)
        .enable_all()
        .build();
    let runtime = runtime.map_err(|source| Failure::node("start the async runtime", source))?;
    runtime.block_on(async {
        let command = match invocation {
            Invocation::Public(command) => *command,
            Invocation::Extended(command) => return command.run().await,
        };
        match command {
            Command::Serve(given) => serve::run(&given).await,
            Command::Config(ConfigCommand::Print(given)) => print_line(&given.load()?.to_string()),
            Command::Dev(args) => {
                start_logging(&args.logging, LevelFilter::OFF)?;
                dev::run(*args).await
            }
            Command::Client(command) => run_client(command).await,
            Command::Log(args) => log_tool::run(args),
            Command::Certs(args) => certs::run(&args.command),
            Command::Bench(args) => bench::run(args).await,
        }
    })
}
