//! Deletes a whole group, either for `group delete` or to roll back a creation that some nodes have refused.
//!
//! ```text
//! remove the name ─▶ remove the other members one by one ─▶ the last voter with data leaves ─▶ the group is gone
//! ```
//! The last voter with data cannot be removed by another member, and must leave by itself. The procedure therefore first chooses a
//! voter with data as the *last member*. That node gets all calls: it removes the other members, and then leaves. If a learner or a
//! witness got the calls, it could not remove the last voter, whose replica would keep running.
//!
//! In the API, a `Member` is a voter with data, a `Witness` is a voter without data, and an `Observer` is a learner. A `Target` is a
//! connection to a node, with that node's status. `Client::answer` waits for the response to a call, up to the client's timeout.

use std::collections::BTreeSet;
use std::time::Duration;

use multiraft_proto::admin::group_status::Role;
use multiraft_proto::admin::{ContinueWithoutRequest, RecoverQuorumRequest, StatusResponse};
use multiraft_proto::node::member_config::Role as MemberRole;
use multiraft_proto::node::{GroupConfig, LeaveRequest};
use tonic::Code;

use super::names::name_group;
use super::target::{Target, replica, target};
use crate::{Client, Error, GroupRef, Options, Warning};

/// A replica accepts the order to continue only after an election timeout, so the order is repeated this often, after this pause.
const FOUNDING_TRIES: u32 = 150;
const FOUNDING_PAUSE: Duration = Duration::from_millis(200);

/// Deletes a group with all its data. `on_removed` receives the id of each member that was removed, except the last.
pub async fn delete(
    group: &GroupRef,
    options: &Options,
    on_removed: impl Fn(u32),
) -> Result<(), Error> {
    let (client, group_id) = Client::connect_to_replica(options, group).await?;
    let last_member = find_last_member(client, group_id, options).await?;
    let name = replica(&last_member.status, group_id).map_or("", |group| &group.name);
    // The name is removed first, which ends the clients' streams for good. Otherwise a removed member could not tell the deletion from
    // a move of its replica. It would keep its streams open, and they would resume in the next group that gets this name.
    //
    // A failure is ignored, because a node with a full disk refuses this step, and the deletion must still work.
    if !name.is_empty() {
        // `name_group` takes the old name and then the new one.
        name_group(&last_member.client, group_id, name, "")
            .await
            .ok();
    }
    let others = removal_order(&last_member.status, group_id);
    if let Err(failure) =
        remove_all_members("delete", &last_member.client, group_id, others, on_removed).await
    {
        // The group still exists, so its name is restored.
        if name.is_empty()
            || name_group(&last_member.client, group_id, "", name)
                .await
                .is_ok()
        {
            return Err(failure);
        }
        options.warn(Warning::Failed(failure));
        return Err(Error::Incomplete {
            what: "delete",
            left: format!(
                "group {group_id} may have lost its name: `multiraft group rename {group_id} {name}` restores it"
            ),
        });
    }
    Ok(())
}

/// Removes the members in `others`, and then makes the node of `client` leave. `what` names the operation in error messages.
async fn remove_all_members(
    what: &'static str,
    client: &Client,
    group_id: u32,
    others: Vec<u32>,
    on_removed: impl Fn(u32),
) -> Result<(), Error> {
    for node_id in others {
        client.remove_member(what, group_id, node_id).await?;
        on_removed(node_id);
    }
    let request = client.request(LeaveRequest { group_id });
    match client.answer(what, client.node().leave(request)).await {
        Ok(_) => Ok(()),
        // This was the last member, so `NotFound` means that the group is gone.
        Err(error) if error.code() == Some(Code::NotFound) => Ok(()),
        Err(failure) => Err(failure),
    }
}

/// Finds a voter with data to leave last. Tries the node of `first_client`, then the other endpoints, then that node's peers.
async fn find_last_member(
    first_client: Client,
    group_id: u32,
    options: &Options,
) -> Result<Target, Error> {
    let status = first_client.status(&[group_id.into()]).await?;
    if is_voter_with_data(&status, group_id) {
        return Ok(Target {
            client: first_client,
            status,
        });
    }
    let members = status.groups.iter().flat_map(|group| &group.members);
    let voters = members.filter(|member| member.role() == MemberRole::Member);
    let voters: BTreeSet<u32> = voters.map(|member| member.node_id).collect();
    let peers = status.peers.iter();
    let peers = peers.filter(|peer| voters.contains(&peer.node_id) && !peer.api_address.is_empty());
    let peer_addresses = peers.map(|peer| &peer.api_address);
    let endpoints: Vec<&String> = options.endpoints.iter().chain(peer_addresses).collect();
    for endpoint in endpoints {
        match target(endpoint, options).await {
            Ok(found) if is_voter_with_data(&found.status, group_id) => return Ok(found),
            // This node has no vote or no data, so the search continues.
            Ok(_) => {}
            Err(failure) => options.warn(Warning::Failed(failure)),
        }
    }
    let voters: Vec<String> = voters.iter().map(ToString::to_string).collect();
    Err(Error::Refused {
        what: "delete",
        message: format!(
            "nothing was deleted: node {} has no vote or no data in group {group_id}, and only a node with both can \
             end it. Name the endpoint of such a node: {}",
            status.node_id,
            voters.join(", ")
        ),
    })
}

