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

/// Asks the node at an address for its cluster id and a group's members.
/// `guess` has the expected ids of the cluster and the node.
pub(crate) async fn members_at(
    visitor: (&Credentials, &PeerPorts),
    guess: (u64, NodeId),
    address: &PeerAddress,
    group: GroupId,
) -> Result<(u64, Membership), String> {
    let question = PeerRequest {
        members_of: group.0,
        ..PeerRequest::default()
    };
    let question = question.encode_to_vec();
    let asked = tokio::time::timeout(TIMEOUT, visit(visitor, guess, address, &question));
    let asked = asked.await.unwrap_or(Err(Error::Silent));
    let (cluster_id, answer) = asked.map_err(|error| error.to_string())?;
    let answer = PeerResponse::decode(&answer[..]).unwrap_or_default();
    let membership =
        Membership::decode(&answer.membership).map_err(|_| "it knows no members yet")?;
    Ok((cluster_id, membership))
}

/// Asks a peer of this cluster for a group's term and members.
pub(crate) async fn view_of(
    transport: &TcpTransport,
    peer: NodeId,
    address: &PeerAddress,
    group: GroupId,
) -> Option<(u64, Membership)> {
    let question = PeerRequest {
        members_of: group.0,
        ..PeerRequest::default()
    };
    let answer = inquire(transport, peer, address, &question).await.ok()?;
    Some((answer.term, Membership::decode(&answer.membership).ok()?))
}

impl HostBackend {
    /// Measures the round-trip time to a peer. Returns `None` if the peer does not respond.
    pub(crate) async fn round_trip(&self, peer: NodeId, address: &PeerAddress) -> Option<Duration> {
        let probe = PeerRequest {
            is_probe: true,
            ..PeerRequest::default()
        };
        let (transport, probe) = (self.transport.as_ref()?, probe.encode_to_vec());
        transport
            .round_trip(peer, address, &probe, TIMEOUT)
            .await
            .ok()
    }

    /// Serves a request whose `subject` is unset. Each of its other fields asks for one part of the response.
    pub(crate) fn answer_peer(&self, from: NodeId, question: &PeerRequest) -> PeerResponse {
        let mut answer = PeerResponse::default();
        if question.lacks_room.is_some() {
            self.on_notice(from, question);
        }
        answer.health = question.health.then(|| self.health_for_peer());
        answer.padding = padding_for(question);
        if question.directory {
            answer.directory = self.directory.entries();
        }
        let asked_for = GroupId(question.members_of);
        if let Some(membership) = self
            .events
            .membership(asked_for)
            .filter(|_| self.events.is_ready(asked_for))
        {
            answer.membership = membership.encode().into();
            answer.term = self.events.term(asked_for).map_or(0, |term| term.0);
        }
        let leases = question.leases.iter();
        answer.leases = leases.map(|lease| self.answer_lease(from, lease)).collect();
        answer
    }
}
