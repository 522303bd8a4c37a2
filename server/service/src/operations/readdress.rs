//! Corrects the addresses of a group's members when a caller repeats `Bootstrap`, the call that creates a group, with new addresses.
//!
//! The correction is an entry of the group's log. Recreating the replica would not be safe:
//! 1. the first corrected node connects to the others, and the group elects a leader;
//! 2. the second node votes and acknowledges entries just before it gets the repeated `Bootstrap`;
//! 3. that call recreates the replica, which forgets the vote and the entries.

use std::collections::BTreeMap;
use std::time::Duration;

use multiraft_engine::error::BootstrapError;
use multiraft_engine::raft::conf_change::{Change, ConfChange, Transition};
use multiraft_engine::raft::membership::{MemberRole, Membership};
use multiraft_engine::traits::{PeerAddress, Transport};
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_transport::Error;
use tonic::Status;

use super::Operations;
use crate::groups::convert;

/// How long a correction waits for a quorum. The caller may not have bootstrapped the other members yet.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(20);

impl Operations {
    /// Changes a group's addresses to those in `wanted`. Fails unless `wanted` has the same members in the same roles.
    pub(super) async fn readdress(
        &self,
        group: GroupId,
        wanted: &Membership,
        timeout: Duration,
    ) -> Result<(), Status> {
        let current = self.group(group).await?.membership;
        if !roles(&current).eq(roles(wanted)) {
            return Err(convert::bootstrap_status(&BootstrapError::Exists(group)));
        }
        let addresses: BTreeMap<_, _> = (wanted.members.iter())
            .filter(|(node, member)| current.members.get(node) != Some(member))
            .map(|(node, member)| (*node, member.address.clone()))
            .collect();
        // Each node must respond at its new address. Otherwise an outdated call could restore the former address of a moved node.
        for (&node, address) in &addresses {
            if !self.responds_at(node, address).await {
                return Err(Status::already_exists(format!(
                    "group {group} exists with another address of node {node}, and keeps it: that node's Raft port does not answer at {address}"
                )));
            }
            // The transport may use the new address before the change is committed.
            self.node.transport.introduce_peer(node, address.clone());
        }
        let updates = addresses.keys().copied().map(Change::Update).collect();
        let change = ConfChange {
            addresses,
            ..ConfChange::new(Transition::Auto, updates)
        };
        // `self.change` proposes the change, and retries until the predicate holds.
        let changing = self.change(group, change, |membership| {
            membership.members == wanted.members
        });
        match tokio::time::timeout(timeout.min(QUORUM_TIMEOUT), changing).await {
            Ok(changed) => changed.map(drop),
            Err(_) => Err(Status::unavailable(format!(
                "group {group} needs a quorum to change its addresses: send this call to the other members, and then here again"
            ))),
        }
    }

    /// Whether `node` is the node that listens at this Raft address.
    async fn responds_at(&self, node: NodeId, address: &PeerAddress) -> bool {
        let about = &self.node.about;
        if address.to_string() == about.raft_address {
            return node == about.node;
        }
        // A node that dials its own address gets `Duplicate`, with its own id.
        matches!(self.node.transport.identify(address).await, Ok(found) | Err(Error::Duplicate(found)) if found == node)
    }

    /// Logs a warning if a new group lists this node's API address instead of its Raft address. The group is not refused, because
    /// it still works if it has one member, or if its nodes are already connected for another group.
    pub(super) fn warn_of_api_address(&self, group: GroupId, membership: &Membership) {
        let about = &self.node.about;
        let own = membership.members.get(&about.node);
        if own.is_some_and(|own| own.address.to_string() == about.api_address) {
            tracing::warn!(%group, raft = about.raft_address, "the group lists this node's API address: repeat Bootstrap with the Raft addresses");
        }
    }
}

fn roles(membership: &Membership) -> impl Iterator<Item = (NodeId, MemberRole)> {
    (membership.members.iter()).map(|(node, member)| (*node, member.role))
}
