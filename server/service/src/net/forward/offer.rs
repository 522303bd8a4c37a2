//! Forwards a client's call to another node, by offering it to one member of its group after another until one accepts it.
//!
//! The `Route` lists the members to try. They come from the *catalog*, which is this node's copy of the cluster's metadata, or else
//! from a local replica. There are two rounds:
//! 1. Only a healthy member accepts. A member that declines reports its [`Fitness`], which says how well its replica can serve.
//! 2. If all have declined, the call is offered as a last resort to the members whose fitness is better than the local replica's.
//!
//! The fitness values are, from best to worst: `Fit`, `FullLeader` (a leader with a full disk), `Waiting` (for a leader, or to catch
//! up), `Sick` (a hanging or full disk), and `Unable` (no usable replica).
//!
//! If no member accepts, `Forwarder::forward` tries again later, serves the call itself, or fails it.

use std::time::Instant;

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Request, Response};
use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::NodeId;
use multiraft_server_client::GroupRef;
use multiraft_server_cluster::internal::route::{Fitness, last_resorts};
use tonic::{Code, Status};

use super::relay::Upload;
use super::{
    Credentials, DECLINED, Forwarder, LAST_RESORT, LEADS, ROUTE_TIMEOUT, Route, SICK, envelope,
};
use crate::admission::connection::OpenCall;
use crate::cluster::links::{CallFailure, Lane, MAX_HEAD_BYTES};
use crate::error::{BackendError, ELSEWHERE};
use crate::groups::gate::NEEDS_LEADER;
use crate::groups::local::health::attempts::Attempt;
use crate::methods::{Kind, Method, is_group_page};
use crate::telemetry::calls::code_in;

/// A call that no node has accepted yet.
pub(super) struct Offer<'a> {
    forwarder: &'a Forwarder,
    /// The method, URI and headers of the request as the client has sent it.
    pub head: Parts,
    /// The request's body.
    upload: Upload,
    method: Method,
    credentials: Credentials,
    /// The call's share of its client's memory budget, against which large headers are counted.
    open_call: &'a OpenCall,
    started_at: Instant,
    /// Records which members are slow to serve a KV call, so that later calls try those members last.
    attempt: Option<Attempt<'a>>,
}

/// The outcome of offering a call to all members of a route.
pub(super) enum OfferOutcome {
    Accepted(Response<Body>),
    /// No member has accepted the call, but a later attempt may succeed.
    Retry,
    /// This node should handle the call itself, because no member can serve it better.
    Local,
}

/// The result of offering a call to one member.
enum MemberReply {
    Accepted(Response<Body>),
    Declined(Fitness),
    /// The member is slow or down. The call is safe to repeat at another member.
    Overdue,
}

impl<'a> Offer<'a> {
    pub fn new(
        forwarder: &'a Forwarder,
        head: Parts,
        upload: Upload,
        method: Method,
        credentials: Credentials,
        open_call: &'a OpenCall,
    ) -> Self {
        Self {
            forwarder,
            head,
            upload,
            method,
            credentials,
            open_call,
            started_at: Instant::now(),
            attempt: None,
        }
    }

    pub fn into_request(self) -> Request<Body> {
        Request::from_parts(self.head, self.upload.into_body())
    }

