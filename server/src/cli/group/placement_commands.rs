//! Runs the subcommands that control on which nodes a group runs: `group move`, `group manage` and `group pin`.
//!
//! The cluster's planner chooses the members of a managed group. It never changes the members of a pinned group.
//!
//! The planner is part of the directory, which is the cluster's metadata group.

use std::collections::BTreeSet;

use clap::{Args, value_parser};
use futures_util::{StreamExt, stream};
use multiraft_proto::cluster::{Changed, ListGroupsRequest, UpdateGroupRequest};
use multiraft_server_client::GroupRef;
use multiraft_server_client::cluster::Directory;
use multiraft_server_client::text::nodes_phrase;
use multiraft_server_service::config::values::parse_group;

use crate::cli::output::print_response;
use crate::cli::progress::{WaitArgs, show_progress};
use crate::cli::record_text::{
    group_title, line_per_group, placement_text, print_changed, print_warnings,
};
use crate::cli::{ConnectionArgs, Failure, consent};

/// Upper bound for the concurrent calls of `group manage`. Each call waits until all nodes have applied its change.
const MAX_CONCURRENT_CALLS: usize = 32;

/// The arguments of `multiraft group move`.
#[derive(Debug, Args)]
#[command(
    after_long_help = "The planner replaces one voter at a time while the group serves. It continues if the subcommand is \
    interrupted. A pinned group needs `group manage` first. The group stays on the chosen nodes until one of them is \
    dead, leaving or retired, or until `group manage` lets the planner choose again.\n\n\
    Example:\n  multiraft group move orders --to 4,5,6"
)]
pub(crate) struct MoveArgs {
    /// The name or id of the group.
    #[arg(value_name = "GROUP", value_parser = parse_group)]
    group: GroupRef,
    /// The ids of all nodes that are to be its voters, separated by commas.
    #[arg(long, value_name = "NODE", required = true, value_delimiter = ',', value_parser = value_parser!(u32).range(1..))]
    to: Vec<u32>,
    #[command(flatten)]
    wait: WaitArgs,
    #[command(flatten)]
    connection: ConnectionArgs,
}

/// The arguments of `multiraft group manage`.
#[derive(Debug, Args)]
#[command(
    after_long_help = "A group is pinned if it existed before its nodes were enrolled, or if an operator has chosen or \
    changed its members. The planner neither moves a pinned group nor replaces its failed replicas. For a group that is \
    given as an argument, the subcommand also cancels the placement of `group move`. It restores the number of voters \
    if a command has reduced it.\n\n\
    Examples:\n  multiraft group manage orders 7\n  multiraft group manage --all"
)]
pub(crate) struct ManageArgs {
    /// The names or ids of the groups.
    #[arg(value_name = "GROUP", required_unless_present = "all", value_parser = parse_group)]
    groups: Vec<GroupRef>,
    /// Select all pinned groups.
    #[arg(long, conflicts_with = "groups")]
    all: bool,
    #[command(flatten)]
    connection: ConnectionArgs,
}

/// The arguments of `multiraft group pin`.
#[derive(Debug, Args)]
#[command(
    after_long_help = "The planner neither moves a pinned group nor replaces its failed replicas. `group manage` unpins it.\n\n\
    Example:\n  multiraft group pin orders"
)]
pub(crate) struct PinArgs {
    /// The name or id of the group.
    #[arg(value_name = "GROUP", value_parser = parse_group)]
    group: GroupRef,
    #[command(flatten)]
    connection: ConnectionArgs,
}

/// Asks the planner to move a group's voters to the nodes in `--to`. Waits until the move is complete, unless `--no-wait` is given.
pub(super) async fn move_group(args: MoveArgs) -> Result<(), Failure> {
    let destination: BTreeSet<u32> = args.to.iter().copied().collect();
    if destination.len() < args.to.len() {
        return Err(Failure::usage("--to names a node twice"));
    }
    let mut directory = Directory::connect("move", &args.connection.options()).await?;
    let risks = consent::placement_risks(&directory, &args.group, args.to.len(), &args.to).await?;
    consent::ask("move", &risks)?;
    let request = UpdateGroupRequest {
        group: args.group.to_string(),
        destination: destination.iter().copied().collect(),
        ..UpdateGroupRequest::default()
    };
    let mut changed = directory.update_group(request).await?;
    print_warnings(&changed.warnings);
    let text = if args.wait.no_wait {
        line_per_group(&changed.groups, |group| {
            format!("{} moves to {}", group_title(group), nodes_phrase(&args.to))
        })
    } else {
        for group in &mut changed.groups {
            let progress = show_progress(group_title(group));
            *group = directory
                .wait_until_moved(group.group_id, &destination, progress)
                .await?;
        }
        line_per_group(&changed.groups, placement_text)
    };
    print_response("move", args.connection.json, &changed, &text)
}

/// Puts pinned groups under the planner's control. If one group is rejected, the others are still processed.
pub(super) async fn manage(args: ManageArgs) -> Result<(), Failure> {
    if args.groups.is_empty() && !args.all {
        return Err(Failure::usage("name groups, or give --all"));
    }
    let directory = Directory::connect("manage", &args.connection.options()).await?;
    let request = ListGroupsRequest {
        groups: args.groups.iter().map(ToString::to_string).collect(),
        ..ListGroupsRequest::default()
    };
    let mut groups = directory.list(request).await?.groups;
    // `--all` selects only the pinned groups. A named group is updated even if it is not pinned, which cancels a `group move`.
    groups.retain(|group| group.is_pinned || !args.all);
    let requests = groups.iter().map(|group| UpdateGroupRequest {
        group: group.group_id.to_string(),
        is_pinned: Some(false),
        ..UpdateGroupRequest::default()
    });
    let calls = stream::iter(requests).map(|request| directory.update_group(request));
    let mut responses = calls.buffered(MAX_CONCURRENT_CALLS);
    let (mut combined, mut warnings) = (Changed::default(), BTreeSet::new());
    while let Some(response) = responses.next().await {
        match response {
            Ok(changed) => {
                combined.groups.extend(changed.groups);
                warnings.extend(changed.warnings);
            }
            // A failure of the connected node ends the command, because it would also affect the remaining groups. The failure of
            // the only selected group is returned directly as well.
            Err(failure) if failure.is_node_specific() || groups.len() == 1 => {
                return Err(failure.into());
            }
            Err(failure) => Failure::from(failure).report(),
        }
    }
    combined.warnings.extend(warnings);
    let text = match combined.groups.len() {
        0 if groups.is_empty() => "no group is pinned".to_owned(),
        _ => line_per_group(&combined.groups, |group| {
            format!("{} is managed by the planner", group_title(group))
        }),
    };
    print_changed("manage", args.connection.json, &combined, &text)?;
    match groups.len().saturating_sub(combined.groups.len()) {
        0 => Ok(()),
        count => Err(Failure::Incomplete {
            what: "manage",
            left: format!("{count} of {} groups are still pinned", groups.len()),
        }),
    }
}

pub(super) async fn pin(args: PinArgs) -> Result<(), Failure> {
    let directory = Directory::connect("pin", &args.connection.options()).await?;
    let request = UpdateGroupRequest {
        group: args.group.to_string(),
        is_pinned: Some(true),
        ..UpdateGroupRequest::default()
    };
    let changed = directory.update_group(request).await?;
    let text = line_per_group(&changed.groups, |group| {
        format!(
            "{} is pinned to {}",
            group_title(group),
            nodes_phrase(&group.nodes)
        )
    });
    print_changed("pin", args.connection.json, &changed, &text)
}
