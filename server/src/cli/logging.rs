//! Sets up the diagnostic log (`tracing`), which goes to standard error.

use std::io::{self, IsTerminal};

use multiraft_server_service::config::args::{LogFormat, LoggingArgs};
use multiraft_server_service::telemetry::log_queue::LogQueue;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::prelude::*;
use tracing_subscriber::{EnvFilter, Registry, fmt, reload};

use super::Failure;

/// A handle to the diagnostic log. A background thread writes the lines, and dropping the handle waits for the queued ones.
pub(crate) struct Logging {
    /// Replaces the filter while the process runs.
    filter: reload::Handle<EnvFilter, Registry>,
    /// The default level of the audit messages, which record administrative calls and refused clients.
    audit: LevelFilter,
    queue: LogQueue,
}

impl Drop for Logging {
    fn drop(&mut self) {
        self.queue.flush();
    }
}

impl Logging {
    /// Changes the log level to the one in these arguments.
    pub fn set_level(&self, args: &LoggingArgs) -> Result<(), Failure> {
        let filter = args.filter(self.audit).map_err(Failure::usage)?;
        self.filter
            .reload(filter)
            .map_err(|error| Failure::node("--log-level", error))
    }
}

/// Starts sending the process's log messages to standard error. It must be called only once.
///
/// `audit` is the level of the audit messages, unless the arguments set a level for them.
///
/// # Errors
/// The arguments name an unknown level, or the writer thread cannot be started.
pub(crate) fn start_logging(args: &LoggingArgs, audit: LevelFilter) -> Result<Logging, Failure> {
    let (layer, filter) = reload::Layer::new(args.filter(audit).map_err(Failure::usage)?);
    let subscriber = Registry::default().with(layer);
    let queue =
        LogQueue::start(io::stderr).map_err(|error| Failure::node("start the log", error))?;
    let lines = fmt::layer()
        // The layer would report its own errors with `eprintln!`, which can block or panic.
        .log_internal_errors(false)
        .with_ansi(io::stderr().is_terminal())
        .with_writer(queue.clone());
    match args.log_format {
        LogFormat::Text => subscriber.with(lines).init(),
        LogFormat::Json => subscriber.with(lines.json()).init(),
    }
    Ok(Logging {
        filter,
        audit,
        queue,
    })
}
