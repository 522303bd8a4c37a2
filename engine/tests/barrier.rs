//! A joining replica by itself: what it does before and after its group has named a barrier.

use bytes::Bytes;
use multiraft_engine::block::{Block, EntryKind};
use multiraft_engine::description::{Description, Standing};
use multiraft_engine::raft::conf_change::{Change, ConfChange, Transition};
use multiraft_engine::raft::effects::{Input, Snapshot};
use multiraft_engine::raft::incarnation::Identity;
use multiraft_engine::raft::joining::DesiredMembership;
use multiraft_engine::raft::membership::{Member, MemberRole, Membership};
use multiraft_engine::raft::message::{AppendResponse, Envelope, Message, Report, VoteRequest};
use multiraft_engine::raft::{Group, Limits};
use multiraft_engine::traits::{PeerAddress, StoredGroup};
use multiraft_engine::types::{GroupId, HardState, Index, NodeId, Term};

use super::replica::{effects_of, message_from};

const HEARTBEAT: Message = Message::Heartbeat {
    commit: Index::ZERO,
    read_round: 1,
};

fn id(node: u16) -> NodeId {
    NodeId::new(node.into()).unwrap()
}

fn three_voters(index: u64) -> Membership {
    let member = |port| {
        let (role, host) = (MemberRole::Voter, "n".to_owned());
        let address = PeerAddress { host, port };
        (id(port), Member { role, address })
    };
    Membership {
        index: Index(index),
        ..Membership::new((1..=3).map(member).collect())
    }
}

/// Node 1, whose earlier replica has left by this entry. Zero: the node has no record of one.
fn joiner(left_by: u64) -> Group {
    joining(three_voters(left_by))
}

fn joining(membership: Membership) -> Group {
    let stored = StoredGroup {
        group: GroupId(1),
        meta: Bytes::new(),
        hard_state: HardState::default(),
        compacted: (Index::ZERO, Term::ZERO),
        terms: Vec::new(),
        may_have_forgotten: false,
    };
    let description = Description::new(Standing::Joining, membership);
    let limits = Limits {
        check_quorum: false,
        ..Limits::default()
    };
    let own = Identity::new(id(1));
    Group::restore(own, &stored, description, Index::ZERO, limits, false, 1)
}

/// Gives the replica a message of node 2, and returns its responses.
fn hear(group: &mut Group, term: u64, message: Message) -> Vec<Message> {
    group.step(Input::Message(Envelope {
        group: GroupId(1),
        from: id(2),
        to: id(1),
        term: Term(term),
        incarnation: 0,
        message,
    }));
    let effects = group.take_effects(&mut |_, _, _| Ok(Vec::new()));
    let sent = effects.send.into_iter().chain(effects.send_when_durable);
    sent.map(|envelope| envelope.message).collect()
}

/// The only response of a replica without a barrier to a heartbeat is its question.
fn question(group: &mut Group, term: u64) -> u64 {
    match hear(group, term, HEARTBEAT)[..] {
        [Message::BarrierRequest { nonce }] => nonce,
        ref other => panic!("{other:?}"),
    }
}

fn name_barrier(group: &mut Group, index: u64, term: u64) {
    let (nonce, index) = (question(group, 1), Some(Index(index)));
    hear(group, term, Message::BarrierResponse { nonce, index });
}

fn snapshot(index: u64, term: u64) -> Message {
    let snapshot = Snapshot {
        index: Index(index),
        term: Term(term),
        membership: Box::new(three_voters(4)),
    };
    Message::InstallSnapshot { snapshot }
}

/// Whether a candidate with a long log gets the vote in this configuration.
fn votes_in(group: &mut Group, configuration: u64) -> bool {
    let request = VoteRequest {
        last_index: Index(100),
        last_term: Term(8),
        transfer: false,
        configuration: Index(configuration),
    };
    let term = group.term().0 + 10;
    let responses = hear(group, term, Message::RequestVote(request));
    let is_vote = |it: &Message| matches!(it, Message::RequestVoteResponse { granted: true, .. });
    responses.iter().any(is_vote)
}

#[test]
fn a_joiner_counts_for_nothing_without_a_barrier() {
    for left_by in [0, 3] {
        let mut group = joiner(left_by);
        let (nonce, index) = (question(&mut group, 3) ^ 1, Some(Index(2)));
        hear(&mut group, 3, Message::BarrierResponse { nonce, index });
        let responses = hear(&mut group, 3, snapshot(12, 3));
        assert!(matches!(responses[..], [Message::BarrierRequest { .. }]));
        assert!(group.is_joining() && !votes_in(&mut group, 50));
    }
}

