//! Creates the directory, the Raft group that lists the cluster's nodes and groups, and adds running nodes to it.
//!
//! A node is *enrolled* when the directory has recorded its id and its *incarnation*, the random id of its disk. From then on, the
//! node refuses peers that are not enrolled.
//!
//! Nodes that already share groups must therefore be enrolled together. That procedure is called *adoption*:
//! 1. One node asks the others to describe their groups, and so discovers all members of those groups.
//! 2. Each of these requests also *claims* (reserves) its recipient for a few seconds, so that no concurrent adoption can enrol it.
//! 3. If the descriptions show no obstacle, the directory records all the nodes.
//!
//! The commands `cluster init` and `cluster adopt` run this code on the node's `Agent`, which is its client of the directory.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use multiraft_engine::traits::{GroupWrite, PeerAddress};
use multiraft_engine::types::NodeId;
use multiraft_proto::cluster::submit_request::Order;
use multiraft_proto::cluster::{
    AdoptRequest, AdoptResponse, ClusterRecord, DescribeRequest, Description, InitRequest,
    NodeRecord, Records,
};
use multiraft_server_cluster::founding::found as initial_records;
use multiraft_server_cluster::internal::recovery::refused;
use multiraft_server_cluster::{address, adoption};
use tokio::time::{Instant, timeout};
use tonic::Status;

use super::{Agent, dialable};
use crate::config::NO_GROUP;

/// How long a claim lasts. During this time, the claimed node refuses other adoptions and other recoveries of the directory.
const CLAIM_TIME: Duration = Duration::from_secs(15);
/// The claim id of a request that does not claim its recipient.
pub(super) const NO_CLAIM: u64 = 0;
/// How long an adoption waits for the leaders of the adopted groups to report those groups to the directory.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(5);

/// The reservation of this node for one adoption, or for one recovery of the directory from a lost quorum.
#[derive(Clone, Copy)]
pub(super) struct Claim {
    /// Identifies the adoption or the recovery. A request with the same id renews the claim.
    id: u64,
    made_at: Instant,
}

/// Fills in the addresses that a node does not advertise, from the Raft address at which it was reached.
pub(super) fn with_missing_addresses(mut node: NodeRecord, raft: &PeerAddress) -> NodeRecord {
    if node.raft_address.is_empty() {
        node.raft_address = raft.to_string();
    }
    // An API address with a wildcard host, such as 0.0.0.0, gets the host of the Raft address. `dialable` is empty for a wildcard.
    if let Some(mut api) =
        address(&node.api_address).filter(|_| dialable(&node.api_address).is_empty())
    {
        api.host.clone_from(&raft.host);
        node.api_address = api.to_string();
    }
    node
}

impl Agent {
    /// Makes this node's incarnation permanent, before the directory records it.
    ///
    /// The node's Raft log stores the incarnation. A log that was never written looks like one that has lost its files, and so gets a
    /// new incarnation at each start. One dummy write makes the log keep its incarnation.
    pub(super) async fn persist_incarnation(&self) -> Result<(), Status> {
        let log = Arc::clone(&self.node.log);
        // The write removes a group that does not exist, so it changes no data.
        let empty_write = GroupWrite {
            remove: true,
            ..GroupWrite::new(NO_GROUP)
        };
        let written = tokio::task::spawn_blocking(move || {
            if log.groups().is_empty() {
                log.append_durable(&[empty_write])?;
            }
            Ok::<_, Box<dyn std::error::Error + Send + Sync>>(())
        });
        let written = written.await.unwrap_or_else(|error| Err(error.into()));
        written.map_err(|error| Status::unavailable(format!("node {}: {error}", self.id())))
    }

