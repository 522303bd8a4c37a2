//! Decides whether a call is served on this node, or to which nodes it is forwarded.
//!
//! The routing functions return `None` for a call that stays on this node, and an error for a call that this node refuses.
//!
//! The directory is the Raft group that holds the cluster's metadata. A node that is enrolled in it finds a group's members in its
//! copy of that metadata, the [`Catalog`]. Any other node knows only its local replicas, whose states are in `node.events`.

use std::time::{Duration, Instant};

use axum::http::Request;
use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_proto::cluster::GroupRecord;
use multiraft_proto::cluster::node_record::Wish;
use multiraft_server_client::{GroupRef, NODE_METADATA};
use multiraft_server_cluster::internal::route::{
    Fitness, MemberFacts, other_voters, rank, serves_here,
};
use multiraft_server_cluster::{Catalog, address, is_live};
use tonic::metadata::MetadataMap;
use tonic::{Code, Extensions, Status};

use super::{ForwardTarget, Forwarder, Members, Route, with_metadata};
use crate::config::Role;
use crate::error::BackendError;
use crate::groups::route::{DedicatedPort, metadata_from_query};
use crate::methods::{Method, is_group_page};

/// How long the list of members for calls with an unknown group name stays cached.
const MEMBER_CACHE_TTL: Duration = Duration::from_secs(1);

type RouteResult = Result<Option<ForwardTarget>, Status>;

/// How a client has sent a request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocol {
    /// With one of the official gRPC libraries, which spread calls over their endpoints.
    OfficialGrpc,
    /// With any other gRPC client.
    OtherGrpc,
    /// Through etcd's JSON gateway.
    Json,
    /// As a plain HTTP request for a page.
    HttpPage,
}

impl Forwarder {
    /// Routes the request of an authenticated client. A request that this node's access rules refuse is not forwarded, so that the
    /// local service refuses it and writes it to the audit log.
    pub fn route<B>(
        &self,
        request: &mut Request<B>,
        method: Method,
        protocol: Protocol,
    ) -> RouteResult {
        let is_enrolled = self.agent.is_enrolled();
        let is_joining = !is_enrolled && self.agent.is_joining() && self.node.events.is_empty();
        // Without a directory, only the calls of etcd's clients are forwarded. The `multiraft` command line expects a response from
        // the node that it has addressed.
        let is_for_any_member = method.is_for_any_member()
            && matches!(protocol, Protocol::OfficialGrpc | Protocol::Json);
        if !(is_enrolled || is_joining || is_for_any_member) {
            return Ok(None);
        }
        if protocol == Protocol::HttpPage {
            return Ok(is_group_page(request.uri().path())
                .then(|| self.route_page(request))
                .flatten());
        }
        with_metadata(request, |metadata, extensions| {
            if !method.is_etcd_api() {
                return self.route_to_node(metadata, extensions, method);
            }
            if is_joining {
                let reason = "this node is not enrolled yet: ask another node".to_owned();
                return Err(BackendError::Unavailable(reason).into());
            }
            // The empty closure skips the audit of a refusal, which the local service writes.
            let call = self.node.gate.resolve(metadata, extensions, || {});
            let group = call.map(|call| call.group);
            Ok(self.route_to_group(group, metadata, extensions, method))
        })
    }

    /// Routes a request for an HTTP page. A request that selects no group is forwarded only if another node may have the default
    /// group.
    fn route_page<B>(&self, request: &mut Request<B>) -> Option<ForwardTarget> {
        let gate = &self.node.gate;
        let metadata = metadata_from_query(request).ok()?;
        let extensions = request.extensions();
        let is_selected = gate.selects_group(&metadata, extensions);
        if !is_selected && request.uri().path() == "/metrics" {
            return None;
        }
        // `group_of_page` resolves the selected group as for a health check. A page has no gRPC method, hence the empty path below.
        let group = gate.group_of_page(&metadata, extensions);
        let target = self.route_to_group(group, &metadata, extensions, Method::of(""))?;
        (is_selected || matches!(target, ForwardTarget::Nodes(_))).then_some(target)
    }

