//! The subcommands of `multiraft backup`, which work on the continuous backup in an object storage bucket.
//!
//! `group restore` and `cluster restore` are also in this folder, because they read the same bucket.
//!
//! A *point* is a state of a group that can be restored, selected by revision or by time.

mod args;
mod bucket_commands;
pub(super) mod cluster_restore;
pub(super) mod group_restore;
mod list;
mod now;

use std::path::PathBuf;

use clap::{Subcommand, ValueHint};
use multiraft_server_backup::point::Choice;
use serde_json::{Value, json};

use self::bucket_commands::{ExportPointArgs, ForgetArgs, VerifyArgs};
use self::list::ListArgs;
use self::now::NowArgs;
use super::Failure;
use super::output::print_json_or_text;

/// The subcommands of `multiraft backup`, in the order of an operator's tasks: set up, inspect and erase.
#[derive(Debug, Subcommand)]
pub(crate) enum BackupSubcommand {
    /// Append a random key to a key file, or create the file.
    ///
    /// The first key of the file encrypts, and all keys decrypt. Nothing can be restored without the file, so keep a copy outside
    /// the cluster. A rule in the `.gitignore` beside the file keeps it out of git.
    Keygen {
        /// The key file.
        #[arg(value_hint = ValueHint::FilePath)]
        file: PathBuf,
    },
    /// Upload all acknowledged writes to the bucket, and wait for the uploads.
    Now(NowArgs),
    /// Show the revisions and times that can be restored.
    List(ListArgs),
    /// Read backups completely, and check them against their digests.
    ///
    /// The exit code is 1 for a damaged or missing object, and for a backup that is older than --max-age.
    Verify(VerifyArgs),
    /// Write a group's backup at a time or a revision as an etcd snapshot file.
    Export(ExportPointArgs),
    // A purged group is a deleted group whose data the nodes have erased.
    /// Erase the backups of a purged group at once.
    Forget(ForgetArgs),
}

impl BackupSubcommand {
    pub(super) async fn run(self) -> Result<(), Failure> {
        // A closed output pipe normally gives exit code 0. `Failure::loud` turns it into a failure, for the subcommands whose work
        // the closed pipe may have interrupted.
        match self {
            Self::Keygen { file } => bucket_commands::keygen(&file),
            Self::Now(args) => now::now(args).await.map_err(Failure::loud),
            Self::List(args) => list::list(args).await,
            Self::Verify(args) => bucket_commands::verify(args).await.map_err(Failure::loud),
            Self::Export(args) => bucket_commands::export(args).await,
            Self::Forget(args) => bucket_commands::forget(args).await,
        }
    }
}

/// Describes the chosen point as JSON. A timeline is a branch of the group's history: each quorum recovery, or rollback of the
/// nodes' volumes, starts a new one.
fn point_json(choice: &Choice) -> Value {
    let (timeline, moment) = (choice.plan.timeline, choice.plan.moment);
    json!({"groupId": timeline.group, "timeline": timeline.number, "revision": moment.revision, "time": moment.time.to_string(), "warnings": choice.warnings})
}
