//! Questions that nodes ask each other on behalf of their clients.
//!
//! They travel as inquiries, beside those of the console, and use field numbers from 100 on. A version that does not know
//! them answers with field 1 alone, so its [`Answer`] decodes as empty.

use std::time::Duration;

use multiraft_engine::raft::membership::Membership;
use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_transport::credentials::Credentials;
use multiraft_transport::inquiry::visit;
use multiraft_transport::ports::PeerPorts;
use multiraft_transport::{Error, TcpTransport};
use prost::Message;

use super::HostBackend;
use super::addresses::Entry;
use super::lease_times::{LeaseAnswer, LeaseQuestion};

/// How long a peer may take to answer.
const TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, PartialEq, Message)]
pub(super) struct Question {
    /// Asks for [`Answer::directory`].
    #[prost(bool, tag = "100")]
    pub directory: bool,
    #[prost(message, repeated, tag = "101")]
    pub leases: Vec<LeaseQuestion>,
    /// Asks for [`Answer::membership`] of this group.
    #[prost(uint32, tag = "102")]
    pub members_of: u32,
    /// Asks for nothing but an answer.
    #[prost(bool, tag = "103")]
    pub is_probe: bool,
    /// Tells whether the sender's disk lacks room for new data.
    #[prost(bool, optional, tag = "104")]
    pub lacks_room: Option<bool>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Answer {
    /// The peer's own entry, and those that it has learned.
    #[prost(message, repeated, tag = "100")]
    pub directory: Vec<Entry>,
    /// One for each lease of the question, in the same order.
    #[prost(message, repeated, tag = "101")]
    pub leases: Vec<LeaseAnswer>,
    /// An encoded [`Membership`]; empty if the peer lacks the group.
    #[prost(bytes = "vec", tag = "102")]
    pub membership: Vec<u8>,
    /// The term of that group.
    #[prost(uint64, tag = "103")]
    pub term: u64,
}

impl Question {
    pub async fn ask(
        &self,
        transport: &TcpTransport,
        node: NodeId,
        address: &PeerAddress,
    ) -> Result<Answer, Error> {
        let question = self.encode_to_vec();
        let answer = transport.inquire(node, address, &question, TIMEOUT).await?;
        Answer::decode(&answer[..]).map_err(|_| Error::Malformed("the answer to an inquiry"))
    }
}

/// The cluster id and a group's members, from the node at an address. `guess` is the expected cluster and node.
pub(crate) async fn members_at(
    visitor: (&Credentials, &PeerPorts),
    guess: (u64, NodeId),
    address: &PeerAddress,
    group: GroupId,
) -> Result<(u64, Membership), String> {
    let question = Question {
        members_of: group.0,
        ..Question::default()
    };
    let question = question.encode_to_vec();
    let asked = tokio::time::timeout(TIMEOUT, visit(visitor, guess, address, &question));
    let asked = asked.await.unwrap_or(Err(Error::Silent));
    let (cluster_id, answer) = asked.map_err(|error| error.to_string())?;
    let answer = Answer::decode(&answer[..]).unwrap_or_default();
    let membership =
        Membership::decode(&answer.membership).map_err(|_| "it knows no members yet")?;
    Ok((cluster_id, membership))
}

/// A group's term and members at a peer of this cluster.
pub(crate) async fn view_of(
    transport: &TcpTransport,
    peer: NodeId,
    address: &PeerAddress,
    group: GroupId,
) -> Option<(u64, Membership)> {
    let question = Question {
        members_of: group.0,
        ..Question::default()
    };
    let answer = question.ask(transport, peer, address).await.ok()?;
    Some((answer.term, Membership::decode(&answer.membership).ok()?))
}

impl HostBackend {
    /// The time that a peer takes to answer. `None`: it does not.
    pub(crate) async fn round_trip(&self, peer: NodeId, address: &PeerAddress) -> Option<Duration> {
        let probe = Question {
            is_probe: true,
            ..Question::default()
        };
        let (transport, probe) = (self.transport.as_ref()?, probe.encode_to_vec());
        transport
            .round_trip(peer, address, &probe, TIMEOUT)
            .await
            .ok()
    }

    /// The answer to a peer's inquiry. `None`: the inquiry is the console's.
    pub(crate) fn answer_peer(&self, from: NodeId, inquiry: &[u8]) -> Option<Vec<u8>> {
        let question = Question::decode(inquiry).ok();
        let question = question.filter(|question| *question != Question::default())?;
        let mut answer = Answer::default();
        if let Some(lacks_room) = question.lacks_room {
            self.full_peers.on_notice(from, lacks_room);
        }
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
        Some(answer.encode_to_vec())
    }
}
