//! Extreme numbers in a peer's messages. They cause no panic in any role, and commit nothing.

use bytes::Bytes;
use multiraft_engine::raft::RoleName;
use multiraft_engine::raft::effects::{Input, Refusal};
use multiraft_engine::raft::membership::MemberRole;
use multiraft_engine::raft::message::{AppendResponse, Message};
use multiraft_engine::types::{Index, Term};

use super::replica::{hear, promote, replica, step};

const EXTREMES: [u64; 6] = [0, 1, 7, u64::MAX / 2, u64::MAX - 1, u64::MAX];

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
            let mut group = replica([member, MemberRole::Voter, MemberRole::Voter]);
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
