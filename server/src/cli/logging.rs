//! Where log messages go.

use std::io::{self, IsTerminal};

use tracing::level_filters::LevelFilter;
use tracing_subscriber::prelude::*;
use tracing_subscriber::{EnvFilter, Registry, fmt, reload};

use super::{Failure, LogFormat, LoggingArgs};

/// The process's log.
pub struct Logging {
    filter: reload::Handle<EnvFilter, Registry>,
    audit: LevelFilter,
}

impl Logging {
    /// Takes the level of these arguments.
    pub fn set_level(&self, args: &LoggingArgs) -> Result<(), Failure> {
        let filter = args.filter(self.audit).map_err(Failure::usage)?;
        self.filter
            .reload(filter)
            .map_err(|error| Failure::node("--log-level", error))
    }
}

/// Sends the process's log messages to standard error from now on. Call it once. The audit has a level of its own,
/// unless the arguments name it.
///
/// # Errors
/// A level that does not exist.
pub fn start_logging(args: &LoggingArgs, audit: LevelFilter) -> Result<Logging, Failure> {
    let (layer, filter) = reload::Layer::new(args.filter(audit).map_err(Failure::usage)?);
    let subscriber = Registry::default().with(layer);
    let lines = fmt::layer()
        // A message that cannot be written is lost. Were that told on standard error too: 1. the disk is full that
        // has the file behind it; 2. `eprintln!` panics; 3. the node ends, with all its groups.
        .log_internal_errors(false)
        .with_ansi(io::stderr().is_terminal())
        .with_writer(io::stderr);
    match args.log_format {
        LogFormat::Text => subscriber.with(lines).init(),
        LogFormat::Json => subscriber.with(lines.json()).init(),
    }
    Ok(Logging { filter, audit })
}
