//! The receiving end of a forwarded call: verifies the client's identity, and declines calls that the local replica cannot serve.
//!
//! A node that cannot serve a client's call forwards it to a member of the group, over an HTTP/2 connection called a *tunnel*.
//! That node, the *sender*, offers the call in a first round. If all members decline, it offers the call again in a last-resort
//! round. The [`Fitness`] of a member's replica decides in which rounds the member accepts:
//!
//! | Fitness | State of the replica | Accepts a call |
//! |---|---|---|
//! | `Fit` | It can serve without delay. | in both rounds |
//! | `FullLeader` | It leads, and its disk is full. | as a last resort |
//! | `Waiting` | It has no leader, or is catching up. | as a last resort |
//! | `Sick` | Its disk hangs or is full. | as a last resort |
//! | `Unable` | It is missing or unusable. | never |
//!
//! A call is *for any member* if every member gives the same response, as for data and auth calls. Other calls, such as a status
//! request, concern one particular member. They are forwarded only between nodes that are enrolled (registered) in a *directory*,
//! the optional Raft group that stores the cluster's metadata.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::{HeaderMap, HeaderValue, Request};
use multiraft_engine::types::GroupId;
use multiraft_server_client::GROUP_METADATA;
use multiraft_server_cluster::internal::health::Obstacle;
use multiraft_server_cluster::internal::route::{Fitness, Round, accepts_call};
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tonic::Status;

use super::envelope::{AUTHORITY, CERTIFICATE, DEDICATED_PORT, DIRECTORY, SOLE_TENANT};
use super::{DECLINED, Forwarder, LAST_RESORT, LEADS, SICK, with_flag, with_metadata};
use crate::access::Principal;
use crate::access::certificate::ClientCertificate;
use crate::error::BackendError;
use crate::groups::Backend;
use crate::groups::gate::call::ResolvedCall;
use crate::groups::route::{Authority, DedicatedPort, Forwarded};
use crate::groups::sole_tenant::ForSoleTenant;
use crate::methods::{Kind, Method, is_group_page};

/// How long a verified certificate chain stays cached, unless the node's CAs or revocation lists change.
const VERIFIED_TTL: Duration = Duration::from_secs(60);
/// Upper bound for the total size of the cached chains.
const MAX_VERIFIED_BYTES: usize = 32 << 20;

/// Interval at which a slow forwarded call checks the state of the local replica.
const CHECK_PERIOD: Duration = Duration::from_millis(200);

/// A cache of the certificate chains of recent forwarded calls. A verification takes several times as long as a call.
#[derive(Default)]
pub(super) struct VerifiedChains {
    /// The verifier that accepted the chains, and the time at which the cache was started.
    verified_by: Option<(Arc<dyn ClientCertVerifier>, Instant)>,
    /// Each client's certificate, by the header values that have carried its chain.
    chains: HashMap<Vec<HeaderValue>, ClientCertificate>,
    /// The total size of the cached chains.
    bytes: usize,
}

impl VerifiedChains {
    /// Returns the cached chains. First clears the cache if it is too old or too large, or if the verifier was replaced.
    fn current_chains(
        &mut self,
        verifier: &Arc<dyn ClientCertVerifier>,
    ) -> &mut HashMap<Vec<HeaderValue>, ClientCertificate> {
        let is_current = |(verified_by, since): &(_, Instant)| {
            Arc::ptr_eq(verified_by, verifier) && since.elapsed() < VERIFIED_TTL
        };
        if !self.verified_by.as_ref().is_some_and(is_current) || self.bytes > MAX_VERIFIED_BYTES {
            *self = Self {
                verified_by: Some((Arc::clone(verifier), Instant::now())),
                ..Self::default()
            };
        }
        &mut self.chains
    }
}

impl Forwarder {
    /// Identifies the client of a call from a tunnel. Declines a call that this node cannot serve, or would refuse.
    ///
    /// `Ok` accepts the call. With `Some(group)`, the caller must run [`Self::wait_until_abandoned`] concurrently with the call, to
    /// end the call if that group's replica stalls. With `None`, the call runs to its end.
    pub fn admit<B>(
        &self,
        request: &mut Request<B>,
        method: Method,
    ) -> Result<Option<GroupId>, Status> {
        // `ResolvedCall` caches the call's group and credentials. It is outdated, because the client is not identified yet.
        request.extensions_mut().remove::<Arc<ResolvedCall>>();
        self.check_forwarded(request, method)
            .map_err(|status| with_flag(status, DECLINED))
    }

