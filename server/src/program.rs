//! The entry point of the `multiraft` program: parses the command line, runs the subcommand and reports its failure.
//!
//! It is a library function, so that a tool that starts nodes can use its own executable as the node process.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, Write};
use std::panic::PanicHookInfo;
use std::process::ExitCode;
use std::time::Duration;

use clap::ArgMatches;
use multiraft_kv::is_contained;
use multiraft_server_service::telemetry::log_queue::LogQueue;

use crate::cli::{Failure, tree};
use crate::drop_in;

/// How long an idle thread of the blocking pool is kept.
///
/// Idle threads take tasks round-robin. With tokio's default of 10 s, a few reads per second would keep all threads of the
/// largest burst alive, each with its own heap.
const IDLE_THREAD_KEEP_ALIVE: Duration = Duration::from_millis(100);

/// Runs the program with the process's arguments, and returns its exit code.
pub fn run() -> ExitCode {
    abort_on_panic();
    // If the program was invoked as `etcd`, this turns the arguments into those of `multiraft etcd`.
    let arguments = drop_in::with_subcommand(std::env::args_os());
    let matches = tree::command().get_matches_from(arguments);
    let code = execute(&matches).map_or_else(report, |()| ExitCode::SUCCESS);
    flush_log();
    code
}

/// Prints the failure, and returns its exit code.
///
/// A `LogQueue` holds the diagnostic log lines until a background thread writes them. If the process has such a queue, the message
/// is printed after the queued lines.
fn report(failure: Failure) -> ExitCode {
    let code = ExitCode::from(failure.exit_code());
    match LogQueue::of_process() {
        Some(queue) => queue.defer(move || failure.report()),
        None => failure.report(),
    }
    code
}

/// Installs a panic hook that aborts the whole process.
///
/// All groups share the memory and the log, and a dead thread would leave peers and clients waiting without a response. The
/// exception is a panic while an entry is applied, which stops only the replica of that group.
fn abort_on_panic() {
    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        match LogQueue::of_process() {
            Some(queue) => {
                let text = describe(panic);
                queue.defer(move || drop(writeln!(io::stderr(), "{text}")));
            }
            None => default_hook(panic),
        }
        // A panic is contained if it will be caught, and affects only one group.
        if !is_contained() {
            flush_log();
            std::process::abort();
        }
    }));
}

/// Formats a panic like the standard hook. That hook is not called, because it would hang if standard error is blocked.
fn describe(panic: &PanicHookInfo<'_>) -> String {
    let thread = std::thread::current();
    let message = format!("thread '{}' {panic}", thread.name().unwrap_or("<unnamed>"));
    let backtrace = Backtrace::capture();
    match backtrace.status() {
        BacktraceStatus::Captured => format!("{message}\nstack backtrace:\n{backtrace}"),
        _ => message,
    }
}

/// Writes the queued log lines. It must be called before the process exits or is replaced by `exec`.
pub(crate) fn flush_log() {
    if let Some(queue) = LogQueue::of_process() {
        queue.flush();
    }
}

/// Starts the async runtime, and runs the subcommand on it.
fn execute(matches: &ArgMatches) -> Result<(), Failure> {
    // An idle worker thread yields the processor before it sleeps. Other runnable threads then run first, and may give the worker
    // new work while it is still awake, which saves the cost of a wake-up.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .on_thread_park(std::thread::yield_now)
        .thread_keep_alive(IDLE_THREAD_KEEP_ALIVE)
        .enable_all()
        .build();
    let runtime = runtime.map_err(|source| Failure::node("start the async runtime", source))?;
    runtime.block_on(tree::run(matches))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use tracing_subscriber::fmt::MakeWriter;

    use super::*;

    /// The panic ends the process, so this test runs again in a process of its own.
    #[test]
    fn a_panic_is_printed_after_the_queued_log_lines() -> io::Result<()> {
        const IS_CHILD_PROCESS: &str = "PANIC_TEST_ALONE";
        const LINES: usize = 1000;
        if std::env::var_os(IS_CHILD_PROCESS).is_some() {
            abort_on_panic();
            let queue = LogQueue::start(io::stderr)?;
            for _ in 0..LINES {
                queue.make_writer().write_all(b"a line\n")?;
            }
            panic!("the last words");
        }
        let dir = tempfile::tempdir()?; // for a core file
        let output = Command::new(std::env::current_exe()?)
            .arg("program::tests::a_panic")
            .env(IS_CHILD_PROCESS, "1")
            .current_dir(&dir)
            .output()?;
        let log = String::from_utf8_lossy(&output.stderr);
        assert!(log.starts_with(&"a line\n".repeat(LINES)), "{log}");
        assert!(log.contains("the last words"), "{log}");
        assert_eq!(output.status.code(), None);
        Ok(())
    }
}
