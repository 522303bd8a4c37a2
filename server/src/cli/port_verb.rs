//! The port of a group: `group set`, and the flag of `group create`.

use clap::{Args, Subcommand};
use multiraft_proto::admin::SetGroupPortResponse;
use multiraft_server_client::{GroupRef, groups};
use multiraft_server_service::config::values::parse_group;

use super::output::{print_answer, print_line};
use super::{ConnectionArgs, CreateArgs, Failure, create_verb};

/// The further flag of `multiraft group create`.
#[derive(Debug, Args)]
pub(crate) struct PortArgs {
    /// A port on the group's nodes that serves this group alone.
    ///
    /// A client that can only be given an IP address selects the group by this port.
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    port: Option<u16>,
}

/// The further subcommand of `multiraft group`.
#[derive(Debug, Subcommand)]
pub(crate) enum Set {
    /// Change the settings of a group.
    #[command(
        after_long_help = "Examples:\n  multiraft group set orders --port 2379\n  multiraft group set orders --port none"
    )]
    Set {
        /// The name or id of the group.
        #[arg(value_name = "GROUP", value_parser = parse_group)]
        group: GroupRef,
        /// A port on the group's nodes that serves this group alone, or `none`.
        #[arg(long, value_name = "PORT", value_parser = parse_port)]
        port: u16,
        /// How to reach the nodes.
        #[command(flatten)]
        connection: ConnectionArgs,
    },
}

fn parse_port(text: &str) -> Result<u16, &'static str> {
    if text.eq_ignore_ascii_case("none") {
        return Ok(0);
    }
    text.parse()
        .map_err(|_| "write a port from 1 to 65535, or none")
}

fn served_at(group: &GroupRef, addresses: &[String]) -> String {
    format!("group {group} has its own port at {}", addresses.join(","))
}

/// A port that no node serves is a failure, although the group keeps it.
async fn give(
    group: &GroupRef,
    port: u16,
    connection: &ConnectionArgs,
) -> Result<Vec<String>, Failure> {
    let addresses = groups::set_port(group, port, &connection.options()).await?;
    if port != 0 && addresses.is_empty() {
        let left = format!(
            "group {group} has port {port}, but no node serves it: free the port, or choose another with `multiraft group set`"
        );
        return Err(Failure::Incomplete { what: "set", left });
    }
    Ok(addresses)
}

impl Set {
    pub(super) async fn run(self) -> Result<(), Failure> {
        let Self::Set {
            group,
            port,
            connection,
        } = self;
        let addresses = give(&group, port, &connection).await?;
        let text = if port == 0 {
            format!("group {group} has no port of its own")
        } else {
            served_at(&group, &addresses)
        };
        print_answer("set", connection.json, &SetGroupPortResponse {}, &text)
    }
}

pub(super) async fn create(args: CreateArgs, PortArgs { port }: PortArgs) -> Result<(), Failure> {
    let Some(port) = port else {
        return create_verb::create(args).await;
    };
    let (group, connection) = (args.group.clone(), args.connection.clone());
    groups::check_port(&group, port, &connection.options()).await?;
    create_verb::create(args).await?;
    let addresses = give(&group, port, &connection).await?;
    if connection.json {
        Ok(())
    } else {
        print_line(&served_at(&group, &addresses))
    }
}
