//! Runs `group import --replace`, which replaces an existing group with a new one that has the state of a snapshot.
//!
//! The new group takes over the name, credentials and settings of the old one, so its clients (the tenant) need no change. The
//! directory (the cluster's metadata group) records this takeover.

use clap::Args;
use multiraft_server_client::GroupRef;
use multiraft_server_client::cluster::Directory;
use multiraft_server_client::import::Importer;
use multiraft_server_client::import::takeover::{REVISION_GAP, Takeover, Target};
use multiraft_server_service::config::values::parse_group;

use super::backup_commands::upload;
use crate::cli::parsers::check_confirmed;
use crate::cli::progress::show_progress;
use crate::cli::record_text::{line_per_group, placement_text, print_changed};
use crate::cli::{Failure, ImportArgs};

/// The flags of `group import` for a replacement.
#[derive(Debug, Clone, Args)]
pub(crate) struct ReplaceArgs {
    /// Replace the data of the existing group GROUP.
    ///
    /// The tenant keeps its name, certificates, policy, labels and port. It also keeps etcd's users, roles and `auth enable`,
    /// unless only the snapshot has authentication enabled. The revision rises by at least a billion and is marked compacted. The
    /// old group serves until the new one has all its voters. The flag needs a directory and --confirm.
    #[arg(long, conflicts_with = "follow")]
    pub replace: bool,
    /// The group's name or id again, to confirm the loss of its present data.
    #[arg(long, value_name = "GROUP", requires = "replace", value_parser = parse_group)]
    confirm: Option<GroupRef>,
    /// Replace a group that has no quorum.
    ///
    /// Nodes that are cut off may serve the old group until they reach the cluster.
    #[arg(long, requires = "replace")]
    force: bool,
    /// Take etcd's users, roles and `auth enable` from the snapshot, and not from the replaced group.
    ///
    /// A snapshot from before `auth enable` then opens the keys to all clients of the group.
    #[arg(long, requires = "replace")]
    restore_users: bool,
}

pub(super) async fn replace(args: ImportArgs) -> Result<(), Failure> {
    let group = &args.group;
    check_confirmed(group, args.replacement.confirm.as_ref())?;
    // The new group starts at least `REVISION_GAP` above the old group's highest revision, so that clients never see a revision twice.
    let bump_revision = args.bump.amount()?.max(REVISION_GAP);
    let source = args.source.source()?;
    let mut directory = Directory::connect("import", &args.connection.options()).await?;
    let (old_group, _cluster_id) = directory.group(group).await?;
    let takeover = Takeover {
        target: Target::Live(old_group.clone()),
        is_forced: args.replacement.force,
        restores_users: args.replacement.restore_users,
    };
    // `Takeover` also serves the restore of a backup, which knows a revision that the old group has reached. An import knows none, so it
    // passes 0, and only the revisions that the cluster reports count.
    let known_revision = 0;
    let options = takeover
        .options(&directory, bump_revision, known_revision)
        .await?;
    // The importer is the connected node, which receives the snapshot and starts the new group.
    let importer = Importer::at(directory.client().clone()).await?;
    let upload_snapshot = |group_id| upload(&importer, group_id, options, &args, &source);
    let progress = show_progress(format!("the import of group {group}"));
    let changed = takeover
        .run(&mut directory, importer.node(), upload_snapshot, progress)
        .await?;
    let first_revision = changed.groups.first().map_or(0, |new| new.first_revision);
    let text = format!(
        "{}\nIt has replaced group {}, at revision {first_revision}",
        line_per_group(&changed.groups, placement_text),
        old_group.group_id
    );
    print_changed("import", args.connection.json, &changed, &text)
}
