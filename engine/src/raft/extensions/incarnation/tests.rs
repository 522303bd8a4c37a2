use bytes::Bytes;

use super::*;
use crate::description::Description;
use crate::raft::Limits;
use crate::raft::effects::Input;
use crate::raft::extensions::incarnation::Identity;
use crate::raft::membership::{Member, MemberRole};
use crate::raft::message::{Envelope, Message, Report};
use crate::traits::{PeerAddress, StoredGroup};
use crate::types::Index;
use crate::types::{GroupId, HardState, Term};

fn id(id: u32) -> NodeId {
    NodeId::new(id).expect("not zero")
}

fn membership(index: u64, incarnations: [u64; 3]) -> Membership {
    let voter = |node| {
        let (host, role) = (format!("n{node}"), MemberRole::Voter);
        let address = PeerAddress { host, port: 1 };
        (id(node), Member { role, address })
    };
    Membership {
        index: Index(index),
        incarnations: (1..).map(id).zip(incarnations).collect(),
        ..Membership::new((1..=3).map(voter).collect())
    }
}

/// Returns node 3 with 100 entries, after both peers have reported a membership with these incarnations.
fn after_reports(incarnations: [u64; 3]) -> Group {
    let (group, last, term) = (GroupId(1), Index(100), Term(1));
    let stored = StoredGroup {
        group,
        meta: Bytes::new(),
        hard_state: HardState {
            term,
            ..HardState::default()
        },
        compacted: (last, term),
        terms: Vec::new(),
        may_have_forgotten: false,
    };
    let own = Identity {
        incarnation: 30,
        ..Identity::new(id(3))
    };
    let description = Description::member(membership(2, [10, 20, 30]), id(3));
    let mut replica = Group::restore(own, &stored, description, last, Limits::default(), false, 1);
    for (from, incarnation) in [id(1), id(2)].into_iter().zip(incarnations) {
        replica.step(Input::Message(Envelope {
            group,
            from,
            to: id(3),
            term,
            incarnation,
            message: Message::RemovalNotice(Report {
                membership: membership(200, incarnations).into(),
                applied: Index(200),
                history: None,
            }),
        }));
    }
    replica
}

#[test]
fn a_second_founding_does_not_displace_a_replica() {
    let replica = after_reports([11, 21, 31]);
    assert_eq!(replica.choose_rejoin_target(), None);
    assert!(
        !replica.group_has_other_incarnation(),
        "it still votes in its own history"
    );
}

#[test]
fn a_former_disk_rejoins_its_own_history() {
    assert!(after_reports([10, 20, 31]).choose_rejoin_target().is_some());
}
