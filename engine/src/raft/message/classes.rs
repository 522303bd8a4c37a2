//! The properties by which queues and receivers sort messages: the validity of their term, their size, and their direction.

use super::{DoubtMark, Message};
use crate::block::Block;
use crate::raft::extensions::lineage::Mark;
use crate::raft::membership::Membership;
use crate::traits::PeerAddress;

/// The size of the length field that precedes each block or command on the wire.
const LENGTH_BYTES: usize = 4;

/// How the receiver treats the term of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// The message is valid only in its term, and makes the receiver follow the sender as the leader of that term.
    Leader,
    /// The message is valid only in its term (Raft §5.1). It does not make the receiver follow the sender.
    Term,
    /// The message is valid in any term, and does not change the receiver's term.
    AnyTerm,
}

impl Message {
    /// Returns how the receiver treats the term of this message.
    pub fn scope(&self) -> Scope {
        match self {
            Self::AppendEntries { .. }
            | Self::Heartbeat { .. }
            | Self::Quiesce { .. }
            | Self::InstallSnapshot { .. } => Scope::Leader,
            Self::PreVote(_)
            | Self::PreVoteResponse { .. }
            | Self::RequestVote(_)
            | Self::RequestVoteResponse { .. }
            | Self::StaleTerm
            | Self::AppendEntriesResponse(_)
            | Self::HeartbeatResponse { .. }
            | Self::InDoubt { .. }
            | Self::TimeoutNow => Scope::Term,
            Self::TransferLeadership { .. }
            | Self::LeadershipRequest
            | Self::LeadershipOffer
            | Self::WillingToLead
            | Self::WakeUp
            | Self::Barrier { .. }
            | Self::HistoryRequest { .. }
            | Self::ProposeConfChange { .. }
            | Self::Propose { .. }
            | Self::ProposeResponse { .. }
            | Self::ReadIndex { .. }
            | Self::ReadIndexResponse { .. }
            | Self::MembershipRequest
            | Self::RemovalNotice(_)
            | Self::CommitNotice(_)
            | Self::HistoryResponse(_)
            | Self::Join(_)
            | Self::DoubtRequest { .. }
            | Self::DoubtResponse { .. }
            | Self::JoinRefused(_) => Scope::AnyTerm,
        }
    }

    /// Returns the size of the message's variable parts: commands, entries, members and marks. The limits of message queues count this size.
    pub fn payload_bytes(&self) -> usize {
        /// The size that is counted for each small record, such as a member's address. A host name is counted in addition.
        const RECORD_BYTES: usize = 64;
        let address_bytes = |address: &PeerAddress| RECORD_BYTES + address.host.len();
        let membership_bytes = |membership: &Membership| {
            // A membership may record two more items for each member: its incarnation, and the command format that it supports.
            let records = membership.incarnations.len() + membership.formats.known.len();
            let addresses = membership.addresses().map(|(_, at)| address_bytes(at));
            records * RECORD_BYTES + addresses.sum::<usize>()
        };
        match self {
            Self::InstallSnapshot { snapshot } => membership_bytes(&snapshot.membership),
            Self::RemovalNotice(report)
            | Self::CommitNotice(report)
            | Self::HistoryResponse(report) => {
                let summary_bytes = report.history.as_ref().map_or(0, |summary| {
                    RECORD_BYTES + summary.lineage.marks.len() * size_of::<Mark>()
                });
                membership_bytes(&report.membership) + summary_bytes
            }
            Self::Join(request) => address_bytes(&request.member.address),
            Self::ProposeConfChange { change, .. } => {
                let records =
                    change.changes.len() + change.incarnations.len() + change.formats.len();
                records * RECORD_BYTES + change.addresses.values().map(address_bytes).sum::<usize>()
            }
            Self::AppendEntries { blocks, .. } => blocks_bytes(blocks),
            Self::Propose { payloads, .. } => payloads.iter().map(|p| p.len() + LENGTH_BYTES).sum(),
            Self::PreVote(_)
            | Self::PreVoteResponse { .. }
            | Self::RequestVote(_)
            | Self::RequestVoteResponse { .. }
            | Self::StaleTerm
            | Self::AppendEntriesResponse(_)
            | Self::Heartbeat { .. }
            | Self::HeartbeatResponse { .. }
            | Self::Quiesce { .. }
            | Self::TimeoutNow
            | Self::TransferLeadership { .. }
            | Self::LeadershipRequest
            | Self::LeadershipOffer
            | Self::WillingToLead
            | Self::WakeUp
            | Self::Barrier { .. }
            | Self::HistoryRequest { .. }
            | Self::ProposeResponse { .. }
            | Self::ReadIndex { .. }
            | Self::ReadIndexResponse { .. }
            | Self::MembershipRequest
            | Self::DoubtRequest { .. }
            | Self::DoubtResponse { .. }
            | Self::InDoubt { .. }
            | Self::JoinRefused(_) => 0,
        }
    }

