use std::collections::BTreeSet;

use super::record::{MAX_SIGHTINGS, MAX_STARTS};
use super::{Meetings, WRITE_PERIOD};
use crate::traits::{NoteKind, StoredNode};
use crate::types::{GroupId, NodeId};

/// A node whose log has no latency.
struct Node {
    id: NodeId,
    incarnation: u64,
    starts: u64,
    disk: StoredNode,
    meetings: Meetings,
}

impl Node {
    fn new(id: u32) -> Self {
        let mut node = Self {
            id: NodeId::new(id).expect("not zero"),
            incarnation: id.into(),
            starts: 0,
            disk: StoredNode::default(),
            meetings: Meetings::default(),
        };
        node.restart();
        node
    }

    fn restart(&mut self) {
        self.starts += 1;
        self.meetings = Meetings::default();
        self.meetings
            .load(&self.disk, self.incarnation, self.starts);
    }

    fn restart_on(&mut self, disk: StoredNode) {
        self.disk = disk;
        self.restart();
    }

    /// A period passes. Returns whether the node has written its record.
    fn pass(&mut self) -> bool {
        let Some(record) = self.meetings.take_due_write(WRITE_PERIOD) else {
            return false;
        };
        self.disk = StoredNode {
            record,
            may_have_forgotten: false,
        };
        self.meetings.on_durable();
        true
    }

    fn tell(&self, peer: &Self, kind: NoteKind) {
        let note = self.meetings.note_for(peer.id, kind);
        peer.meetings.on_note(self.id, self.incarnation, &note);
    }

    fn is_vouched_for(&self, group: u32, peer: &Self) -> bool {
        let peers = BTreeSet::from([peer.id]);
        self.meetings.guarantors(GroupId(group), peers.clone()) == peers
    }
}

fn connect(one: &Node, other: &Node) {
    one.tell(other, NoteKind::First);
    other.tell(one, NoteKind::First);
}

/// The writer's groups write, and its peer stores the stamp.
fn work(writer: &mut Node, peer: &mut Node) {
    writer.meetings.on_group_write();
    writer.pass();
    writer.tell(peer, NoteKind::Periodic);
    peer.pass();
}

fn pair() -> (Node, Node) {
    let (mut one, mut two) = (Node::new(1), Node::new(2));
    connect(&one, &two);
    work(&mut one, &mut two);
    (one, two)
}

#[test]
fn a_peer_proves_a_rollback_once_also_after_its_own_restart() {
    let (mut one, mut two) = pair();
    let copy = one.disk.clone();
    work(&mut one, &mut two);
    one.restart_on(copy);
    two.restart();
    for _ in 0..3 {
        connect(&one, &two);
        assert_eq!(one.meetings.rollbacks(), 1);
        work(&mut one, &mut two);
        one.restart();
    }
}

#[test]
fn a_copy_that_has_run_further_than_the_original_is_still_a_rollback() {
    let (mut one, mut two) = pair();
    let copy = one.disk.clone();
    work(&mut one, &mut two);
    one.restart_on(copy);
    let mut three = Node::new(3);
    connect(&one, &three);
    for _ in 0..5 {
        work(&mut one, &mut three);
    }
    assert_eq!(one.meetings.rollbacks(), 0);
    connect(&one, &two);
    assert_eq!(one.meetings.rollbacks(), 1);
}

#[test]
fn a_proof_outlasts_a_crash_before_its_write() {
    let (mut one, mut two) = pair();
    let copy = one.disk.clone();
    work(&mut one, &mut two);
    one.restart_on(copy);
    connect(&one, &two);
    one.tell(&two, NoteKind::Periodic);
    two.pass();
    one.restart();
    connect(&one, &two);
    assert_eq!(one.meetings.rollbacks(), 1);
}

#[test]
fn a_proof_outlasts_many_starts_on_empty_disks() {
    let (mut one, mut two) = pair();
    let copy = one.disk.clone();
    work(&mut one, &mut two);
    for incarnation in (10..).take(2 * MAX_SIGHTINGS) {
        one.incarnation = incarnation;
        one.restart_on(StoredNode::default());
        connect(&one, &two);
        work(&mut one, &mut two);
    }
    one.incarnation = 1;
    one.restart_on(copy);
    connect(&one, &two);
    assert_eq!(one.meetings.rollbacks(), 1);
}

#[test]
fn the_same_copy_is_a_rollback_each_time() {
    let (mut one, mut two) = pair();
    let copy = one.disk.clone();
    work(&mut one, &mut two);
    for _ in 0..3 {
        one.restart_on(copy.clone());
        connect(&one, &two);
        assert_eq!(one.meetings.rollbacks(), 1);
        one.pass();
        one.tell(&two, NoteKind::Periodic);
        two.pass();
    }
}

#[test]
fn restarts_a_lost_write_and_a_new_disk_prove_nothing() {
    let (mut one, mut two) = pair();
    one.meetings.on_group_write();
    assert!(one.meetings.take_due_write(WRITE_PERIOD).is_some());
    one.tell(&two, NoteKind::Periodic);
    let mut three = Node::new(3);
    for _ in 0..2 * MAX_STARTS {
        one.restart();
        connect(&one, &three);
        work(&mut one, &mut three);
    }
    connect(&one, &two);
    assert_eq!(one.meetings.rollbacks(), 0);
    two.pass();

    one.incarnation = 9;
    one.restart_on(StoredNode::default());
    connect(&one, &two);
    assert_eq!(one.meetings.rollbacks(), 0);
}

#[test]
fn idle_nodes_write_nothing() {
    let (mut one, mut two) = pair();
    for _ in 0..3 {
        connect(&one, &two);
        assert!(!one.pass() && !two.pass());
    }
}

#[test]
fn a_peer_vouches_for_the_groups_that_it_lacked_at_the_first_meeting() {
    let (mut one, two) = (Node::new(1), Node::new(2));
    two.meetings.add_group(GroupId(5), true);
    assert!(!one.is_vouched_for(7, &two));
    connect(&one, &two);
    one.pass();
    two.meetings.add_group(GroupId(7), true);
    one.restart();
    connect(&one, &two);
    assert!(one.is_vouched_for(7, &two) && !one.is_vouched_for(5, &two));
}

#[test]
fn a_cut_and_a_rollback_void_the_meetings() {
    for is_cut in [true, false] {
        let (mut one, mut two) = pair();
        let mut copy = one.disk.clone();
        two.meetings.add_group(GroupId(7), true);
        work(&mut one, &mut two);
        copy.may_have_forgotten = is_cut;
        one.restart_on(copy);
        assert_eq!(one.is_vouched_for(7, &two), !is_cut);
        connect(&one, &two);
        assert!(!one.is_vouched_for(7, &two) && one.is_vouched_for(8, &two));
    }
}

#[test]
fn a_shortened_note_changes_nothing() {
    let (one, two) = pair();
    two.meetings.add_group(GroupId(7), true);
    let (fresh, note) = (Node::new(1), two.meetings.note_for(one.id, NoteKind::First));
    for length in 0..note.len() {
        fresh
            .meetings
            .on_note(two.id, two.incarnation, &note[..length]);
    }
    assert!(fresh.meetings.take_due_write(WRITE_PERIOD).is_none());
}
