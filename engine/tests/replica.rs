//! One replica, whose peers a test plays. Its disk has no latency.

use bytes::Bytes;
use multiraft_engine::block::{Block, EntryKind};
use multiraft_engine::description::Description;
use multiraft_engine::raft::effects::{Effects, Input};
use multiraft_engine::raft::incarnation::Identity;
use multiraft_engine::raft::membership::{Member, MemberRole, Membership};
use multiraft_engine::raft::message::{Envelope, Message};
use multiraft_engine::raft::{Group, Limits, RoleName};
use multiraft_engine::traits::{PeerAddress, StoredGroup};
use multiraft_engine::types::{GroupId, HardState, Index, NodeId, Term};

pub fn id(node: u32) -> NodeId {
    NodeId::new(node).unwrap()
}

pub fn member(node: u32, role: MemberRole) -> Member {
    let host = format!("n{node}");
    let address = PeerAddress { host, port: 1 };
    Member { role, address }
}

/// The members from node 1 on.
pub fn members(roles: [MemberRole; 3]) -> Membership {
    let members = (1..).zip(roles);
    let members = members.map(|(node, role)| (id(node), member(node, role)));
    Membership::new(members.collect())
}

/// Node 1 in term 2. Its log has no-ops up to entry 9, and entry 3 is committed and applied.
pub fn replica(roles: [MemberRole; 3]) -> Group {
    let description = Description::member(members(roles), id(1));
    let stored = StoredGroup {
        group: GroupId(1),
        meta: Bytes::new(),
        hard_state: HardState {
            term: Term(2),
            vote: None,
            commit: Index(3),
        },
        compacted: (Index::ZERO, Term::ZERO),
        terms: vec![(Index(1), Index(9), Term(2))],
        may_have_forgotten: false,
    };
    let (own, limits) = (Identity::new(id(1)), Limits::default());
    Group::restore(own, &stored, description, Index(3), limits, false, 1)
}

pub fn no_op(index: Index, term: Term) -> Block {
    Block::encode(index, term, &[(EntryKind::Noop, Bytes::new())])
}

/// Gives the replica an input, and makes its write durable. Returns the effects of the input itself.
pub fn effects_of(group: &mut Group, input: Input) -> Effects {
    group.step(input);
    let effects = group.take_effects(&mut |first, _, _| Ok(vec![no_op(first, Term(2))]));
    if let Some((number, _)) = effects.write {
        step(group, Input::Durable(number));
    }
    effects
}

pub fn step(group: &mut Group, input: Input) {
    drop(effects_of(group, input));
}

pub fn message_from(from: u32, term: Term, message: Message) -> Input {
    Input::Message(Envelope {
        group: GroupId(1),
        from: id(from),
        to: id(1),
        term,
        incarnation: 0,
        message,
    })
}

/// Gives the replica a peer's message, and returns what it sends to that peer.
pub fn hear(group: &mut Group, from: u32, term: Term, message: Message) -> Vec<(Term, Message)> {
    let effects = effects_of(group, message_from(from, term, message));
    let sent = effects.send.into_iter().chain(effects.send_when_durable);
    let responses = sent.filter(|envelope| envelope.to == id(from));
    responses.map(|it| (it.term, it.message)).collect()
}

/// Takes a follower of node 2 to this role. A candidate or a leader is then in term 3.
pub fn promote(group: &mut Group, role: RoleName) {
    let heartbeat = Message::Heartbeat {
        commit: Index(3),
        read_round: 0,
    };
    hear(group, 2, Term(2), heartbeat);
    for _ in 0..3 * Limits::default().election_ticks {
        match group.role() {
            reached if reached == role => return,
            RoleName::Follower | RoleName::Leader => step(group, Input::Tick),
            RoleName::PreCandidate => {
                let pre_vote = Message::PreVoteResponse { granted: true };
                hear(group, 2, Term(3), pre_vote);
            }
            RoleName::Candidate => {
                let vote = Message::RequestVoteResponse {
                    granted: true,
                    last_index: Index(9),
                    last_term: Term(2),
                };
                hear(group, 2, Term(3), vote);
            }
        }
    }
    panic!("the replica does not become a {role:?}");
}