    /// Enrols this node. `records` must list the node. The records are saved to disk before they take effect.
    ///
    /// The caller must hold the `enrolling` lock.
    pub(super) async fn enrol(&self, records: Records) -> Result<(), Status> {
        let own_identity = (self.id(), self.node.about.incarnation);
        if !records
            .nodes
            .iter()
            .any(|node| (node.node_id, node.incarnation) == own_identity)
        {
            return Err(refused(
                "the directory knows this node with another data directory",
            ));
        }
        // `self.records()` is this node's own copy of the directory's records.
        if self.records().read().contradicts(&records) {
            self.log_divergent_histories();
            return Err(super::divergent_histories_error());
        }
        let new_cluster = records.cluster.unwrap_or_default();
        // A recovery of the directory raises its generation, and enrols the nodes again.
        let is_newer_generation = |own: ClusterRecord| {
            own.directory_id == new_cluster.directory_id && own.generation < new_cluster.generation
        };
        if self.records().cluster().is_none_or(is_newer_generation) {
            let saved = Arc::clone(self.records()).save(Some(records.clone())).await;
            saved.map_err(|error| {
                Status::unavailable(format!("the enrolment cannot be stored: {error}"))
            })?;
            tracing::info!(target: "audit", generation = new_cluster.generation, "this node is enrolled in a directory");
        }
        self.apply_records(records);
        Ok(())
    }

    /// Describes this node to a peer. An adoption gets the node's groups. A recovery of the directory sets `wants_records`, and
    /// gets the node's copy of the records instead.
    ///
    /// The request also claims the node, unless it has [`NO_CLAIM`]. It fails if another claim has not expired yet.
    pub(super) async fn describe_and_claim(
        &self,
        request: DescribeRequest,
    ) -> Result<Description, Status> {
        let mut description = Description {
            node: Some(self.own_record()),
            // The field says whether this node has had a recent response from the directory's leader.
            hears_leader: self.records().recent_leader_contact().is_some(),
            ..Description::default()
        };
        let is_etcd_member = self.node.gate.mode().member().is_some();
        if is_etcd_member {
            return Err(refused(
                "a node that stands in for an etcd member cannot be enrolled",
            ));
        }
        // The `enrolling` mutex holds the last claim on this node.
        let mut last_claim = self.enrolling.lock().await;
        description.directory_id = self.cluster().map_or(0, |cluster| cluster.directory_id);
        let (is_enrolled, is_recovery) = (description.directory_id != 0, request.wants_records);
        // An adoption claims only nodes that are not enrolled. A recovery claims any node.
        if request.claim != NO_CLAIM && (!is_enrolled || is_recovery) {
            let is_claimed_by_other = last_claim.is_some_and(|last| {
                last.id != request.claim && last.made_at.elapsed() < CLAIM_TIME
            });
            if is_claimed_by_other {
                return Err(refused(format!(
                    "another `cluster init`, `adopt` or `recover` has just claimed node {}: try again in {CLAIM_TIME:?}",
                    self.id()
                )));
            }
            *last_claim = Some(Claim {
                id: request.claim,
                made_at: Instant::now(),
            });
            self.persist_incarnation().await?;
        }
        drop(last_claim);
        if request.wants_records {
            description.records = Some(self.all_records());
            return Ok(description);
        }
        for replica in self.node.host.status(&[]).await {
            let membership = &replica.membership;
            let mut group_description = self.describe_replica(replica.group, membership);
            group_description.incarnations = (membership.incarnations.iter())
                .map(|(node, incarnation)| (node.get(), *incarnation))
                .collect();
            description.groups.push(group_description);
            let members = membership.members.iter();
            (description.members)
                .extend(members.map(|(node, member)| (node.get(), member.address.to_string())));
        }
        Ok(description)
    }

