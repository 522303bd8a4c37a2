//! Declares the subcommands of `multiraft group`, and dispatches each to its module.
//!
//! A group's *tenant* is the set of its clients. The *planner* is the part of the cluster that places replicas on nodes, and
//! replaces failed replicas. It never changes the members of a *pinned* group.

mod backup_commands;
mod create;
mod credentials;
mod delete;
pub(super) mod group_args;
mod list;
mod maintenance_commands;
pub(super) mod member_commands;
pub(super) mod operator_args;
mod placement_commands;
mod policy_args;
mod recover;
mod replace;
mod set;
pub(super) mod source_args;

use clap::Subcommand;

use self::create::CreateArgs;
use self::credentials::CredentialsArgs;
use self::delete::{DeleteArgs, UndeleteArgs};
use self::list::ListArgs;
use self::placement_commands::{ManageArgs, MoveArgs, PinArgs};
use self::set::{RenameArgs, SetArgs};
use super::backup::group_restore::{self, RestoreArgs};
use super::{
    AddArgs, ExportArgs, Failure, GroupStatusArgs, ImportArgs, JoinArgs, LeaveArgs, MemberArgs,
    RecoverArgs, ReplicaArgs, TransferArgs, status_commands,
};

/// The subcommands of `multiraft group`, ordered by task: lifecycle, backups, placement, membership, maintenance and recovery.
#[derive(Debug, Subcommand)]
pub(crate) enum GroupSubcommand {
    /// Create groups.
    Create(CreateArgs),
    /// List groups with their names, members and leaders.
    List(ListArgs),
    /// Show the status of each replica of groups.
    Status(GroupStatusArgs),
    /// Change the settings of a group.
    Set(SetArgs),
    /// Issue, rotate and revoke the client certificates of a group's tenant.
    Credentials(CredentialsArgs),
    /// Set or change the name of a group.
    Rename(RenameArgs),
    /// Delete a group and all its data on all its nodes.
    Delete(DeleteArgs),
    /// Bring back a deleted group whose data is still kept.
    Undelete(UndeleteArgs),
    /// Export a group as an etcd snapshot file.
    Export(ExportArgs),
    /// Create a group from the state of an etcd or of another group.
    Import(ImportArgs),
    /// Restore a group to a time or a revision from the continuous backup.
    Restore(RestoreArgs),
    /// Move the voters of a group to chosen nodes.
    Move(MoveArgs),
    /// Keep the planner from moving a group.
    Pin(PinArgs),
    /// Unpin groups, so that the planner moves them and replaces their failed replicas.
    Manage(ManageArgs),
    /// Add a node to a group.
    Add(AddArgs),
    /// Promote a learner to a voter once it has caught up.
    Promote(MemberArgs),
    /// Demote a voter to a learner.
    Demote(MemberArgs),
    /// Remove a member from a group, even if its node is down.
    Remove(MemberArgs),
    /// Join a node to a running group, given a list of its members.
    Join(JoinArgs),
    /// Make a node leave a group and delete its replica.
    Leave(LeaveArgs),
    /// Transfer the leadership of a group to one of its voters.
    #[command(alias = "move-leader")]
    Transfer(TransferArgs),
    /// Take a snapshot of a group on one node, and compact its log.
    Snapshot(ReplicaArgs),
    /// Discard a group's log on one node up to its latest snapshot.
    CompactLog(ReplicaArgs),
    /// Recover a group that has permanently lost its quorum (can lose data).
    RecoverQuorum(RecoverArgs),
}

impl GroupSubcommand {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        // A closed output pipe normally ends a command silently. `Failure::loud` turns it into a failure, for the commands whose
        // work the closed pipe may have interrupted.
        match self {
            Self::Create(args) => create::create(args).await,
            Self::List(args) => list::list(args).await,
            Self::Status(args) => status_commands::groups(args).await,
            Self::Set(args) => set::set(args).await,
            Self::Credentials(args) => credentials::credentials(args).await,
            Self::Rename(args) => set::rename(args).await,
            Self::Delete(args) => delete::delete(args).await,
            Self::Undelete(args) => delete::undelete(args).await,
            Self::Export(args) => backup_commands::export(args).await,
            Self::Import(args) if args.replacement.replace => Box::pin(replace::replace(args))
                .await
                .map_err(Failure::loud),
            Self::Import(args) => backup_commands::import(args).await.map_err(Failure::loud),
            Self::Restore(args) => Box::pin(group_restore::restore(args))
                .await
                .map_err(Failure::loud),
            Self::Move(args) => placement_commands::move_group(args).await,
            Self::Pin(args) => placement_commands::pin(args).await,
            Self::Manage(args) => placement_commands::manage(args).await,
            Self::Add(args) => member_commands::add(args).await,
            Self::Promote(args) => member_commands::promote(args).await,
            Self::Demote(args) => member_commands::demote(args).await,
            Self::Remove(args) => member_commands::remove(args).await,
            Self::Join(args) => member_commands::join(args).await,
            Self::Leave(args) => member_commands::leave(args).await,
            Self::Transfer(args) => maintenance_commands::transfer(args).await,
            Self::Snapshot(args) => maintenance_commands::snapshot(args).await,
            Self::CompactLog(args) => maintenance_commands::compact_log(args).await,
            Self::RecoverQuorum(args) => recover::recover_quorum(args).await,
        }
    }
}
