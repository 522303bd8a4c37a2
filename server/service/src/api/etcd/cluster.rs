//! `etcdserverpb.Cluster`: lists and changes the members of a group.
//!
//! A node runs in one of two modes. In *etcd mode*, it replaces a member of an etcd cluster and serves one group, and
//! `mode().member()` returns its etcd settings. In *multi-group mode*, it serves many groups.
//!
//! As in etcd, a member is added before its process starts. Such an *unstarted* member is stored as a learner. Its node id encodes
//! whether the member becomes a voter once it runs ([`Invitation`]). Clients see such a future voter as a voter from the start.

mod reach;

use std::collections::BTreeMap;
use std::sync::Arc;

use multiraft_engine::raft::membership::{self, MemberRole, Membership};
use multiraft_engine::traits::{MAX_HOST_BYTES, PeerAddress};
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_kv::auth::Need;
use multiraft_proto::etcdserverpb::cluster_server::Cluster;
use multiraft_proto::etcdserverpb::{
    Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse,
    MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse,
    MemberUpdateRequest, MemberUpdateResponse,
};
use multiraft_proto::node::member_config::Role;
use multiraft_proto::peer::Entry;
use multiraft_server_client::GROUP_METADATA;
use multiraft_server_client::groups::Invitation;
use multiraft_transport::ports::PeerPorts;
use multiraft_transport::socket;
use tonic::codegen::http::Uri;
use tonic::{Request, Response, Status};

use self::reach::GroupSelection;
use super::LINEARIZABLE;
use crate::api::Reply;
use crate::config::DefaultGroup;
use crate::error::BackendError;
use crate::groups::backend::Backend;
use crate::groups::convert::role_of;
use crate::groups::gate::Gate;
use crate::groups::route::{Authority, DedicatedPort, host_of};
use crate::operations::{OnRefusal, Operations, is_unstarted, url_exists};

/// etcd's error for a learner that is behind. etcd's clients recognize this text, and retry until the learner has caught up.
const NOT_IN_SYNC: &str =
    "etcdserver: can only promote a learner member which is in sync with leader";

/// etcd's `Cluster` service.
pub struct ClusterService<B> {
    /// The handle that checks a caller's permissions, and gives access to each group's log and state.
    pub(crate) gate: Gate<B>,
    /// The node's administrative operations, which perform the membership changes.
    pub(crate) operations: Arc<Operations>,
}

/// How a client reached this node and selected its group. The client URLs in the response depend on it.
struct RequestOrigin {
    /// The host and port that the client has used.
    authority: Option<String>,
    selection: GroupSelection,
}

impl<B: Backend> ClusterService<B> {
    fn origin<T>(&self, request: &Request<T>) -> Result<RequestOrigin, Status> {
        let authority = request.extensions().get::<Authority>();
        let authority = authority.map(|Authority(name)| name.clone());
        let selection = self.group_selection(request, authority.as_deref())?;
        Ok(RequestOrigin {
            authority,
            selection,
        })
    }

    /// Returns how the client has selected its group.
    fn group_selection<T>(
        &self,
        request: &Request<T>,
        authority: Option<&str>,
    ) -> Result<GroupSelection, Status> {
        // A dedicated port serves only one group.
        if let Some(DedicatedPort(group, _)) = request.extensions().get() {
            let ports = self.operations.node.gate.backend().ports();
            return Ok(GroupSelection::Port(ports.get(group).copied()));
        }
        // `Explicit` means that the client reaches its group at any node's address. That holds in etcd mode, which has only one group.
        if self.gate.mode().sole_group().is_some() {
            return Ok(GroupSelection::Explicit);
        }
        // `in_host` returns the group that a host name of the form `GROUP.DOMAIN` selects.
        let routes = self.gate.backend().routes();
        if let Some(authority) = authority
            && routes.in_host(authority)?.is_some()
            && let Some((label, domain)) = host_of(authority).split_once('.')
        {
            let domain = domain.trim_end_matches('.');
            let is_own_host_name = domain.eq_ignore_ascii_case(&routes.own);
            return Ok(GroupSelection::Host {
                label: label.to_owned(),
                shared_domain: (!is_own_host_name).then(|| domain.to_owned()),
            });
        }
        if request.metadata().contains_key(GROUP_METADATA)
            // `certified` returns a group if the client's certificate is restricted to that group.
            || self.gate.certified(request.extensions())?.is_some()
        {
            return Ok(GroupSelection::Explicit);
        }
        if self.gate.config().default_group == DefaultGroup::SoleTenant {
            let group = self.gate.backend().known_tenants().sole()?;
            return Ok(GroupSelection::SoleTenant(group));
        }
        Ok(GroupSelection::Default(self.gate.configured_default()?))
    }

