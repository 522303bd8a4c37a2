//! Runs `multiraft store`, which salvages the key-value store of a stopped node.

use std::path::{Path, PathBuf};

use clap::{Subcommand, ValueHint};
use multiraft_engine::types::GroupId;
use multiraft_kv::backup;
use multiraft_server_service::groups::snapshot_file;

use super::{Failure, print_line, print_message};
use crate::drop_in::node_dir;

/// The subcommands of `multiraft store`.
#[derive(Debug, Subcommand)]
pub(crate) enum StoreCommand {
    /// Write a backup of a damaged group, and list the values that cannot be read.
    ///
    /// The backup has the group's state as of its last checkpoint on this node. A put whose value is unreadable becomes a deletion
    /// of its key. Use this only when no replica of the group is intact.
    #[command(after_long_help = "Example:\n  multiraft store salvage data/node-1 7 salvaged.db")]
    Salvage {
        /// The node's data directory.
        #[arg(value_hint = ValueHint::DirPath)]
        dir: PathBuf,
        /// The group's id.
        group: u32,
        /// The backup file, which must not exist.
        #[arg(value_hint = ValueHint::FilePath)]
        file: PathBuf,
    },
}

impl StoreCommand {
    pub(super) fn run(self) -> Result<(), Failure> {
        // `node_dir` finds the node's files inside the `--data-dir` of an etcd member. It leaves any other path unchanged.
        match self {
            Self::Salvage { dir, group, file } => {
                Self::salvage(&node_dir(&dir), GroupId(group), &file)
            }
        }
    }

    fn salvage(dir: &Path, group: GroupId, file: &Path) -> Result<(), Failure> {
        let store = dir.join("kv");
        let written =
            snapshot_file::write(file, |mut out| backup::salvage(&store, group, &mut out));
        let salvaged = written.map_err(|error| Failure::Refused {
            what: "store salvage",
            message: format!("{} is not written: {error}", file.display()),
        })?;
        for (key, revision) in &salvaged.lost {
            print_line(&format!(
                "Lost at revision {revision}: {}",
                key.escape_ascii()
            ))?;
        }
        print_message(&format!(
            "{} has group {group} at revision {}. Lost values: {}.",
            file.display(),
            salvaged.revision,
            salvaged.lost.len()
        ))
    }
}
