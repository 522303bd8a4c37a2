//! Questions that nodes ask each other on behalf of their clients.
//!
//! They travel as inquiries, beside those of the console, and use field numbers from 100 on. A version that does not know
//! them answers with field 1 alone, so its [`Answer`] decodes as empty.

use std::time::Duration;

use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::NodeId;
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
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Answer {
    /// The peer's own entry, and those that it has learned.
    #[prost(message, repeated, tag = "100")]
    pub directory: Vec<Entry>,
    /// One for each lease of the question, in the same order.
    #[prost(message, repeated, tag = "101")]
    pub leases: Vec<LeaseAnswer>,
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

impl HostBackend {
    /// The answer to a peer's inquiry. `None`: the inquiry is the console's.
    pub(crate) fn answer_peer(&self, from: NodeId, inquiry: &[u8]) -> Option<Vec<u8>> {
        let question = Question::decode(inquiry).ok();
        let question = question.filter(|question| *question != Question::default())?;
        let mut answer = Answer::default();
        if question.directory {
            answer.directory = self.directory.entries();
        }
        let leases = question.leases.iter();
        answer.leases = leases.map(|lease| self.answer_lease(from, lease)).collect();
        Some(answer.encode_to_vec())
    }
}
