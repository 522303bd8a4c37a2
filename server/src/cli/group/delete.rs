//! Runs `group delete` and `group undelete`.
//!
//! A cluster may have a directory, which is a Raft group that stores its metadata. Such a cluster keeps a deleted group's data for
//! a day, during which `undelete` can bring the group back, and then erases ("purges") the data. Without a directory, `delete`
//! immediately removes the group from each of its nodes.

use clap::Args;
use multiraft_proto::cluster::group_record::State;
use multiraft_proto::cluster::{DeleteGroupRequest, GroupRecord, UndeleteGroupRequest};
use multiraft_proto::node::LeaveResponse;
use multiraft_server_client::cluster::Directory;
use multiraft_server_client::{GroupRef, groups};
use multiraft_server_service::config::values::parse_group;

use crate::cli::output::{print_line, print_response};
use crate::cli::record_text::{
    group_title, line_per_group, placement_text, print_changed, time_until,
};
use crate::cli::{ConnectionArgs, Failure};

/// The arguments of `multiraft group undelete`.
#[derive(Debug, Args)]
#[command(
    after_long_help = "A name selects the group that was last deleted with it. `group list --deleted` shows the ids. The \
    certificates that were issued for the group give access to it again.\n\n\
    Examples:\n  multiraft group undelete orders\n  multiraft group undelete 1000000007 --name orders-old"
)]
pub(crate) struct UndeleteArgs {
    /// The former name or the id of the group.
    #[arg(value_name = "GROUP", value_parser = parse_group)]
    group: GroupRef,
    /// A new name, if another group has taken the former one.
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    #[command(flatten)]
    connection: ConnectionArgs,
}

/// The flag `--force` of the subcommands that free a group's name.
#[derive(Debug, Args)]
pub(crate) struct ForceArgs {
    /// Free the name of a group that has no quorum, in a cluster with a directory.
    ///
    /// Nodes that are cut off may serve the group under that name until they reach the cluster.
    #[arg(long)]
    pub force: bool,
}

/// The arguments of `multiraft group delete`.
#[derive(Debug, Args)]
#[command(
    after_long_help = "In a cluster with a directory, the group commits its deletion and then frees its name. Its data is kept \
    for a day, and `group undelete` brings it back.\n\n\
    Without a directory, the data is deleted at once. Any node of the group accepts the request, but a witness \
    needs the group's id instead of its name. \
    At least one voter must also be reachable from this host.\n\n\
    Example:\n  multiraft group delete orders --confirm orders"
)]
pub(crate) struct DeleteArgs {
    /// The name or id of the group.
    #[arg(value_name = "GROUP", value_parser = parse_group)]
    group: GroupRef,
    /// The group's name or id again, to confirm the deletion of its data.
    #[arg(long, value_name = "GROUP", value_parser = parse_group)]
    confirm: Option<GroupRef>,
    /// How to reach a node of the group.
    #[command(flatten)]
    connection: ConnectionArgs,
    /// Delete the data at once, instead of after a day.
    #[arg(long)]
    now: bool,
    #[command(flatten)]
    force_flag: ForceArgs,
}

/// Deletes a group. A cluster with a directory keeps the data for a day, unless `--now` is given.
pub(super) async fn delete(args: DeleteArgs) -> Result<(), Failure> {
    let (group, options, json) = (&args.group, args.connection.options(), args.connection.json);
    if args.confirm.as_ref() != Some(group) {
        return Err(Failure::usage(format!(
            "this deletes group {group} and all its data on all nodes: say so with --confirm {group}"
        )));
    }
    let purged_text = format!("group {group} is gone");
    if let Some(directory) = Directory::find("delete", &options).await? {
        let request = DeleteGroupRequest {
            group: group.to_string(),
            is_immediate: args.now,
            is_forced: args.force_flag.force,
        };
        let changed = directory.delete_group(request).await?;
        // A record in the state `Deleted` still has its data.
        let retained = changed
            .groups
            .iter()
            .find(|record| record.state() == State::Deleted);
        return print_changed(
            "delete",
            json,
            &changed,
            &retained.map_or(purged_text, retained_text),
        );
    }
    let on_removed = |node_id| {
        if !json {
            // Output errors are ignored: the deletion must continue even if standard output is closed.
            print_line(&format!("node {node_id} is out of it")).ok();
        }
    };
    groups::delete(group, &options, on_removed).await?;
    print_response("delete", json, &LeaveResponse {}, &purged_text)
}

/// Returns the message for a deleted group whose data is still kept.
fn retained_text(group: &GroupRecord) -> String {
    let (id, time) = (group.group_id, time_until(group.purge_at_millis));
    format!(
        "{} is deleted, and its data is kept for {time}\n  \
         to undo:          multiraft group undelete {id}\n  \
         to free its disk: multiraft group delete {id} --confirm {id} --now",
        group_title(group)
    )
}

pub(super) async fn undelete(args: UndeleteArgs) -> Result<(), Failure> {
    let directory = Directory::connect("undelete", &args.connection.options()).await?;
    let request = UndeleteGroupRequest {
        group: args.group.to_string(),
        name: args.name.unwrap_or_default(),
    };
    let changed = directory.undelete_group(request).await?;
    print_changed(
        "undelete",
        args.connection.json,
        &changed,
        &line_per_group(&changed.groups, placement_text),
    )
}
