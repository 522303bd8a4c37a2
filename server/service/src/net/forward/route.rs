//! Decides whether a client's request is served on this node, or forwarded to another one.
//!
//! The dispatcher calls [`Forwarder::route`] for each request. The decision depends on the *directory*, an optional Raft group that
//! stores a record of each node and group. A node that is registered there is *enrolled*, and its copy of the records is its *catalog*.
//!
//! An enrolled node forwards two kinds of requests:
//! - A request for a group goes to another member of that group, unless the local replica is *fit*: able to serve it without delay.
//!   Such requests are the calls of etcd's API, and a group's HTTP pages for health and metrics.
//! - An administrative call goes to the node that its gRPC metadata names.
//!
//! A node without a directory knows only the groups of its own replicas. It forwards only the data and auth calls of etcd's clients.
//!
//! A request that fails this node's access checks is not forwarded. The local service then refuses it, and writes the audit log.

use axum::http::Request;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_proto::cluster::GroupRecord;
use multiraft_server_client::{GroupRef, NODE_METADATA};
use multiraft_server_cluster::internal::route::{Fitness, serves_here};
use multiraft_server_cluster::is_live;
use tonic::metadata::MetadataMap;
use tonic::{Code, Extensions, Status};

use super::{ForwardTarget, Forwarder, Protocol, Route, with_metadata};
use crate::config::Role;
use crate::error::BackendError;
use crate::groups::route::{DedicatedPort, metadata_from_query};
use crate::groups::sole_tenant::ForSoleTenant;
use crate::methods::{Method, is_group_page};

impl Forwarder {
    /// Returns where to forward the request of an authenticated client, or `None` if this node serves it. An error is the response
    /// to the client.
    pub fn route<B>(
        &self,
        request: &mut Request<B>,
        method: Method,
        protocol: Protocol,
    ) -> Result<Option<ForwardTarget>, Status> {
        let is_enrolled = self.agent.is_enrolled();
        // A new node that is still joining a directory has neither a catalog nor replicas.
        let is_joining = !is_enrolled && self.agent.is_joining() && self.replicas().is_empty();
        let has_directory = is_enrolled || is_joining;
        if !has_directory && !is_forwarded_without_directory(method, protocol) {
            return Ok(None);
        }
        if protocol == Protocol::HttpPage {
            return Ok(self.route_page(request));
        }
        let mut is_sole_tenant = false;
        let target = with_metadata(request, |metadata, extensions| {
            if !method.is_etcd_api() {
                return self.route_to_node(metadata, extensions, method);
            }
            if is_joining {
                let reason = "this node is not enrolled yet".to_owned();
                return Err(BackendError::Unfit(reason).into());
            }
            let call = self.resolve_without_audit(metadata, extensions);
            is_sole_tenant = call
                .as_ref()
                .is_ok_and(|call| call.selection.is_sole_tenant);
            let local_lookup = call.map(|call| call.group);
            Ok(self.route_to_group(local_lookup, metadata, extensions, method))
        })?;
        // The forwarded call names its group, so the receiver must be told that the client has not.
        if is_sole_tenant && target.is_some() {
            request.extensions_mut().insert(ForSoleTenant);
        }
        Ok(target)
    }

    /// Routes a request for an HTTP page. Only a group's health and metrics pages are forwarded.
    fn route_page<B>(&self, request: &Request<B>) -> Option<ForwardTarget> {
        let path = request.uri().path();
        if !is_group_page(path) {
            return None;
        }
        let gate = &self.node.gate;
        gate.check_page_host(request).ok()?;
        let metadata = metadata_from_query(request).ok()?;
        let extensions = request.extensions();
        let names_any_group = gate.names_any_group(&metadata, extensions);
        // Without a group, `/metrics` describes this node, while a health page describes the default group.
        if !names_any_group && path == "/metrics" {
            return None;
        }
        let local_lookup = gate.group_of_page(&metadata, extensions);
        match self.route_to_group(local_lookup, &metadata, extensions, Method::non_grpc())? {
            // A page that selects no group is served here if the catalog does not know the default group.
            ForwardTarget::UnknownGroup if !names_any_group => None,
            target => Some(target),
        }
    }

