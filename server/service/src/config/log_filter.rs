//! Parses `--log-level` into a filter for log messages.

use tracing::level_filters::LevelFilter;
use tracing_subscriber::EnvFilter;

use super::args::LoggingArgs;

/// The default levels of the storage libraries.
///
/// `lsm_tree::tree` logs only errors, because it would warn of a small cache whenever a group's LSM tree is opened. Its only other
/// warning reports a failure to prune old versions. The store retries that pruning, and reports the failure itself.
const STORAGE_LEVELS: &str = "fjall=warn,lsm_tree=warn,lsm_tree::tree=error";

impl LoggingArgs {
    /// Checks that `--log-level` is valid.
    pub fn check(&self) -> Result<(), String> {
        self.filter(LevelFilter::OFF).map(drop)
    }

    /// Returns the filter. `audit` is the default level of the audit log.
    pub fn filter(&self, audit: LevelFilter) -> Result<EnvFilter, String> {
        let flag_error = |error: String| format!("--log-level {}: {error}", self.log_level);
        let given = directives(&self.log_level).map_err(flag_error)?;
        // The user's directives come last, so they take precedence.
        EnvFilter::try_new(format!("{STORAGE_LEVELS},audit={audit},{given}"))
            .map_err(|error| flag_error(error.to_string()))
    }
}

/// The known log targets: this program's crates and its libraries.
const TARGETS: [&str; 23] = [
    "multiraft",
    "multiraft_engine",
    "multiraft_kv",
    "multiraft_logdb",
    "multiraft_server",
    "multiraft_server_backup",
    "multiraft_server_service",
    "multiraft_transport",
    "audit",
    "fjall",
    "lsm_tree",
    "axum",
    "h2",
    "hyper",
    "hyper_util",
    "object_store",
    "reqwest",
    "rustls",
    "tokio",
    "tokio_util",
    "tonic",
    "tower",
    "tower_http",
];

/// Parses a level. The names that etcd and syslog use are accepted too.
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

/// Translates the value of `--log-level` to the syntax of [`EnvFilter`]. Rejects a value that has neither a level nor a known
/// target.
///
/// [`EnvFilter`] treats an unknown word as the only target to log, so a misspelt level would turn the log off.
fn directives(text: &str) -> Result<String, String> {
    let unknown_level_error =
        |word: &str| format!("`{word}` is no level: write error, warn, info, debug, trace or off");
    let is_known = |target: &str| {
        let name = target.split_once("::").map_or(target, |(name, _)| name);
        TARGETS.contains(&&*name.replace('-', "_"))
    };
    let (mut parsed, mut has_effect) = (Vec::new(), false);
    for word in text
        .split(',')
        .map(str::trim)
        .filter(|word| !word.is_empty())
    {
        // A word is a level, a span filter, a target, or `target=level`. A word is effective unless it names an unknown target.
        let (directive, is_effective) = match (level(word), word.split_once('=')) {
            (Some(level), _) => (level.to_string(), true),
            _ if word.contains('[') => (word.to_owned(), true), // a filter on spans
            (None, None) => (word.replace('-', "_"), is_known(word)),
            (None, Some((target, name))) => {
                let level = match name {
                    "" => LevelFilter::TRACE,
                    _ => level(name).ok_or_else(|| unknown_level_error(name))?,
                };
                let target = target.trim().replace('-', "_");
                (format!("{target}={level}"), is_known(&target))
            }
        };
        parsed.push(directive);
        has_effect |= is_effective;
    }
    match &parsed[..] {
        [] => Ok(LevelFilter::INFO.to_string()),
        _ if has_effect => Ok(parsed.join(",")),
        [word] if !word.contains('=') => Err(unknown_level_error(text.trim())),
        _ => Err("no part of the program has that name, so nothing would be logged: add a level, as in info,multiraft_engine=debug".to_owned()),
    }
}
