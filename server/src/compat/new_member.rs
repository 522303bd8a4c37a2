//! [`groups::NewMember`] with the argument and error types of the command line.

use multiraft_proto::node::MemberConfig;
use multiraft_proto::node::member_config::Role;
use multiraft_server_client::groups;

use crate::cli::{ConnectionArgs, Failure};

/// A running node that is to become a member of a group.
pub struct NewMember {
    node: groups::NewMember,
    /// Its entry in the membership.
    pub member: MemberConfig,
}

impl NewMember {
    /// See [`groups::NewMember::meet`].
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

    /// See [`groups::NewMember::join`].
    pub async fn join(&self, group_id: u32, members: Vec<MemberConfig>) -> Result<(), Failure> {
        let mut node = self.node.clone();
        node.member.clone_from(&self.member);
        Ok(node.join(group_id, members).await?)
    }
}
