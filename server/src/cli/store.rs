//! `multiraft store`: the key-value store of a stopped node.

use std::path::PathBuf;

use clap::{Subcommand, ValueHint};

use super::{Failure, print_line};

/// The subcommand `store`.
#[derive(Debug, Subcommand)]
pub(crate) enum Store {
    /// Work on the key-value store of a stopped node.
    #[command(subcommand)]
    Store(StoreCommand),
}

/// The subcommands of `multiraft store`.
#[derive(Debug, Subcommand)]
pub(crate) enum StoreCommand {
    /// Convert the store to the format of release 09a7341, before a rollback.
    ///
    /// The conversion needs as much free space as the store takes. A conversion that fails changes nothing. The next start
    /// of this version migrates the store again. The disk of an enrolled node is refused.
    #[command(after_long_help = "Example:\n  multiraft store downgrade data/node-1")]
    Downgrade {
        /// The node's data directory.
        #[arg(value_hint = ValueHint::DirPath)]
        dir: PathBuf,
    },
}

impl Store {
    pub(super) fn run(self) -> Result<(), Failure> {
        let Self::Store(StoreCommand::Downgrade { dir }) = self;
        let refused = |message| Failure::Refused {
            what: "store downgrade",
            message,
        };
        if !dir.is_dir() {
            return Err(refused(format!("{} is not a directory", dir.display())));
        }
        if dir.join("cluster").exists() {
            return Err(refused(format!(
                "{} is enrolled in a cluster's directory, and cannot go back to an earlier release",
                dir.display()
            )));
        }
        let converted = multiraft_kv::downgrade(&dir.join("kv"));
        let converted = converted.map_err(|error| refused(error.to_string()))?;
        print_line(&converted.map_or_else(
            || "The store has the format of release 09a7341 already.".to_owned(),
            |groups| format!("The store has the format of release 09a7341 now. Groups: {groups}."),
        ))
    }
}
