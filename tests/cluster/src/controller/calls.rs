//! The controller's calls, and its wait for `member_ready`.

use std::sync::Arc;
use std::time::SystemTime;

use multiraft_proto::node::member_config::Role;
use multiraft_proto::node::node_client::NodeClient;
use multiraft_proto::node::{
    BootstrapRequest, GroupConfig, JoinRequest, LeaveRequest, MemberConfig,
};
use tokio::task::JoinSet;
use tonic::Code;

use super::placement::Members;
use super::{Controller, PATIENCE};
use crate::directory::{persist, require};
use crate::{Cluster, Problem};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Call {
    Bootstrap,
    /// The founding call at a node that has left. It may be refused, and must have no effect.
    StaleBootstrap,
    Join,
    Leave,
}

impl Controller<'_> {
    /// The calls that follow every start of a process.
    pub(super) async fn on_start(&self, node: u32) -> Result<(), Problem> {
        for calls in self.calls_at_start(node) {
            self.call_all(&calls).await?;
        }
        Ok(())
    }

    /// The Joins, and then the Bootstraps.
    pub(super) fn calls_at_start(&self, node: u32) -> [Vec<(Call, u32, u32)>; 2] {
        let (mut joins, mut bootstraps) = (Vec::new(), Vec::new());
        for (&group, placement) in &self.groups {
            if placement.joined.contains(&node) {
                joins.push((Call::Join, group, node));
            }
            if placement.founders.contains_key(&node) {
                if placement.members.contains_key(&node) {
                    bootstraps.push((Call::Bootstrap, group, node));
                } else if placement.left.contains(&node) {
                    bootstraps.push((Call::StaleBootstrap, group, node));
                }
            }
        }
        [joins, bootstraps]
    }

    /// Makes calls concurrently. Each names its group, and then its node.
    pub(super) async fn call_all(&self, calls: &[(Call, u32, u32)]) -> Result<(), Problem> {
        self.spawn_calls(calls)
            .join_all()
            .await
            .into_iter()
            .collect()
    }

    pub(super) fn spawn_calls(&self, calls: &[(Call, u32, u32)]) -> JoinSet<Result<(), Problem>> {
        let mut calling = JoinSet::new();
        for &(call, group_id, node) in calls {
            let placement = &self.groups[&group_id];
            let members = self.configs(match call {
                Call::Bootstrap | Call::StaleBootstrap => &placement.founders,
                Call::Join | Call::Leave => &placement.members,
            });
            calling.spawn(call.make(
                Arc::clone(self.cluster),
                node,
                GroupConfig { group_id, members },
            ));
        }
        calling
    }

    pub(super) fn configs(&self, members: &Members) -> Vec<MemberConfig> {
        let config = |(&node, &role): (&u32, &Role)| MemberConfig {
            role: role.into(),
            ..self.cluster.node(node).member(node)
        };
        members.iter().map(config).collect()
    }

    /// Waits until each replica of a node has sent `member_ready` after `since`.
    pub(super) async fn await_node(&self, node: u32, since: SystemTime) -> Result<(), Problem> {
        for (&group, placement) in &self.groups {
            if placement.members.contains_key(&node) {
                self.await_member(group, node, since).await?;
            }
        }
        self.cluster.note(format!("node {node} is ready"));
        Ok(())
    }

    pub(super) async fn await_member(
        &self,
        group: u32,
        node: u32,
        since: SystemTime,
    ) -> Result<(), Problem> {
        let is_ready = || async {
            require(
                self.view.lock().ready_at(group, node) >= Some(since),
                &"no member_ready",
            )
        };
        persist(
            &format!("node {node} is ready in group {group}"),
            PATIENCE,
            is_ready,
        )
        .await
    }
}

impl Call {
    /// Repeats the call until it has a final response.
    async fn make(
        self,
        cluster: Arc<Cluster>,
        node: u32,
        config: GroupConfig,
    ) -> Result<(), Problem> {
        let group_id = config.group_id;
        let what = format!("{self:?} of group {group_id} at node {node}");
        let attempt = || async {
            let mut client = NodeClient::new(cluster.node(node).channel.clone());
            let group = Some(config.clone());
            let response = match self {
                Self::Bootstrap | Self::StaleBootstrap => {
                    client.bootstrap(BootstrapRequest { group }).await.map(drop)
                }
                Self::Join => client.join(JoinRequest { group }).await.map(drop),
                Self::Leave => client.leave(LeaveRequest { group_id }).await.map(drop),
            };
            match response {
                Err(status) if is_transient(status.code()) => Err(status),
                response => Ok(response.err()),
            }
        };
        let refusal = persist(&what, PATIENCE, attempt).await?;
        let (code, text) = refusal
            .as_ref()
            .map_or((Code::Ok, ""), |it| (it.code(), it.message()));
        let outcome = format!("{what}: {code:?} {text}");
        cluster.note(&outcome);
        match (self, code) {
            // An earlier attempt to leave may have lost its response.
            (_, Code::Ok) | (Self::StaleBootstrap, _) | (Self::Leave, Code::NotFound) => Ok(()),
            _ => Err(Problem(outcome)),
        }
    }
}

/// A broken connection gives `Unknown` or `Cancelled`.
fn is_transient(code: Code) -> bool {
    matches!(
        code,
        Code::Unavailable | Code::DeadlineExceeded | Code::Unknown | Code::Cancelled
    )
}
