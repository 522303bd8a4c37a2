//! Extreme numbers in a peer's messages. They cause no panic in any role, and commit nothing.

use bytes::Bytes;
use multiraft_engine::description::Description;
use multiraft_engine::raft::effects::{Input, Refusal};
use multiraft_engine::raft::incarnation::Identity;
use multiraft_engine::raft::membership::{Member, MemberRole, Membership};
use multiraft_engine::raft::message::{AppendResponse, Envelope, Message};
use multiraft_engine::raft::{Group, Limits, RoleName};
use multiraft_engine::traits::{PeerAddress, StoredGroup};
use multiraft_engine::types::{GroupId, HardState, Index, NodeId, Term};

const EXTREMES: [u64; 6] = [0, 1, 7, u64::MAX / 2, u64::MAX - 1, u64::MAX];

fn id(node: u32) -> NodeId {
    NodeId::new(node).unwrap()
}

/// Node 1 beside the voters 2 and 3. Its log ends at entry 9, and entry 3 is committed and applied.
fn replica(own: MemberRole) -> Group {
    let member = |(node, role)| {
        let host = format!("n{node}");
        let address = PeerAddress { host, port: 1 };
        (id(node), Member { role, address })
    };
    let roles = [(1, own), (2, MemberRole::Voter), (3, MemberRole::Voter)];
    let description = Description::member(Membership::new(roles.map(member).into()), id(1));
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
    };
    let (own, limits) = (Identity::new(id(1)), Limits::default());
    Group::restore(own, &stored, description, Index(3), limits, false, 1)
}

/// Gives the replica an input, and makes its write durable.
fn step(group: &mut Group, input: Input) {
    group.step(input);
    let effects = group.take_effects(&mut |_, _, _| Ok(Vec::new()));
    if let Some((number, _)) = effects.write {
        step(group, Input::Durable(number));
    }
}

fn hear(group: &mut Group, from: u32, term: Term, message: Message) {
    let envelope = Envelope {
        group: GroupId(1),
        from: id(from),
        to: id(1),
        term,
        incarnation: 0,
        message,
    };
    step(group, Input::Message(envelope));
}

/// Takes a follower of node 2 to this role.
fn promote(group: &mut Group, role: RoleName) {
    let heartbeat = Message::Heartbeat {
        commit: Index(3),
        read_round: 0,
    };
    hear(group, 2, Term(2), heartbeat);
    let vote = Message::RequestVoteResponse {
        granted: true,
        last_index: Index(9),
        last_term: Term(2),
    };
    for _ in 0..3 * Limits::default().election_ticks {
        match group.role() {
            reached if reached == role => return,
            RoleName::Follower | RoleName::Leader => step(group, Input::Tick),
            RoleName::PreCandidate => {
                hear(
                    group,
                    2,
                    Term(3),
                    Message::PreVoteResponse { granted: true },
                );
            }
            RoleName::Candidate => hear(group, 2, Term(3), vote.clone()),
        }
    }
    panic!("the replica does not become a {role:?}");
}

fn messages(a: u64, b: u64) -> [Message; 7] {
    let rejected = AppendResponse::Rejected {
        prev: Index(a),
        hint_index: Index(b),
        hint_term: Term(a),
        last: Index(b),
    };
    let never_sent = AppendResponse::Accepted {
        last: Index(a.max(u64::MAX / 2)),
    };
    [
        Message::AppendEntriesResponse(rejected),
        Message::AppendEntriesResponse(never_sent),
        Message::ProposeResponse {
            first_request: a,
            count: u32::MAX,
            outcome: Err(Refusal::Busy),
        },
        Message::HeartbeatResponse { read_round: a },
        Message::ProposeResponse {
            first_request: a,
            count: 3,
            outcome: Ok(Index(b)),
        },
        Message::ReadIndexResponse {
            request: a,
            index: Some(Index(b)),
        },
        Message::ReadIndex { request: a },
    ]
}

#[test]
fn extreme_numbers_of_a_peer_commit_nothing_in_any_role() {
    for (member, role) in [
        (MemberRole::Voter, RoleName::Follower),
        (MemberRole::Voter, RoleName::PreCandidate),
        (MemberRole::Voter, RoleName::Candidate),
        (MemberRole::Voter, RoleName::Leader),
        (MemberRole::Learner, RoleName::Follower),
        (MemberRole::Witness, RoleName::Follower),
    ] {
        let pairs = EXTREMES.iter().flat_map(|&a| EXTREMES.map(|b| (a, b)));
        for message in pairs.flat_map(|(a, b)| messages(a, b)) {
            let mut group = replica(member);
            promote(&mut group, role);
            // The responses name these requests too.
            let (request, payload) = (1, Bytes::from_static(b"a"));
            step(&mut group, Input::Propose { request, payload });
            step(&mut group, Input::Read { request: 7 });
            let term = group.term();
            for from in 1..=3 {
                hear(&mut group, from, term, message.clone());
            }
            let found = (group.role(), group.log().commit());
            assert_eq!(found, (role, Index(3)), "{member:?}: {message:?}");
        }
    }
}
