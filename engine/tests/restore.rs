//! One replica by itself: what it knows when it comes back, and what it forwards.

use std::collections::BTreeMap;

use bytes::Bytes;
use multiraft_engine::description::{Certainty, Description, Standing};
use multiraft_engine::raft::effects::{Input, Snapshot};
use multiraft_engine::raft::incarnation::Identity;
use multiraft_engine::raft::membership::{Member, MemberRole, Membership};
use multiraft_engine::raft::message::{AppendResponse, Envelope, Message};
use multiraft_engine::raft::{Group, Limits};
use multiraft_engine::traits::{LogError, PeerAddress, StoredGroup};
use multiraft_engine::types::{GroupId, HardState, Index, NodeId, Term};

fn restored(standing: Standing, changed_at: Index) -> Group {
    restored_in(Term(2), standing, changed_at)
}

fn restored_in(term: Term, standing: Standing, changed_at: Index) -> Group {
    let node = NodeId::new(1).unwrap();
    let address = PeerAddress {
        host: "n1".to_owned(),
        port: 1,
    };
    let role = MemberRole::Voter;
    let mut membership = Membership::new(BTreeMap::from([(node, Member { role, address })]));
    membership.index = changed_at;
    let stored = StoredGroup {
        group: GroupId(1),
        meta: bytes::Bytes::new(),
        hard_state: HardState {
            term,
            vote: None,
            commit: Index(3),
        },
        compacted: (Index::ZERO, Term::ZERO),
        terms: vec![(Index(1), Index(9), Term(2))],
        may_have_forgotten: false,
    };
    let description = Description::new(standing, membership);
    let limits = Limits::default();
    Group::restore(
        Identity::new(node),
        &stored,
        description,
        Index(3),
        limits,
        false,
        1,
    )
}

/// Node 2 leads this term and says something.
fn hear(group: &mut Group, term: Term, message: Message) {
    group.step(Input::Message(Envelope {
        group: GroupId(1),
        from: NodeId::new(2).unwrap(),
        to: NodeId::new(1).unwrap(),
        term,
        incarnation: 0,
        message,
    }));
}

/// One message with all of them would be longer than a frame may be, and end the connection of all groups.
#[test]
fn proposals_are_forwarded_in_messages_of_bounded_size() {
    const MIB: usize = 1 << 20;
    for (count, bytes) in [(6, 3 * MIB / 2), (600, 16 << 10), (100_000, 0)] {
        let mut group = restored(Standing::Member, Index(2));
        let heartbeat = Message::Heartbeat {
            commit: Index::ZERO,
            read_round: 0,
        };
        hear(&mut group, Term(3), heartbeat);
        let payload = Bytes::from(vec![0; bytes]);
        for request in 0..count {
            let payload = payload.clone();
            group.step(Input::Propose { request, payload });
        }
        let mut none = |_, _, _| Ok(Vec::new());
        let mut next = 0;
        for envelope in group.take_effects(&mut none).send {
            let Message::Propose {
                first_request,
                payloads,
            } = envelope.message
            else {
                continue;
            };
            assert_eq!(first_request, next, "in order, none left out");
            next += payloads.len() as u64;
            assert!(payloads.len() == 1 || payloads.len() * bytes <= MIB);
            assert!(payloads.len() <= 1 << 16, "what one answer speaks for");
        }
        assert_eq!(next, count);
    }
}

#[test]
fn a_term_that_no_election_has_led_to_is_not_carried_into_the_group() {
    let last = Term(u64::MAX - 1);
    let group = restored_in(last, Standing::Member, Index(2));
    assert_eq!(group.certainty(), Certainty::InDoubt);
    assert_eq!(group.term(), group.log().last_term());
    assert_eq!(
        restored(Standing::Member, Index(2)).certainty(),
        Certainty::Sure
    );
}

/// Found by simulation: seed 1388 of 20,000 ticks. See [`Group::restore`].
#[test]
fn the_entry_that_made_the_membership_is_committed() {
    assert_eq!(
        restored(Standing::Member, Index(7)).log().commit(),
        Index(7)
    );
    assert_eq!(
        restored(Standing::Member, Index(2)).log().commit(),
        Index(3)
    );
}

/// Its membership's index is that of the configuration by which it left, of a log that is gone.
#[test]
fn who_waits_to_join_knows_nothing_of_what_is_committed() {
    assert_eq!(
        restored(Standing::Joining, Index(7)).log().commit(),
        Index(3)
    );
}

/// Found by simulation: seed 600385 of 20,000 ticks. Behind the snapshot there may be entries that only an older leader
/// logged. Else the new one tells that its own entries at these indexes are committed, and these are applied.
#[test]
fn a_replica_with_a_new_state_agrees_with_the_leader_up_to_there_and_no_further() {
    let mut group = restored(Standing::Member, Index(2));
    group.step(Input::StateLost(None));
    let snapshot = Snapshot {
        index: Index(5),
        term: Term(2),
        membership: Box::new(group.membership().clone()),
    };
    hear(&mut group, Term(3), Message::InstallSnapshot { snapshot });
    assert_eq!(group.log().last(), Index(9), "the log stays");
    let mut none = |_, _, _| Ok(Vec::new());
    let told = group.take_effects(&mut none).send_when_durable;
    let told: Vec<_> = told.iter().map(|envelope| &envelope.message).collect();
    let accepted = AppendResponse::Accepted { last: Index(5) };
    assert_eq!(told, [&Message::AppendEntriesResponse(accepted)]);
}

#[test]
fn entries_that_find_no_descriptor_do_not_count_as_damaged() {
    const EIO: i32 = 5;
    const EMFILE: i32 = 24;
    for (code, is_given_up) in [(EIO, true), (EMFILE, false)] {
        let mut group = restored(Standing::Member, Index(7));
        let mut failing =
            |_, _, _| Err(LogError::Io(std::io::Error::from_raw_os_error(code).into()));
        for _ in 0..100 {
            drop(group.take_effects(&mut failing));
        }
        assert_eq!(group.log().unreadable() > Index::ZERO, is_given_up);
    }
}
