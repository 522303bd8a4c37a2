//! Fetches the users of a live group for the import that replaces it.
//!
//! The importing node need not have a replica of that group, so it asks the group's voters. The users never pass through the client:
//! they include password hashes and the key that signs tokens, and a node without access rules takes an import from anybody.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_kv::backup::{BEGINNING, Users};
use multiraft_proto::cluster::users_response::Row;
use multiraft_proto::cluster::{GroupRecord, UsersRequest, UsersResponse};
use multiraft_server_client::refusal::Advice;
use multiraft_server_cluster::{is_directory, is_live};
use tokio::time::timeout;
use tonic::Status;

use super::Agent;
use crate::groups::Backend;

/// How long a voter waits for a quorum, before it responds with the users that it has applied.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a voter may take to respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

impl Agent {
    /// Returns the users of the live group that `import` replaces, or `None` if it replaces none.
    ///
    /// Without a quorum, they come from the voter that has applied the most entries.
    pub async fn replaced_users(&self, import: GroupId) -> Result<Option<Users>, Status> {
        let Some(replaced) = self.replaced_by(import) else {
            return Ok(None);
        };
        let request = UsersRequest {
            directory_id: self.cluster()?.directory_id,
            group_id: replaced.group_id,
        };
        let mut responses = FuturesUnordered::new();
        for voter in replaced.nodes.iter().copied().filter_map(NodeId::new) {
            responses.push(timeout(RESPONSE_TIMEOUT, self.users_at(voter, request)));
        }
        let mut newest = UsersResponse::default();
        while !newest.is_confirmed
            && let Some(response) = responses.next().await
        {
            match response {
                Ok(Ok(users))
                    if users.is_confirmed || users.applied_index > newest.applied_index =>
                {
                    newest = users;
                }
                Ok(Err(status)) => {
                    tracing::debug!(%status, "a voter does not tell its group's users");
                }
                Ok(Ok(_)) | Err(_) => {}
            }
        }
        let has_response = newest.applied_index > 0;
        let users = Users::from_rows(newest.rows.into_iter().map(|row| (row.key, row.value)));
        users.filter(|_| has_response).map(Some).ok_or_else(|| {
            Advice::InMessage.attach(Status::failed_precondition(format!(
                "no replica of group {} tells its users: start its nodes, or take the users of the backup with --restore-users",
                replaced.group_id
            )))
        })
    }

    /// Returns the record of the live group that an import replaces.
    fn replaced_by(&self, import: GroupId) -> Option<GroupRecord> {
        let catalog = self.records().read();
        let predecessor = catalog.group(catalog.group(import.0)?.predecessor)?;
        // The `predecessor` of an import that replaces no group equals the id of the first directory.
        (is_live(predecessor) && !is_directory(predecessor.group_id)).then(|| predecessor.clone())
    }

    /// Asks any node for a group's users, including this one.
    async fn users_at(&self, node: NodeId, request: UsersRequest) -> Result<UsersResponse, Status> {
        if node == self.node.about.node {
            return self.local_users(request).await;
        }
        let mut peer = self.peer(node)?;
        Ok(peer.users(request).await?.into_inner())
    }

    /// Returns the users in this node's replica of a group.
    pub(super) async fn local_users(&self, request: UsersRequest) -> Result<UsersResponse, Status> {
        if self.cluster()?.directory_id != request.directory_id {
            return Err(Status::failed_precondition(
                "the node belongs to another directory",
            ));
        }
        let (gate, group) = (&self.node.gate, GroupId(request.group_id));
        // The gate's own barrier would refuse a group that an unfinished replacement has sealed.
        let barrier = timeout(QUORUM_TIMEOUT, gate.backend().read_barrier(group)).await;
        let read_index = barrier.ok().and_then(Result::ok);
        let needed = read_index.unwrap_or(BEGINNING.0);
        let reading = gate.ask(group, move |machine| machine.users(group, needed));
        let (users, applied) = reading.await?;
        let rows = users.into_rows().map(|(key, value)| Row { key, value });
        Ok(UsersResponse {
            rows: rows.collect(),
            applied_index: applied.0,
            is_confirmed: read_index.is_some(),
        })
    }
}
