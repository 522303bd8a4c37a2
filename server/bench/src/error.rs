//! The errors with which a benchmark can end.

use std::io;
use std::path::{Path, PathBuf};

use multiraft_server_client::Error as ClientError;

/// Why a `bench` command has failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The benchmark itself has failed.
    #[error(transparent)]
    Bench(#[from] BenchError),
    /// The flags are invalid, or a call to a server has failed.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The report cannot be printed.
    #[error("standard output: {0}")]
    Output(io::Error),
}

impl Error {
    pub(crate) fn usage(message: impl Into<String>) -> Self {
        let message = message.into();
        ClientError::Usage { message }.into()
    }

    /// Returns an error that is printed as `what: message`, where `what` is the command's name.
    pub(crate) fn refused(what: &'static str, message: impl Into<String>) -> Self {
        let message = message.into();
        ClientError::Refused { what, message }.into()
    }
}

/// Why a benchmark has ended without a result. The benchmark's files are removed after any of these errors, unless `--keep` is given.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages name the fields")]
pub enum BenchError {
    #[error("{} does not exist: create it on the disk that is to be measured", dir.display())]
    NoDirectory { dir: PathBuf },
    #[error("{} is not a directory", dir.display())]
    NotADirectory { dir: PathBuf },
    /// The disk has too little free space. The user must free space, or measure another disk.
    #[error("no space in {}: {free_mib} MiB are free, the benchmark needs {needed_mib} MiB", dir.display())]
    NoSpace {
        dir: PathBuf,
        free_mib: u64,
        needed_mib: u64,
    },
    #[error("{what} {}: {source}", path.display())]
    File {
        what: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error("{what}: {source}")]
    Io {
        what: &'static str,
        source: io::Error,
    },
    #[error(transparent)]
    Log(#[from] multiraft_logdb::Error),
    /// The log has refused a read or a write.
    #[error(transparent)]
    Refused(#[from] multiraft_engine::traits::LogError),
    /// A signal has stopped the benchmark.
    #[error("stopped")]
    Stopped,
    /// The run has exceeded its time limit.
    #[error("the run took longer than --limit: raise it, or measure less")]
    Limit,
    /// The data that was read back differs from the data that was written. This is a bug, so no result is reported.
    #[error("{wrong} of {of} {what} are not as they were written")]
    Wrong {
        what: &'static str,
        wrong: u64,
        of: u64,
    },
    #[error("a child process failed: {0}")]
    Child(std::process::ExitStatus),
    /// The directory is on an in-memory file system, so the results would not describe a disk.
    #[error("{} is in memory: give --dir on a disk, or --allow-tmpfs", dir.display())]
    InMemory { dir: PathBuf },
    #[error("a node: {0}")]
    Node(String),
    #[error("drawing: {0}")]
    Drawing(String),
}

impl BenchError {
    /// Returns a function for `map_err` that adds the operation and the path to an I/O error.
    pub(super) fn file(what: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::File { what, path, source }
    }

    /// Returns a function for `map_err` that adds the operation to an I/O error.
    pub(super) fn io(what: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { what, source }
    }
}
