//! Declares the subcommands of `multiraft group`, and dispatches each to its module.

pub(super) mod backup_verbs;
mod create_verb;
mod credentials_verb;
mod delete_verb;
pub(super) mod group_args;
mod list_verb;
pub(super) mod member_verbs;
pub(super) mod operator_args;
mod placement_verbs;
mod policy_args;
pub(super) mod recover_verb;
mod replace_verb;
mod set_verb;
pub(super) mod source_args;
pub(super) mod upkeep_verbs;

use clap::Subcommand;

pub(crate) use self::backup_verbs::BumpArgs;
use self::backup_verbs::announce;
pub(crate) use self::create_verb::CreateFlags;
use self::credentials_verb::CredentialsArgs;
use self::delete_verb::UndeleteArgs;
pub(crate) use self::delete_verb::{DeleteFlags, ForceArgs};
pub(crate) use self::list_verb::ListFlags;
use self::placement_verbs::{ManageArgs, MoveArgs, PinArgs};
pub(crate) use self::replace_verb::ReplaceArgs;
use self::set_verb::SetArgs;
use super::backup::group_restore::{self, RestoreArgs};
use super::{
    AddArgs, CreateArgs, DeleteArgs, ExportArgs, Failure, GroupListArgs, GroupStatusArgs,
    ImportArgs, JoinArgs, LeaveArgs, MemberArgs, RecoverArgs, RenameArgs, ReplicaArgs,
    TransferArgs, status_verbs,
};

/// The subcommands of `multiraft group`, ordered by task: lifecycle, backups, placement, membership, maintenance and recovery.
#[derive(Debug, Subcommand)]
pub(crate) enum GroupVerb {
    /// Create groups.
    Create {
        #[command(flatten)]
        args: CreateArgs,
        #[command(flatten)]
        flags: CreateFlags,
    },
    /// List groups with their names, members and leaders.
    List {
        #[command(flatten)]
        flags: ListFlags,
        #[command(flatten)]
        args: GroupListArgs,
    },
    /// Show the status of each replica of groups.
    Status(GroupStatusArgs),
    /// Change the settings of a group.
    Set(SetArgs),
    /// Issue, rotate and revoke the client certificates of a group's tenant.
    Credentials(CredentialsArgs),
    /// Set or change the name of a group.
    Rename {
        #[command(flatten)]
        args: RenameArgs,
        #[command(flatten)]
        fence: ForceArgs,
    },
    /// Delete a group and all its data on all its nodes.
    Delete {
        #[command(flatten)]
        args: DeleteArgs,
        #[command(flatten)]
        flags: DeleteFlags,
    },
    /// Bring back a deleted group whose data is still kept.
    Undelete(UndeleteArgs),
    /// Export a group as an etcd snapshot file.
    Export(ExportArgs),
    /// Create a group from the state of an etcd or of another group.
    Import {
        #[command(flatten)]
        args: ImportArgs,
        #[command(flatten)]
        bump: BumpArgs,
        #[command(flatten)]
        flags: ReplaceArgs,
    },
    /// Take a tenant back to a time or a revision of the continuous backup.
    Restore(RestoreArgs),
    /// Move the voters of a group to chosen nodes.
    Move(MoveArgs),
    /// Keep the planner from moving a group.
    Pin(PinArgs),
    /// Let the planner place and heal pinned groups.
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

impl GroupVerb {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        match self {
            Self::Create { args, flags } => create_verb::create(args, flags).await,
            Self::List { args, flags } => list_verb::list(args, flags).await,
            Self::Status(args) => status_verbs::groups(args).await,
            Self::Set(args) => set_verb::set(args).await,
            Self::Credentials(args) => credentials_verb::credentials(args).await,
            Self::Rename { args, fence } => set_verb::rename(args, fence).await,
            Self::Delete { args, flags } => delete_verb::delete(args, flags).await,
            Self::Undelete(args) => delete_verb::undelete(args).await,
            Self::Export(args) => backup_verbs::export(args).await,
            Self::Import { args, bump, flags } if flags.replace => {
                let replaced = Box::pin(replace_verb::replace(args, bump, flags)).await;
                replaced.map_err(Failure::loud)
            }
            Self::Import { args, bump, .. } => backup_verbs::import(args, bump, announce).await,
            Self::Restore(args) => Box::pin(group_restore::restore(args))
                .await
                .map_err(Failure::loud),
            Self::Move(args) => placement_verbs::move_group(args).await,
            Self::Pin(args) => placement_verbs::pin(args).await,
            Self::Manage(args) => placement_verbs::manage(args).await,
            Self::Add(args) => member_verbs::add(args).await,
            Self::Promote(args) => member_verbs::promote(args).await,
            Self::Demote(args) => member_verbs::demote(args).await,
            Self::Remove(args) => member_verbs::remove(args).await,
            Self::Join(args) => member_verbs::join(args).await,
            Self::Leave(args) => member_verbs::leave(args).await,
            Self::Transfer(args) => upkeep_verbs::transfer(args).await,
            Self::Snapshot(args) => upkeep_verbs::snapshot(args).await,
            Self::CompactLog(args) => upkeep_verbs::compact_log(args).await,
            Self::RecoverQuorum(args) => recover_verb::recover_quorum(args).await,
        }
    }
}
