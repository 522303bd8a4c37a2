//! Runs `group create`. A new group's nodes are chosen either by the operator ("by hand") or by the planner.
//!
//! The planner is part of the directory, which is the cluster's metadata group. Without a directory, all groups are placed by hand.
//!
//! The *policy* flags, such as `--quota` and `--voters`, give settings that the directory stores. They therefore need a directory.

use std::collections::BTreeSet;

use clap::{Args, value_parser};
use multiraft_proto::cluster::CreateGroupsRequest;
use multiraft_proto::node::{BootstrapResponse, MemberConfig};
use multiraft_server_client::address::parse_member;
use multiraft_server_client::cluster::Directory;
use multiraft_server_client::text::members_text;
use multiraft_server_client::{GroupRef, groups};
use multiraft_server_service::config::values::parse_group;

use super::policy_args::PolicyArgs;
use super::set::{await_port, set_port};
use crate::cli::output::{print_message, print_note, print_response};
use crate::cli::record_text::{
    group_title, line_per_group, placement_text, print_changed, print_warnings,
};
use crate::cli::{ConnectionArgs, Failure};

/// The arguments of `multiraft group create`.
#[derive(Debug, Args)]
#[command(
    after_long_help = "In a cluster with a directory, the planner places named groups across zones. A group with an id, \
    --nodes or --member is pinned to its nodes instead. --voters, --zones, --quota, --rate, --retention and \
    --label need a directory.\n\n\
    Otherwise, a group without --member is placed on the endpoints and on their connected peers. --nodes \
    selects among these nodes. All selected nodes must take part, and the subcommand is safe to \
    repeat. If one node rejects a new named group, the group is removed from the others.\n\n\
    A name consists of lowercase letters, digits and hyphens, so that it can be part of a host name. \
    Clients find a group named orders at orders.localhost, or below a --group-domain of the nodes.\n\n\
    Examples:\n  \
    multiraft group create orders billing --quota 8GiB --endpoint a:8080\n  \
    multiraft group create orders --endpoint a:8080,b:8080,c:8080\n  \
    multiraft group create 7 --endpoint a:8080,b:8080,c:8080 \\\n    \
    --member 1=a:5000 --member 2=b:5000 --member 3=c:5000:witness"
)]
pub(crate) struct CreateArgs {
    /// The name of the new group, or an id of at least 1.
    #[arg(value_name = "GROUP", value_parser = parse_group)]
    group: GroupRef,
    /// The ids of the nodes that host the group, separated by commas.
    #[arg(long, value_name = "NODE", value_delimiter = ',', conflicts_with = "members",
        value_parser = value_parser!(u32).range(1..))]
    nodes: Vec<u32>,
    /// An initial member: its node id, Raft address and role.
    ///
    /// The role is voter (or member, the default), learner (or observer) or witness. Repeat the flag for each member.
    /// --endpoint must list all members.
    #[arg(long = "member", value_name = "ID=HOST:PORT[:ROLE]", value_parser = parse_member)]
    pub members: Vec<MemberConfig>,
    /// How to reach the nodes.
    #[command(flatten)]
    connection: ConnectionArgs,
    /// Further groups with the same settings.
    #[arg(value_name = "MORE", value_parser = parse_group)]
    more: Vec<GroupRef>,
    /// A port on the group's nodes that serves this group alone.
    ///
    /// A client that can only be given an IP address selects the group by this port.
    #[arg(long, value_name = "PORT", conflicts_with = "more", value_parser = value_parser!(u16).range(1..))]
    port: Option<u16>,
    /// The minimum number of zones for the voters of each group.
    ///
    /// The subcommand fails if the cluster has too few zones. Without the flag, it uses as many zones as it can.
    #[arg(long, value_name = "COUNT", value_parser = value_parser!(u32).range(1..=5))]
    zones: Option<u32>,
    #[command(flatten)]
    policy: PolicyArgs,
}

