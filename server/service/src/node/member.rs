//! The lifecycle of a node that acts as an etcd member: how it enters its group, and how it learns that it was removed.
//!
//! Such a node has one Raft group, `EtcdMember::GROUP`, which corresponds to the etcd cluster. The command `multiraft etcd`
//! calls these functions.

mod left_out;
mod recovery;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use multiraft_engine::description::Description;
use multiraft_engine::raft::membership::{MemberRole, Membership};
use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::NodeId;
use multiraft_logdb::LogDb;
use multiraft_server_client::groups::Invitation;
use multiraft_transport::credentials::Credentials;
use tonic::Status;

pub use self::recovery::restored_digest;
use super::network::authentication;
use super::{Node, NodeError};
use crate::config::{EtcdMember, PeerIdentity};
use crate::groups::convert;
use crate::groups::local::peers::members_at;

/// How often a member checks for new connections to log.
const CONNECTIONS_PERIOD: Duration = Duration::from_millis(500);

/// How a node enters the group if its data directory has none.
#[derive(Debug, Clone)]
pub enum Entry {
    /// The node bootstraps ("founds") a new group with these initial members.
    Found(Membership),
    /// The node joins a running group with these members, which include this node.
    Join(Membership),
    /// The node starts a group as its only member, from an etcd snapshot.
    Import(Membership, PathBuf),
    /// The node starts a group with these members, each of which has an etcd database with the same [`restored_digest`].
    Restore(Membership, PathBuf),
}

/// Asks the node at a peer address for the group's members, before this node has an id. Returns that node's cluster id too.
///
/// `expected_ids` has the expected ids of the cluster and of that peer. The outer error means that this node's credentials are
/// unusable. The inner error says why the peer has returned no members.
pub async fn ask_for_members(
    peers: &PeerIdentity,
    member: &EtcdMember,
    expected_ids: (u64, NodeId),
    address: &PeerAddress,
) -> Result<Result<(u64, Membership), String>, NodeError> {
    let check = member.peer_check.clone();
    let (cluster_id, peer_id) = expected_ids;
    let credentials = Credentials::open_with(&authentication(peers)?, check, cluster_id, peer_id)?;
    Ok(members_at(
        (&credentials, &member.peer_ports),
        expected_ids,
        address,
        EtcdMember::GROUP,
    )
    .await)
}

/// Returns this member's Raft address from its stored membership, so that the member can advertise that address.
///
/// The stored address is used only if the settings have a peer listener but no peer URL to advertise. Otherwise the result is `None`.
pub(super) fn stored_address(
    member: &EtcdMember,
    log: &LogDb,
    node: NodeId,
) -> Option<PeerAddress> {
    if member.peer_ports.listeners.is_empty() || !member.peer_urls.is_empty() {
        return None;
    }
    // The log stores an encoded description of each group, which includes the group's membership.
    let (_, stored) = log
        .descriptions()
        .into_iter()
        .find(|(group, _)| *group == EtcdMember::GROUP)?;
    let own = Description::decode(&stored)
        .ok()?
        .membership
        .members
        .remove(&node)?;
    Some(own.address)
}

impl Node {
    /// Whether the data directory has the group, or had it until this member was removed.
    pub fn knows_group(&self) -> bool {
        self.parts.log.groups().contains(&EtcdMember::GROUP) || self.was_removed()
    }

    /// Whether this node has left the group, which continues on the other members.
    fn was_removed(&self) -> bool {
        self.parts.events.is_elsewhere(EtcdMember::GROUP)
    }

    /// Creates the node's replica of the group.
    pub async fn enter(&self, entry: Entry) -> Result<(), Status> {
        let (host, group) = (&self.parts.host, EtcdMember::GROUP);
        // With `--force-new-cluster`, the transport starts isolated, to keep the node's former peers out. This node has no replica
        // yet and thus no former peers, so the isolation ends.
        self.parts.transport.end_isolation();
        match entry {
            Entry::Found(members) => {
                let bootstrapped = host.bootstrap(group, convert::founding(members)).await;
                bootstrapped.map_err(|error| convert::bootstrap_status(&error))
            }
            Entry::Join(members) => self.join(members).await,
            Entry::Restore(members, file) => self.restore(members, file).await,
            Entry::Import(members, file) => {
                self.operations.import_file(group, members, &file).await
            }
        }
    }

    /// Completes a join that a restart has interrupted.
    pub async fn resume(&self) -> Result<(), Status> {
        let Some(status) = self.parts.host.status(&[EtcdMember::GROUP]).await.pop() else {
            return Ok(());
        };
        // A new voter joins as a learner, so the restart may have come before its promotion.
        let lacks_vote =
            status.member_role == Some(MemberRole::Learner) && self.was_added_as_voter();
        if status.is_joining || lacks_vote {
            self.join(status.membership).await?;
        }
        Ok(())
    }

    /// Whether `MemberAdd` has added this member as a voter. The node id encodes the requested role, which `Invitation` extracts.
    fn was_added_as_voter(&self) -> bool {
        Invitation::of(self.parts.about.node.get()) == Some(Invitation::Voter)
    }

    /// Joins the group. A member that was added as a voter requests that role, although `members` may list it as a learner.
    async fn join(&self, members: Membership) -> Result<(), Status> {
        let mut members = members.members;
        if let Some(own) = members
            .get_mut(&self.parts.about.node)
            .filter(|_| self.was_added_as_voter())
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

    /// Waits until the group has a quorum, and this member has caught up with the group.
    pub async fn serving(&self) {
        let gate = &self.parts.gate;
        gate.startup_complete().await;
        // A restored database has a placeholder ("blank") key for signing tokens, which must be replaced by a random one.
        let replace_key = async {
            let is_serializable = true;
            // `barrier` returns the log index that must be applied before the signing key is read.
            let barrier = gate.barrier(EtcdMember::GROUP, is_serializable).await?;
            gate.replace_blank_key(barrier).await
        };
        if let Err(status) = replace_key.await {
            tracing::debug!(%status, "the next login checks the key of the tokens");
        }
    }

    /// Logs each connection to a peer with etcd's message, until the future is dropped.
    ///
    /// Scripts that were written for etcd take the first such line as proof of membership, so the caller must wait for
    /// [`Self::serving`] first.
    pub async fn log_connections(&self) {
        let mut previously_connected = BTreeSet::new();
        loop {
            let connected = BTreeSet::from_iter(self.parts.events.connected());
            for (peers, change) in [
                (connected.difference(&previously_connected), "established"),
                (previously_connected.difference(&connected), "lost"),
            ] {
                for peer in peers {
                    tracing::info!(
                        "remote-peer-id" = format!("{:x}", peer.get()),
                        "{change} TCP streaming connection with remote peer"
                    );
                }
            }
            previously_connected = connected;
            tokio::time::sleep(CONNECTIONS_PERIOD).await;
        }
    }

    /// Waits until this member has been removed from the group.
    pub async fn removed(&self) {
        // `alarm` returns a signal that fires every second while the group is out of service on this node, as it is after a removal.
        // The signal is unrelated to etcd's alarms.
        let out_of_service = self.parts.gate.alarm(EtcdMember::GROUP);
        loop {
            let notified = out_of_service.notified();
            if self.was_removed() {
                return;
            }
            notified.await;
        }
    }
}
