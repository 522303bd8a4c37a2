//! Adds another node to a group, for etcd's `MemberAdd`. The command `group add` performs the same steps on the client side.
//!
//! There are two cases:
//! - A running node is told to join. It catches up as a learner, and then gets the requested role.
//! - A node that has not started yet is *invited*. The group lists a learner with that node's address and a random node id. The id
//!   encodes whether the learner becomes a voter once the node runs.

use std::time::Duration;

use multiraft_engine::raft::conf_change::{Change, ConfChange, Transition};
use multiraft_engine::raft::membership::{MAX_MEMBERS, Membership};
use multiraft_engine::shard::GroupStatus;
use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_proto::node::member_config::Role;
use multiraft_server_client::groups::{Invitation, NewMember};
use multiraft_server_client::{Error, Options};
use tonic::{Code, Status};

use super::Operations;
use crate::groups::{Backend, convert};

/// How long a call waits for a new member to get its role, once the group lists it. The join continues after the call returns.
const ROLE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a running node may take to identify itself.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of join attempts. Each gives a lagging new member about a minute to catch up and get its role.
const MAX_ATTEMPTS: usize = 60;

impl Operations {
    /// Makes the node at this address join a group. Returns when the group's membership lists the node. If the group has much data, the
    /// node is then still a learner, and gets its role later.
    ///
    /// `address` is that of the node's API. It may also be the Raft address, if the node shares another group with this node.
    /// If this node cannot connect to a running node there, the address is invited instead ([`Invitation`]).
    pub async fn add(
        &self,
        group: GroupId,
        address: &PeerAddress,
        role: Role,
    ) -> Result<NodeId, Status> {
        let Some(new_member) = self.connect_to_node(address, role).await else {
            return self.invite(group, address, role).await;
        };
        let node = convert::node_id(new_member.member.node_id)?;
        let membership = self.group(group).await?.membership;
        if membership.members.contains_key(&node) {
            return Err(url_exists());
        }
        let mut joining = tokio::spawn(join(
            new_member,
            group,
            convert::member_configs(&membership),
        ));
        // `request_until` repeats a request until the group's status meets a condition. With `no_request`, it only polls the status.
        let no_request = || {};
        let is_listed = |status: &GroupStatus| status.membership.members.contains_key(&node);
        let listing_and_role_timeout = async {
            let listed = self.request_until(group, no_request, is_listed).await;
            tokio::time::sleep(ROLE_TIMEOUT).await;
            listed
        };
        // The wait ends when the join is complete, or `ROLE_TIMEOUT` after the group has listed the node.
        tokio::select! {
            joined = &mut joining => {
                let joined = joined.map_err(|error| Status::internal(error.to_string()))?;
                joined.map_err(join_error_status)?;
            }
            listed = listing_and_role_timeout => drop(listed?),
        }
        // The join can complete before this node has applied the membership change.
        self.request_until(group, no_request, is_listed).await?;
        Ok(node)
    }

    /// Connects to the running node at an address, and asks for its id. Returns `None` if that fails.
    ///
    /// The connection has no credentials. It is therefore not attempted if this node uses TLS or access rules, or replaces a member of
    /// an etcd cluster (`mode().member()`).
    async fn connect_to_node(&self, address: &PeerAddress, role: Role) -> Option<NewMember> {
        let (about, gate) = (&self.node.about, &self.node.gate);
        if about.has_tls || gate.backend().access().is_some() || gate.mode().member().is_some() {
            return None;
        }
        let known_node = self.node.events.node_at(address);
        let client_addresses = self.node.transport.client_addresses();
        let api_address = known_node
            .and_then(|node| client_addresses.get(&node))
            .unwrap_or(address)
            .to_string();
        let options = Options::default();
        let connecting = tokio::time::timeout(
            IDENTIFY_TIMEOUT,
            NewMember::meet(&api_address, &options, None, role),
        );
        connecting.await.ok()?.ok()
    }

    /// Invites a node that has not started yet, and returns its new node id.
    async fn invite(
        &self,
        group: GroupId,
        address: &PeerAddress,
        role: Role,
    ) -> Result<NodeId, Status> {
        // `Observer` is the API's name for a learner.
        let invitation = if role == Role::Observer {
            Invitation::Learner
        } else {
            Invitation::Voter
        };
        // `draw` picks the random node id.
        let node = convert::node_id(invitation.draw())?;
        if self.group(group).await?.membership.members.len() >= MAX_MEMBERS {
            return Err(Status::failed_precondition(format!(
                "multiraft: a group has at most {MAX_MEMBERS} members"
            )));
        }
        let change = ConfChange {
            addresses: [(node, address.clone())].into(),
            ..ConfChange::new(Transition::Auto, vec![Change::Learner(node)])
        };
        // The change is done once any member has the address. A concurrent call may have added that member, under another id.
        let has_address = |membership: &Membership| {
            membership
                .members
                .values()
                .any(|member| member.address == *address)
        };
        let members = self.change(group, change, has_address).await?;
        let is_added = members.iter().any(|member| member.node_id == node.get());
        is_added.then_some(node).ok_or_else(url_exists)
    }
}

/// Whether a member was invited, and its node has never run.
///
/// The membership records an incarnation (the random id of a data directory) only for a node that has run.
pub(crate) fn is_unstarted(membership: &Membership, node: NodeId) -> bool {
    Invitation::of(node.get()).is_some() && !membership.incarnations.contains_key(&node)
}

/// Repeats the join until the node has its role.
async fn join(
    new_member: NewMember,
    group: GroupId,
    members: Vec<multiraft_proto::node::MemberConfig>,
) -> Result<(), Error> {
    let mut attempts = 1;
    loop {
        match new_member.join(group.0, members.clone()).await {
            Err(failure) if attempts < MAX_ATTEMPTS && is_catching_up(&failure) => attempts += 1,
            joined => return joined,
        }
    }
}

/// Whether a join has only timed out or was cancelled. The node continues to catch up in both cases.
fn is_catching_up(failure: &Error) -> bool {
    matches!(failure, Error::Timeout { .. })
        || matches!(
            failure.code(),
            Some(Code::DeadlineExceeded | Code::Cancelled)
        )
}

/// Returns etcd's error for a member that exists already.
pub(crate) fn url_exists() -> Status {
    Status::failed_precondition("etcdserver: Peer URLs already exists")
}

fn join_error_status(failure: Error) -> Status {
    match failure {
        Error::Status { status, .. } => *status,
        other => Status::unavailable(format!(
            "multiraft: {other}: the URL must be that of a running node, by its API's address"
        )),
    }
}
