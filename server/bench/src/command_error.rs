//! Why a `bench` command has failed.

use std::error::Error;
use std::io;
use std::path::PathBuf;

/// The program turns each variant into its failure of the same name, which has the advice and the exit code.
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

impl CommandError {
    pub(crate) fn failed(
        what: &'static str,
        source: impl Into<Box<dyn Error + Send + Sync>>,
    ) -> Self {
        Self::Node {
            what,
            source: source.into(),
        }
    }
}