    /// Routes an administrative call. It is forwarded if its metadata names another node.
    fn route_to_node(
        &self,
        metadata: &MetadataMap,
        extensions: &Extensions,
        method: Method,
    ) -> Result<Option<ForwardTarget>, Status> {
        let (Some(value), Some(required_role)) = (metadata.get(NODE_METADATA), method.role())
        else {
            return Ok(None);
        };
        let number = value.to_str().ok().and_then(|text| text.parse().ok());
        let node = number.and_then(NodeId::new).ok_or_else(|| {
            Status::invalid_argument(format!("metadata {NODE_METADATA} must be a node's id"))
        })?;
        // A port that is dedicated to one group gives no access to other nodes.
        if extensions.get::<DedicatedPort>().is_some() {
            return Ok(None);
        }
        let has_role = self
            .node
            .gate
            .check_role(extensions, required_role.max(Role::Read))
            .is_ok();
        if !has_role || node == self.own_id() {
            return Ok(None);
        }
        let Some(address) = self.agent.address_of(node.get()) else {
            return Err(Status::not_found(format!("the cluster has no node {node}")));
        };
        Ok(Some(ForwardTarget::Nodes(Route {
            group_ref: None,
            group_id: None,
            is_from_catalog: false,
            members: vec![(node, address)],
        })))
    }

    /// Routes a request for a group. `local_lookup` is the result of looking up that group's id on this node.
    fn route_to_group(
        &self,
        local_lookup: Result<GroupId, Status>,
        metadata: &MetadataMap,
        extensions: &Extensions,
        method: Method,
    ) -> Option<ForwardTarget> {
        let group_id = match local_lookup {
            Ok(id) => Some(id),
            // Another node may know the group's name.
            Err(status) if status.code() == Code::NotFound => None,
            // The local service reports any other error.
            Err(_) => return None,
        };
        let catalog = self.node.gate.backend().catalog();
        // The record of a deleted group is ignored.
        let record = group_id
            .and_then(|id| catalog.group(id.0))
            .filter(|record| is_live(record));
        if let Some(id) = group_id {
            let fitness = self.fitness_for_request(id, record, method, metadata);
            // The call stays here in two cases:
            // - `serves_here`: the local replica is fit, and is not being removed.
            // - `is_in_conflict`: the local replica has stopped, because its log conflicts with those of the other members.
            if serves_here(self.own_id(), fitness, record) || self.replicas().is_in_conflict(id) {
                return None;
            }
        }
        let has_catalog = catalog.cluster().is_some();
        let has_local_replica = || group_id.is_some_and(|id| self.replicas().has_replica(id));
        if has_catalog && record.is_none() && !has_local_replica() {
            return Some(ForwardTarget::UnknownGroup);
        }
        // The forwarded call names its group explicitly, because the receiver may have another default group or other host names.
        // `group_refs` lists each name or id by which the request and the client's certificate refer to the group.
        let mut group_refs = self.node.gate.group_refs(metadata, extensions).ok()?;
        group_refs.dedup();
        let group_ref = if group_refs.len() == 1 {
            group_refs.pop()?
        } else {
            // The references differ, for example as a name and an id. Only a node that knows the group's id can check that they mean
            // the same group, so without the id the call stays here.
            GroupRef::Id(group_id?)
        };
        Some(ForwardTarget::Nodes(Route {
            group_ref: Some(group_ref),
            group_id,
            is_from_catalog: record.is_some(),
            members: self.members_to_try(group_id, record, &catalog),
        }))
    }

    /// Returns how well the local replica can serve a request.
    fn fitness_for_request(
        &self,
        group: GroupId,
        record: Option<&GroupRecord>,
        method: Method,
        metadata: &MetadataMap,
    ) -> Fitness {
        // A data or auth call gets the same response from any member.
        if method.is_for_any_member() {
            return match self.fitness(group) {
                // The call requires a leader, and this replica knows none. Another member may know one.
                Fitness::Fit if self.node.gate.lacks_leader(group, metadata) => Fitness::Waiting,
                fitness => fitness,
            };
        }
        // Any other request is about the member itself, such as its status, and needs none of the group's data.
        // - The operator chooses the members of a group that is pinned or has no record. Any local replica of such a group can respond.
        // - The directory chooses the members of all other groups. Their replicas can respond only with a usable state.
        let operator_chooses_members = record.is_none_or(|record| record.is_pinned);
        let can_answer = if operator_chooses_members {
            self.replicas().has_replica(group)
        } else {
            self.replicas().is_ready(group)
        };
        if can_answer {
            Fitness::Fit
        } else {
            Fitness::Unable
        }
    }
}

/// Whether a node without a directory forwards a request.
///
/// Such a node forwards only for etcd's clients, which use an official gRPC library or JSON. The `multiraft` command line expects a
/// response from the node that it has addressed.
fn is_forwarded_without_directory(method: Method, protocol: Protocol) -> bool {
    method.is_for_any_member() && matches!(protocol, Protocol::OfficialGrpc | Protocol::Json)
}