    /// Calls [`Self::describe_and_claim`] on any node, including this one.
    pub(super) async fn describe_peer(
        &self,
        node: NodeId,
        address: PeerAddress,
        request: DescribeRequest,
    ) -> Result<Description, Status> {
        let described = if node == self.node.about.node {
            self.describe_and_claim(request).await
        } else {
            let mut peer = self.peer_at(node, address.clone());
            peer.describe(request)
                .await
                .map(tonic::Response::into_inner)
        };
        // `FailedPrecondition` is the node's own refusal, which keeps its message.
        let mut description = described.map_err(|status| match status.code() {
            tonic::Code::FailedPrecondition => Status::failed_precondition(status.message()),
            _ => refused(format!(
                "node {node} at {address} does not answer: start it, or remove it from its groups"
            )),
        })?;
        description.node = description
            .node
            .map(|node| with_missing_addresses(node, &address));
        Ok(description)
    }

    /// Discovers the nodes to adopt, and returns their descriptions. Each node is claimed under the id `claim`, except in a
    /// dry run.
    ///
    /// The search starts at the nodes in `pending` and at the request's addresses. It continues with the other members of each
    /// node's groups, unless that node is enrolled already.
    pub(super) async fn find_and_claim_nodes(
        &self,
        mut pending: Vec<(NodeId, PeerAddress)>,
        request: &AdoptRequest,
        claim: u64,
    ) -> Result<Vec<Description>, Status> {
        for text in &request.raft_addresses {
            let address = address(text).ok_or_else(|| {
                Status::invalid_argument(format!("{text} is no Raft address: write HOST:PORT"))
            })?;
            match self.node.transport.identify(&address).await {
                Ok(node) => pending.push((node, address)),
                // `Duplicate` means that the node at this address has this node's own id.
                Err(multiraft_transport::Error::Duplicate(_)) if self.is_own_address(&address) => {}
                Err(error) => return Err(refused(format!("the Raft port at {address}: {error}"))),
            }
        }
        let describe = DescribeRequest {
            wants_records: false,
            claim: if request.is_dry_run { NO_CLAIM } else { claim },
        };
        let (mut descriptions, mut visited) = (Vec::new(), BTreeSet::new());
        while !pending.is_empty() {
            let peers = pending.drain(..).filter(|(node, _)| visited.insert(*node));
            let requests: Vec<_> = peers
                .map(|(node, address)| self.describe_peer(node, address, describe))
                .collect();
            for description in try_join_all(requests).await? {
                let is_enrolled = description.directory_id != 0;
                if !is_enrolled {
                    let members = description.members.iter();
                    let unrecorded =
                        members.filter(|(node, _)| self.records().read().node(**node).is_none());
                    pending
                        .extend(unrecorded.filter_map(|(node, text)| {
                            Some((NodeId::new(*node)?, address(text)?))
                        }));
                }
                descriptions.push(description);
            }
        }
        Ok(descriptions)
    }

    /// Whether `other` may be this node's own Raft address. Only the ports are compared.
    pub(super) fn is_own_address(&self, other: &PeerAddress) -> bool {
        address(&self.node.about.raft_address).is_some_and(|own| own.port == other.port)
    }

    /// Checks whether the nodes can be adopted. A dry run returns the obstacles in its response, and any other run fails on them.
    pub(super) fn check_adoptable(
        &self,
        descriptions: &[Description],
        is_dry_run: bool,
    ) -> Result<AdoptResponse, Status> {
        let response = adoption::examine(&self.records().read(), descriptions);
        if is_dry_run || response.obstacles.is_empty() {
            return Ok(response);
        }
        Err(refused(response.obstacles.join("; ")))
    }

    /// Waits briefly until the directory has a record of each adopted group. A group without a leader gets its record later.
    pub(super) async fn await_group_records(&self, descriptions: &[Description]) {
        let has_all = || {
            let catalog = self.records().read();
            let mut groups = descriptions.iter().flat_map(|node| &node.groups);
            groups.all(|group| catalog.group(group.group_id).is_some())
        };
        drop(timeout(REGISTRATION_TIMEOUT, self.wait_until(has_all)).await);
    }