pub(super) async fn create(args: CreateArgs) -> Result<(), Failure> {
    // A group that is named twice is created once.
    let mut seen_names = BTreeSet::new();
    let requested = std::iter::once(&args.group).chain(&args.more);
    let requested: Vec<&GroupRef> = requested
        .filter(|group| seen_names.insert(group.to_string()))
        .collect();
    // A group is placed by hand if the operator lists its nodes, or gives it an id instead of a name.
    let has_nodes = !(args.nodes.is_empty() && args.members.is_empty());
    let is_placed_by_hand = |group: &&GroupRef| has_nodes || matches!(group, GroupRef::Id(_));
    if args.zones.or(args.policy.voters).is_some() && requested.iter().any(is_placed_by_hand) {
        return Err(Failure::Usage {
            message: "--voters and --zones are for groups that the planner places: give names, without --nodes or --member".to_owned(),
        });
    }
    args.policy.warn_of_missing_unit();
    let options = args.connection.options();
    let directory = match args.zones {
        // `--zones` needs a directory.
        Some(_) => Some(Directory::connect("create", &options).await?),
        // The directory is optional if all groups are placed by hand, without policy flags. `if_any` returns `None` after any failure.
        None if args.policy.is_empty() && requested.iter().all(is_placed_by_hand) => {
            Directory::if_any("create", &options).await
        }
        // A cluster without a directory gives an error if there is a policy flag, and otherwise `None`.
        None => {
            args.policy
                .connect_to_directory("create", &args.connection)
                .await?
        }
    };
    let (by_hand, planned): (Vec<_>, Vec<_>) = requested
        .into_iter()
        .partition(|group| directory.is_none() || is_placed_by_hand(group));
    // An output error, such as a closed pipe, is reported at the end, so that the remaining groups are still created.
    let mut output_error = None;
    let mut defer_output_error = |outcome| match outcome {
        Err(failure @ Failure::Output(_)) => {
            output_error = Some(failure);
            Ok(())
        }
        outcome => outcome,
    };
    if let Some(directory) = directory.as_ref().filter(|_| !planned.is_empty()) {
        defer_output_error(create_planned(directory, &planned, &args).await)?;
    }
    for group in by_hand {
        defer_output_error(create_by_hand(directory.as_ref(), group, &args).await)?;
    }
    output_error.map_or(Ok(()), Err)
}

/// Creates groups on the nodes that the planner chooses.
async fn create_planned(
    directory: &Directory,
    names: &[&GroupRef],
    args: &CreateArgs,
) -> Result<(), Failure> {
    // The update request is not sent. It only converts the flags into the fields that the create request has too.
    let mut settings = args.policy.to_update_request(&args.group, args.port);
    // An empty value removes a label, and a new group has none to remove.
    settings.labels.retain(|_, value| !value.is_empty());
    let request = CreateGroupsRequest {
        names: names.iter().map(ToString::to_string).collect(),
        voters: settings.voters,
        zones: args.zones.unwrap_or_default(),
        policy: settings.policy,
        labels: settings.labels,
    };
    let changed = directory.create_groups(request).await?;
    for group in changed
        .groups
        .iter()
        .filter(|group| changed.existing.contains(&group.group_id))
    {
        print_note(&format!("{} exists already", group_title(group)));
    }
    print_changed(
        "create",
        args.connection.json,
        &changed,
        &line_per_group(&changed.groups, placement_text),
    )?;
    match args.port {
        Some(port) => print_port_message(
            args,
            &await_port(&args.group, port, &args.connection).await?,
        ),
        None => Ok(()),
    }
}

/// Creates one group on the nodes that the operator has chosen, and then applies its settings.
async fn create_by_hand(
    directory: Option<&Directory>,
    group: &GroupRef,
    args: &CreateArgs,
) -> Result<(), Failure> {
    let (connection, options) = (&args.connection, args.connection.options());
    groups::check_port(group, args.port.unwrap_or_default(), &options).await?;
    let config = groups::create(group, &args.members, &args.nodes, &options).await?;
    let (group_id, nodes) = (config.group_id, members_text(&config.members));
    let noun = if config.members.len() == 1 {
        "node"
    } else {
        "the nodes"
    };
    let text = match group {
        GroupRef::Id(_) => format!("group {group_id} runs on {noun} {nodes}"),
        GroupRef::Name(name) => format!("group {name} (id {group_id}) runs on {noun} {nodes}"),
    };
    let printed = print_response("create", connection.json, &BootstrapResponse {}, &text);
    if let Some(directory) = directory {
        apply_settings(directory, group, args).await?;
    }
    // With a directory, `apply_settings` has set the port already. Both `await_port` and `set_port` return the message to print.
    match (args.port, directory) {
        (Some(port), Some(_)) => {
            print_port_message(args, &await_port(group, port, connection).await?)
        }
        (Some(port), None) => print_port_message(args, &set_port(group, port, connection).await?),
        (None, _) => printed,
    }
}

/// Waits until the directory lists a group that was placed by hand, so that the next command finds it. Then applies the
/// group's settings.
async fn apply_settings(
    directory: &Directory,
    group: &GroupRef,
    args: &CreateArgs,
) -> Result<(), Failure> {
    let is_listed = directory.wait_until_listed(group).await;
    if args.policy.is_empty() && args.port.is_none() {
        return Ok(());
    }
    if !is_listed {
        return Err(Failure::Incomplete {
            what: "create",
            left: format!(
                "group {group} runs without its settings, because the directory has no record of it yet"
            ),
        });
    }
    let changed = directory
        .update_group(args.policy.to_update_request(group, args.port))
        .await?;
    print_warnings(&changed.warnings);
    Ok(())
}

/// Prints the message about the group's dedicated port, unless the output is JSON.
fn print_port_message(args: &CreateArgs, text: &str) -> Result<(), Failure> {
    if args.connection.json {
        Ok(())
    } else {
        print_message(text)
    }
}
