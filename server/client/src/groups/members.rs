//! Adds a node to a group (`group add`), and checks that a node may leave a group (`group leave`).
//!
//! The API calls a voter `Member`, and a learner `Observer`. `Client::answer` waits for the response to a call, up to the client's
//! timeout.

use multiraft_proto::admin::GroupStatus;
use multiraft_proto::node::member_config::Role;
use multiraft_proto::node::{GroupConfig, JoinRequest, MemberConfig};
use tonic::Code;

use super::Invitation;
use crate::address::parse_member;
use crate::cluster::enrol_together;
use crate::{Client, Error, Options};

/// A running node that is to become a member of a group.
#[derive(Clone)]
pub struct NewMember {
    client: Client,
    /// The node's id, Raft address and intended role.
    pub member: MemberConfig,
}

impl NewMember {
    /// Connects to the node at `endpoint`, and asks for its id. Its Raft address is also taken from the node, unless
    /// `raft_address` is given.
    ///
    /// # Errors
    /// The node does not respond, or has no Raft address at which other nodes could reach it.
    pub async fn meet(
        endpoint: &str,
        options: &Options,
        raft_address: Option<&str>,
        role: Role,
    ) -> Result<Self, Error> {
        // `for_work` selects the longer timeout, because a join can take a while.
        let client = Client::connect(endpoint, options).await?.for_work();
        let mut member = own_member(&client, raft_address).await?;
        member.role = role.into();
        Ok(Self { client, member })
    }

    /// Checks that the node can serve `group`, which has a dedicated client port. Fails if another group on the node uses that
    /// port.
    async fn check_port(&self, group: &GroupStatus) -> Result<(), Error> {
        let (node_status, port) = (self.client.status(&[]).await?, group.port);
        let other = node_status
            .groups
            .iter()
            .find(|other| other.port == port && other.group_id != group.group_id);
        let Some(other) = other else {
            return Ok(());
        };
        let message = format!(
            "group {} on node {} has port {port} too: change one with `group set`",
            other.group_id, node_status.node_id
        );
        Err(Error::Refused {
            what: "add",
            message,
        })
    }

    /// Makes the node join a group that has these members. Returns when the node has its role.
    ///
    /// # Errors
    /// The node's error, if the join fails.
    pub async fn join(&self, group_id: u32, mut members: Vec<MemberConfig>) -> Result<(), Error> {
        members.retain(|member| member.node_id != self.member.node_id);
        members.push(self.member.clone());
        let request = self.client.request(JoinRequest {
            group: Some(GroupConfig { group_id, members }),
        });
        self.client
            .answer("add", self.client.node().join(request))
            .await?;
        Ok(())
    }
}

/// Makes the node at `endpoint` join a group. `existing_member` is a client of a node that already has a replica of that group.
/// Returns the new member's entry in the membership.
pub async fn add(
    existing_member: &Client,
    group_id: u32,
    endpoint: &str,
    raft_address: Option<&str>,
    role: Role,
    options: &Options,
) -> Result<MemberConfig, Error> {
    let status = existing_member.status(&[group_id.into()]).await?;
    let joining = NewMember::meet(endpoint, options, raft_address, role).await?;
    if let Some(group) = status.groups.iter().find(|group| group.port != 0) {
        joining.check_port(group).await?;
    }
    let members = status.groups.into_iter().flat_map(|group| group.members);
    // An invitation is a placeholder learner that was added by address before its node ran. The joining node replaces each invitation
    // that has its address.
    let (invitations, members): (Vec<_>, Vec<_>) = members.partition(|other| {
        Invitation::of(other.node_id).is_some()
            && other.role() == Role::Observer
            && other.node_id != joining.member.node_id
            && (&other.host, other.port) == (&joining.member.host, joining.member.port)
    });
    let future_members = [members.as_slice(), std::slice::from_ref(&joining.member)].concat();
    // A node that is registered ("enrolled") in a cluster's metadata group refuses unregistered peers. If either node is
    // enrolled, all members are therefore enrolled first.
    enrol_together(
        "add",
        &[existing_member, &joining.client],
        &future_members,
        options,
    )
    .await?;
    for MemberConfig { node_id, .. } in invitations {
        existing_member
            .remove_member("add", group_id, node_id)
            .await?;
    }
    joining.join(group_id, members).await?;
    Ok(joining.member)
}

/// Returns the membership entry for the node of `client`, from its status. `raft_address` overrides the node's own address.
pub async fn own_member(
    client: &Client,
    raft_address: Option<&str>,
) -> Result<MemberConfig, Error> {
    let status = client.status(&[]).await?;
    let address = raft_address.unwrap_or(&status.raft_address);
    let member = parse_member(&format!("{}={address}", status.node_id));
    let member = member.map_err(|reason| Error::Usage {
        message: format!("--raft-address {address}: {reason}"),
    })?;
    if ["0.0.0.0", "::"].contains(&member.host.as_str()) {
        return Err(Error::Usage {
            message: format!(
                "node {} listens on all addresses: say with --raft-address under which the others reach it",
                member.node_id
            ),
        });
    }
    Ok(member)
}

/// Fails if the node of `client` is the last member of the group, because leaving would delete the group's data.
pub async fn check_not_last(client: &Client, group: u32) -> Result<(), Error> {
    let groups = match client.status(&[group.into()]).await {
        Ok(status) => status.groups,
        // Repeating `leave` on a node that has already left is not an error.
        Err(error) if error.code() == Some(Code::NotFound) => return Ok(()),
        Err(failure) => return Err(failure),
    };
    if groups.iter().all(|group| group.members.len() != 1) {
        return Ok(());
    }
    Err(Error::Refused {
        what: "leave",
        message: format!(
            "this node is the last member of group {group}: the group and its data would be gone. `multiraft \
             group export` makes a copy; --delete-group leaves all the same"
        ),
    })
}