    /// Runs `cluster init`: creates the directory on this node, unless the node is enrolled already, and then runs an adoption.
    pub async fn init(&self, request: InitRequest) -> Result<AdoptResponse, Status> {
        let adopt_request = AdoptRequest {
            raft_addresses: request.raft_addresses.clone(),
            is_dry_run: request.is_dry_run,
        };
        let initialising = self.initialising.lock().await;
        if !self.is_enrolled()
            && let Some(response) = self
                .create_directory(&request, adopt_request.clone())
                .await?
        {
            return Ok(response);
        }
        drop(initialising);
        // An `Order` is a request to the directory's leader.
        let outcome = self.submit(Order::Adopt(adopt_request)).await?;
        Ok(outcome.adoption.unwrap_or_default())
    }

    /// Creates a directory with this node and the nodes of `adopt_request`. Returns `None` if another directory has enrolled this
    /// node meanwhile, for example through `--join`.
    async fn create_directory(
        &self,
        request: &InitRequest,
        mut adopt_request: AdoptRequest,
    ) -> Result<Option<AdoptResponse>, Status> {
        // The nodes in `--join` are checked too. If they have a directory, this node must not create a second one.
        let join = self.node.gate.config().join.iter();
        adopt_request
            .raft_addresses
            .extend(join.map(ToString::to_string));
        let own = (self.node.about.node, self.own_address(&request.host)?);
        // The incarnation is random, so it serves as this adoption's claim id.
        let claim = self.node.about.incarnation;
        let descriptions = self
            .find_and_claim_nodes(vec![own], &adopt_request, claim)
            .await?;
        let response = self.check_adoptable(&descriptions, request.is_dry_run)?;
        let directory_id = rand::random();
        let records = initial_records(directory_id, request, self.id(), response.nodes.clone())?;
        if request.is_dry_run {
            return Ok(Some(response));
        }
        if !self.enrol_in_new_directory(records).await? {
            return Ok(None);
        }
        // The records already list the adopted nodes, so the following order adds none. It makes the directory's new leader send the
        // records to those nodes, and returns when they have reported back.
        self.submit(Order::Adopt(AdoptRequest::default())).await?;
        self.await_group_records(&descriptions).await;
        Ok(Some(response))
    }

    /// Creates a directory that has only this node, unless the node is enrolled.
    pub async fn create_single_node_directory(&self, request: &InitRequest) -> Result<(), Status> {
        self.persist_incarnation().await?;
        let own = with_missing_addresses(self.own_record(), &self.own_address(&request.host)?);
        let directory_id = rand::random();
        let records = initial_records(directory_id, request, self.id(), vec![own])?;
        self.enrol_in_new_directory(records).await.map(drop)
    }

    /// Enrols this node in the directory that it creates. Returns false if the node is enrolled already.
    async fn enrol_in_new_directory(&self, records: Records) -> Result<bool, Status> {
        let _enrolling = self.enrolling.lock().await;
        if self.is_enrolled() {
            return Ok(false);
        }
        self.enrol(records).await?;
        Ok(true)
    }

    /// Returns this node's Raft address. The sources are, in order of preference: the advertised address, the memberships of the
    /// node's groups, and `host`, which is the host name that the client has dialled.
    pub(super) fn own_address(&self, host: &str) -> Result<PeerAddress, Status> {
        let (about, events) = (&self.node.about, &self.node.events);
        let from_memberships = || {
            let mut groups = events.groups().into_iter();
            groups.find_map(|group| {
                Some(
                    events
                        .membership(group)?
                        .members
                        .get(&about.node)?
                        .address
                        .clone(),
                )
            })
        };
        let from_dialled_host = || {
            let (host, port) = (
                host.trim_matches(['[', ']']).to_owned(),
                address(&about.raft_address)?.port,
            );
            address(&dialable(&PeerAddress { host, port }.to_string()))
        };
        // `address(&dialable(..))` parses an address, and returns `None` for a wildcard.
        let own = address(&dialable(&about.raft_address))
            .or_else(from_memberships)
            .or_else(from_dialled_host);
        own.ok_or_else(|| {
            refused("this node listens on all addresses: start it with --raft-advertise")
        })
    }
}
