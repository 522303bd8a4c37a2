//! Reaches any node of a cluster through the connection to one node, which forwards the calls.
//!
//! That node must be *enrolled*: it must have joined the directory, the Raft group that holds a record of each node and group.
//! A [`Directory`] is a client of such a node.

use std::collections::BTreeMap;

use multiraft_proto::admin::{PeerStatus, StatusResponse};
use multiraft_proto::cluster::node_record::Wish;
use multiraft_proto::cluster::node_state::Health;
use multiraft_proto::cluster::{GroupRecord, ListGroupsRequest, NodeRecord};
use tokio::task::JoinSet;
use tonic::Code;

use super::Directory;
use super::directory::fetch_record;
use crate::{Client, Error, GroupRef, Options, Warning};

/// Returns a client for a peer. If `directory` is given, its connected node forwards the client's calls. Otherwise the client
/// connects to the peer's advertised address.
pub async fn reach(
    directory: Option<&Directory>,
    peer: &PeerStatus,
    options: &Options,
) -> Result<Client, Error> {
    match directory {
        Some(directory) => Ok(directory.client.via(peer.node_id)),
        None => Client::connect_named(&peer.api_address, options).await,
    }
}

/// Tries a group's replicas in turn, with calls that the node of `client` forwards. Returns a client for the first replica that
/// responds, and the group's id.
///
/// Returns `None` if the group's record is unavailable: the node is not enrolled, the client may not read the directory, or the
/// group does not exist.
pub(crate) async fn find_replica_via(
    client: &Client,
    group: &GroupRef,
) -> Option<Result<(Client, u32), Error>> {
    let (record, _) = fetch_record("status", client, group).await.ok()?;
    let mut last_failure = None;
    for &node in &record.nodes {
        let member = client.via(node);
        match member.replica_id(&record.group_id.into()).await {
            Ok(group_id) => return Some(Ok((member, group_id))),
            Err(failure) => last_failure = Some(Err(failure)),
        }
    }
    last_failure
}

/// Returns the nodes that have a replica of a group, or are getting one.
fn replica_nodes(group: &GroupRecord) -> impl Iterator<Item = u32> {
    // A move is a change of the group's voters that is in progress. `to` is the node that the move adds, or 0 if it adds none.
    let move_target = group.r#move.map(|step| step.to).filter(|node| *node != 0);
    // `nodes` lists the voters with data. `other_members` lists the learners and the witnesses (voters without data).
    group
        .nodes
        .iter()
        .chain(&group.other_members)
        .copied()
        .chain(move_target)
}

impl Directory {
    /// Returns the records of all nodes from [`Self::survey`], the directory's most recently fetched report of the cluster's state.
    pub fn nodes(&self) -> impl Iterator<Item = &NodeRecord> {
        self.survey.nodes.iter().flat_map(|node| &node.record)
    }

    /// Returns all nodes that are not retired (permanently removed). `connected` is false for a node that is known to be down.
    pub fn peers(&self) -> Vec<PeerStatus> {
        let peers = self.survey.nodes.iter().filter_map(|node| {
            let record = node
                .record
                .as_ref()
                // A node's `Wish` is the state that the operator has requested for it.
                .filter(|record| record.wish() != Wish::Retired)?;
            Some(PeerStatus {
                node_id: record.node_id,
                address: record.raft_address.clone(),
                connected: matches!(node.health(), Health::Up | Health::Unknown),
                api_address: record.api_address.clone(),
            })
        });
        peers.collect()
    }

    /// Returns the status of the nodes that host these groups, or of all nodes if `groups` is empty. Each node that does not
    /// respond causes a warning.
    pub async fn statuses(&self, groups: &[GroupRef]) -> Result<Vec<StatusResponse>, Error> {
        let mut groups_by_node: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
        if !groups.is_empty() {
            let request = ListGroupsRequest {
                groups: groups.iter().map(ToString::to_string).collect(),
                ..ListGroupsRequest::default()
            };
            for group in self.list(request).await?.groups {
                replica_nodes(&group)
                    .for_each(|node| groups_by_node.entry(node).or_default().push(group.group_id));
            }
        }
        let mut calls = JoinSet::new();
        for PeerStatus {
            node_id: node,
            connected,
            ..
        } in self.peers()
        {
            let ids = groups_by_node.remove(&node);
            // A node is skipped if it hosts none of the requested groups.
            if ids.is_none() && !groups.is_empty() {
                continue;
            }
            if connected {
                calls.spawn(status_of(self.client.via(node), ids.unwrap_or_default()));
            } else {
                self.options.warn(Warning::NodeSilent { node });
            }
        }
        let mut statuses = Vec::new();
        for response in calls.join_all().await {
            match response {
                Ok(status) => statuses.push(status),
                Err(failure) => self.options.warn(Warning::NodeUnasked(failure)),
            }
        }
        statuses.sort_by_key(|status| status.node_id);
        Ok(statuses)
    }
}

/// Returns a node's status for these groups. A missing replica is not an error, because a record may list a node whose replica
/// has just been removed or has not been created yet.
async fn status_of(node: Client, ids: Vec<u32>) -> Result<StatusResponse, Error> {
    let groups: Vec<GroupRef> = ids.iter().map(|id| (*id).into()).collect();
    match node.status(&groups).await {
        Err(failure) if failure.code() == Some(Code::NotFound) => {
            let mut status = node.status(&[]).await?;
            status.groups.retain(|group| ids.contains(&group.group_id));
            Ok(status)
        }
        outcome => outcome,
    }
}
