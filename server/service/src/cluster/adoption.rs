//! Creates the cluster's directory, and adds running nodes to it.
//!
//! The *directory* is the Raft group that holds a record of each node and each group. `cluster init` creates ("founds") it.
//!
//! A node is *enrolled* when the directory has recorded its id and its *incarnation*, the random id of its data directory. An
//! *adoption* enrols nodes that already run groups. An enrolled node refuses peers that are not enrolled, so an adoption finds all
//! nodes that share groups, and enrols them together.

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
use multiraft_server_cluster::internal::recovery::refused;
use multiraft_server_cluster::{address, adoption, founding};
use tokio::time::{Instant, timeout};
use tonic::Status;

use super::{Agent, dialable};
use crate::config::NO_GROUP;

/// How long a claim lasts. An adoption or a recovery claims a node, so that no concurrent one can use that node.
const CLAIM_TIME: Duration = Duration::from_secs(15);
/// How long an adoption waits for the leaders of the adopted groups to report them.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(5);

/// Fills in the addresses that a node does not advertise, from the Raft address at which it was reached.
pub(super) fn with_missing_addresses(mut node: NodeRecord, raft: &PeerAddress) -> NodeRecord {
    if node.raft_address.is_empty() {
        node.raft_address = raft.to_string();
    }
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
    /// A log without any write draws a new incarnation at each start, since it may have lost its files. One dummy write ends that.
    pub(super) async fn persist_incarnation(&self) -> Result<(), Status> {
        let log = Arc::clone(&self.node.log);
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

    /// Enrols this node, given records that list it. The records are stored before they take effect.
    ///
    /// The caller must hold the `enrolling` lock.
    pub(super) async fn enrol(&self, records: Records) -> Result<(), Status> {
        let own = (self.id(), self.node.about.incarnation);
        if !records
            .nodes
            .iter()
            .any(|node| (node.node_id, node.incarnation) == own)
        {
            return Err(refused(
                "the directory knows this node with another data directory",
            ));
        }
        if self.records().read().contradicts(&records) {
            self.log_two_histories();
            return Err(super::divergent_histories_error());
        }
        let new_cluster = records.cluster.unwrap_or_default();
        let is_recovery = |own: ClusterRecord| {
            own.directory_id == new_cluster.directory_id && own.generation < new_cluster.generation
        };
        if self.records().cluster().is_none_or(is_recovery) {
            let saved = Arc::clone(self.records()).save(Some(records.clone())).await;
            saved.map_err(|error| {
                Status::unavailable(format!("the enrolment cannot be stored: {error}"))
            })?;
            tracing::info!(target: "audit", generation = new_cluster.generation, "this node is enrolled in a directory");
        }
        self.apply_records(records);
        Ok(())
    }

    /// Describes this node and its groups for an adoption, or its records for a recovery.
    ///
    /// A nonzero `request.claim` also claims the node. That fails while another claim lasts.
    pub(super) async fn description(
        &self,
        request: DescribeRequest,
    ) -> Result<Description, Status> {
        let mut description = Description {
            node: Some(self.own_record()),
            hears_leader: self.records().current_leader().is_some(),
            ..Description::default()
        };
        if self.node.gate.mode().member().is_some() {
            return Err(refused(
                "a node that stands in for an etcd member cannot be enrolled",
            ));
        }
        let mut last_claim = self.enrolling.lock().await;
        // A directory id of 0 means that the node is not enrolled. Only a recovery (`wants_records`) claims an enrolled node.
        description.directory_id = self.cluster().map_or(0, |cluster| cluster.directory_id);
        if request.claim != 0 && (description.directory_id == 0 || request.wants_records) {
            if last_claim
                .is_some_and(|(other, at)| other != request.claim && at.elapsed() < CLAIM_TIME)
            {
                return Err(refused(format!(
                    "another `cluster init`, `adopt` or `recover` has just claimed node {}: try again in {CLAIM_TIME:?}",
                    self.id()
                )));
            }
            *last_claim = Some((request.claim, Instant::now()));
            self.persist_incarnation().await?;
        }
        drop(last_claim);
        if request.wants_records {
            // The changes since revision 0 are all records.
            description.records = Some(self.records().read().since(0));
            return Ok(description);
        }
        for replica in self.node.host.status(&[]).await {
            let membership = &replica.membership;
            // A sighting is the description of a replica that the directory receives.
            let mut group_description = self.sighting(replica.group, membership);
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

    /// Requests the [`Self::description`] of any node, including this one.
    pub(super) async fn describe_peer(
        &self,
        node: NodeId,
        address: PeerAddress,
        request: DescribeRequest,
    ) -> Result<Description, Status> {
        let described = if node == self.node.about.node {
            self.description(request).await
        } else {
            let mut peer = self.peer_at(node, address.clone());
            peer.describe(request)
                .await
                .map(tonic::Response::into_inner)
        };
        let mut description = described.map_err(|status| match status.code() {
            tonic::Code::FailedPrecondition => Status::failed_precondition(status.message()),
            _ => refused(format!(
                "node {node} at {address} does not answer, or has an older version: start or upgrade it, or remove it from its groups"
            )),
        })?;
        description.node = description
            .node
            .map(|node| with_missing_addresses(node, &address));
        Ok(description)
    }

    /// Describes the nodes in `pending`, those at the request's addresses, and all nodes that share groups with them, transitively.
    /// The search does not continue through enrolled nodes.
    pub(super) async fn find_nodes(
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
            claim: if request.is_dry_run { 0 } else { claim },
        };
        let (mut found, mut visited) = (Vec::new(), BTreeSet::new());
        while !pending.is_empty() {
            let peers = pending.drain(..).filter(|(node, _)| visited.insert(*node));
            let requests: Vec<_> = peers
                .map(|(node, address)| self.describe_peer(node, address, describe))
                .collect();
            for description in try_join_all(requests).await? {
                let members = description.members.iter();
                let members =
                    members.filter(|(node, _)| self.records().read().node(**node).is_none());
                let members =
                    members.filter_map(|(node, text)| Some((NodeId::new(*node)?, address(text)?)));
                pending.extend(members.filter(|_| description.directory_id == 0));
                found.push(description);
            }
        }
        Ok(found)
    }

    /// Whether an address that has responded with this node's id may belong to this node. Only the ports are compared.
    pub(super) fn is_own_address(&self, other: &PeerAddress) -> bool {
        address(&self.node.about.raft_address).is_some_and(|own| own.port == other.port)
    }

    /// Checks whether the nodes can be adopted. Fails on an obstacle, unless this is a dry run.
    pub(super) fn examine(
        &self,
        found: &[Description],
        is_dry_run: bool,
    ) -> Result<AdoptResponse, Status> {
        let adoption = adoption::examine(&self.records().read(), found);
        if is_dry_run || adoption.obstacles.is_empty() {
            return Ok(adoption);
        }
        Err(refused(adoption.obstacles.join("; ")))
    }

    /// Waits briefly until the directory has a record of each adopted group. A group without a leader gets its record later.
    pub(super) async fn await_records(&self, found: &[Description]) {
        let has_all = || {
            let catalog = self.records().read();
            let mut groups = found.iter().flat_map(|node| &node.groups);
            groups.all(|group| catalog.group(group.group_id).is_some())
        };
        drop(timeout(REGISTRATION_TIMEOUT, self.until(has_all)).await);
    }

    /// Creates the directory on this node. If the node is enrolled already, only the adoption is run.
    pub async fn init(&self, request: InitRequest) -> Result<AdoptResponse, Status> {
        let mut adopt = AdoptRequest {
            raft_addresses: request.raft_addresses.clone(),
            is_dry_run: request.is_dry_run,
        };
        if self.is_enrolled() {
            let outcome = self.submit(Order::Adopt(adopt)).await?;
            return Ok(outcome.adoption.unwrap_or_default());
        }
        // The nodes of `--join` are examined too, so that this node creates no second directory beside theirs.
        let join = self.node.gate.settings().join.iter();
        adopt.raft_addresses.extend(join.map(ToString::to_string));
        let own = (self.node.about.node, self.own_address(&request.host)?);
        let found = self
            .find_nodes(vec![own], &adopt, self.node.about.incarnation)
            .await?;
        let adoption = self.examine(&found, request.is_dry_run)?;
        // This builds the directory's first records, with a random directory id.
        let records = founding::found(rand::random(), &request, self.id(), adoption.nodes.clone())?;
        if request.is_dry_run {
            return Ok(adoption);
        }
        self.enrol_as_founder(records).await?;
        // The leader notifies the adopted nodes. The request returns when they have reported to it.
        self.submit(Order::Adopt(AdoptRequest::default())).await?;
        self.await_records(&found).await;
        Ok(adoption)
    }

    /// Creates a directory that has only this node, unless the node is enrolled.
    pub async fn found_alone(&self, request: &InitRequest) -> Result<(), Status> {
        self.persist_incarnation().await?;
        let own = with_missing_addresses(self.own_record(), &self.own_address(&request.host)?);
        let records = founding::found(rand::random(), request, self.id(), vec![own])?;
        self.enrol_as_founder(records).await
    }

    /// Enrols this node in the directory that it creates, unless it is enrolled already.
    async fn enrol_as_founder(&self, records: Records) -> Result<(), Status> {
        let _enrolling = self.enrolling.lock().await;
        if self.is_enrolled() {
            return Ok(());
        }
        self.enrol(records).await
    }

    /// Returns this node's Raft address: the advertised one, else the one in its groups' memberships, else one on `host`, which
    /// is the host that the client has dialled.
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
        let own = address(&dialable(&about.raft_address))
            .or_else(from_memberships)
            .or_else(from_dialled_host);
        own.ok_or_else(|| {
            refused("this node listens on all addresses: start it with --raft-advertise")
        })
    }
}
