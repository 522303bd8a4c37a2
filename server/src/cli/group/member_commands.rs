//! Runs the subcommands that change a group's membership: `promote`, `demote`, `remove`, `add`, `join` and `leave`.
//!
//! Before a change that reduces fault tolerance, [`consent`] warns the user and asks for confirmation.

use multiraft_proto::admin::{DemoteMemberRequest, PromoteMemberRequest};
use multiraft_proto::node::{GroupConfig, JoinRequest, JoinResponse, LeaveRequest, MemberConfig};
use multiraft_server_client::cluster::adopt_for_join;
use multiraft_server_client::text::members_text;
use multiraft_server_client::{Client, GroupRef, groups};

use crate::cli::output::print_response;
use crate::cli::{AddArgs, Failure, JoinArgs, LeaveArgs, MemberArgs, consent};

pub(super) async fn promote(args: MemberArgs) -> Result<(), Failure> {
    let (client, group_id) =
        Client::connect_to_replica(&args.connection.options(), &args.group).await?;
    let request = client.request(PromoteMemberRequest {
        group_id,
        node_id: args.node,
    });
    // `Client::answer` waits for the response, at most until the timeout.
    let response = client
        .answer("promote", client.admin().promote_member(request))
        .await?;
    let text = membership_text(&args.group, &response.members);
    print_response("promote", args.connection.json, &response, &text)
}

pub(super) async fn demote(args: MemberArgs) -> Result<(), Failure> {
    let (client, group_id) =
        Client::connect_to_replica(&args.connection.options(), &args.group).await?;
    let risks = consent::removal_risks(&client, group_id, Some(args.node)).await;
    consent::ask("demote", &risks)?;
    let request = client.request(DemoteMemberRequest {
        group_id,
        node_id: args.node,
    });
    let response = client
        .answer("demote", client.admin().demote_member(request))
        .await?;
    let text = membership_text(&args.group, &response.members);
    print_response("demote", args.connection.json, &response, &text)
}

pub(super) async fn remove(args: MemberArgs) -> Result<(), Failure> {
    let (client, group_id) =
        Client::connect_to_replica(&args.connection.options(), &args.group).await?;
    let risks = consent::removal_risks(&client, group_id, Some(args.node)).await;
    consent::ask("remove", &risks)?;
    let response = client.remove_member("remove", group_id, args.node).await?;
    let text = membership_text(&args.group, &response.members);
    print_response("remove", args.connection.json, &response, &text)
}

pub(in crate::cli) fn membership_text(group: &GroupRef, members: &[MemberConfig]) -> String {
    format!("the members of group {group} are {}", members_text(members))
}

pub(super) async fn add(args: AddArgs) -> Result<(), Failure> {
    let (client, group_id) =
        Client::connect_to_replica(&args.connection.options(), &args.group).await?;
    let (raft_address, role) = (args.raft_address.as_deref(), args.role.into());
    let options = args.connection.options();
    let member = groups::add(&client, group_id, &args.new, raft_address, role, &options).await?;
    let text = format!("node {} is in group {}", member.node_id, args.group);
    print_response("add", args.connection.json, &JoinResponse {}, &text)
}

pub(super) async fn join(args: JoinArgs) -> Result<(), Failure> {
    let client = args.node.connect("join").await?;
    // If the cluster has a metadata group (its directory), `adopt_for_join` registers the joining node and the other members there.
    adopt_for_join(&client, &args.members, &args.node.connection.options()).await?;
    let request = client.request(JoinRequest {
        group: Some(GroupConfig {
            group_id: args.group,
            members: args.members,
        }),
    });
    let response = client.answer("join", client.node().join(request)).await?;
    let text = format!("joined group {}", args.group);
    print_response("join", args.node.connection.json, &response, &text)
}

pub(super) async fn leave(args: LeaveArgs) -> Result<(), Failure> {
    let client = args.node.connect("leave").await?;
    // `group_id_or_left` also resolves the name of a group that the node has already left, so that the command can be repeated.
    let group_id = client.group_id_or_left(&args.group).await?;
    if !args.delete_group {
        groups::check_not_last(&client, group_id).await?;
    }
    // `None` selects the node that the client is connected to.
    consent::ask(
        "leave",
        &consent::removal_risks(&client, group_id, None).await,
    )?;
    let request = client.request(LeaveRequest { group_id });
    let response = client.answer("leave", client.node().leave(request)).await?;
    let text = format!("left group {}", args.group);
    print_response("leave", args.node.connection.json, &response, &text)
}
