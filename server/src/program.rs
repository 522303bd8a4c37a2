//! The `multiraft` program: reads the command line, does it, reports what failed. A function, so that a tool
//! that runs nodes of its own build can be the node's process as well.

use std::process::ExitCode;
use std::time::Duration;

use clap::ArgMatches;
use multiraft_kv::is_contained;

use crate::cli::{Failure, tree};
use crate::drop_in;

/// Idle blocking threads take tasks in turn. With tokio's 10 s, a few reads per second would keep all threads of the
/// largest burst alive, each with a heap of its own.
const IDLE_THREAD_LIFE: Duration = Duration::from_millis(100);

/// All that the program does, from its arguments to its exit code.
pub fn run() -> ExitCode {
    abort_on_panic();
    let arguments = drop_in::with_subcommand(std::env::args_os());
    let matches = tree::with_aliases().get_matches_from(arguments);
    match execute(&matches) {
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

fn execute(matches: &ArgMatches) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .on_thread_park(std::thread::yield_now) // as the engine's threads do: see its `mailbox`
        .thread_keep_alive(IDLE_THREAD_LIFE)
        .enable_all()
        .build();
    let runtime = runtime.map_err(|source| Failure::node("start the async runtime", source))?;
    runtime.block_on(tree::run(matches))
}