    /// Returns the members as etcd's `Member` messages. A witness votes but stores no data, and serves no client, so it has no client URL.
    fn members(&self, membership: &Membership, origin: &RequestOrigin) -> Vec<Member> {
        let own_id = self.operations.node.about.node;
        // A peer's entry has the name and the addresses that the peer advertises.
        let peers = self.operations.node.gate.backend().peer_entries();
        let has_tls = self.operations.node.about.has_tls;
        let scheme = if has_tls { "https" } else { "http" };
        let client_url = |node: NodeId, role: MemberRole| {
            let address = if role == MemberRole::Witness {
                return None;
            } else if node == own_id {
                self.own_address(origin, &peers)
            } else {
                // `address_at` returns the address at which this client reaches its group on that peer, if there is one.
                origin.selection.address_at(peers.get(&node.get())?)?
            };
            Some(format!("{scheme}://{address}"))
        };
        let members = membership.members.iter();
        let to_member_message = |(&node, member): (&NodeId, &membership::Member)| {
            let is_unstarted = is_unstarted(membership, node);
            // In etcd mode, each node advertises its configured name and client URLs. In multi-group mode, a node is named after its
            // id, and its client URL depends on how the client has selected the group.
            let (name, client_urls) = match (self.gate.mode().member(), peers.get(&node.get())) {
                // As in etcd, an unstarted member has no name and no client URL.
                _ if is_unstarted => Default::default(),
                (Some(etcd_settings), _) if node == own_id => (
                    etcd_settings.name.clone(),
                    etcd_settings.client_urls.clone(),
                ),
                (Some(_), peer) => {
                    peer.map_or_default(|peer| (peer.name.clone(), peer.client_urls.clone()))
                }
                (None, _) => (
                    format!("node-{node}"),
                    client_url(node, member.role).into_iter().collect(),
                ),
            };
            let will_vote = is_unstarted && Invitation::of(node.get()) == Some(Invitation::Voter);
            Member {
                id: u64::from(node.get()),
                name,
                peer_ur_ls: self.peer_urls(node, &member.address, peers.get(&node.get())),
                client_ur_ls: client_urls,
                is_learner: member.role == MemberRole::Learner && !will_vote,
            }
        };
        members.map(to_member_message).collect()
    }

    /// Returns the peer URLs of `node`. `stored` is its address in the group's membership.
    ///
    /// The URLs that `node` advertises are returned if they include `stored`. Otherwise the result is `stored` alone, with the scheme
    /// that this node uses for its peers.
    fn peer_urls(&self, node: NodeId, stored: &PeerAddress, peer: Option<&Entry>) -> Vec<String> {
        let etcd_settings = self.gate.mode().member();
        let advertised = match etcd_settings {
            Some(etcd_settings) if node == self.operations.node.about.node => {
                &etcd_settings.peer_urls[..]
            }
            _ => peer.map_or(&[][..], |peer| &peer.peer_urls),
        };
        // The stored address has no scheme, so it is compared both without and with TLS.
        if [false, true]
            .iter()
            .any(|has_tls| advertised.contains(&socket::url(stored, *has_tls)))
        {
            return advertised.to_vec();
        }
        // The scheme is `https` if this node has a certificate for peers. In etcd mode with configured peer listeners, at
        // least one listener must also use TLS.
        let configured_ports = etcd_settings
            .map(|etcd_settings| &etcd_settings.peer_ports)
            .filter(|ports| !ports.listeners.is_empty());
        let has_tls = self.operations.node.transport.certificate().is_some()
            && configured_ports.is_none_or(PeerPorts::has_tls);
        vec![socket::url(stored, has_tls)]
    }

