//! A client of one node, together with that node's status. The procedures that administer groups keep a `Target` per node.

use multiraft_proto::admin::{GroupStatus, StatusResponse};

use crate::{Client, Error, Options};

/// A node's client and status.
pub(super) struct Target {
    pub client: Client,
    pub status: StatusResponse,
}

impl Target {
    /// Fetches the node's status, and switches the client to the timeout for long-running calls.
    pub async fn of(client: Client) -> Result<Self, Error> {
        let client = client.for_work();
        let status = client.status(&[]).await?;
        Ok(Self { client, status })
    }

    pub fn replica(&self, group_id: u32) -> Option<&GroupStatus> {
        replica(&self.status, group_id)
    }
}

/// Returns the status of a node's replica of the group, if it has one.
pub(super) fn replica(status: &StatusResponse, group_id: u32) -> Option<&GroupStatus> {
    let mut groups = status.groups.iter();
    groups.find(|group| group.group_id == group_id)
}

/// Connects to the node at `endpoint`, and fetches its status.
pub(super) async fn target(endpoint: &str, options: &Options) -> Result<Target, Error> {
    // The address may come from a node's status. With an auth token, `connect_named` therefore refuses any address that the operator
    // has not listed as an endpoint.
    Target::of(Client::connect_named(endpoint, options).await?).await
}