    /// Whether the message is a response of standard Raft, which only a member may send. The responses of this engine's additions, such as
    /// `DoubtResponse`, do not count.
    pub fn is_response(&self) -> bool {
        match self {
            Self::PreVoteResponse { .. }
            | Self::RequestVoteResponse { .. }
            | Self::StaleTerm
            | Self::AppendEntriesResponse(_)
            | Self::HeartbeatResponse { .. }
            | Self::ProposeResponse { .. }
            | Self::InDoubt { .. }
            | Self::ReadIndexResponse { .. } => true,
            Self::PreVote(_)
            | Self::RequestVote(_)
            | Self::AppendEntries { .. }
            | Self::Heartbeat { .. }
            | Self::Quiesce { .. }
            | Self::InstallSnapshot { .. }
            | Self::TimeoutNow
            | Self::TransferLeadership { .. }
            | Self::LeadershipRequest
            | Self::LeadershipOffer
            | Self::WillingToLead
            | Self::WakeUp
            | Self::Barrier { .. }
            | Self::HistoryRequest { .. }
            | Self::Propose { .. }
            | Self::ProposeConfChange { .. }
            | Self::ReadIndex { .. }
            | Self::MembershipRequest
            | Self::RemovalNotice(_)
            | Self::CommitNotice(_)
            | Self::HistoryResponse(_)
            | Self::Join(_)
            | Self::DoubtRequest { .. }
            | Self::DoubtResponse { .. }
            | Self::JoinRefused(_) => false,
        }
    }

    /// Whether the message is a response that its receiver counts for an election, a commit or a read.
    pub fn counts_for_quorum(&self) -> bool {
        matches!(
            self,
            Self::PreVoteResponse { .. }
                | Self::RequestVoteResponse { .. }
                | Self::AppendEntriesResponse(_)
                | Self::HeartbeatResponse { .. }
        )
    }

    /// Returns the mark of a [`Message::InDoubt`].
    pub fn doubt(&self) -> Option<DoubtMark> {
        let Self::InDoubt { mark, .. } = self else {
            return None;
        };
        Some(*mark)
    }

    /// Returns the response in a [`Message::InDoubt`], or any other message itself.
    pub fn without_doubt(&self) -> &Self {
        let Self::InDoubt { response, .. } = self else {
            return self;
        };
        response
    }

    /// Whether the message would put a malformed address into the membership, where each replica would keep it.
    pub(in crate::raft) fn proposes_malformed_address(&self) -> bool {
        if let Self::ProposeConfChange { change, .. } = self {
            return !change.addresses.values().all(PeerAddress::is_well_formed);
        }
        matches!(self, Self::Join(request) if !request.member.address.is_well_formed())
    }
}

/// Returns the size of these blocks on the wire.
pub(in crate::raft) fn blocks_bytes(blocks: &[Block]) -> usize {
    blocks
        .iter()
        .map(|block| block.bytes().len() + LENGTH_BYTES)
        .sum()
}
