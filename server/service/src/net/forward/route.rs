//! Where a call goes. Each function returns `None` for this node, and an error is this node's refusal of the call.

use std::time::{Duration, Instant};

use axum::http::Request;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_proto::cluster::GroupRecord;
use multiraft_server_client::{GROUP_METADATA, GroupRef, NODE_METADATA};
use multiraft_server_cluster::{address, is_live};
use tonic::metadata::MetadataMap;
use tonic::{Code, Extensions, Status};

use super::{ForwardTarget, Forwarder, Members, with_metadata};
use crate::cluster::links::State;
use crate::config::Role;
use crate::error::BackendError;
use crate::groups::route::{PortGroup, group_in_query};
use crate::methods::{Kind, Method, is_group_page, is_grpc};

/// How long the list of members for unknown names is used.
const LIST_TIME: Duration = Duration::from_secs(1);

type Way = Result<Option<ForwardTarget>, Status>;

impl Forwarder {
    /// Whether [`Self::route`] applies, and not [`Self::detour`].
    pub fn has_routes(&self) -> bool {
        self.agent.is_enrolled() || (self.agent.is_joining() && self.node.events.is_empty())
    }

    /// The way of an identified client's request at an enrolled node. A request that this node's rules refuse stays here, where
    /// its service refuses and audits it.
    pub fn route<B>(&self, request: &mut Request<B>, method: Method) -> Way {
        if !is_grpc(request) {
            return Ok(is_group_page(request.uri().path())
                .then(|| self.route_page(request))
                .flatten());
        }
        with_metadata(request, |metadata, extensions| {
            if !method.is_etcds() {
                return self.route_to_node(metadata, extensions, method);
            }
            if !self.agent.is_enrolled() {
                let why = "this node is not enrolled yet: ask another node".to_owned();
                return Err(BackendError::Unavailable(why).into());
            }
            let group = self.node.gate.open_group(metadata, extensions);
            Ok(self.route_to_group(group, metadata, extensions, method))
        })
    }

    /// A page about a group. One that selects none is about this node, unless the cluster has the default group.
    fn route_page<B>(&self, request: &mut Request<B>) -> Option<ForwardTarget> {
        let gate = &self.node.gate;
        let mut metadata = MetadataMap::new();
        if let Some(group) = group_in_query(request.uri()) {
            metadata.insert(GROUP_METADATA, group.parse().ok()?);
        }
        let extensions = request.extensions();
        let is_selected = gate.selects_group(&metadata, extensions);
        if !is_selected && request.uri().path() == "/metrics" {
            return None;
        }
        let group = gate.meant_by(&metadata, extensions);
        let target = self.route_to_group(group, &metadata, extensions, Method::of(""))?;
        (is_selected || matches!(target, ForwardTarget::Nodes { .. })).then_some(target)
    }

    fn route_to_node(
        &self,
        metadata: &MetadataMap,
        extensions: &Extensions,
        method: Method,
    ) -> Way {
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
        let is_refused = extensions.get::<PortGroup>().is_some()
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
        Ok(Some(ForwardTarget::Nodes {
            group: None,
            routed: None,
            members: vec![(node, address)],
        }))
    }

    fn route_to_group(
        &self,
        group: Result<GroupId, Status>,
        metadata: &MetadataMap,
        extensions: &Extensions,
        method: Method,
    ) -> Option<ForwardTarget> {
        let group = match group {
            Ok(group) => group,
            Err(status) => {
                return (status.code() == Code::NotFound).then_some(ForwardTarget::Unknown);
            }
        };
        let catalog = self.node.gate.backend().catalog();
        let record = catalog.group(group.0).filter(|record| is_live(record));
        // A question about one member, such as its status, is also for a member that serves no data.
        let is_of_member = !method.is_data() && method.kind != Kind::Auth;
        let is_here = if is_of_member && record.is_none_or(|record| record.is_pinned) {
            self.node.events.term(group).is_some()
        } else if is_of_member {
            self.node.events.is_ready(group)
        } else {
            self.serves(group)
        };
        if is_here
            && record
                .is_none_or(|record| record.is_pinned || stays(record, self.node.about.node.get()))
        {
            return None;
        }
        let name = self
            .sole_name(metadata, extensions)
            .ok()?
            .or(Some(GroupRef::Id(group)));
        let Some(record) = record else {
            let members = self.node.events.other_data_members(group);
            return Some(match self.node.events.term(group) {
                Some(_) => ForwardTarget::Nodes {
                    group: name,
                    routed: None,
                    members,
                },
                None => ForwardTarget::Unknown,
            });
        };
        let (me, zone) = (self.node.about.node.get(), &self.node.gate.tuning().zone);
        // The member that leads whenever it is up.
        let leader = record
            .nodes
            .get(group.0 as usize % record.nodes.len().max(1));
        let others = record.nodes.iter().filter(|node| **node != me);
        let ranked = others.filter_map(|id| {
            let (node, it) = (NodeId::new(*id)?, catalog.node(*id)?);
            let address = address(&it.raft_address)?;
            let is_down = self.agent.links.state(node, &address) > State::Closed;
            Some((
                (
                    is_down,
                    !stays(record, *id),
                    Some(id) != leader,
                    it.zone != *zone,
                ),
                (node, address),
            ))
        });
        let mut ranked: Vec<_> = ranked.collect();
        ranked.sort_by_key(|(rank, _)| *rank);
        Some(ForwardTarget::Nodes {
            group: name,
            routed: Some(group),
            members: ranked.into_iter().map(|(_, member)| member).collect(),
        })
    }