    /// Offers the call to each member, and then again to those that would accept it as a last resort.
    ///
    /// During an election, a stream that requires a leader skips the second round, and is retried later. Otherwise this could happen:
    /// 1. The leader dies, and the watches that were forwarded to it end.
    /// 2. The client resumes them at once. A member accepts them in the second round, and fails them with "no leader".
    /// 3. etcd's client treats that error as final, so a Kubernetes API server lists all its objects again.
    pub async fn send_to_members(&mut self, route: &Route) -> Result<OfferOutcome, Status> {
        let Some(mut outgoing_head) = self.head_if_forwardable(route)? else {
            return if self.has_local_fallback(route) {
                Ok(OfferOutcome::Local)
            } else {
                Err(tls_required_error())
            };
        };
        let lane = self.reserve_head_and_choose_lane(&outgoing_head)?;
        // Retries end `ROUTE_TIMEOUT` after the first attempt.
        let has_timed_out = self.started_at.elapsed() > ROUTE_TIMEOUT;
        // Round 1: only a fit member accepts.
        let (mut declined, mut has_overdue_member) = (Vec::new(), false);
        for member @ (node, _) in &route.members {
            match self.try_member(route, member, &outgoing_head, lane).await? {
                MemberReply::Accepted(response) => return Ok(OfferOutcome::Accepted(response)),
                MemberReply::Declined(fitness) => declined.push((*node, fitness)),
                MemberReply::Overdue => has_overdue_member = true,
            }
        }
        let is_electing = declined
            .iter()
            .any(|(_, fitness)| *fitness == Fitness::Waiting);
        let is_stream_needing_leader =
            self.is_stream() && outgoing_head.headers.contains_key(NEEDS_LEADER);
        if is_electing && is_stream_needing_leader && !has_timed_out {
            return Ok(OfferOutcome::Retry);
        }
        // Round 2: with this header, any member with a usable replica accepts.
        outgoing_head
            .headers
            .insert(LAST_RESORT, HeaderValue::from_static("1"));
        let local_fitness = self.local_fitness(route);
        for node in last_resorts(local_fitness, declined) {
            if let Some(member) = route.members.iter().find(|(id, _)| *id == node)
                && let MemberReply::Accepted(response) =
                    self.try_member(route, member, &outgoing_head, lane).await?
            {
                return Ok(OfferOutcome::Accepted(response));
            }
        }
        // A retry may succeed if the catalog lags behind a replica move, or if a member was only slow.
        let may_succeed_later = route.is_from_catalog || has_overdue_member;
        if local_fitness == Fitness::Unable && may_succeed_later && !has_timed_out {
            Ok(OfferOutcome::Retry)
        } else if self.has_local_fallback(route) {
            Ok(OfferOutcome::Local)
        } else {
            Err(no_member_error(route.group_ref.as_ref(), &route.members))
        }
    }

    fn local_fitness(&self, route: &Route) -> Fitness {
        route
            .group_id
            .map_or(Fitness::Unable, |group| self.forwarder.fitness(group))
    }

    /// Returns whether this node handles a call that no member accepts. It does so in two cases:
    /// - It has a usable replica.
    /// - The catalog has no record of the call's group. The local service then gives the most informative error.
    fn has_local_fallback(&self, route: &Route) -> bool {
        self.local_fitness(route) != Fitness::Unable
            || (route.group_ref.is_some() && !route.is_from_catalog)
    }

    /// Builds the request head of the forwarded call. Returns `None` if the call has a secret that must not be sent without TLS.
    fn head_if_forwardable(&self, route: &Route) -> Result<Option<Parts>, Status> {
        let (forwarder, group) = (self.forwarder, route.group_ref.as_ref());
        let mut headers = self.credentials.headers(&self.head, group)?;
        // The header tells the receiver which cluster this node belongs to. The id of its metadata group (the directory) identifies it.
        if let Ok(cluster) = forwarder.agent.cluster() {
            headers.insert(envelope::DIRECTORY, cluster.directory_id.into());
        }
        let has_secret = self.method.kind == Kind::Auth || envelope::has_token(&headers);
        // A secret is a password or a token. If this node's API uses TLS, a secret must not continue over a plaintext connection.
        let needs_tls = has_secret && forwarder.node.about.has_tls;
        let may_forward = forwarder.has_peer_tls || !needs_tls;
        may_forward
            .then(|| envelope::outgoing_head(&self.head, headers, group))
            .transpose()
    }

    fn is_stream(&self) -> bool {
        self.method.has_request_stream() || self.method.has_response_stream()
    }

    /// Counts a request head against its client's memory budget, and chooses its `Lane`. Nodes use separate connections (lanes)
    /// for unary calls and for streams.
    fn reserve_head_and_choose_lane(&self, head: &Parts) -> Result<Lane, Status> {
        let bytes = envelope::head_bytes(head);
        if bytes > MAX_HEAD_BYTES as usize {
            Err(Status::resource_exhausted(format!(
                "multiraft: the call's headers and certificates have {bytes} bytes, and at most {MAX_HEAD_BYTES} are forwarded: \
                 shorten the certificate chain"
            )))
        } else if !self.open_call.try_reserve_if_large(bytes) {
            Err(BackendError::Busy.into())
        } else if self.is_stream() {
            Ok(Lane::Streams)
        } else {
            Ok(Lane::Calls)
        }
    }

