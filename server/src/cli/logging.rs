//! Where log messages go.

use std::io::{self, IsTerminal};

use tracing::level_filters::LevelFilter;
use tracing_subscriber::EnvFilter;

use super::{Failure, LogFormat, LoggingArgs};

/// Sends the process's log messages to standard error from now on. Call it once. The audit has a level of its own,
/// unless the arguments name it.
///
/// # Errors
/// A level that does not exist.
pub fn start_logging(args: &LoggingArgs, audit: LevelFilter) -> Result<(), Failure> {
    // The store's own log is for its developers; a level given for it comes later and wins.
    let level = format!("fjall=warn,lsm_tree=warn,audit={audit},{}", args.log_level);
    let filter = EnvFilter::try_new(level).map_err(|error| Failure::Usage {
        message: format!("--log-level {}: {error}", args.log_level),
    })?;
    let subscriber = tracing_subscriber::fmt()
        .with_env_filter(filter)
        // A message that cannot be written is lost. Were that told on standard error too: 1. the disk is full that
        // has the file behind it; 2. `eprintln!` panics; 3. the node ends, with all its groups.
        .log_internal_errors(false)
        .with_ansi(io::stderr().is_terminal())
        .with_writer(io::stderr);
    match args.log_format {
        LogFormat::Text => subscriber.init(),
        LogFormat::Json => subscriber.json().init(),
    }
    Ok(())
}
