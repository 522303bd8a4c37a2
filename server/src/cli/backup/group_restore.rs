//! Runs `group restore`, which restores one group from the continuous backup, in place or as a clone.
//!
//! A restore always creates a new group. A *tenant* is the set of clients of one group, and owns the group's name, certificates and
//! settings. The new group either replaces the tenant's old group, or belongs to a new tenant (a clone).

use clap::{ArgGroup, Args};
use multiraft_proto::cluster::GroupRecord;
use multiraft_server_backup::point::Choice;
use multiraft_server_backup::procedures::group_restore::{self, Request};
use multiraft_server_client::GroupRef;
use multiraft_server_service::config::values::parse_group;
use serde_json::Value;

use super::args::{BucketArgs, PointArgs};
use super::{point_json, print_json_or_text};
use crate::cli::parsers::check_confirmed;
use crate::cli::record_text::placement_text;
use crate::cli::{ConnectionArgs, Failure};

#[derive(Debug, Args)]
#[expect(clippy::struct_excessive_bools, reason = "each is a switch")]
#[command(
    group = ArgGroup::new("target").required(true).args(["clone", "replace"]),
    after_long_help = "Examples:\n  \
        multiraft group restore orders --at 15m --replace --confirm orders --config backup.toml\n  \
        multiraft group restore orders --revision 4711 --as orders-copy --config backup.toml"
)]
pub(crate) struct RestoreArgs {
    /// The group's name or id, which also selects the groups that it has replaced.
    #[arg(value_parser = parse_group)]
    group: GroupRef,
    #[command(flatten)]
    point: PointArgs,
    /// Restore into a new tenant with this name.
    ///
    /// The clone has the revision and the limits of its source, but not its labels, port or certificates. If an earlier group had
    /// this name, the clone starts at a higher revision.
    #[arg(long = "as", value_name = "NAME", value_parser = parse_name)]
    clone: Option<String>,
    /// Replace the tenant's data, or bring back a deleted tenant.
    ///
    /// The tenant keeps its name, certificates, policy, labels and port. A live tenant also keeps etcd's users and `auth
    /// enable`, unless only the restore point has authentication enabled. The revision rises by at least a billion and is marked compacted.
    #[arg(long)]
    replace: bool,
    /// The group's name or id again, to confirm the replacement.
    #[arg(long, value_name = "GROUP", conflicts_with = "clone", value_parser = parse_group)]
    confirm: Option<GroupRef>,
    /// Replace a group that has no quorum, or whose last writes do not reach the bucket.
    ///
    /// Nodes that are cut off may serve the old group until they reach the cluster.
    #[arg(long, conflicts_with = "clone")]
    force: bool,
    /// Take etcd's users, roles and `auth enable` from the restore point, and not from the replaced group.
    ///
    /// A point from before `auth enable` then opens the keys to all clients of the group.
    #[arg(long, conflicts_with = "clone")]
    restore_users: bool,
    /// Read and check the backup, show what would be restored, and change nothing.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    bucket: BucketArgs,
    #[command(flatten)]
    connection: ConnectionArgs,
}

/// Parses the name of a clone. An id is rejected, because the directory (the cluster's metadata group) assigns the ids.
fn parse_name(text: &str) -> Result<String, String> {
    match parse_group(text)? {
        GroupRef::Name(name) => Ok(name),
        GroupRef::Id(_) => Err("give a name: the directory chooses the id".to_owned()),
    }
}

pub(in crate::cli) async fn restore(args: RestoreArgs) -> Result<(), Failure> {
    if args.clone.is_none() && !args.dry_run {
        check_confirmed(&args.group, args.confirm.as_ref())?;
    }
    let request = Request {
        group: args.group,
        point: args.point.point(),
        clone: args.clone,
        force: args.force,
        restores_users: args.restore_users,
        dry_run: args.dry_run,
    };
    let (location, options) = (args.bucket.location()?, args.connection.options());
    // `choice` describes the restored revision and time. A dry run creates no group.
    let (choice, new_group) = group_restore::restore(request, location, &options).await?;
    let Some(new_group) = new_group else {
        let text = format!("the restore would give {}", choice.text());
        // `print_json_or_text` prints the JSON with `--json`, and otherwise the text.
        return print_json_or_text(args.connection.json, &point_json(&choice), &text);
    };
    let text = format!(
        "{}\nIt has {}, and goes on from revision {}",
        placement_text(&new_group),
        choice.text(),
        new_group.first_revision
    );
    print_json_or_text(
        args.connection.json,
        &restored_json(&choice, &new_group),
        &text,
    )
}

/// Describes a finished restore as JSON: the restored revision and time, and the new group.
pub(super) fn restored_json(choice: &Choice, new_group: &GroupRecord) -> Value {
    let mut json = point_json(choice);
    json["name"] = new_group.name.clone().into();
    json["newGroupId"] = new_group.group_id.into();
    json["newRevision"] = new_group.first_revision.into();
    json
}
