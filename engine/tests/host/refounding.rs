//! Founding calls for a group that exists on other nodes.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};

use multiraft_engine::description::Description;
use multiraft_engine::error::BootstrapError;
use multiraft_engine::raft::membership::Membership;
use multiraft_engine::shard::{Loaded, ShardInput, Supervision};
use multiraft_engine::traits::{Log, NoteKind};
use multiraft_engine::types::{Index, Term};

use super::driven::Input;
use super::support::id;
use super::trio::Trio;
use super::{GROUP, learner, voters};

/// Ticks within which each call of these tests has its effect.
const PATIENCE: u32 = 200;

fn call<T: Send + 'static>(
    trio: &mut Trio,
    at: usize,
    input: impl FnOnce(Box<dyn FnOnce(T) + Send>) -> Input,
) -> Receiver<T> {
    let (sender, result) = channel();
    trio.give(at, input(Box::new(move |it| drop(sender.send(it)))));
    result
}

fn await_result<T>(trio: &mut Trio, result: &Receiver<T>) -> T {
    let response = (0..PATIENCE).find_map(|_| {
        trio.pass(1);
        result.try_recv().ok()
    });
    response.expect("the call ends")
}

fn bootstrap(trio: &mut Trio, at: usize, members: Membership) -> Result<(), BootstrapError> {
    let result = call(trio, at, |it| ShardInput::Bootstrap(GROUP, members, it));
    await_result(trio, &result)
}

fn join(trio: &mut Trio, at: usize, members: Membership) {
    let result = call(trio, at, |it| ShardInput::Join(GROUP, members, it));
    await_result(trio, &result).unwrap();
}

#[test]
fn a_founding_call_of_a_node_that_the_existing_group_lists_joins_it() {
    let mut trio = Trio::empty();
    bootstrap(&mut trio, 0, voters([1])).unwrap();
    trio.pass(PATIENCE);
    let added = call(&mut trio, 0, |it| {
        ShardInput::ChangeMembership(GROUP, learner(2), it)
    });
    await_result(&mut trio, &added).unwrap();
    bootstrap(&mut trio, 1, voters([1, 2, 3])).unwrap();
    trio.pass(PATIENCE);
    let [founder, joiner] = [0, 1].map(|at| trio.nodes[at].status().remove(0));
    assert_eq!(joiner.membership, founder.membership);
    assert_eq!((joiner.applied, joiner.failure), (founder.last, None));
}

#[test]
fn new_nodes_refuse_to_found_an_existing_group_and_can_join_it() {
    let mut trio = Trio::empty();
    bootstrap(&mut trio, 0, voters([1])).unwrap();
    trio.pass(PATIENCE);
    for at in [1, 2] {
        let refusal = bootstrap(&mut trio, at, voters([1, 2, 3]));
        assert!(
            matches!(refusal, Err(BootstrapError::ExistsElsewhere(GROUP, node)) if node == id(1)),
            "{refusal:?}"
        );
    }
    trio.pass(PATIENCE);
    for at in [1, 2] {
        assert!(trio.nodes[at].status().is_empty());
        let refusal = bootstrap(&mut trio, at, voters([1, 2, 3]));
        assert!(
            matches!(refusal, Err(BootstrapError::HasLeft(GROUP))),
            "{refusal:?}"
        );
    }
    for at in [1, 2] {
        join(&mut trio, at, voters([1, 2, 3]));
    }
    for node in &mut trio.nodes {
        let status = &node.status()[0];
        assert_eq!(status.membership.members, voters([1, 2, 3]).members);
        assert_eq!((status.leader, &status.failure), (Some(id(1)), &None));
    }
}

#[test]
fn a_founder_that_its_group_has_removed_cannot_found_it_again() {
    let mut trio = Trio::empty();
    for at in 0..3 {
        bootstrap(&mut trio, at, voters([1, 2, 3])).unwrap();
    }
    trio.pass(PATIENCE);
    let left = call(&mut trio, 2, |it| ShardInput::Leave(GROUP, it));
    await_result(&mut trio, &left).unwrap();
    trio.wipe();
    let refusal = bootstrap(&mut trio, 2, voters([1, 2, 3]));
    assert!(
        matches!(refusal, Err(BootstrapError::ExistsElsewhere(GROUP, _))),
        "{refusal:?}"
    );
}