    /// Routes a call to the node's own services. It is forwarded if its metadata names another node.
    fn route_to_node(
        &self,
        metadata: &MetadataMap,
        extensions: &Extensions,
        method: Method,
    ) -> RouteResult {
        let (Some(text), Some(role)) = (metadata.get(NODE_METADATA), method.role()) else {
            return Ok(None);
        };
        let node = text
            .to_str()
            .ok()
            .and_then(|text| NodeId::new(text.parse().ok()?));
        let node = node.ok_or_else(|| {
            Status::invalid_argument(format!("metadata {NODE_METADATA} must be a node's id"))
        })?;
        // `DedicatedPort` marks a call that arrived at a group's dedicated port. Such a call must not reach other nodes.
        let is_refused = extensions.get::<DedicatedPort>().is_some()
            || self
                .node
                .gate
                .check_role(extensions, role.max(Role::Read))
                .is_err();
        if node == self.node.about.node || is_refused {
            return Ok(None);
        }
        let address = self.agent.address_of(node.get());
        let address =
            address.ok_or_else(|| Status::not_found(format!("the cluster has no node {node}")))?;
        Ok(Some(ForwardTarget::Nodes(Route {
            group: None,
            id: None,
            is_recorded: false,
            members: vec![(node, address)],
        })))
    }

    /// Routes a call for a group. `group` is the result of resolving the group on this node.
    fn route_to_group(
        &self,
        group: Result<GroupId, Status>,
        metadata: &MetadataMap,
        extensions: &Extensions,
        method: Method,
    ) -> Option<ForwardTarget> {
        let id = match group {
            Ok(group) => Some(group),
            Err(status) if status.code() == Code::NotFound => None,
            Err(_) => return None,
        };
        let (catalog, events) = (self.node.gate.backend().catalog(), &self.node.events);
        let record = id
            .and_then(|id| catalog.group(id.0))
            .filter(|record| is_live(record));
        // The fitness says how well the local replica can serve this call.
        let local_fitness = id.map_or(Fitness::Unable, |id| {
            match self.fitness_for(method, id, record) {
                // The call requires a leader, and this replica knows none. Another member may know one.
                Fitness::Fit
                    if method.is_for_any_member() && self.node.gate.lacks_leader(id, metadata) =>
                {
                    Fitness::Waiting
                }
                fitness => fitness,
            }
        });
        if serves_here(self.node.about.node, local_fitness, record) {
            return None;
        }
        if id.is_some_and(|id| events.is_in_conflict(id)) {
            return None; // the other members' history conflicts with this replica's
        }
        // Neither the catalog nor a local replica knows the group. (`term` is `None` without a local replica.)
        if catalog.cluster().is_some()
            && record.is_none()
            && id.and_then(|id| events.term(id)).is_none()
        {
            return Some(ForwardTarget::Unknown);
        }
        // The group that the request selects must match the one in the client's certificate. For an unknown id, this is the first
        // such check.
        let group = self
            .agreed_group_ref(metadata, extensions)
            .ok()?
            .or(id.map(GroupRef::Id))?;
        Some(ForwardTarget::Nodes(Route {
            group: Some(group),
            id,
            is_recorded: record.is_some(),
            members: self.members(id, record, &catalog),
        }))
    }

    /// Returns the local replica's fitness for `method`. A request about the member itself, such as its status, needs no data, so
    /// even a witness (a voter without data) can serve it.
    fn fitness_for(&self, method: Method, group: GroupId, record: Option<&GroupRecord>) -> Fitness {
        if method.is_for_any_member() {
            return self.fitness(group);
        }
        // A pinned group is one whose members the operator manages, instead of the directory.
        let is_member = if record.is_none_or(|record| record.is_pinned) {
            self.node.events.term(group).is_some()
        } else {
            self.node.events.is_ready(group)
        };
        if is_member {
            Fitness::Fit
        } else {
            Fitness::Unable
        }
    }

