//! Sets the name of a group, for the admin API. Clients can select a group by its name instead of its id.

use multiraft_kv::command::{self, encode_command};
use multiraft_kv::{Refusal, Response};
use multiraft_proto::admin::NameGroupRequest;
use multiraft_proto::cluster::UpdateGroupRequest;
use multiraft_proto::kv_command::GroupName;
use tonic::Status;

use super::Operations;
use crate::groups::status::refused;
use crate::groups::{Backend, convert};

impl Operations {
    /// Names a group through its log, so that each member stores the name with the group's state.
    /// If the cluster has a directory (the group that lists all groups), the group's record there is updated first.
    ///
    /// `request.replaces` is the name that the caller expects the group to have now. It guards against a concurrent rename.
    pub async fn name(&self, request: NameGroupRequest) -> Result<(), Status> {
        let group = convert::group_id(request.group_id)?;
        let NameGroupRequest { name, replaces, .. } = request;
        let backend = self.node.gate.backend();
        // An enrolled node belongs to a cluster with a directory.
        if self.agent.is_enrolled() {
            let recorded_name =
                (backend.catalog().group(group.0)).map(|record| record.name.clone());
            // A record that already has the new name is accepted, so that an interrupted call can be repeated.
            if recorded_name.is_some_and(|it| it != replaces && it != name) {
                return Err(refused(Refusal::Renamed));
            }
            let update = UpdateGroupRequest {
                name: Some(name.clone()),
                ..UpdateGroupRequest::default()
            };
            // `update_local` changes the directory's record of a group that has a replica on this node.
            self.agent.update_local(group, update).await?;
        }
        // With a directory, the update above has already checked that the name is free.
        let groups_with_name = self.node.host.machine().groups_named(&name);
        if !self.agent.is_enrolled()
            && let Some(other) = groups_with_name.into_iter().find(|other| *other != group)
        {
            return Err(Status::already_exists(format!(
                "group {other} is called {name} already: clients would not know which one they mean"
            )));
        }
        let request = command::Request::Name(GroupName { name, replaces });
        let command = encode_command(request).map_err(refused)?;
        let outcome = backend.propose(group, command, None).await?;
        match outcome.result.map_err(refused)? {
            Response::Named => Ok(()),
            other => {
                tracing::error!(%group, ?other, "the outcome is not that of the request");
                Err(Status::unavailable(
                    "the name may have been given: look, or ask again",
                ))
            }
        }
    }
}
