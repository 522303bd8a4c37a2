//! Sets the dedicated client port of a group, for the admin API. Clients that connect to such a port reach that group.

use multiraft_kv::command::OptionChange;
use multiraft_proto::admin::SetGroupPortRequest;
use multiraft_proto::cluster::update_group_request::Setting;
use multiraft_proto::cluster::{Policy, UpdateGroupRequest};
use tonic::Status;

use super::Operations;
use crate::groups::convert;
use crate::telemetry::process::files_for_clients;

impl Operations {
    /// Sets a group's port. Port 0 removes it.
    ///
    /// A cluster with a directory (the group that lists all groups) stores the port in the group's record there. Otherwise the
    /// change goes through the group's log, so that each member stores the port with the group's state.
    pub async fn set_port(&self, request: SetGroupPortRequest) -> Result<(), Status> {
        let group = convert::group_id(request.group_id)?;
        let port = u16::try_from(request.port).map_err(|_| {
            Status::invalid_argument(format!("port {} is outside 1..=65535", request.port))
        })?;
        // `barrier` waits as a linearizable read does (`false` means not serializable), so the local replica is up to date.
        self.node.gate.barrier(group, false).await?;
        let ports = self.node.gate.backend().ports();
        if ports.get(&group).copied().unwrap_or(0) == port {
            return Ok(());
        }
        if let Some((other, _)) = ports.iter().find(|(_, used_port)| **used_port == port) {
            return Err(Status::already_exists(format!(
                "group {other} has port {port} already"
            )));
        }
        if port != 0 {
            self.try_port(port).await?;
        }
        // An enrolled node belongs to a cluster with a directory.
        if self.agent.is_enrolled() {
            let request = UpdateGroupRequest {
                policy: Some(Policy {
                    port: port.into(),
                    ..Policy::default()
                }),
                unset: Vec::from_iter((port == 0).then_some(Setting::Port.into())),
                ..UpdateGroupRequest::default()
            };
            return self.agent.update_local(group, request).await;
        }
        let change = OptionChange::Port(port);
        self.node.gate.change_options(group, change).await.map(drop)
    }

    /// Fails if this node cannot open the port. Group ports may use at most half of the file descriptors that are set aside for
    /// clients.
    pub(super) async fn try_port(&self, port: u16) -> Result<(), Status> {
        let (backend, max_ports) = (self.node.gate.backend(), files_for_clients() / 2);
        if backend.ports().len() >= max_ports {
            return Err(Status::failed_precondition(format!(
                "node {} has open files for only {max_ports} group ports: raise its limit (LimitNOFILE, ulimit -n)",
                self.node.about.node
            )));
        }
        let listener = backend.listen(port).await;
        listener.map(drop).map_err(Status::failed_precondition)
    }
}
