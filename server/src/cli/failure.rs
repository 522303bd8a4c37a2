//! The error type of all subcommands, with its message, its advice and its exit code.

use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use multiraft_server_client::{Error as ClientError, GroupRef, Warning, text};
use multiraft_server_service::config::ConfigError;
use tonic::Status;

use super::{advice, print_note};

/// Why a subcommand has failed. The field `what` names the operation.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    /// The command line is invalid in a way that the argument parser cannot detect.
    #[error("{message}")]
    Usage { message: String },
    #[error("configuration: {0}")]
    Config(#[from] ConfigError),
    /// The connection to the node could not be established.
    #[error("{}", text::connect_failure(endpoint, source))]
    Connect {
        endpoint: String,
        source: tonic::transport::Error,
    },
    /// The node has responded with an error.
    #[error("{}", text::call_failure(what, endpoint, status))]
    Status {
        what: &'static str,
        endpoint: String,
        status: Box<Status>,
    },
    /// The node has not responded in time.
    #[error("{}", text::call_timeout(what, endpoint, *timeout))]
    Timeout {
        what: &'static str,
        endpoint: String,
        timeout: Duration,
    },
    #[error("get (NOT_FOUND): there is no key {key} in {}", group_text(group))]
    NoSuchKey { key: String, group: GroupRef },
    /// The response has a value that JSON cannot represent, such as a time before the year 1.
    #[error("{what} (DATA_LOSS): the answer has no JSON form: {source}")]
    Json {
        what: &'static str,
        source: serde_json::Error,
    },
    /// The operation has partly taken effect. `left` describes the work that remains undone.
    #[error("{what}: {left}")]
    Incomplete { what: &'static str, left: String },
    /// The operation was rejected, and nothing was changed.
    #[error("{what}: {message}")]
    Refused { what: &'static str, message: String },
    #[error("{}: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error("log verify: {problems} places are damaged")]
    LogDamaged { problems: usize },
    #[error("standard output: {0}")]
    Output(#[from] io::Error),
    /// A node that runs in this process has failed, or an operation on its files has failed.
    #[error("{what}: {}", chain(source.as_ref()))]
    Node {
        what: &'static str,
        source: Box<dyn Error + Send + Sync>,
    },
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        match error {
            ClientError::Usage { message } => Self::Usage { message },
            ClientError::Connect { endpoint, source } => Self::Connect { endpoint, source },
            ClientError::Status {
                what,
                endpoint,
                status,
            } => Self::Status {
                what,
                endpoint,
                status,
            },
            ClientError::Timeout {
                what,
                endpoint,
                timeout,
            } => Self::Timeout {
                what,
                endpoint,
                timeout,
            },
            ClientError::Incomplete { what, left } => Self::Incomplete { what, left },
            ClientError::Refused { what, message } => Self::Refused { what, message },
            ClientError::Tls(source) => Self::node("connect", source),
            other => Self::node("client", other),
        }
    }
}

/// Writes a warning of the client library to standard error.
pub(super) fn report_warning(warning: Warning) {
    match warning {
        Warning::Failed(error) => Failure::from(error).report(),
        Warning::Skipped(error) => print_note(&format!("error: {}", Failure::from(error))),
        other => print_note(&other.to_string()),
    }
}

impl Failure {
    /// Returns the failure for an invalid command line.
    pub(crate) fn usage(message: impl Into<String>) -> Self {
        let message = message.into();
        Self::Usage { message }
    }

    /// Returns the failure for an I/O error on this file.
    pub(crate) fn file(path: &Path, source: io::Error) -> Self {
        let path = path.to_owned();
        Self::File { path, source }
    }

    /// Returns the failure for an error of a node that runs in this process.
    pub fn node(what: &'static str, source: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self::Node {
            what,
            source: source.into(),
        }
    }

    /// Turns a closed pipe into an ordinary failure, which is reported and has exit code 1. A closed pipe is otherwise silent.
    ///
    /// Subcommands that do more than print call this method, because a closed pipe may have interrupted their work.
    #[must_use]
    pub fn loud(self) -> Self {
        match self {
            Self::Output(error) if error.kind() == io::ErrorKind::BrokenPipe => {
                Self::Output(io::Error::other(error))
            }
            other => other,
        }
    }

    /// Returns the exit code: 2 for an invalid command line or configuration, 0 for a closed pipe, and otherwise 1.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Usage { .. } | Self::Config(_) => 2,
            _ if self.is_closed_pipe() => 0,
            _ => 1,
        }
    }

    /// Whether the reader of standard output has exited, as in `multiraft kv get | head`. That is not an error.
    fn is_closed_pipe(&self) -> bool {
        matches!(self, Self::Output(error) if error.kind() == io::ErrorKind::BrokenPipe)
    }

    /// Writes the error message and the advice to standard error. A closed pipe is not reported.
    pub fn report(&self) {
        if self.is_closed_pipe() {
            return;
        }
        let advice = self
            .advice()
            .map_or_default(|advice| format!("\n  try: {advice}"));
        print_note(&format!("error: {self}{advice}"));
    }

    fn advice(&self) -> Option<&'static str> {
        match self {
            Self::Connect { source, .. } => Some(advice::for_connection(&chain(source))),
            Self::Timeout { what, .. } => Some(advice::for_timeout(what)),
            Self::Status { what, status, .. } => advice::for_status(what, status),
            Self::Usage { .. } => Some(advice::SEE_HELP),
            Self::NoSuchKey { .. } => Some("list the keys with `multiraft kv get --keys-only`"),
            Self::LogDamaged { .. } => Some(
                "a node may not start on this log, or the named groups stand still there; keep the \
                 directory, it may hold the last copy of what they need, and look at \
                 `multiraft log repair`",
            ),
            Self::Incomplete { .. } => Some("do what the lines above say, then repeat the command"),
            Self::Config(_)
            | Self::Json { .. }
            | Self::Output(_)
            | Self::Refused { .. }
            | Self::File { .. }
            | Self::Node { .. } => None,
        }
    }
}

fn group_text(group: &GroupRef) -> String {
    if group.is_unspecified() {
        "the group".to_owned()
    } else {
        format!("group {group}")
    }
}

/// Joins the messages of an error and all its causes, without repeating any.
pub(super) fn chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(source) = cause {
        let source_text = source.to_string();
        if !text.contains(&source_text) {
            text = format!("{text}: {source_text}");
        }
        cause = source.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_failure_shows_the_operation_the_code_and_the_message() {
        let status = Box::new(Status::not_found("group 7 is not here"));
        let failure = Failure::Status {
            what: "put",
            endpoint: "a:1".to_owned(),
            status,
        };
        assert_eq!(
            failure.to_string(),
            "put at a:1 (NOT_FOUND): group 7 is not here"
        );
        assert!(
            failure
                .advice()
                .is_some_and(|advice| advice.contains("multiraft group list"))
        );
        assert_eq!(failure.exit_code(), 1);
    }

    #[test]
    fn a_closed_pipe_is_no_failure_but_a_full_disk_is() {
        let closed = Failure::Output(io::ErrorKind::BrokenPipe.into());
        let full = Failure::Output(io::ErrorKind::StorageFull.into());
        assert_eq!((closed.exit_code(), full.exit_code()), (0, 1));
        assert_eq!(closed.loud().exit_code(), 1);
    }

    #[test]
    fn a_wrong_command_line_or_configuration_is_code_2() {
        assert_eq!(
            Failure::Usage {
                message: String::new()
            }
            .exit_code(),
            2
        );
        assert_eq!(Failure::Config(ConfigError::NodeZero).exit_code(), 2);
    }
}