/// Whether the node that has sent `status` has finished joining the group, and is a voter with data in it.
fn is_voter_with_data(status: &StatusResponse, group_id: u32) -> bool {
    let joined_replica = replica(status, group_id).filter(|group| group.role() != Role::Joining);
    let mut members = joined_replica.into_iter().flat_map(|group| &group.members);
    members.any(|member| member.node_id == status.node_id && member.role() == MemberRole::Member)
}

/// Returns the other members of a group, in the order in which they can be removed.
///
/// Unreachable members come first. Otherwise: 1. one of three members is down; 2. the other running member is removed; 3. the
/// remaining two have no quorum, and the group cannot be deleted.
fn removal_order(status: &StatusResponse, group_id: u32) -> Vec<u32> {
    let members = replica(status, group_id).into_iter();
    let members = members.flat_map(|group| &group.members);
    let others = members.map(|member| member.node_id);
    let mut others: Vec<u32> = others.filter(|node| *node != status.node_id).collect();
    let connected = status.peers.iter().filter(|peer| peer.connected);
    let connected: BTreeSet<u32> = connected.map(|peer| peer.node_id).collect();
    others.sort_by_key(|node| connected.contains(node));
    others
}

/// Deletes a new group whose creation has failed with `refusal`. `started` has the nodes that have already bootstrapped the group.
/// Returns `refusal`, or an error that names the remaining replicas if the deletion fails too.
///
/// This is safe only for a group that has a new random id and never had a name, because no client can refer to such a group.
pub(super) async fn roll_back(
    started: &[Target],
    group: &GroupConfig,
    refusal: Error,
    options: &Options,
) -> Error {
    let Err(failure) = delete_new_group(started, group).await else {
        return refusal;
    };
    options.warn(Warning::Failed(refusal));
    options.warn(Warning::Failed(failure));
    let nodes: Vec<String> = started
        .iter()
        .map(|target| target.status.node_id.to_string())
        .collect();
    let (id, nodes) = (group.group_id, nodes.join(", "));
    Error::Incomplete {
        what: "create",
        left: format!(
            "group {id}, which has no name, is left on the nodes {nodes}: delete it with `multiraft group delete {id} \
             --confirm {id}` when most of its members run"
        ),
    }
}

/// Deletes a group that only the nodes in `started` have bootstrapped. The first of them leaves last.
async fn delete_new_group(started: &[Target], group: &GroupConfig) -> Result<(), Error> {
    let Some(last_member) = started.first() else {
        return Ok(());
    };
    let group_id = group.group_id;
    let targets = started;
    let started: BTreeSet<u32> = targets.iter().map(|target| target.status.node_id).collect();
    let voters = group.members.iter();
    let voters = voters.filter(|member| member.role() != MemberRole::Observer);
    let (started_voters, unstarted_voters): (Vec<_>, Vec<_>) =
        voters.partition(|member| started.contains(&member.node_id));
    // If the voters that have started are not a quorum, they cannot commit the removal of a member.
    if started_voters.len() <= unstarted_voters.len() {
        recover_as_only_member(&last_member.client, group_id).await?;
    } else {
        let absent = unstarted_voters.iter().map(|member| member.node_id);
        found_without(targets, group_id, absent.collect()).await?;
    }
    let members = group.members.iter().map(|member| member.node_id);
    let mut others: Vec<u32> = members
        .filter(|node| *node != last_member.status.node_id)
        .collect();
    // The members without a replica are removed first.
    others.sort_by_key(|node| started.contains(node));
    remove_all_members("create", &last_member.client, group_id, others, drop).await
}

/// Lets the `started` nodes elect a leader of a new group. They would otherwise wait for each `absent` voter that they have never met.
async fn found_without(started: &[Target], group_id: u32, absent: Vec<u32>) -> Result<(), Error> {
    for _ in 0..FOUNDING_TRIES {
        for Target { client, .. } in started {
            let status = client.status(&[group_id.into()]).await?;
            if replica(&status, group_id).is_none_or(|replica| replica.leader_id != 0) {
                return Ok(());
            }
            let request = client.request(ContinueWithoutRequest {
                node_ids: absent.clone(),
                group_ids: vec![group_id],
            });
            client
                .answer("create", client.admin().continue_without(request))
                .await?;
        }
        tokio::time::sleep(FOUNDING_PAUSE).await;
    }
    Ok(()) // The removals report a group without a leader.
}

/// Makes a node the only member of a new group, by a quorum recovery (a forced membership change). This loses no write: less than
/// a quorum has started the group, so the group never had a leader.
async fn recover_as_only_member(client: &Client, group_id: u32) -> Result<(), Error> {
    let status = client.status(&[group_id.into()]).await?;
    let Some(replica) = replica(&status, group_id) else {
        return Ok(());
    };
    let request = client.request(RecoverQuorumRequest {
        group_id,
        survivors: vec![status.node_id],
        last_index: replica.last_index,
        last_term: replica.last_term,
        membership_index: replica.membership_index,
    });
    client
        .answer("create", client.admin().recover_quorum(request))
        .await?;
    Ok(())
}