    /// Parses peer URLs, checks that no other member uses them, and returns the address to store.
    ///
    /// Several URLs, and Unix socket URLs, are accepted only in etcd mode. Only the first URL is stored.
    fn parse_unused_peer_urls(
        &self,
        group: GroupId,
        urls: &[String],
        updated_member: Option<NodeId>,
    ) -> Result<PeerAddress, Status> {
        let is_etcd_mode = self.gate.mode().member().is_some();
        let parse = |url: &String| match socket::parse_unix_url(url) {
            Some((address, _)) if is_etcd_mode && address.is_well_formed() => Some(address),
            _ => parse_http_peer_url(url),
        };
        let addresses: Option<Vec<_>> = urls.iter().map(parse).collect();
        let addresses = addresses
            .filter(|addresses| addresses.len() == 1 || (is_etcd_mode && !addresses.is_empty()));
        let mut addresses = addresses
            .ok_or_else(|| Status::invalid_argument("etcdserver: given member URLs are invalid"))?;
        addresses
            .iter()
            .try_for_each(|address| self.check_unused(group, address, updated_member))?;
        Ok(addresses.swap_remove(0))
    }

    /// Returns this node's client address for a member list.
    ///
    /// The result is normally the request's *authority*: the address that the client used, which may lead through a proxy. However,
    /// etcd 3.5 clients send their first endpoint as the authority to every node. An authority that is another node's client address
    /// is therefore replaced by this node's advertised address.
    fn own_address(&self, origin: &RequestOrigin, peers: &BTreeMap<u32, Entry>) -> String {
        let Some(authority) = &origin.authority else {
            return self.operations.node.about.api_address.clone();
        };
        let mut client_addresses_of_peers = peers
            .values()
            .filter_map(|peer| origin.selection.address_at(peer));
        let authority_names_peer =
            client_addresses_of_peers.any(|address| address.eq_ignore_ascii_case(authority));
        let own_entry = self.operations.node.gate.backend().own_entry();
        let advertised = own_entry.and_then(|own_entry| origin.selection.address_at(&own_entry));
        advertised
            .filter(|_| authority_names_peer)
            .unwrap_or_else(|| authority.clone())
    }

    fn membership(&self, group: GroupId) -> Result<Membership, Status> {
        let membership = self.operations.node.events.membership(group);
        Ok(membership.ok_or(BackendError::UnknownGroup(group))?)
    }

    /// Refuses an address that belongs to a member other than `updated_member`.
    fn check_unused(
        &self,
        group: GroupId,
        address: &PeerAddress,
        updated_member: Option<NodeId>,
    ) -> Result<(), Status> {
        let members = self.membership(group)?.members;
        let mut others = members
            .iter()
            .filter(|(node, _)| Some(**node) != updated_member);
        if others.any(|(_, member)| member.address == *address) {
            return Err(url_exists());
        }
        Ok(())
    }

    /// Refuses to promote a voter or an unstarted member. The error texts are etcd's. A future voter is refused like a voter, because
    /// clients already see it as one.
    fn check_promotable(&self, group: GroupId, node: NodeId) -> Result<(), Status> {
        let membership = self.membership(group)?;
        let is_voter = role_of(&membership, node) == Some(MemberRole::Voter);
        let is_unstarted = is_unstarted(&membership, node);
        let will_vote = is_unstarted && Invitation::of(node.get()) == Some(Invitation::Voter);
        let refusal = if is_voter || will_vote {
            "etcdserver: can only promote a learner member"
        } else if is_unstarted {
            NOT_IN_SYNC
        } else {
            return Ok(());
        };
        Err(Status::failed_precondition(refusal))
    }

    /// Converts etcd's member id to a node id. Fails if the group has no such member.
    fn member_node_id(&self, group: GroupId, id: u64) -> Result<NodeId, Status> {
        let membership = self.membership(group)?;
        let node = u32::try_from(id).ok().and_then(NodeId::new);
        let node = node.filter(|node| membership.members.contains_key(node));
        node.ok_or_else(|| Status::not_found("etcdserver: member not found"))
    }
}

