//! Reads and changes the records of the directory, the Raft group that lists the cluster's nodes and groups.
//!
//! The gRPC service in `api/directory.rs` calls these operations. `self.agent` is this node's client of the directory.

use multiraft_proto::cluster::submit_request::Order;
use multiraft_proto::cluster::{
    Changed, GroupRecord, ListGroupsRequest, ListGroupsResponse, group_record,
};
use multiraft_server_cluster::{is_directory, is_live};
use tonic::{Code, Status};

use super::Operations;

impl Operations {
    /// Submits a request (an `Order`) to the directory's leader.
    ///
    /// If the request gives a group a new port, this node first checks that it can open that port. The directory does not know
    /// which ports other programs use.
    pub async fn change_directory(&self, order: Order) -> Result<Changed, Status> {
        // Fails if this node has not joined a directory.
        self.agent.cluster()?;
        let policy = match &order {
            Order::CreateGroups(request) => request.policy,
            Order::UpdateGroup(request) => request.policy,
            _ => None,
        };
        let backend = self.node.gate.backend();
        let port = policy.and_then(|policy| u16::try_from(policy.port).ok());
        let is_new = |port: &u16| *port != 0 && !backend.catalog().ports().contains_key(port);
        if let Some(port) = port.filter(is_new) {
            self.try_port(port).await?;
        }
        Ok(self.agent.submit(order).await?.changed.unwrap_or_default())
    }

    /// Lists groups from the local copy of the records, after an attempt to bring that copy up to date.
    pub async fn list_groups(
        &self,
        request: ListGroupsRequest,
    ) -> Result<ListGroupsResponse, Status> {
        // Fails if this node has not joined a directory.
        self.agent.cluster()?;
        // `await_current_records` waits until the local copy (the catalog) has all acknowledged changes.
        let catch_up_result = self.agent.await_current_records().await;
        let catalog = self.node.gate.backend().catalog();
        // A copy that may be stale cannot prove that a group does not exist.
        let find = |group: &String| match (catalog.find(group), &catch_up_result) {
            (Err(status), Err(catch_up_error)) if status.code() == Code::NotFound => {
                Err(catch_up_error.clone())
            }
            (found, _) => found.cloned(),
        };
        // A deleted group keeps its data for a while, and is then purged. Both kinds are listed only on request.
        // The list of all groups never includes the directory's own group.
        let is_listed = |group: &&GroupRecord| {
            let is_wanted = match group.state() {
                group_record::State::Deleted => request.with_deleted,
                group_record::State::Purged => request.with_purged,
                _ => is_live(group),
            };
            is_wanted && !is_directory(group.group_id)
        };
        let groups = if request.groups.is_empty() {
            catalog.groups().filter(is_listed).cloned().collect()
        } else {
            request.groups.iter().map(find).collect::<Result<_, _>>()?
        };
        Ok(ListGroupsResponse {
            groups,
            nodes: catalog.nodes().cloned().collect(),
            cluster_id: self.node.about.cluster_id,
        })
    }
}
