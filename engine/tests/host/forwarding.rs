//! Proposals that a follower has forwarded to a leader which does not respond.

use bytes::Bytes;
use multiraft_engine::error::ProposeError;
use multiraft_engine::shard::ShardInput;
use multiraft_engine::types::GroupId;

use super::support::id;
use super::trio::Trio;

const GROUP: GroupId = GroupId(3);

fn propose_at_third_node(trio: &mut Trio) {
    trio.give(2, ShardInput::Propose(GROUP, Bytes::from_static(b"x"), 1));
}

#[test]
fn a_proposal_at_a_silent_leader_ends_when_another_node_leads() {
    let mut trio = Trio::resting(&[GROUP]);
    trio.paused = Some(0);
    propose_at_third_node(&mut trio);
    while trio.nodes[2].status()[0]
        .leader
        .is_none_or(|it| it == id(1))
    {
        assert!(trio.nodes[2].refused.is_empty(), "the leader may resume");
        trio.pass(1);
    }
    trio.pass(1);
    assert!(matches!(trio.nodes[2].refused[..], [ProposeError::Unknown]));
}

#[test]
fn a_proposal_at_a_former_leader_waits_for_its_response_or_for_the_end_of_its_connection() {
    let mut trio = Trio::resting(&[GROUP]);
    propose_at_third_node(&mut trio);
    trio.nodes[2].outbox.clear();
    trio.give(0, ShardInput::TransferLeadership(GROUP, id(2)));
    trio.pass(20);
    assert_eq!(trio.nodes[2].status()[0].leader, Some(id(2)));
    assert!(trio.nodes[2].refused.is_empty());
    trio.give(2, ShardInput::PeerDown(id(1)));
    assert!(matches!(trio.nodes[2].refused[..], [ProposeError::Unknown]));
}
