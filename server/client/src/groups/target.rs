//! A node that a procedure works on.

use multiraft_proto::admin::{GroupStatus, StatusResponse};

use crate::{Client, Error, Options};

/// A node with its status.
pub(super) struct Target {
    pub client: Client,
    pub status: StatusResponse,
}

impl Target {
    pub fn replica(&self, group_id: u32) -> Option<&GroupStatus> {
        self.status
            .groups
            .iter()
            .find(|replica| replica.group_id == group_id)
    }
}

pub(super) async fn target(endpoint: &str, options: &Options) -> Result<Target, Error> {
    let client = Client::connect_named(endpoint, options).await?.for_work();
    let status = client.status(&[]).await?;
    Ok(Target { client, status })
}