    /// The way of an identified client's unary call at a node that is not enrolled.
    pub fn detour<B>(&self, request: &mut Request<B>) -> Way {
        with_metadata(request, |metadata, extensions| {
            let (mut members, id) = match self.node.gate.group_of(metadata, extensions) {
                Ok(group) if self.serves(group) => return Ok(None),
                Ok(group) => (self.node.events.other_data_members(group), Some(group)),
                // Names are part of a group's data, which a witness never has.
                Err(status) if status.code() == Code::NotFound => (self.of_any_group(), None),
                Err(status) => return Err(status),
            };
            // Without an id, nothing has checked that a request is for the group in its client's certificate.
            let group = self
                .sole_name(metadata, extensions)?
                .or(id.map(GroupRef::Id));
            if group.is_none() || members.is_empty() {
                return Ok(None);
            }
            let connected = self.node.events.connected();
            members.sort_by_cached_key(|(node, address)| {
                (
                    self.agent.links.state(*node, address),
                    !connected.contains(node),
                )
            });
            let routed = None;
            Ok(Some(ForwardTarget::Nodes {
                group,
                routed,
                members,
            }))
        })
    }

    /// Refuses a stream with UNAVAILABLE if its unknown name may be that of a replica without state.
    ///
    /// etcd's clients then reopen the stream at another endpoint. `NOT_FOUND` would end it for good.
    pub fn check_stream<B>(&self, request: &mut Request<B>) -> Result<(), Status> {
        let gate = &self.node.gate;
        match with_metadata(request, |metadata, known| gate.group_of(metadata, known)) {
            Err(status) if status.code() == Code::NotFound && self.node.events.has_stateless() => {
                Err(Status::unavailable(
                    "multiraft: the group's name is unknown on this node, which has replicas without names: ask another node",
                ))
            }
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Refuses to rule a name out while a replica here lacks both its state and its record, as a witness does during an adoption.
    pub(super) fn check_all_recorded(&self) -> Result<(), Status> {
        let (events, catalog) = (&self.node.events, self.node.gate.backend().catalog());
        let is_unknown = |group: &GroupId| catalog.group(group.0).is_none() && !self.serves(*group);
        if events.groups().iter().any(is_unknown) {
            let why = "this node has replicas whose names it does not know yet: ask another node";
            return Err(BackendError::Unavailable(why.to_owned()).into());
        }
        Ok(())
    }

    fn of_any_group(&self) -> Members {
        let mut list = self.of_any_group.lock();
        list.take_if(|(made, _)| made.elapsed() > LIST_TIME);
        let make = || (Instant::now(), self.node.events.remote_data_members());
        list.get_or_insert_with(make).1.clone()
    }

    /// The id or name that a request and its client's certificate agree on. `None`: they give different ones.
    ///
    /// This node's routes apply. The member may have another default group, and other domains.
    fn sole_name(
        &self,
        metadata: &MetadataMap,
        extensions: &Extensions,
    ) -> Result<Option<GroupRef>, Status> {
        let mut names = self.node.gate.choices(metadata, extensions)?;
        names.dedup();
        Ok(names.pop().filter(|_| names.is_empty()))
    }
}

/// Whether a node is a voter, and remains one. A write that a replica has passed to its leader loses its outcome when the
/// replica is removed, so one that is about to go takes calls only as a last resort.
fn stays(record: &GroupRecord, node: u32) -> bool {
    record.nodes.contains(&node) && record.r#move.is_none_or(|step| step.from != node)
}