#[test]
fn a_late_call_to_found_alone_joins_the_group_that_lists_the_node() {
    let mut trio = Trio::empty();
    trio.pass(PATIENCE);
    for at in [1, 2] {
        bootstrap(&mut trio, at, voters([1, 2, 3])).unwrap();
    }
    trio.pass(PATIENCE);
    bootstrap(&mut trio, 0, voters([1])).unwrap();
    trio.pass(PATIENCE);
    let statuses = trio.nodes.each_mut().map(|node| node.status().remove(0));
    for status in &statuses {
        assert_eq!(status.membership.members, voters([1, 2, 3]).members);
        assert_eq!((status.applied, &status.failure), (statuses[1].last, &None));
    }
}

#[test]
fn a_former_sole_founder_is_refused_by_a_peer_that_has_named_the_group() {
    let mut trio = Trio::empty();
    let [peer, founder] = [(); 2].map(|()| Arc::<Supervision>::default());
    trio.nodes[0].shard.supervise(Arc::clone(&peer));
    bootstrap(&mut trio, 2, voters([3])).unwrap();
    join(&mut trio, 0, voters([1, 3]));
    let left = call(&mut trio, 2, |it| ShardInput::Leave(GROUP, it));
    await_result(&mut trio, &left).unwrap();
    trio.wipe();
    let greeting = peer.meetings.note_for(id(3), NoteKind::First);
    founder.meetings.on_note(id(1), 11, &greeting);
    trio.nodes[2].shard.supervise(founder);
    let refusal = bootstrap(&mut trio, 2, voters([3]));
    assert!(
        matches!(refusal, Err(BootstrapError::ExistsElsewhere(GROUP, node)) if node == id(1)),
        "{refusal:?}"
    );
    trio.pass(PATIENCE);
    assert!(trio.nodes[2].status().is_empty());
    join(&mut trio, 2, voters([1, 3]));
}

#[test]
fn a_stored_sole_voter_listens_before_it_leads() {
    let mut trio = Trio::empty();
    let (node, description) = (&mut trio.nodes[0], Description::member(voters([1]), id(1)));
    let empty_log = (Index::ZERO, Term::ZERO);
    (node.log).leave_behind(GROUP, description.encode(), empty_log, Vec::new());
    let loaded = Loaded {
        description,
        applied: Index::ZERO,
        newest: None,
        recovered: None,
        is_renewed: false,
    };
    (node.shard).restore(&node.log.take_stored_groups()[0], loaded);
    trio.pass(25);
    assert_eq!(trio.nodes[0].status()[0].term, Term::ZERO);
    trio.pass(PATIENCE);
    assert_eq!(trio.nodes[0].status()[0].leader, Some(id(1)));
}

#[test]
fn a_wiped_sole_founder_listens_until_its_grown_group_reaches_it() {
    let mut trio = Trio::empty();
    bootstrap(&mut trio, 2, voters([3])).unwrap();
    join(&mut trio, 0, voters([1, 3]));
    join(&mut trio, 1, voters([1, 2, 3]));
    trio.wipe();
    let result = call(&mut trio, 2, |it| {
        ShardInput::Bootstrap(GROUP, voters([3]), it)
    });
    for _ in 0..25 {
        trio.give(2, ShardInput::Tick);
    }
    assert_eq!(trio.nodes[2].status()[0].term, Term::ZERO);
    assert!(result.try_recv().is_err(), "the call waits too");

    trio.pass(PATIENCE);
    result.try_recv().unwrap().unwrap();
    let statuses = trio.nodes.each_mut().map(|node| node.status().remove(0));
    for status in &statuses {
        assert_eq!(status.membership.members, voters([1, 2, 3]).members);
        assert_eq!((status.applied, &status.failure), (statuses[0].last, &None));
    }
}
