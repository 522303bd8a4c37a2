//! `etcdserverpb.Lease`: leases, whose keys are deleted when the owner stops renewing them.
//!
//! Only the leader measures a lease's age, so the TTL in a response must not promise more than the leader will grant:
//! - `TimeToLive` returns the remaining time by the leader's clock, rounded down. A follower asks the leader. That query adds
//!   about 5 ms for a client that sends one request at a time.
//! - A renewal returns the full TTL if it completes within 0.4 s. The time beyond that is rounded up to whole seconds, and
//!   subtracted from the TTL: a renewal that takes 0.5 s returns 9 for a TTL of 10. If no time is left, the node renews the
//!   lease again.
//!
//! Requests reach a group's log and state through the [`Gate`]. `Gate::enter` returns a gate for one call, with the request's group
//! and credentials.

use std::pin::Pin;
use std::sync::Arc;

use keep_alive::{keep_alive, rate_limited};
use multiraft_engine::types::GroupId;
use multiraft_kv::auth::Need;
use multiraft_kv::check::check_lease;
use multiraft_kv::{Credentials, command};
use multiraft_proto::etcdserverpb::lease_server::Lease;
use multiraft_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use tokio::sync::mpsc;
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::LINEARIZABLE;
use crate::admission::Cost;
use crate::admission::responses::counted;
use crate::api::Reply;
use crate::groups::backend::Backend;
use crate::groups::binding::Binding;
use crate::groups::gate::Gate;
use crate::groups::status::refused;

mod keep_alive;

/// The minimum TTL of a lease, in seconds. A Raft election, during which no lease can be renewed, may take this long.
const MIN_SECONDS: i64 = 2;
/// The TTL of the lease that is granted when a client requests a lock, or campaigns in an election, without a lease, as in etcd.
const SESSION_SECONDS: i64 = 60;
/// Upper bound for the keep-alive responses that one client has not read yet.
const MAX_QUEUED_RESPONSES: usize = 64;

/// etcd's `Lease` service.
#[derive(Debug, Clone)]
pub struct LeaseService<B> {
    gate: Gate<B>,
}

impl<B: Backend> LeaseService<B> {
    /// Creates the service, which reaches groups through `gate`.
    pub fn new(gate: Gate<B>) -> Self {
        Self { gate }
    }
}

#[tonic::async_trait]
impl<B: Backend> Lease for LeaseService<B> {
    type LeaseKeepAliveStream =
        Pin<Box<dyn Stream<Item = Result<LeaseKeepAliveResponse, Status>> + Send>>;

    async fn lease_grant(&self, request: Request<LeaseGrantRequest>) -> Reply<LeaseGrantResponse> {
        let (gate, group, credentials) = self.gate.enter(&request)?;
        let mut request = request.into_inner();
        check_lease(&request).map_err(refused)?;
        request.ttl = request.ttl.max(MIN_SECONDS);
        // An id of 0 lets the node choose the id.
        if request.id == 0 {
            request.id = rand::random_range(1..i64::MAX);
        }
        let request = command::Request::LeaseGrant(request);
        Ok(Response::new(
            gate.propose(group, &credentials, request).await?,
        ))
    }

