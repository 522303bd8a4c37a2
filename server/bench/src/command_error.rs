//! The error type that this crate's public entry points return. It is kept for compatibility. The benchmarks themselves return
//! `internal::Error`, which `adapt` converts.

use std::error::Error;
use std::io;
use std::path::PathBuf;

use multiraft_server_client::Error as ClientError;

use crate::internal::{self, Running};

/// Why a `bench` command has failed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "see `multiraft_server::cli::Failure`")]
pub enum CommandError {
    #[error("{message}")]
    Usage { message: String },
    #[error("{what}: {message}")]
    Refused { what: &'static str, message: String },
    #[error("{what}: {source}")]
    Json {
        what: &'static str,
        source: serde_json::Error,
    },
    #[error("{}: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error("standard output: {0}")]
    Output(#[from] io::Error),
    #[error("{what}: {source}")]
    Node {
        what: &'static str,
        source: Box<dyn Error + Send + Sync>,
    },
}

/// Awaits a benchmark, and converts its error into a [`CommandError`]. `what` names the command.
pub(crate) async fn adapt(what: &'static str, running: Running) -> Result<(), CommandError> {
    use internal::Error::{Bench, Client, Output};
    let failed = |source| CommandError::Node { what, source };
    running.await.map_err(|error| match error {
        Client(ClientError::Usage { message }) => CommandError::Usage { message },
        Client(ClientError::Refused { what, message }) => CommandError::Refused { what, message },
        Client(error) => failed(error.into()),
        Bench(error) => failed(error.into()),
        Output(error) => CommandError::Output(error),
    })
}
