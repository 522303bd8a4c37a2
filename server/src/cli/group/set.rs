//! Runs `group set` and `group rename`, through the directory (the cluster's metadata group) if the cluster has one.
//!
//! A group's *policy* is its settings, such as its quota and its rate limit. Its *port* is a client port that serves only this group.

use clap::Args;
use multiraft_proto::admin::{NameGroupResponse, SetGroupPortResponse};
use multiraft_proto::cluster::{GroupRecord, UpdateGroupRequest};
use multiraft_server_client::cluster::Directory;
use multiraft_server_client::{Client, GroupRef, groups};
use multiraft_server_service::config::values::parse_group;

use super::delete::ForceArgs;
use super::policy_args::PolicyArgs;
use crate::cli::output::print_response;
use crate::cli::record_text::{
    group_title, line_per_group, print_changed, print_warnings, setting_texts,
};
use crate::cli::{ConnectionArgs, Failure, consent};

/// The arguments of `multiraft group set`.
#[derive(Debug, Args)]
#[command(
    after_long_help = "Settings that are not given stay as they are. All settings except --port need a directory, and apply to \
    every replica.\n\n\
    Examples:\n  \
    multiraft group set orders --quota 8GiB --rate 500 --retention 5m\n  \
    multiraft group set orders --quota default --label team=shop\n  \
    multiraft group set orders --port 2379\n  \
    multiraft group set orders --port none"
)]
pub(crate) struct SetArgs {
    /// The name or id of the group.
    #[arg(value_name = "GROUP", value_parser = parse_group)]
    group: GroupRef,
    /// A port on the group's nodes that serves this group alone, or `none`.
    #[arg(long, value_name = "PORT", value_parser = parse_port)]
    port: Option<u16>,
    #[command(flatten)]
    policy: PolicyArgs,
    /// How to reach the nodes.
    #[command(flatten)]
    connection: ConnectionArgs,
}

/// Parses a port. `none` gives 0, which removes the group's port.
fn parse_port(text: &str) -> Result<u16, &'static str> {
    if text.eq_ignore_ascii_case("none") {
        return Ok(0);
    }
    text.parse()
        .map_err(|_| "write a port from 1 to 65535, or none")
}

pub(super) async fn set(args: SetArgs) -> Result<(), Failure> {
    let SetArgs {
        group,
        port,
        policy,
        connection,
    } = args;
    if port.is_none() && policy.is_empty() {
        return Err(Failure::usage(
            "nothing to set: give --quota, --rate, --retention, --port, --voters or --label",
        ));
    }
    policy.warn_of_missing_unit();
    // Without a directory, only `--port` can be set. `connect_to_directory` fails if any other setting was given.
    let Some(directory) = policy.connect_to_directory("set", &connection).await? else {
        let text = set_port(&group, port.unwrap_or_default(), &connection).await?;
        return print_response("set", connection.json, &SetGroupPortResponse {}, &text);
    };
    let request = policy.to_update_request(&group, port);
    // 0 means that `--voters` was not given. Fewer voters reduce fault tolerance, so the user is asked first.
    if request.voters != 0 {
        let risks =
            consent::placement_risks(&directory, &group, request.voters as usize, &[]).await?;
        consent::ask("set", &risks)?;
    }
    let changed = directory.update_group(request).await?;
    print_warnings(&changed.warnings);
    let mut text = Vec::new();
    if !policy.is_empty() {
        text.push(line_per_group(&changed.groups, summary_line));
    }
    if let Some(port) = port {
        text.push(await_port(&group, port, &connection).await?);
    }
    print_response("set", connection.json, &changed, &text.join("\n"))
}

fn summary_line(group: &GroupRecord) -> String {
    let parts = [
        vec![format!("voters {}", group.voters)],
        setting_texts(group),
    ];
    format!("{}: {}", group_title(group), parts.concat().join(", "))
}

/// Sets a group's port in a cluster without a directory. Returns a message with the addresses that serve the port.
pub(super) async fn set_port(
    group: &GroupRef,
    port: u16,
    connection: &ConnectionArgs,
) -> Result<String, Failure> {
    port_message(
        group,
        port,
        &groups::set_port(group, port, &connection.options()).await?,
    )
}

/// Waits for the nodes to open a port that was set through the directory. Returns a message with the addresses that serve it.
pub(super) async fn await_port(
    group: &GroupRef,
    port: u16,
    connection: &ConnectionArgs,
) -> Result<String, Failure> {
    let options = connection.options();
    let (client, group_id) = Client::connect_to_replica(&options, group).await?;
    port_message(
        group,
        port,
        &groups::port_addresses(&client, group_id, port, &options).await?,
    )
}

/// Formats the message about a group's port. Fails if no node serves the port. The group keeps the setting even then.
fn port_message(group: &GroupRef, port: u16, addresses: &[String]) -> Result<String, Failure> {
    if port == 0 {
        return Ok(format!("group {group} has no port of its own"));
    }
    if addresses.is_empty() {
        let left = format!(
            "group {group} has port {port}, but no node serves it: free the port, or choose another with `multiraft group set`"
        );
        return Err(Failure::Incomplete { what: "set", left });
    }
    Ok(format!(
        "group {group} has its own port at {}",
        addresses.join(",")
    ))
}

/// The arguments of `multiraft group rename`.
#[derive(Debug, Args)]
#[command(
    after_long_help = "The old name stops selecting the group. The group's id always selects it.\n\n\
    Examples:\n  multiraft group rename 7 orders\n  multiraft group rename orders bills"
)]
pub(crate) struct RenameArgs {
    /// The name or id of the group.
    #[arg(value_name = "GROUP", value_parser = parse_group)]
    group: GroupRef,
    /// The new name.
    name: String,
    /// How to reach a node of the group.
    #[command(flatten)]
    connection: ConnectionArgs,
    #[command(flatten)]
    force_flag: ForceArgs,
}

pub(super) async fn rename(args: RenameArgs) -> Result<(), Failure> {
    let (options, json) = (args.connection.options(), args.connection.json);
    let renamed_text = |group_id: u32| format!("group {group_id} is called {}", args.name);
    let Some(directory) = Directory::find("rename", &options).await? else {
        let group_id = groups::rename(&args.group, &args.name, &options).await?;
        return print_response(
            "rename",
            json,
            &NameGroupResponse {},
            &renamed_text(group_id),
        );
    };
    let request = UpdateGroupRequest {
        group: args.group.to_string(),
        name: Some(args.name.clone()),
        is_forced: args.force_flag.force,
        ..UpdateGroupRequest::default()
    };
    let changed = directory.update_group(request).await?;
    let text = line_per_group(&changed.groups, |group| renamed_text(group.group_id));
    print_changed("rename", json, &changed, &text)
}
