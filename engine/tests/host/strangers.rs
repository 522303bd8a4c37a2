//! What a node of the cluster can do to a group of which it is no member.

use multiraft_engine::raft::conf_change::{Change, ConfChange, Transition};
use multiraft_engine::raft::membership::Membership;
use multiraft_engine::raft::message::{Envelope, JoinRequest, Message};
use multiraft_engine::shard::ShardInput;
use multiraft_engine::types::{GroupId, Index, Term};

use super::driven::{Driven, pass, resting_pair};
use super::support::id;
use super::{COMMAND, voters};

#[test]
fn a_stranger_writes_nothing_moves_no_leader_and_removes_no_replica() {
    let remove = ConfChange::new(Transition::Auto, vec![Change::Remove(id(1))]);
    let alone = Membership {
        index: Index(100),
        ..voters([9])
    };
    let other = JoinRequest {
        node: id(8),
        incarnation: 0,
        member: voters([8]).members[&id(8)].clone(),
    };
    for message in [
        Message::Propose {
            first_request: 1,
            payloads: vec![COMMAND],
        },
        Message::ProposeConfChange {
            request: 1,
            change: Box::new(remove),
        },
        Message::TransferLeadership { to: id(1) },
        Message::TimeoutNow,
        Message::Join(Box::new(other)),
        Message::Removed {
            membership: Box::new(alone),
            applied: Index(100),
        },
    ] {
        let mut nodes = resting_pair(1);
        let before = nodes.each_mut().map(Driven::status);
        for (node, to) in nodes.iter_mut().zip(1..) {
            let envelope = Envelope {
                group: GroupId(1),
                from: id(9),
                to: id(to),
                term: Term(1),
                incarnation: 0,
                message: message.clone(),
            };
            node.inbox.push(ShardInput::Messages(vec![envelope]));
        }
        pass(&mut nodes, 10);
        assert_eq!(nodes.each_mut().map(Driven::status), before, "{message:?}");
    }
}
