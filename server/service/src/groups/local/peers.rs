//! Sends and serves inquiries (requests on the Raft port) about group members, leases, health and client addresses.

use std::time::Duration;

use multiraft_engine::raft::membership::Membership;
use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_proto::peer::{PeerRequest, PeerResponse};
use multiraft_server_cluster::internal::health::padding_for;
use multiraft_transport::credentials::Credentials;
use multiraft_transport::inquiry::visit;
use multiraft_transport::ports::PeerPorts;
use multiraft_transport::{Error, TcpTransport};
use prost::Message;

use super::HostBackend;

/// How long a peer may take to respond.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Sends one inquiry to a peer of this cluster, and returns its response.
pub(super) async fn inquire(
    transport: &TcpTransport,
    node: NodeId,
    address: &PeerAddress,
    request: &PeerRequest,
) -> Result<PeerResponse, Error> {
    let request = request.encode_to_vec();
    let response = transport.inquire(node, address, &request, TIMEOUT).await?;
    PeerResponse::decode(&response[..]).map_err(|_| Error::Malformed("the answer to an inquiry"))
}

/// Asks the node at an address for its cluster id and a group's members, and returns both. The caller need not be a member of
/// that cluster yet.
///
/// `own_access` holds the caller's credentials and ports. `expected_ids` is a guess of the peer's cluster id and node id, which the
/// handshake corrects.
pub(crate) async fn members_at(
    own_access: (&Credentials, &PeerPorts),
    expected_ids: (u64, NodeId),
    address: &PeerAddress,
    group: GroupId,
) -> Result<(u64, Membership), String> {
    let request = PeerRequest {
        members_of: group.0,
        ..PeerRequest::default()
    };
    let request = request.encode_to_vec();
    // `visit` sends one inquiry without a running transport.
    let outcome = tokio::time::timeout(TIMEOUT, visit(own_access, expected_ids, address, &request));
    let outcome = outcome.await.unwrap_or(Err(Error::Silent));
    let (cluster_id, response) = outcome.map_err(|error| error.to_string())?;
    let response = PeerResponse::decode(&response[..]).unwrap_or_default();
    let membership =
        Membership::decode(&response.membership).map_err(|_| "it knows no members yet")?;
    Ok((cluster_id, membership))
}

/// Asks a peer of this cluster for a group's term and members.
pub(crate) async fn request_term_and_members(
    transport: &TcpTransport,
    peer: NodeId,
    address: &PeerAddress,
    group: GroupId,
) -> Option<(u64, Membership)> {
    let request = PeerRequest {
        members_of: group.0,
        ..PeerRequest::default()
    };
    let response = inquire(transport, peer, address, &request).await.ok()?;
    Some((
        response.term,
        Membership::decode(&response.membership).ok()?,
    ))
}

impl HostBackend {
    /// Measures the round-trip time to a peer. Returns `None` if the peer does not respond.
    pub(crate) async fn round_trip(&self, peer: NodeId, address: &PeerAddress) -> Option<Duration> {
        let probe = PeerRequest {
            is_probe: true,
            ..PeerRequest::default()
        };
        let probe = probe.encode_to_vec();
        self.transport
            .round_trip(peer, address, &probe, TIMEOUT)
            .await
            .ok()
    }

    /// Serves a general inquiry, which is one whose `subject` field is unset. Each other field asks for one part of the response.
    pub(crate) fn respond_to_peer(&self, from: NodeId, request: &PeerRequest) -> PeerResponse {
        let mut response = PeerResponse::default();
        // The field `lacks_room` is present in a notice, by which the peer reports whether its disk is full.
        if request.lacks_room.is_some() {
            self.on_notice(from, request);
        }
        response.health = request.health.then(|| self.health_for_peer());
        // A padded request gets a padded response, which tests whether large messages pass the network.
        response.padding = padding_for(request);
        // The field `directory` holds the address book, which lists the address at which each node serves clients.
        if request.directory {
            self.learn_from_peer(&request.first_groups);
            response.directory = self.address_book.entries();
            response.first_groups = self.events.first_groups();
        }
        let requested_group = GroupId(request.members_of);
        // Only a replica with a usable state (`is_ready`) reports its group's members.
        if let Some(membership) = self
            .events
            .membership(requested_group)
            .filter(|_| self.events.is_ready(requested_group))
        {
            response.membership = membership.encode().into();
            response.term = self.events.term(requested_group).map_or(0, |term| term.0);
        }
        let leases = request.leases.iter();
        response.leases = leases
            .map(|lease| self.respond_to_lease(from, lease))
            .collect();
        response
    }
}