    /// Returns the other members, the preferred one first. They come from the directory's record, or else from the
    /// local memberships.
    fn members(
        &self,
        id: Option<GroupId>,
        record: Option<&GroupRecord>,
        catalog: &Catalog,
    ) -> Members {
        let events = &self.node.events;
        let with_address =
            |node: NodeId| Some((node, address(&catalog.node(node.get())?.raft_address)?));
        let mut members = match (record, id) {
            (Some(record), _) => other_voters(record, self.node.about.node)
                .filter_map(with_address)
                .collect(),
            (None, Some(id)) => events.other_data_members(id),
            (None, None) => self.members_of_all_groups(), // names are part of a group's data, which a witness never has
        };
        // `MemberFacts` describes a possible forwarding target to `rank`. It has nothing to do with elections.
        let candidate = |node: NodeId, address: &PeerAddress| MemberFacts {
            node,
            is_down: self.agent.links.is_down(node, address),
            // The member was slow recently, or the operator has put its node into maintenance.
            was_recently_slow: id.is_some_and(|id| {
                self.node
                    .gate
                    .backend()
                    .attempts
                    .was_recently_slow(id, node)
            }) || (catalog.node(node.get()))
                .is_some_and(|node_record| node_record.wish() == Wish::Maintenance),
            is_near: match record.and(catalog.node(node.get())) {
                Some(other) => other.zone == self.node.gate.settings().zone,
                None => events.connected().contains(&node),
            },
        };
        members.sort_by_cached_key(|(node, address)| rank(candidate(*node, address), record));
        members
    }

    /// Refuses a stream with UNAVAILABLE if its unknown group name may belong to a local replica that has no state yet.
    ///
    /// etcd's clients then reopen the stream at another endpoint. `NOT_FOUND` would end it for good.
    pub(super) fn check_stream(&self, route: &Route, method: Method) -> Result<(), Status> {
        if route.id.is_none()
            && method.has_response_stream()
            && self.node.events.has_unready_replica()
        {
            return Err(Status::unavailable(
                "multiraft: the group's name is unknown on this node, which has replicas without names: ask another node",
            ));
        }
        Ok(())
    }

    /// Fails with UNAVAILABLE if a local replica has neither state nor a record in the directory, because an unknown group name
    /// could belong to that replica. This happens to a witness while its group is being added to the directory.
    pub(super) fn check_all_recorded(&self) -> Result<(), Status> {
        let (events, catalog) = (&self.node.events, self.node.gate.backend().catalog());
        let is_unknown = |group: &GroupId| {
            catalog.group(group.0).is_none() && self.fitness(*group) == Fitness::Unable
        };
        if events.groups().iter().any(is_unknown) {
            let reason =
                "this node has replicas whose names it does not know yet: ask another node";
            return Err(BackendError::Unavailable(reason.to_owned()).into());
        }
        Ok(())
    }

    /// Returns the remote members with data of all local groups. The list is cached for [`MEMBER_CACHE_TTL`].
    fn members_of_all_groups(&self) -> Members {
        let mut list = self.members_of_all_groups.lock();
        list.take_if(|(listed_at, _)| listed_at.elapsed() > MEMBER_CACHE_TTL);
        let list_members = || (Instant::now(), self.node.events.remote_data_members());
        list.get_or_insert_with(list_members).1.clone()
    }

    /// Returns the group id or name on which a request and its client's certificate agree, or `None` if they differ.
    ///
    /// This node's default group and domains apply, because those of the target member may differ.
    fn agreed_group_ref(
        &self,
        metadata: &MetadataMap,
        extensions: &Extensions,
    ) -> Result<Option<GroupRef>, Status> {
        let mut names = self.node.gate.group_refs(metadata, extensions)?;
        names.dedup();
        Ok(names.pop().filter(|_| names.is_empty()))
    }
}
