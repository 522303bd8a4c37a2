//! Which repeated bootstraps a replica takes, with and without stored founders.

use multiraft_engine::config::Config;
use multiraft_engine::description::Description;
use multiraft_engine::error::BootstrapError;
use multiraft_engine::raft::membership::{MemberRole, Membership};
use multiraft_engine::shard::{Loaded, ShardInput};
use multiraft_engine::traits::StoredGroup;
use multiraft_engine::types::{HardState, Index, Term};

use super::driven::Driven;
use super::support::id;
use super::{GROUP, voters};

fn takes(node: &mut Driven, call: Membership) -> bool {
    let (sender, result) = std::sync::mpsc::channel();
    let reply = Box::new(move |result| sender.send(result).unwrap());
    node.inbox.push(ShardInput::Bootstrap(GROUP, call, reply));
    node.settle();
    let result = result.try_recv().unwrap();
    assert!(
        matches!(result, Ok(()) | Err(BootstrapError::Exists(_))),
        "{result:?}"
    );
    result.is_ok()
}

fn restarted(membership: Membership) -> Driven {
    let mut node = Driven::new(Config::new(id(1)));
    let stored = StoredGroup {
        group: GROUP,
        meta: Description::member(membership, id(1)).encode(),
        hard_state: HardState::default(),
        compacted: (Index::ZERO, Term::ZERO),
        terms: Vec::new(),
        may_have_forgotten: false,
    };
    let loaded = Loaded {
        description: Description::decode(&stored.meta).unwrap(),
        applied: Index::ZERO,
        newest: None,
        recovered: None,
        is_renewed: false,
    };
    node.shard.restore(&stored, loaded);
    node
}

fn moved(mut membership: Membership, port: u16) -> Membership {
    membership.members.get_mut(&id(2)).unwrap().address.port = port;
    membership
}

#[test]
fn the_founding_call_is_taken_after_any_change_and_another_group_is_not() {
    let mut founder = Driven::new(Config::new(id(1)));
    assert!(takes(&mut founder, voters([1, 2, 3])));
    let present = moved(voters([1, 2, 4, 5]), 77);
    let mut stored = founder.status().remove(0).membership;
    stored.members.clone_from(&present.members);
    let mut nodes = [stored, present.clone()].map(restarted);
    let mut demoted = voters([1, 2, 3]);
    demoted.members.get_mut(&id(3)).unwrap().role = MemberRole::Learner;
    for (call, with_and_without_founders) in [
        (voters([1, 2, 3]), [true, true]),
        (moved(voters([1, 2, 3]), 77), [true, true]),
        (present.clone(), [true, true]),
        (moved(voters([1, 2, 3]), 78), [false, true]),
        (demoted, [false, true]),
        (voters([1, 4]), [false, true]),
        (voters([1]), [false, true]),
        (voters([1, 2, 4, 5]), [false, false]),
        (voters([1, 8, 9]), [false, false]),
    ] {
        for (node, expected) in nodes.iter_mut().zip(with_and_without_founders) {
            assert_eq!(takes(node, call.clone()), expected, "{call:?}");
            assert_eq!(node.status()[0].membership.members, present.members);
        }
    }
}
