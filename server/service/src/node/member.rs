//! How a node that stands in for an etcd member comes into its group, and how it learns that it was removed.

use std::path::PathBuf;

use multiraft_engine::raft::membership::{MemberRole, Membership};
use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::NodeId;
use multiraft_server_client::groups::Invitation;
use multiraft_transport::credentials::Credentials;
use tonic::Status;

use super::{Node, NodeError, authentication};
use crate::api::admin::AdminService;
use crate::config::{EtcdMember, PeerIdentity};
use crate::groups::convert;
use crate::groups::local::peers::members_at;

/// How a node gets the group if its data directory has none.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum Entry {
    /// It begins with these members.
    Found(Membership),
    /// It runs on these members, and this node is among them.
    Join(Membership),
    /// It begins with this node alone, from an etcd snapshot.
    Import(Membership, PathBuf),
}

/// Asks the node at a peer address for the group's members, before this node has an id. Returns that node's cluster id too.
///
/// `guess` is the expected cluster and node. The inner error says why that node has not told them.
pub async fn ask_for_members(
    peers: &PeerIdentity,
    member: &EtcdMember,
    guess: (u64, NodeId),
    address: &PeerAddress,
) -> Result<Result<(u64, Membership), String>, NodeError> {
    let check = member.peer_check.clone();
    let credentials = Credentials::open_with(&authentication(peers)?, check, guess.0, guess.1)?;
    Ok(members_at(&credentials, guess, address, EtcdMember::GROUP).await)
}

impl Node {
    /// Whether the data directory has the group, or had it until this member was removed.
    pub fn knows_group(&self) -> bool {
        self.parts.log.groups().contains(&EtcdMember::GROUP) || self.was_removed()
    }

    fn was_removed(&self) -> bool {
        self.parts.events.is_elsewhere(EtcdMember::GROUP)
    }

    /// Gives the node its group.
    pub async fn enter(&self, entry: Entry) -> Result<(), Status> {
        let (host, group) = (&self.parts.host, EtcdMember::GROUP);
        match entry {
            Entry::Found(members) => {
                let begun = host.bootstrap(group, convert::founding(members)).await;
                begun.map_err(|error| convert::bootstrap_status(&error))
            }
            Entry::Join(members) => self.join(members).await,
            Entry::Import(members, file) => {
                let admin = AdminService::new(self.parts.clone());
                admin.copy_in_file(group, members, &file).await
            }
        }
    }

    /// Completes a join that a restart has interrupted.
    pub async fn resume(&self) -> Result<(), Status> {
        let Some(status) = self.parts.host.status(&[EtcdMember::GROUP]).await.pop() else {
            return Ok(());
        };
        let lacks_vote =
            status.member_role == Some(MemberRole::Learner) && self.is_invited_to_vote();
        if status.is_joining || lacks_vote {
            self.join(status.membership).await?;
        }
        Ok(())
    }

    fn is_invited_to_vote(&self) -> bool {
        Invitation::of(self.parts.about.node.get()) == Some(Invitation::Voter)
    }

    async fn join(&self, members: Membership) -> Result<(), Status> {
        let mut members = members.members;
        if let Some(own) = members
            .get_mut(&self.parts.about.node)
            .filter(|_| self.is_invited_to_vote())
        {
            own.role = MemberRole::Voter;
        }
        let joined = self
            .parts
            .host
            .join(EtcdMember::GROUP, Membership::new(members))
            .await;
        joined.map_err(|error| convert::join_status(&error))
    }

    /// Returns when the group has a quorum, and this member has caught up with it.
    pub async fn serving(&self) {
        self.parts.gate.opened().await;
    }

    /// Returns when this member was removed from the group.
    pub async fn removed(&self) {
        let alarm = self.parts.gate.alarm(EtcdMember::GROUP);
        loop {
            let rung = alarm.notified();
            if self.was_removed() {
                return;
            }
            rung.await;
        }
    }
}
