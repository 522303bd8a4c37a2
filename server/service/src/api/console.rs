//! Implements the gRPC service `multiraft.console.v1.Console`, which the web console calls. The handlers delegate to `Console`.

mod http;

use std::sync::Arc;

use multiraft_proto::console::{
    GroupRequest, GroupResponse, OverviewRequest, OverviewResponse, UpkeepRequest, UpkeepResponse,
    console_server,
};
use tonic::{Request, Response, Status};

pub(crate) use self::http::router;
use super::Reply;
use crate::config::Role;
use crate::console::Console;

/// Helpers for reading an `OverviewResponse`.
pub mod merge {
    pub use crate::console::merge::{is_directory, unpack};
}

/// The `Console` service of a running node.
pub(crate) struct ConsoleService(pub Arc<Console>);

impl ConsoleService {
    /// Returns the caller's role on this node. A caller without an assigned role gets the lowest role.
    fn role<T>(&self, request: &Request<T>) -> Result<Role, Status> {
        // The gate checks each client's identity and permissions.
        let role = self.0.node().gate.role(request.extensions())?;
        Ok(role.unwrap_or(Role::Read))
    }
}

#[tonic::async_trait]
impl console_server::Console for ConsoleService {
    async fn overview(&self, request: Request<OverviewRequest>) -> Reply<OverviewResponse> {
        // A role is named after the command-line flag that assigns it: `--reader` gives "reader".
        let flag = self.role(&request)?.flag();
        let role = flag.trim_start_matches('-').to_owned();
        let overview = self.0.overview().await;
        Ok(Response::new(OverviewResponse { role, ..overview }))
    }

    async fn group(&self, request: Request<GroupRequest>) -> Reply<GroupResponse> {
        let (role, group_ref) = (self.role(&request)?, request.get_ref().group.parse()?);
        self.0.group(group_ref, role).await.map(Response::new)
    }

    /// Runs a maintenance action ("upkeep") on any node of the cluster.
    async fn upkeep(&self, request: Request<UpkeepRequest>) -> Reply<UpkeepResponse> {
        let outcome = self.0.upkeep(request.into_inner()).await?;
        Ok(Response::new(UpkeepResponse { outcome }))
    }
}
