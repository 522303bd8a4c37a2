//! Builds the status of a node and its groups, for the admin API's `Status` call.

use std::collections::BTreeMap;
use std::time::Duration;

use multiraft_engine::traits::{Log, PeerAddress};
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_logdb::LogSpace;
use multiraft_proto::admin::group_status::Role;
use multiraft_proto::admin::{LogStatus, NodeCondition, PeerStatus, StatusRequest, StatusResponse};
use multiraft_server_client::{GROUP_METADATA, GroupRef};
use tonic::Status;

use super::Operations;
use crate::error::BackendError;
use crate::groups::{Backend, convert};

/// How long a status request waits for a group's revision.
const REVISION_TIMEOUT: Duration = Duration::from_millis(100);

impl Operations {
    /// Returns the group with this name. If this node has left the group, the error carries the group's id.
    fn group_named(&self, name: String) -> Result<GroupId, Status> {
        let former_group = self.node.host.machine().group_once_named(&name);
        let found = self.node.gate.find(GroupRef::Name(name));
        found.map_err(|error| {
            let is_unknown = matches!(error, BackendError::UnknownName(_));
            let refusal = Status::from(error);
            match former_group.filter(|_| is_unknown) {
                Some(group) => with_group_id(group, refusal),
                None => refusal,
            }
        })
    }

    /// Returns the status of this node and of the requested groups, or of all groups if none is named.
    pub async fn status(&self, request: StatusRequest) -> Result<StatusResponse, Status> {
        let mut wanted: Vec<GroupId> = request.group_ids.into_iter().map(GroupId).collect();
        for name in request.names {
            wanted.push(self.group_named(name)?);
        }
        let groups = self.node.host.status(&wanted).await;
        let is_missing = |id: &&GroupId| !groups.iter().any(|g| g.group == **id);
        if let Some(missing) = wanted.iter().find(is_missing) {
            let refusal = Status::not_found(format!("group {missing} is not on this node"));
            return Err(with_group_id(*missing, refusal));
        }
        // The revision is reported only if the request names a single group.
        let revision = match wanted[..] {
            [group] => self.revision(group).await,
            _ => None,
        };
        // The disk usage of the log that all groups share.
        let space = self.node.log_space().await;
        let ports = self.node.gate.backend().ports();
        let api_statuses = groups.iter().map(|group| {
            let log_bytes = space.groups.get(&group.group).copied();
            let name = self.node.host.machine().name(group.group);
            let mut api_status = convert::group_status(
                group,
                log_bytes.unwrap_or_default(),
                name.unwrap_or_default(),
            );
            api_status.revision = revision.unwrap_or(0);
            // A witness votes but stores no data, so it has no size and no quota.
            if api_status.role() != Role::Witness {
                api_status.size_bytes = Some(self.node.host.machine().bytes_now(group.group));
                api_status.quota_bytes = Some(self.node.gate.backend().group_quota(group.group));
            }
            // A group may have a dedicated client port. The status gives its address, or the reason why it could not be opened.
            if let Some(&port) = ports.get(&group.group) {
                api_status.port = port.into();
                match self.node.gate.backend().port_state(group.group, port) {
                    Some(Ok(address)) => api_status.port_address = address,
                    Some(Err(failure)) => api_status.port_failure = failure,
                    None => {}
                }
            }
            api_status
        });
        let members = groups.iter().flat_map(|group| &group.membership.members);
        let others = members.filter(|(node, _)| **node != self.node.about.node);
        let peers = others.map(|(node, member)| (*node, member.address.clone()));
        Ok(StatusResponse {
            node_id: self.node.about.node.get(),
            cluster_id: self.node.about.cluster_id,
            incarnation: self.node.about.incarnation,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            peer_protocol: multiraft_transport::handshake::VERSION.to_string(),
            command_format: multiraft_kv::command::FORMAT,
            api_address: self.node.about.api_address.clone(),
            raft_address: self.node.about.raft_address.clone(),
            data_dir: self.node.about.data_dir.clone(),
            groups: api_statuses.collect(),
            peers: self.peer_statuses(peers.collect()),
            log: Some(self.log_status(&space)),
            condition: NodeCondition::from(self.node.evaluate_health().condition()).into(),
        })
    }

    /// Returns the group's current revision, or `None` if the local replica is not ready.
    /// It waits only briefly for a group that is loading, or for a slow disk.
    async fn revision(&self, group: GroupId) -> Option<i64> {
        let polling = async {
            while self.node.events.is_ready(group) {
                if let Some(revision) = self.node.host.machine().revision_now(group) {
                    return Some(revision);
                }
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            None
        };
        tokio::time::timeout(REVISION_TIMEOUT, polling).await.ok()?
    }

    /// Converts the log's disk usage for the API.
    pub fn log_status(&self, space: &LogSpace) -> LogStatus {
        // The group with the most live bytes in the oldest log file "pins" that file. Id 0 means that there is no such group.
        let (GroupId(pinned_by), pinned_bytes) = space.pinned_by.unwrap_or((GroupId(0), 0));
        LogStatus {
            file_bytes: space.file_bytes,
            live_bytes: space.live_bytes,
            pinned_by,
            pinned_bytes,
            free_bytes: space.free_bytes,
            capacity_bytes: self.node.log.account().volume().capacity_bytes,
            has_room: self.node.log.has_room(),
            durable_entries: Some(self.node.log.durable_entries().get()),
            fsyncs: Some(self.node.log.metrics().syncs.get()),
        }
    }

    /// Returns the connection state and the API address of each of these peers.
    pub fn peer_statuses(&self, peers: BTreeMap<NodeId, PeerAddress>) -> Vec<PeerStatus> {
        let connected = self.node.events.connected();
        let clients = self.node.transport.client_addresses();
        let statuses = peers.into_iter().map(|(node, address)| PeerStatus {
            node_id: node.get(),
            address: address.to_string(),
            connected: connected.contains(&node),
            api_address: (clients.get(&node)).map_or_else(String::new, ToString::to_string),
        });
        statuses.collect()
    }
}

/// Adds the id of a missing group to an error's metadata. A repeated `group leave NAME` needs the id after the replica is gone.
fn with_group_id(group: GroupId, mut refusal: Status) -> Status {
    let metadata = refusal.metadata_mut();
    metadata.insert(GROUP_METADATA, group.0.into());
    refusal
}
