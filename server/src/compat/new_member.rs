//! Provides `NewMember`, with which a program adds a running node to a group. The type remains for compatibility with earlier releases.
//!
//! The type wraps [`groups::NewMember`] of the client library, with the argument and error types of the command line.

use multiraft_proto::node::MemberConfig;
use multiraft_proto::node::member_config::Role;
use multiraft_server_client::groups;

use crate::cli::{ConnectionArgs, Failure};

/// A running node that is to become a member of a group.
pub struct NewMember {
    node: groups::NewMember,
    /// The node's entry in the group's membership.
    pub member: MemberConfig,
}

impl NewMember {
    /// Connects to the node, and asks it for its id and Raft address, as [`groups::NewMember::meet`] does.
    pub async fn meet(
        endpoint: &str,
        connection: &ConnectionArgs,
        raft_address: Option<&str>,
        role: Role,
    ) -> Result<Self, Failure> {
        let node =
            groups::NewMember::meet(endpoint, &connection.options(), raft_address, role).await?;
        Ok(Self {
            member: node.member.clone(),
            node,
        })
    }

    /// Makes the node join a group with these members, and waits until it has its role, as [`groups::NewMember::join`] does.
    pub async fn join(&self, group_id: u32, members: Vec<MemberConfig>) -> Result<(), Failure> {
        let mut node = self.node.clone();
        // The caller may have changed the public field `member` since `meet`.
        node.member.clone_from(&self.member);
        Ok(node.join(group_id, members).await?)
    }
}