/// Parses a peer URL of the form `http(s)://HOST:PORT`.
fn parse_http_peer_url(url: &str) -> Option<PeerAddress> {
    let url: Uri = url.trim().parse().ok()?;
    let is_bare_http_url = matches!(url.scheme_str(), Some("http" | "https")) && url.path() == "/";
    let port = url
        .port_u16()
        .filter(|port| *port > 0 && is_bare_http_url)?;
    let host = url.host().unwrap_or_default();
    let host = host.trim_start_matches('[').trim_end_matches(']'); // IPv6 brackets
    let host = host.to_owned();
    (!host.is_empty() && host.len() <= MAX_HOST_BYTES).then_some(PeerAddress { host, port })
}

#[tonic::async_trait]
impl<B: Backend> Cluster for ClusterService<B> {
    async fn member_add(&self, request: Request<MemberAddRequest>) -> Reply<MemberAddResponse> {
        let origin = self.origin(&request)?;
        // `admit` checks the caller's permission, and returns the group that the request selects.
        let group = self.gate.admit(&request, Need::Root).await?;
        let request = request.into_inner();
        let address = self.parse_unused_peer_urls(group, &request.peer_ur_ls, None)?;
        // `Role` comes from the node's own API, which calls a learner an observer, and a voter a member.
        let role = if request.is_learner {
            Role::Observer
        } else {
            Role::Member
        };
        let added = u64::from(self.operations.add(group, &address, role).await?.get());
        let members = self.members(&self.membership(group)?, &origin);
        let member = members.iter().find(|member| member.id == added).cloned();
        // A membership change has no revision, so the header carries 0.
        let header = self.gate.header(group, 0);
        Ok(Response::new(MemberAddResponse {
            header,
            member,
            members,
        }))
    }

    async fn member_remove(
        &self,
        request: Request<MemberRemoveRequest>,
    ) -> Reply<MemberRemoveResponse> {
        let origin = self.origin(&request)?;
        let group = self.gate.admit(&request, Need::Root).await?;
        let member = self.member_node_id(group, request.into_inner().id)?;
        let is_last_voter = self
            .gate
            .backend()
            .voters(group)
            .into_iter()
            .eq([u64::from(member.get())]);
        if is_last_voter {
            return Err(Status::unknown(
                "etcdserver: re-configuration failed due to not enough started members",
            ));
        }
        self.operations.remove(group, member).await?;
        let members = self.members(&self.membership(group)?, &origin);
        let header = self.gate.header(group, 0);
        Ok(Response::new(MemberRemoveResponse { header, members }))
    }

    async fn member_update(
        &self,
        request: Request<MemberUpdateRequest>,
    ) -> Reply<MemberUpdateResponse> {
        let origin = self.origin(&request)?;
        let group = self.gate.admit(&request, Need::Root).await?;
        let request = request.into_inner();
        let member = self.member_node_id(group, request.id)?;
        let address = self.parse_unused_peer_urls(group, &request.peer_ur_ls, Some(member))?;
        self.operations.relocate(group, member, address).await?;
        let members = self.members(&self.membership(group)?, &origin);
        let header = self.gate.header(group, 0);
        Ok(Response::new(MemberUpdateResponse { header, members }))
    }

    async fn member_list(&self, request: Request<MemberListRequest>) -> Reply<MemberListResponse> {
        let origin = self.origin(&request)?;
        let group = self.gate.admit_without_quorum(&request).await?;
        if request.into_inner().linearizable {
            // Wait until this replica has applied all committed entries.
            self.gate.barrier(group, LINEARIZABLE).await?;
        }
        Ok(Response::new(MemberListResponse {
            header: self.gate.header(group, 0),
            members: self.members(&self.membership(group)?, &origin),
        }))
    }

    async fn member_promote(
        &self,
        request: Request<MemberPromoteRequest>,
    ) -> Reply<MemberPromoteResponse> {
        let origin = self.origin(&request)?;
        let group = self.gate.admit(&request, Need::Root).await?;
        let member = self.member_node_id(group, request.into_inner().id)?;
        self.check_promotable(group, member)?;
        self.operations
            .promote(group, member, OnRefusal::Fail(NOT_IN_SYNC))
            .await?;
        let members = self.members(&self.membership(group)?, &origin);
        let header = self.gate.header(group, 0);
        Ok(Response::new(MemberPromoteResponse { header, members }))
    }
}
