//! Looks up and changes the names of groups, and chooses random ids for named groups. The procedures that create, import and rename
//! groups call this module.

use std::collections::BTreeSet;

use multiraft_proto::admin::{GroupStatus, NameGroupRequest, StatusResponse};
use multiraft_proto::node::MemberConfig;

use super::target::replica;
use crate::cluster::{Directory, reach};
use crate::text::members_text;
use crate::{Client, Error, GroupRef, Options, Survey, Warning};

/// The range of the random ids of named groups. Each new group gets a new id, because a node that has left a group never accepts
/// that id again. The range avoids the small ids that people choose.
const RANDOM_IDS: std::ops::Range<u32> = 100_000_000..1_000_000_000;

/// Finds the group with this name on any node, as `find_group` does. Callers use it to keep names unique across nodes.
pub(super) async fn find_named(
    name: &str,
    fetched: &[&StatusResponse],
    options: &Options,
) -> Result<Option<GroupStatus>, Error> {
    let warning_for = |node| Warning::NameUnchecked {
        node,
        name: name.to_owned(),
    };
    find_group(|group| group.name == name, fetched, options, warning_for).await
}

/// Finds a group that passes `is_wanted`, first in the statuses that the caller has already `fetched`, and then on the other nodes.
///
/// The other nodes are those that the directory (the cluster's metadata group) lists. Without a directory, they are the peers of the
/// nodes in `fetched`. `warning_for` builds the warning for a node that does not respond.
pub(super) async fn find_group(
    is_wanted: impl Fn(&GroupStatus) -> bool,
    fetched: &[&StatusResponse],
    options: &Options,
    warning_for: impl Fn(u32) -> Warning,
) -> Result<Option<GroupStatus>, Error> {
    let mut groups = fetched.iter().flat_map(|status| &status.groups);
    if let Some(group) = groups.find(|group| is_wanted(group)) {
        return Ok(Some(group.clone()));
    }
    let mut queried: BTreeSet<u32> = fetched.iter().map(|status| status.node_id).collect();
    let directory = Directory::if_any("status", options).await;
    let peers = fetched.iter().flat_map(|status| status.peers.clone());
    for peer in directory
        .as_ref()
        .map_or_else(|| peers.collect(), Directory::peers)
    {
        if !queried.insert(peer.node_id) {
            continue;
        }
        let response = async {
            let client = reach(directory.as_ref(), &peer, options).await?;
            client.status(&[]).await
        };
        let response = response.await;
        // The peer is up, but this client refuses to send its credentials there. The operator must list the peer as an endpoint.
        if peer.connected && matches!(response, Err(Error::Refused { .. })) {
            return response.map(|_| None);
        }
        let Ok(status) = response else {
            // One unreachable node must not block the operation. Its groups usually have replicas on other nodes too.
            options.warn(warning_for(peer.node_id));
            continue;
        };
        let mut groups = status.groups.into_iter();
        if let Some(group) = groups.find(&is_wanted) {
            return Ok(Some(group));
        }
    }
    Ok(None)
}

/// Returns the id for a new group on the node of `client`. If `group` is an id, that id is returned. If `group` is a name, the id is
/// random, and the call fails if the name is taken.
pub async fn new_id(client: &Client, group: &GroupRef, options: &Options) -> Result<u32, Error> {
    let name = match group {
        GroupRef::Id(group) => return Ok(group.0),
        GroupRef::Name(name) => name,
    };
    let status = client.status(&[]).await?;
    match find_named(name, &[&status], options).await? {
        Some(group) => Err(name_taken_error(name, &group.members)),
        None => Ok(random_unused_id([&status])),
    }
}

pub(super) fn name_taken_error(name: &str, members: &[MemberConfig]) -> Error {
    Error::Refused {
        what: "create",
        message: format!(
            "group {name} is there already, on the nodes {}: nodes are added with `multiraft group add`",
            members_text(members)
        ),
    }
}

/// Returns a random group id that none of these nodes uses.
pub(super) fn random_unused_id<'a>(nodes: impl IntoIterator<Item = &'a StatusResponse>) -> u32 {
    let groups = nodes.into_iter().flat_map(|node| &node.groups);
    let used_ids: BTreeSet<u32> = groups.map(|group| group.group_id).collect();
    let mut ids = std::iter::repeat_with(|| rand::random_range(RANDOM_IDS));
    ids.find(|id| !used_ids.contains(id))
        .expect("it never ends")
}

/// Changes the name of a group if its current name is `current_name`. The empty string stands for no name.
pub async fn name_group(
    client: &Client,
    group_id: u32,
    current_name: &str,
    name: &str,
) -> Result<(), Error> {
    let request = client.request(NameGroupRequest {
        group_id,
        name: name.to_owned(),
        replaces: current_name.to_owned(),
    });
    client
        .answer("rename", client.admin().name_group(request))
        .await?;
    Ok(())
}

/// Gives a group a name that no other group has. Returns the group's id.
pub async fn rename(group: &GroupRef, new_name: &str, options: &Options) -> Result<u32, Error> {
    // A survey connects to all endpoints, and fetches the status of each.
    let Survey {
        clients, statuses, ..
    } = Survey::of(options).await?;
    let has_replica =
        |status: &StatusResponse| status.groups.iter().any(|replica| group.refers_to(replica));
    let index = statuses.iter().position(has_replica).unwrap_or(0);
    let (client, status) = (&clients[index], &statuses[index]);
    let fetched: Vec<_> = statuses.iter().collect();
    let group_id = client.group_id(group).await;
    if let Some(other) = find_named(new_name, &fetched, options).await? {
        // The group already has the new name, so a repeated command succeeds.
        if group_id.is_ok_and(|group_id| group_id == other.group_id) {
            return Ok(other.group_id);
        }
        return Err(Error::Refused {
            what: "rename",
            message: format!("group {} is called {new_name} already", other.group_id),
        });
    }
    let group_id = group_id?;
    let current_name = replica(status, group_id).map_or("", |group| group.name.as_str());
    name_group(client, group_id, current_name, new_name).await?;
    Ok(group_id)
}
