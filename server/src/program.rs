//! The `multiraft` program: reads the command line, does it, reports what failed. A function, so that a tool
//! that runs nodes of its own build can be the node's process as well.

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

/// Idle blocking threads take tasks in turn. With tokio's 10 s, a few reads per second would keep all threads of the
/// largest burst alive, each with a heap of its own.
const IDLE_THREAD_LIFE: Duration = Duration::from_millis(100);

/// All that the program does, from its arguments to its exit code.
pub fn run() -> ExitCode {
    abort_on_panic();
    let arguments = drop_in::with_subcommand(std::env::args_os());
    let matches = tree::with_aliases().get_matches_from(arguments);
    let code = execute(&matches).map_or_else(report, |()| ExitCode::SUCCESS);
    flush_log();
    code
}

/// A node's failure follows its log lines.
fn report(failure: Failure) -> ExitCode {
    let code = ExitCode::from(failure.exit_code());
    match LogQueue::of_process() {
        Some(queue) => queue.defer(move || failure.report()),
        None => failure.report(),
    }
    code
}

/// A broken invariant ends the whole process: all groups share memory and log, and a thread that is
/// missing would be silence where peers and clients wait. But one that is met while an entry is applied
/// ends the replica of that group alone.
fn abort_on_panic() {
    let show = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        match LogQueue::of_process() {
            Some(queue) => {
                let text = describe(panic);
                queue.defer(move || drop(writeln!(io::stderr(), "{text}")));
            }
            None => show(panic),
        }
        if !is_contained() {
            flush_log();
            std::process::abort();
        }
    }));
}

/// The message of the standard hook, which itself would wait for a blocked standard error.
fn describe(panic: &PanicHookInfo<'_>) -> String {
    let thread = std::thread::current();
    let message = format!("thread '{}' {panic}", thread.name().unwrap_or("<unnamed>"));
    let backtrace = Backtrace::capture();
    match backtrace.status() {
        BacktraceStatus::Captured => format!("{message}\nstack backtrace:\n{backtrace}"),
        _ => message,
    }
}

/// Call it before the process ends or is replaced.
pub(crate) fn flush_log() {
    if let Some(queue) = LogQueue::of_process() {
        queue.flush();
    }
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

#[cfg(test)]
mod tests {
    use std::process::Command;

    use tracing_subscriber::fmt::MakeWriter;

    use super::*;

    /// The panic ends the process, so this test runs again in a process of its own.
    #[test]
    fn a_panic_appears_behind_the_waiting_lines() -> io::Result<()> {
        const ALONE: &str = "PANIC_TEST_ALONE";
        const LINES: usize = 1000;
        if std::env::var_os(ALONE).is_some() {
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
            .env(ALONE, "1")
            .current_dir(&dir)
            .output()?;
        let log = String::from_utf8_lossy(&output.stderr);
        assert!(log.starts_with(&"a line\n".repeat(LINES)), "{log}");
        assert!(log.contains("the last words"), "{log}");
        assert_eq!(output.status.code(), None);
        Ok(())
    }
}