    /// Sends the call to one member.
    async fn try_member(
        &mut self,
        route: &Route,
        (peer, address): &(NodeId, PeerAddress),
        head: &Parts,
        lane: Lane,
    ) -> Result<MemberReply, BackendError> {
        // A KV call is timed. If it was sent to another member before, `switch_to` records that member as slow.
        if let Some(group) = route.group_id.filter(|_| self.method.kind == Kind::Keys) {
            let attempts = &self.forwarder.node.gate.backend().attempts;
            self.attempt
                .get_or_insert_with(|| attempts.begin(group, *peer))
                .switch_to(*peer);
        }
        let calling = async {
            let connection = self
                .forwarder
                .agent
                .links
                .connect((*peer, lane), address)
                .await?;
            let (body, body_sender) = self.upload.body_for_member();
            let request = Request::from_parts(head.clone(), body);
            // A call that is safe to repeat is abandoned if the member goes down. The HTTP pages for health and metrics are such calls.
            let response = if self.method.is_repeatable() || is_group_page(head.uri.path()) {
                connection.call_until_peer_is_down(request).await?
            } else {
                connection.call(request).await?
            };
            Ok((response, body_sender))
        };
        let (response, body_sender) = match calling.await {
            Ok(sent) => sent,
            Err(CallFailure::NotSent) => return Ok(MemberReply::Declined(Fitness::Unable)),
            Err(CallFailure::Overdue) => return Ok(MemberReply::Overdue),
            Err(CallFailure::Lost) => return Err(BackendError::Timeout),
        };
        if let Some(fitness) = declined_fitness(response.headers(), self.method) {
            return Ok(MemberReply::Declined(fitness));
        }
        if let Some(attempt) = self.attempt.take()
            && code_in(response.headers()) != Some(Code::Unavailable)
        {
            attempt.succeed();
        }
        // A bidirectional stream sends its messages only after a member has accepted it.
        self.upload.release_duplex(body_sender);
        Ok(MemberReply::Accepted(response))
    }
}

/// Returns the fitness of a member that has declined a call without any effect, or `None` if the member accepted the call.
///
/// The response headers are cumulative: `LAST_RESORT` alone means `Waiting`, `SICK` is added for `Sick`, and `LEADS` is added to both
/// for `FullLeader`.
fn declined_fitness(headers: &HeaderMap, method: Method) -> Option<Fitness> {
    if !headers.contains_key(DECLINED) {
        // The member has accepted the call, but may have failed it with `ELSEWHERE`, which means that another node can serve it.
        // That counts as declining, except for a lock or election call. Such a call may have joined its wait queue before the
        // replica left the group, so it must not be repeated.
        (headers.contains_key(ELSEWHERE) && method.kind != Kind::LockOrElection)
            .then_some(Fitness::Unable)
    } else if headers.contains_key(LEADS) {
        Some(Fitness::FullLeader)
    } else if headers.contains_key(SICK) {
        Some(Fitness::Sick)
    } else if headers.contains_key(LAST_RESORT) {
        Some(Fitness::Waiting)
    } else {
        Some(Fitness::Unable)
    }
}

fn tls_required_error() -> Status {
    Status::failed_precondition(
        "multiraft: a token or password cannot be passed on between nodes without TLS: give the nodes peer certificates, or ask a \
         node that has the group",
    )
}

fn no_member_error(group: Option<&GroupRef>, members: &[(NodeId, PeerAddress)]) -> Status {
    let nodes: Vec<u32> = members.iter().map(|(node, _)| node.get()).collect();
    let nodes = multiraft_server_cluster::list(&nodes);
    let reason = match group {
        Some(group) => {
            format!("no node of group {group} takes the call from this node (asked: {nodes})")
        }
        None => format!("node {nodes} does not take the call from this node"),
    };
    BackendError::Unavailable(reason).into()
}

#[cfg(test)]
mod tests {
    use multiraft_engine::types::GroupId;

    use super::super::receive::refusal;
    use super::super::with_flag;
    use super::*;

    #[test]
    fn a_refusal_carries_the_fitness_of_its_member() {
        for fitness in [
            Fitness::FullLeader,
            Fitness::Waiting,
            Fitness::Sick,
            Fitness::Unable,
        ] {
            let status = with_flag(refusal(GroupId(7), fitness), DECLINED);
            let headers = status.metadata().clone().into_headers();
            assert_eq!(
                declined_fitness(&headers, Method::non_grpc()),
                Some(fitness)
            );
        }
    }
}
