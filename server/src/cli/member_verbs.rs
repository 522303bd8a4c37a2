//! The verbs that change who belongs to a group.

use multiraft_proto::admin::{
    DemoteMemberRequest, PromoteMemberRequest, RemoveMemberRequest, StatusResponse,
};
use multiraft_proto::node::{GroupConfig, JoinRequest, JoinResponse, LeaveRequest, MemberConfig};
use tonic::Code;

use super::client::Client;
use super::new_member::NewMember;
use super::output::print_answer;
use super::status_table::members_text;
use super::{AddArgs, ConnectionArgs, Failure, JoinArgs, LeaveArgs, MemberArgs};
use crate::etcd::route::Named;

mod decommission;

pub(super) use decommission::decommission;

pub(super) async fn promote(args: MemberArgs) -> Result<(), Failure> {
    let (client, group_id) = Client::connect_to_replica(&args.connection, &args.group).await?;
    let mut admin = client.admin();
    let request = client.request(PromoteMemberRequest {
        group_id,
        node_id: args.node,
    });
    let answer = client
        .answer("promote", admin.promote_member(request))
        .await?;
    let text = members_are(&args.group, &answer.members);
    print_answer("promote", args.connection.json, &answer, &text)
}

pub(super) async fn demote(args: MemberArgs) -> Result<(), Failure> {
    let (client, group_id) = Client::connect_to_replica(&args.connection, &args.group).await?;
    let mut admin = client.admin();
    let request = client.request(DemoteMemberRequest {
        group_id,
        node_id: args.node,
    });
    let answer = client
        .answer("demote", admin.demote_member(request))
        .await?;
    let text = members_are(&args.group, &answer.members);
    print_answer("demote", args.connection.json, &answer, &text)
}

pub(super) async fn remove(args: MemberArgs) -> Result<(), Failure> {
    let (client, group_id) = Client::connect_to_replica(&args.connection, &args.group).await?;
    let mut admin = client.admin();
    let request = client.request(RemoveMemberRequest {
        group_id,
        node_id: args.node,
    });
    let answer = client
        .answer("remove", admin.remove_member(request))
        .await?;
    let text = members_are(&args.group, &answer.members);
    print_answer("remove", args.connection.json, &answer, &text)
}

fn members_are(group: &Named, members: &[MemberConfig]) -> String {
    format!("the members of group {group} are {}", members_text(members))
}

pub(super) async fn add(args: AddArgs) -> Result<(), Failure> {
    let (client, group_id) = Client::connect_to_replica(&args.connection, &args.group).await?;
    let new = join_as(&args, &client, group_id).await?;
    let text = format!("node {} is in group {}", new.node_id, args.group);
    print_answer("add", args.connection.json, &JoinResponse {}, &text)
}

/// Has the node at `args.new` join a group of which `member` is one; returns what it is there.
pub(super) async fn join_as(
    args: &AddArgs,
    member: &Client,
    group_id: u32,
) -> Result<MemberConfig, Failure> {
    let status = status_of(member, group_id).await?;
    let members = status.groups.into_iter().flat_map(|group| group.members);
    let (raft_address, role) = (args.raft_address.as_deref(), args.role.into());
    let new = NewMember::meet(&args.new, &args.connection, raft_address, role).await?;
    new.join(group_id, members.collect()).await?;
    Ok(new.member)
}

pub(super) async fn join(args: JoinArgs) -> Result<(), Failure> {
    let client = Client::connect_to("join", &args.node).await?;
    let mut node = client.node();
    let request = client.request(JoinRequest {
        group: Some(GroupConfig {
            group_id: args.group,
            members: args.members,
        }),
    });
    let answer = client.answer("join", node.join(request)).await?;
    let text = format!("joined group {}", args.group);
    print_answer("join", args.node.connection.json, &answer, &text)
}

/// The last member takes all data of the group with it.
async fn check_not_last(client: &Client, group: u32) -> Result<(), Failure> {
    let groups = match status_of(client, group).await {
        Ok(status) => status.groups,
        // A node that has left already may be told to leave again.
        Err(Failure::Status { status, .. }) if status.code() == Code::NotFound => return Ok(()),
        Err(failure) => return Err(failure),
    };
    if groups.iter().all(|group| group.members.len() != 1) {
        return Ok(());
    }
    Err(Failure::Refused {
        what: "leave",
        message: format!(
            "this node is the last member of group {group}: the group and its data would be gone. `multiraft \
             group export` makes a copy; --delete-group leaves all the same"
        ),
    })
}

pub(super) async fn leave(args: LeaveArgs) -> Result<(), Failure> {
    let client = Client::connect_to("leave", &args.node).await?;
    let group_id = client.group_id_or_left(&args.group).await?;
    if !args.delete_group {
        check_not_last(&client, group_id).await?;
    }
    let mut node = client.node();
    let request = client.request(LeaveRequest { group_id });
    let answer = client.answer("leave", node.leave(request)).await?;
    let text = format!("left group {}", args.group);
    print_answer("leave", args.node.connection.json, &answer, &text)
}

pub(super) async fn status_of(client: &Client, group: u32) -> Result<StatusResponse, Failure> {
    client.status(&[Named::from(group)]).await
}

/// What came of asking the nodes at all endpoints.
pub(super) struct Asked {
    /// Those that have answered, to have them work.
    pub clients: Vec<Client>,
    /// What each of them says, in the same order.
    pub statuses: Vec<StatusResponse>,
    /// The endpoints of the others.
    pub silent: Vec<String>,
}

/// Asks the nodes at all endpoints. Those that do not answer are reported.
///
/// # Errors
/// The last failure, if nobody answers.
pub(super) async fn all_statuses(args: &ConnectionArgs) -> Result<Asked, Failure> {
    let (mut clients, mut statuses) = (Vec::new(), Vec::new());
    let (mut silent, mut failures) = (Vec::new(), Vec::new());
    for endpoint in &args.endpoint {
        let asked = async {
            let client = Client::connect(endpoint, args).await?;
            let status = client.status(&[]).await?;
            Ok((client.for_work(), status))
        };
        match asked.await {
            Ok((client, status)) => {
                clients.push(client);
                statuses.push(status);
            }
            Err(failure) => {
                silent.push(endpoint.clone());
                failures.push(failure);
            }
        }
    }
    if clients.is_empty()
        && let Some(failure) = failures.pop()
    {
        return Err(failure);
    }
    failures.iter().for_each(Failure::report);
    Ok(Asked {
        clients,
        statuses,
        silent,
    })
}