    /// Does the checks of `admit`, and returns the same result, without the header that marks an error as a declined call.
    fn check_forwarded<B>(
        &self,
        request: &mut Request<B>,
        method: Method,
    ) -> Result<Option<GroupId>, Status> {
        self.check_same_directory(request.headers())?;
        // A page is an HTTP endpoint, such as `/health` or `/metrics`.
        let is_page = is_group_page(request.uri().path());
        let is_admin_call = method.role().is_some();
        let is_forwardable_with_directory = method.is_etcd_api() || is_admin_call || is_page;
        let may_be_forwarded = method.is_for_any_member()
            || (is_forwardable_with_directory && self.agent.is_enrolled());
        if !may_be_forwarded {
            return Err(Status::permission_denied("this call cannot be forwarded"));
        }
        let gate = &self.node.gate;
        let certificate = self.verify_client_certificate(request)?;
        Principal::new(gate.backend().access().cloned(), certificate).identify(request)?;
        // The authority is the host name that the client has used.
        let authority = request
            .headers()
            .get(AUTHORITY)
            .and_then(|name| name.to_str().ok());
        if let Some(name) = authority.map(str::to_owned) {
            request.extensions_mut().insert(Authority(name));
        }
        if is_page {
            request.extensions_mut().insert(Forwarded);
        }
        // A call that names no group does not depend on any replica.
        if !method.is_etcd_api() && !request.headers().contains_key(GROUP_METADATA) {
            return Ok(None);
        }
        if request.headers().contains_key(SOLE_TENANT) {
            request.extensions_mut().insert(ForSoleTenant);
        }
        let group = with_metadata(request, |metadata, extensions| {
            if is_page {
                gate.group_of_page(metadata, extensions)
            } else {
                gate.group_of(metadata, extensions)
            }
        })?;
        // The client has connected to the group's dedicated port on the sender.
        if let Some(port) = request.headers().get(DEDICATED_PORT) {
            let port = port.to_str().ok().and_then(|port| port.parse().ok());
            let port =
                port.ok_or_else(|| Status::invalid_argument("the group's port is no number"))?;
            request.extensions_mut().insert(DedicatedPort(group, port));
        }
        let fitness = self.fitness_for_method(group, method);
        let round = if request.headers().contains_key(LAST_RESORT) {
            Round::LastResort
        } else {
            Round::First
        };
        if !accepts_call(fitness, round) {
            return Err(refusal(group, fitness));
        }
        // A stalled call is abandoned only in the first round, in which the sender can still try another member. A lock or
        // election call is never abandoned, because a long wait is normal for it.
        let may_be_abandoned = round == Round::First
            && method.is_for_any_member()
            && method.kind != Kind::LockOrElection;
        Ok(may_be_abandoned.then_some(group))
    }

    /// Fails if the sender belongs to another cluster. A tunnel connects to any node with the expected id, even to one that was wiped
    /// and has unrelated groups.
    fn check_same_directory(&self, headers: &HeaderMap) -> Result<(), Status> {
        let Some(sender_directory_id) = headers.get(DIRECTORY) else {
            return Ok(());
        };
        match self.agent.cluster() {
            Ok(own) if *sender_directory_id == HeaderValue::from(own.directory_id) => Ok(()),
            _ => Err(Status::unavailable(
                "this node belongs to another directory, or to none",
            )),
        }
    }

    /// Returns the fitness by which this node accepts or declines a call of this method.
    fn fitness_for_method(&self, group: GroupId, method: Method) -> Fitness {
        match self.fitness_given_leader_contact(group) {
            // A replica that cannot serve data can still report on itself if it has loaded its state. `Sick` lets it accept such a
            // call as a last resort.
            Fitness::Unable if !method.is_for_any_member() && self.replicas().is_ready(group) => {
                Fitness::Sick
            }
            // A drained node counts as `Waiting`, so that it accepts data calls only as a last resort.
            Fitness::Fit if method.is_for_any_member() && self.is_drained_follower(group) => {
                Fitness::Waiting
            }
            fitness => fitness,
        }
    }

    /// Returns whether the operator has drained this node (moved its leaderships away for maintenance), and this node does not lead
    /// the group.
    fn is_drained_follower(&self, group: GroupId) -> bool {
        self.node.host.is_drained() && self.replicas().leader(group) != Some(self.own_id())
    }

    /// Returns the replica's fitness, but `Waiting` for a fit replica that cannot reach its leader. The sender then tries other members
    /// instead of waiting for an election here.
    fn fitness_given_leader_contact(&self, group: GroupId) -> Fitness {
        match self.fitness(group) {
            Fitness::Fit if !self.reaches_leader(group) => Fitness::Waiting,
            fitness => fitness,
        }
    }