#[test]
fn a_joiner_votes_from_its_barrier_on_whatever_its_node_remembers() {
    for left_by in [0, 3, 30] {
        let mut group = joiner(left_by);
        name_barrier(&mut group, 12, 3);
        assert!(!votes_in(&mut group, 11) && votes_in(&mut group, 12));
    }
}

#[test]
fn a_joiner_echoes_no_leader_from_before_its_barrier() {
    let mut group = joiner(0);
    name_barrier(&mut group, 12, 3);
    let echo = Message::HeartbeatResponse { read_round: 1 };
    assert!(!hear(&mut group, 2, HEARTBEAT).contains(&echo));
    assert!(hear(&mut group, 3, HEARTBEAT).contains(&echo));
}

#[test]
fn a_joiner_declines_a_snapshot_from_before_its_barrier_and_asks_for_a_newer_one() {
    let mut group = joiner(0);
    name_barrier(&mut group, 12, 3);
    let newer = AppendResponse::StateMissing { from: Index(12) };
    let newer = Message::AppendEntriesResponse(newer);
    assert!(hear(&mut group, 3, snapshot(11, 3)).contains(&newer));
    assert!(hear(&mut group, 3, HEARTBEAT).contains(&newer));
    assert!(group.is_joining());
    hear(&mut group, 3, snapshot(12, 3));
    assert!(!group.is_joining());
}

/// Its request to join may have added it, and a later replica in its place could wait for a barrier for ever.
#[test]
fn a_witness_is_counted_from_its_barrier_on() {
    for (role, is_counted) in [(MemberRole::Witness, true), (MemberRole::Learner, false)] {
        let mut membership = three_voters(0);
        let place = membership.members.get_mut(&id(1)).unwrap();
        place.role = role;
        let wish = DesiredMembership::Join(place.clone());
        let mut group = joining(membership);
        group.step(Input::Wish(Some(wish)));
        let sent = group.take_effects(&mut |_, _, _| Ok(Vec::new())).send;
        let Message::BarrierRequest { nonce } = sent[0].message else {
            panic!("{sent:?}");
        };
        assert!(!group.may_count_as_member());
        let index = Some(Index(12));
        hear(&mut group, 3, Message::BarrierResponse { nonce, index });
        assert_eq!(group.may_count_as_member(), is_counted);
    }
}

/// Its addition is at most at the leader's commit index. Members that have applied less may not know of it.
#[test]
fn a_joiner_believes_its_removal_only_from_members_that_know_of_its_addition() {
    for (applied, has_left) in [(11, false), (12, true)] {
        let mut group = joiner(0);
        name_barrier(&mut group, 12, 3);
        let append = Message::AppendEntries {
            prev_index: Index(12),
            prev_term: Term(3),
            commit: Index(12),
            blocks: Vec::new(),
        };
        hear(&mut group, 3, append);
        let mut membership = three_voters(applied);
        membership.members.remove(&id(1));
        let [_, last] = [2, 3].map(|from| {
            let (membership, applied) = (membership.clone().into(), Index(applied));
            let notice = Message::RemovalNotice(Report {
                membership,
                applied,
                history: None,
            });
            effects_of(&mut group, message_from(from, Term(3), notice))
        });
        assert_eq!(last.left.is_some(), has_left, "{applied}");
    }
}

/// A quorum recovery has lost the barrier, and the change by which the earlier replica has left.
#[test]
fn a_joiner_follows_a_recovered_group_from_a_lower_index() {
    let mut group = joiner(20);
    name_barrier(&mut group, 25, 3);
    hear(&mut group, 9, snapshot(12, 9));
    let change = ConfChange::new(Transition::Auto, vec![Change::Remove(id(3))]);
    let entries = [(EntryKind::ConfChange, change.encode())];
    let append = Message::AppendEntries {
        prev_index: Index(12),
        prev_term: Term(9),
        commit: Index(13),
        blocks: vec![Block::encode(Index(13), Term(9), &entries)],
    };
    hear(&mut group, 9, append);
    assert_eq!(group.waiting_conf_changes(), [(Index(13), change)]);
}