    async fn lease_revoke(
        &self,
        request: Request<LeaseRevokeRequest>,
    ) -> Reply<LeaseRevokeResponse> {
        let (gate, group, credentials) = self.gate.enter(&request)?;
        let request = command::Request::LeaseRevoke(request.into_inner());
        Ok(Response::new(
            gate.propose(group, &credentials, request).await?,
        ))
    }

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> Reply<Self::LeaseKeepAliveStream> {
        // The binding ends the stream if the client chose the group by name, and the group later loses that name.
        let (binding, credentials) = Binding::of(&self.gate, &request)?;
        let (group, binding) = (binding.group, Arc::new(binding));
        let caller = Arc::new((binding.gate.clone(), credentials));
        let caller_to_charge = Arc::clone(&caller);
        // Keep-alive requests count against the group's rate limit. `rate_limited` calls the closure once for each batch of requests,
        // so a batch costs one unit.
        let requests = rate_limited(request.into_inner(), move || {
            let caller_to_charge = Arc::clone(&caller_to_charge);
            async move {
                let (gate, credentials) = &*caller_to_charge;
                gate.pay_for_keep_alives(group, credentials, Cost::of_units(1))
                    .await;
            }
        });
        let binding_for_renewals = Arc::clone(&binding);
        let renew = move |id| {
            let (caller, binding) = (Arc::clone(&caller), Arc::clone(&binding_for_renewals));
            let request = command::Request::LeaseRenew(LeaseKeepAliveRequest { id });
            async move {
                let (gate, credentials) = &*caller;
                binding.check()?;
                let renewed = gate.propose(group, credentials, request).await;
                // The group may have lost its name during the proposal. That error takes precedence over the renewal's result.
                binding.check().and(renewed)
            }
        };
        let (responses, stream) = mpsc::channel(MAX_QUEUED_RESPONSES);
        let gate = self.gate.clone();
        tokio::spawn(async move {
            // `reserve` takes memory for a pending renewal from the group's budget.
            let reserve = |bytes| gate.tenants().room_in_stream(group, bytes);
            tokio::select! {
                () = keep_alive(requests, responses.clone(), reserve, renew) => {}
                // The name no longer refers to this group.
                status = binding.wait_until_broken() => drop(responses.send(Err(status)).await),
                // This node can no longer serve the group, so the client must reconnect to another member.
                status = gate.wait_for_eviction(group) => drop(responses.send(Err(status)).await),
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<LeaseTimeToLiveRequest>,
    ) -> Reply<LeaseTimeToLiveResponse> {
        let (gate, group, credentials) = self.gate.enter(&request)?;
        let LeaseTimeToLiveRequest {
            id,
            keys: wants_keys,
        } = request.into_inner();
        // Wait until this replica has applied all committed entries.
        let read_index = gate.barrier(group, LINEARIZABLE).await?;
        // Listing the keys needs the permission to read them. Any authenticated ("known") user may read the TTL.
        let permission = if wants_keys {
            Need::Lease(id)
        } else {
            Need::Known
        };
        // The result counts against the group's memory budget for responses, until `reservation` is dropped.
        let lease = self.gate.read_counted(
            group,
            &credentials,
            move |machine, credentials, should_continue| {
                machine.check(group, credentials, &permission)?;
                // `lease_while` omits the keys if it gets no callback.
                machine.lease_while(group, read_index, id, wants_keys.then_some(should_continue))
            },
        );
        let ((header, lease), reservation) = lease.await?;
        let mut response = LeaseTimeToLiveResponse {
            header: Some(header),
            id,
            ttl: -1, // etcd's value for a missing lease, replaced below if the lease exists
            ..LeaseTimeToLiveResponse::default()
        };
        if let Some(lease) = lease {
            // `lease_remaining` asks the leader. It returns `None` if there is no other node to ask, and the local clock then applies.
            let remaining = self.gate.backend().lease_remaining(group, read_index, id);
            let remaining = remaining.await?.unwrap_or(lease.remaining);
            response.ttl = i64::try_from(remaining.as_secs()).unwrap_or(i64::MAX);
            response.granted_ttl = lease.ttl;
            response.keys = lease.keys;
        }
        // Fill in the ids of the cluster and the member.
        self.gate.sign_for(group, &mut response.header);
        Ok(counted(response, reservation))
    }

    async fn lease_leases(
        &self,
        request: Request<LeaseLeasesRequest>,
    ) -> Reply<LeaseLeasesResponse> {
        let (gate, group, credentials) = self.gate.enter(&request)?;
        let read_index = gate.barrier(group, LINEARIZABLE).await?;
        let leases = self.gate.ask(group, move |machine| {
            machine.check(group, &credentials, &Need::Leases)?;
            machine.leases(group, read_index)
        });
        let (header, ids) = leases.await?;
        let mut response = LeaseLeasesResponse {
            header: Some(header),
            leases: ids.into_iter().map(|id| LeaseStatus { id }).collect(),
        };
        self.gate.sign_for(group, &mut response.header);
        // The reply counts against the group's memory budget for responses until the client has read it.
        self.gate.answers().reply(group, response)
    }
}

/// Returns `id`, or grants a new lease if `id` is zero. This serves clients that request a lock without a lease. The new lease is
/// never renewed.
pub(super) async fn grant_if_none<B: Backend>(
    gate: &Gate<B>,
    group: GroupId,
    credentials: &Credentials,
    id: i64,
) -> Result<i64, Status> {
    if id != 0 {
        return Ok(id);
    }
    let request = LeaseGrantRequest {
        ttl: SESSION_SECONDS,
        id: rand::random_range(1..i64::MAX),
    };
    let request = command::Request::LeaseGrant(request);
    let granted: LeaseGrantResponse = gate.propose(group, credentials, request).await?;
    Ok(granted.id)
}

#[cfg(test)]
mod tests;
