//! A sample of each kind of message. The golden files hold their bytes.

use bytes::Bytes;
use multiraft_engine::block::{Block, EntryKind};
use multiraft_engine::raft::conf_change::{Change, ConfChange, Transition};
use multiraft_engine::raft::effects::{Refusal, Snapshot};
use multiraft_engine::raft::formats::Announcement;
use multiraft_engine::raft::lineage::{HistorySummary, Lineage, Mark};
use multiraft_engine::raft::membership::{Member, MemberRole, Membership};
use multiraft_engine::raft::message::{
    AppendResponse, DoubtMark, JoinRefusal, JoinRequest, Message, Presence, Report, VoteRequest,
};
use multiraft_engine::types::{GroupId, Index, Term};
use multiraft_transport::Error;
use multiraft_transport::codec::Item;
use multiraft_transport::frame::{FrameBuilder, HEADER_BYTES, decode_body, decode_header};

use super::id;
use super::node::local;

pub fn every_item() -> Vec<Item> {
    common_messages()
        .into_iter()
        .chain(rare_messages())
        .chain(extension_messages())
        .map(|message| Item {
            group: GroupId(3),
            term: Term(11),
            message,
        })
        .collect()
}

fn common_messages() -> Vec<Message> {
    let vote = VoteRequest {
        last_index: Index(9),
        last_term: Term(3),
        transfer: true,
        configuration: Index(3),
    };
    let entries = [
        (EntryKind::Normal, Bytes::from_static(b"set x")),
        (EntryKind::Noop, Bytes::new()),
    ];
    let blocks = vec![Block::encode(Index(5), Term(2), &entries)];
    let rejected = AppendResponse::Rejected {
        prev: Index(1),
        hint_index: Index(2),
        hint_term: Term(3),
        last: Index(4),
    };
    vec![
        Message::Heartbeat {
            commit: Index(4),
            read_round: 2,
        },
        Message::HeartbeatResponse { read_round: 3 },
        Message::PreVote(vote),
        Message::PreVoteResponse { granted: true },
        Message::RequestVote(vote),
        Message::RequestVoteResponse {
            granted: false,
            last_index: Index(4),
            last_term: Term(2),
        },
        Message::AppendEntries {
            prev_index: Index(4),
            prev_term: Term(2),
            commit: Index(3),
            blocks,
        },
        Message::AppendEntriesResponse(AppendResponse::Accepted { last: Index(6) }),
        Message::AppendEntriesResponse(rejected),
        Message::TimeoutNow,
        Message::TransferLeadership { to: id(3) },
        Message::LeadershipRequest,
        Message::InstallSnapshot {
            snapshot: Snapshot {
                index: Index(9),
                term: Term(3),
                membership: Box::new(Membership::default()),
            },
        },
        Message::ProposeConfChange {
            request: 4,
            change: Box::new(ConfChange::new(
                Transition::Explicit,
                vec![Change::Learner(id(3))],
            )),
        },
        Message::Propose {
            first_request: 8,
            payloads: vec![Bytes::from_static(b"p"), Bytes::new()],
        },
        Message::ProposeResponse {
            first_request: 8,
            count: 2,
            outcome: Ok(Index(7)),
        },
        Message::ProposeResponse {
            first_request: 8,
            count: 2,
            outcome: Err(Refusal::Busy),
        },
        Message::ReadIndex { request: 5 },
        Message::ReadIndexResponse {
            request: 5,
            index: Some(Index(1)),
        },
        Message::ReadIndexResponse {
            request: 5,
            index: None,
        },
    ]
}