    /// Completes with an error when the local replica should abandon a forwarded call that is still running:
    /// - A read (`is_repeatable`) is declined once the replica is not fit, so that the sender retries it elsewhere.
    /// - A write fails once the replica is not fit and the group continues without it. The rule is stricter, because an abandoned
    ///   write has an unknown outcome.
    pub async fn wait_until_abandoned(&self, group: GroupId, method: Method) -> Status {
        let election_time = self.node.gate.backend().election_time();
        // The first check comes after one election timeout for a read, and after two for a write.
        let elections = if method.is_repeatable() { 1 } else { 2 };
        tokio::time::sleep(election_time * elections).await;
        loop {
            let fitness = self.fitness_given_leader_contact(group);
            if fitness != Fitness::Fit && method.is_repeatable() {
                return with_flag(refusal(group, fitness), DECLINED);
            }
            if fitness != Fitness::Fit && Box::pin(self.is_left_behind(group)).await {
                return BackendError::Timeout.into();
            }
            tokio::time::sleep(CHECK_PERIOD).await;
        }
    }

    /// Returns whether the group continues without this replica: its disk hangs while committed entries wait, or it is connected
    /// to neither the leader nor any other member with data.
    async fn is_left_behind(&self, group: GroupId) -> bool {
        if self.node.gate.backend().obstacle(group) == Some(Obstacle::Stuck) {
            let statuses = self.node.host.status(&[group]).await;
            return statuses
                .iter()
                .any(|replica| replica.applied < replica.commit);
        }
        let members = self.replicas().other_data_members(group);
        let connected = self.replicas().connected();
        !self.reaches_leader(group) && !members.iter().any(|(node, _)| connected.contains(node))
    }

    /// Returns the client's certificate, after verifying it as a TLS handshake with this node would.
    fn verify_client_certificate<B>(
        &self,
        request: &mut Request<B>,
    ) -> Result<Option<ClientCertificate>, Status> {
        let chain_headers: Vec<HeaderValue> = request
            .headers()
            .get_all(CERTIFICATE)
            .iter()
            .cloned()
            .collect();
        let node_tls = self.node.certificates.as_ref();
        let Some((node_tls, verifier)) = node_tls.and_then(|tls| Some((tls, tls.verifier()?)))
        else {
            if chain_headers.is_empty() {
                return Ok(None);
            }
            return Err(Status::unauthenticated(
                "this node has no authority to verify the client's certificate",
            ));
        };
        let cached = self
            .verified_chains
            .lock()
            .current_chains(&verifier)
            .get(&chain_headers)
            .cloned();
        if let Some(cached) = cached.filter(|cached| !cached.valid_for().is_zero()) {
            return Ok(Some(cached));
        }
        let chain = with_metadata(request, |metadata, _| {
            let chain = metadata.get_all_bin(CERTIFICATE).iter();
            let chain = chain.map(|value| value.to_bytes().map(|der| der.to_vec().into()));
            chain.collect::<Result<Vec<CertificateDer>, _>>()
        });
        let chain = chain.map_err(|error| Status::invalid_argument(error.to_string()))?;
        let checked = node_tls.verify(&chain);
        checked.map_err(|error| Status::unauthenticated(error.to_string()))?;
        let certificate = chain.first().map(|leaf| ClientCertificate::read(leaf));
        if let Some(certificate) = certificate.clone() {
            let mut cache = self.verified_chains.lock();
            cache.bytes += chain_headers.iter().map(HeaderValue::len).sum::<usize>();
            // Copy the values, because a header would keep the tunnel's whole receive buffer alive.
            let chain_headers = chain_headers
                .iter()
                .flat_map(|value| HeaderValue::from_bytes(value.as_bytes()));
            cache
                .current_chains(&verifier)
                .insert(chain_headers.collect(), certificate);
        }
        Ok(certificate)
    }

    /// Returns whether this node is the leader, or is connected to it. A quiesced replica may still name a leader
    /// that it cannot reach.
    fn reaches_leader(&self, group: GroupId) -> bool {
        let replicas = self.replicas();
        let is_reachable =
            |leader| leader == self.own_id() || replicas.connected().contains(&leader);
        replicas.leader(group).is_some_and(is_reachable)
    }
}

/// Returns the status that declines a forwarded call, with headers that give the sender the replica's fitness.
pub(super) fn refusal(group: GroupId, fitness: Fitness) -> Status {
    // The flags are cumulative: `LAST_RESORT` offers to serve in the second round, `SICK` marks a full or hanging disk, and `LEADS`
    // marks the leader.
    let last_resort_only = || with_flag(BackendError::NoLeader.into(), LAST_RESORT);
    match fitness {
        Fitness::Fit | Fitness::Waiting => last_resort_only(),
        Fitness::FullLeader => with_flag(with_flag(last_resort_only(), SICK), LEADS),
        Fitness::Sick => with_flag(last_resort_only(), SICK),
        Fitness::Unable => BackendError::Elsewhere(group).into(),
    }
}
