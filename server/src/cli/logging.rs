//! Where log messages go.

use std::io::{self, IsTerminal};

use tracing::level_filters::LevelFilter;
use tracing_subscriber::prelude::*;
use tracing_subscriber::{EnvFilter, Registry, fmt, reload};

use super::{Failure, LogFormat, LoggingArgs};

impl LoggingArgs {
    /// Whether the level exists.
    pub fn check(&self) -> Result<(), String> {
        self.filter(LevelFilter::OFF).map(drop)
    }

    fn filter(&self, audit: LevelFilter) -> Result<EnvFilter, String> {
        let refusal = |error: String| format!("--log-level {}: {error}", self.log_level);
        let given = directives(&self.log_level).map_err(refusal)?;
        // The store's own log is for its developers; a level given for it comes later and wins.
        EnvFilter::try_new(format!("fjall=warn,lsm_tree=warn,audit={audit},{given}"))
            .map_err(|error| refusal(error.to_string()))
    }
}

/// The crates that log: this program's and its libraries'.
const TARGETS: [&str; 19] = [
    "multiraft",
    "multiraft_engine",
    "multiraft_kv",
    "multiraft_logdb",
    "multiraft_server",
    "multiraft_transport",
    "audit",
    "fjall",
    "lsm_tree",
    "axum",
    "h2",
    "hyper",
    "hyper_util",
    "rustls",
    "tokio",
    "tokio_util",
    "tonic",
    "tower",
    "tower_http",
];

/// A level, also by the names that etcd and syslog use.
fn level(name: &str) -> Option<LevelFilter> {
    match &*name.trim().to_ascii_lowercase() {
        "" => None,
        "notice" | "information" | "informational" => Some(LevelFilter::INFO),
        "warning" => Some(LevelFilter::WARN),
        "err" | "crit" | "critical" | "fatal" | "panic" | "dpanic" => Some(LevelFilter::ERROR),
        "none" => Some(LevelFilter::OFF),
        other => other.parse().ok(),
    }
}

/// The value of `--log-level` in the syntax of [`EnvFilter`].
///
/// That filter takes any unknown word for a target and logs nothing else, so a misspelt level would turn the log off.
fn directives(text: &str) -> Result<String, String> {
    let no_level =
        |word: &str| format!("`{word}` is no level: write error, warn, info, debug, trace or off");
    let is_known = |target: &str| {
        let name = target.split_once("::").map_or(target, |(name, _)| name);
        TARGETS.contains(&&*name.replace('-', "_"))
    };
    let (mut all, mut has_effect) = (Vec::new(), false);
    for word in text
        .split(',')
        .map(str::trim)
        .filter(|word| !word.is_empty())
    {
        let (directive, is_effective) = match (level(word), word.split_once('=')) {
            (Some(level), _) => (level.to_string(), true),
            _ if word.contains('[') => (word.to_owned(), true), // a filter on spans
            (None, None) => (word.replace('-', "_"), is_known(word)),
            (None, Some((target, name))) => {
                let level = match name {
                    "" => LevelFilter::TRACE,
                    _ => level(name).ok_or_else(|| no_level(name))?,
                };
                let target = target.trim().replace('-', "_");
                (format!("{target}={level}"), is_known(&target))
            }
        };
        all.push(directive);
        has_effect |= is_effective;
    }
    match &all[..] {
        [] => Ok(LevelFilter::INFO.to_string()),
        _ if has_effect => Ok(all.join(",")),
        [word] if !word.contains('=') => Err(no_level(text.trim())),
        _ => Err("no part of the program has that name, so nothing would be logged: add a level, as in info,multiraft_engine=debug".to_owned()),
    }
}

/// The process's log.
pub struct Logging {
    filter: reload::Handle<EnvFilter, Registry>,
    audit: LevelFilter,
}

impl Logging {
    /// Takes the level of these arguments.
    pub fn set_level(&self, args: &LoggingArgs) -> Result<(), Failure> {
        let filter = args
            .filter(self.audit)
            .map_err(|message| Failure::Usage { message })?;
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
    let (layer, filter) = reload::Layer::new(
        args.filter(audit)
            .map_err(|message| Failure::Usage { message })?,
    );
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