fn rare_messages() -> Vec<Message> {
    let member = |port| Member {
        role: MemberRole::Voter,
        address: local(port),
    };
    let changes = vec![
        Change::Update(id(1)),
        Change::Remove(id(2)),
        Change::Voter(id(3)),
        Change::Learner(id(4)),
        Change::Witness(id(5)),
    ];
    let change = ConfChange {
        expected: Some(Index(6)),
        addresses: [3, 4, 5]
            .map(|node: u16| (id(node.into()), local(node)))
            .into(),
        incarnations: [(id(1), 71)].into(),
        formats: [(
            id(1),
            Announcement {
                format: 3,
                founded_in: 2,
            },
        )]
        .into(),
        ..ConfChange::new(Transition::Implicit, changes)
    };
    let before = Membership {
        index: Index(6),
        ..Membership::new([(id(1), member(1)), (id(2), member(2))].into())
    };
    let joint = before.changed(&change, Index(7)).unwrap();
    let mut messages = vec![
        Message::Quiesce {
            commit: Index(4),
            ticks: 100,
        },
        Message::AppendEntriesResponse(AppendResponse::NoRoom { last: Index(6) }),
        Message::AppendEntriesResponse(AppendResponse::StateMissing { from: Index(6) }),
        Message::MembershipRequest,
        Message::RemovalNotice(Report {
            membership: joint.into(),
            applied: Index(8),
            history: None,
        }),
        Message::ProposeConfChange {
            request: 4,
            change: Box::new(change),
        },
        Message::Join(Box::new(JoinRequest {
            node: id(6),
            incarnation: 76,
            member: member(6),
            doubt: Some(DoubtMark {
                nonce: 12,
                is_newcomer: true,
            }),
        })),
    ];
    let reasons = [
        Refusal::NoLeader,
        Refusal::Transferring,
        Refusal::TooLarge,
        Refusal::DiskFull,
    ];
    messages.extend(reasons.map(|reason| Message::ProposeResponse {
        first_request: 8,
        count: 2,
        outcome: Err(reason),
    }));
    let reasons = [
        JoinRefusal::TooManyMembers,
        JoinRefusal::OtherRole,
        JoinRefusal::AddressTaken,
        JoinRefusal::LastVoter,
        JoinRefusal::NotInvited,
    ];
    messages.extend(reasons.map(Message::JoinRefused));
    messages
}

fn extension_messages() -> Vec<Message> {
    let mark = Mark {
        term: Term(2),
        first_index: Index(5),
        previous_term: Term(1),
        random: 9,
    };
    let summary = HistorySummary {
        lineage: Lineage {
            founding: Some(7),
            marks: [mark].into(),
        },
        commit: (Index(6), Term(2)),
        leads: true,
        nonce: 12,
        acknowledged: Index(4),
    };
    let report = Report {
        membership: Membership::default().into(),
        applied: Index(3),
        history: Some(Box::new(summary)),
    };
    vec![
        Message::StaleTerm,
        Message::LeadershipOffer,
        Message::WillingToLead,
        Message::WakeUp,
        Message::Barrier {
            nonce: 12,
            index: Index(6),
        },
        Message::CommitNotice(report.clone()),
        Message::HistoryRequest { nonce: 12 },
        Message::HistoryResponse(report),
        Message::InDoubt {
            mark: DoubtMark {
                nonce: 12,
                is_newcomer: false,
            },
            response: Box::new(Message::PreVoteResponse { granted: true }),
        },
        Message::DoubtRequest {
            nonce: 12,
            founders: Some(7),
        },
        Message::DoubtResponse {
            nonce: 12,
            presence: Presence::Begun,
        },
    ]
}

pub fn frame(items: &[Item]) -> Vec<u8> {
    let mut builder = FrameBuilder::default();
    for item in items {
        builder.push(item).unwrap();
    }
    builder.finish().concat()
}

pub fn decode(frame: &[u8]) -> Result<Vec<Item>, Error> {
    let header = frame.first_chunk::<HEADER_BYTES>().ok_or(Error::Closed)?;
    decode_body(
        decode_header(header)?,
        Bytes::copy_from_slice(&frame[HEADER_BYTES..]),
    )
}
