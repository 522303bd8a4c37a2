//! `v3lockpb.Lock`: distributed locks. A client holds a lock until it calls `Unlock`, or until its lease expires.
//!
//! The clients of a lock form a queue of keys in the group, and the first client in the queue holds the lock.

use multiraft_kv::command;
use multiraft_proto::etcdserverpb::{DeleteRangeRequest, DeleteRangeResponse};
use multiraft_proto::v3lockpb::lock_server::Lock;
use multiraft_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use tonic::{Request, Response};

use super::lease::grant_if_none;
use super::wait_queue::WaitQueue;
use crate::api::Reply;
use crate::groups::backend::Backend;
use crate::groups::binding::Binding;
use crate::groups::gate::Gate;

/// etcd's `Lock` service.
#[derive(Debug, Clone)]
pub struct LockService<B> {
    /// Gives access to each group's log and state.
    gate: Gate<B>,
}

impl<B: Backend> LockService<B> {
    /// Creates the service, which reaches groups through `gate`.
    pub fn new(gate: Gate<B>) -> Self {
        Self { gate }
    }
}

#[tonic::async_trait]
impl<B: Backend> Lock for LockService<B> {
    async fn lock(&self, request: Request<LockRequest>) -> Reply<LockResponse> {
        // A client may select its group by name. The binding remembers that group name for as long as the call waits.
        let (binding, credentials) = Binding::of(&self.gate, &request)?;
        // `name` is the name of the lock.
        let (LockRequest { name, lease }, group) = (request.into_inner(), binding.group);
        // A request without a lease gets a new lease.
        let lease = grant_if_none(&binding.gate, group, &credentials, lease).await?;
        let queue = WaitQueue::new(binding.gate.clone(), group, credentials, &name);
        // `guard` ends the wait with an error if, for example, the group loses the name by which the client selected it.
        let (entry, header) = binding.guard(queue.join(lease, None).await?.wait()).await?;
        let key = entry.key;
        Ok(Response::new(LockResponse { header, key }))
    }

    async fn unlock(&self, request: Request<UnlockRequest>) -> Reply<UnlockResponse> {
        // `enter` resolves the request's group and its client's credentials.
        let (gate, group, credentials) = self.gate.enter(&request)?;
        let delete = DeleteRangeRequest {
            key: request.into_inner().key,
            ..DeleteRangeRequest::default()
        };
        let delete = command::Request::DeleteRange(delete);
        let deleted: DeleteRangeResponse = gate.propose(group, &credentials, delete).await?;
        let header = deleted.header;
        Ok(Response::new(UnlockResponse { header }))
    }
}
