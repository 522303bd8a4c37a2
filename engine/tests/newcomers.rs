//! A joining or quarantined replica by itself: what it does before and after its barrier.

use bytes::Bytes;
use multiraft_engine::block::{Block, EntryKind};
use multiraft_engine::description::{Certainty, Description, Standing};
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
    without_log(Description::new(Standing::Joining, three_voters(left_by)))
}

fn without_log(description: Description) -> Group {
    let stored = StoredGroup {
        group: GroupId(1),
        meta: Bytes::new(),
        hard_state: HardState::default(),
        compacted: (Index::ZERO, Term::ZERO),
        terms: Vec::new(),
        may_have_forgotten: false,
    };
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

/// Returns the number with which the replica marks its response to a heartbeat. That response confirms no read.
fn nonce_of(group: &mut Group, term: u64) -> u64 {
    let responses = hear(group, term, HEARTBEAT);
    let Message::InDoubt { mark, response } = &responses[0] else {
        panic!("{responses:?}");
    };
    assert!(mark.is_newcomer);
    assert_eq!(**response, Message::HeartbeatResponse { read_round: 0 });
    mark.nonce
}

fn name_barrier(group: &mut Group, index: u64, term: u64) {
    let (nonce, index) = (nonce_of(group, term), Index(index));
    hear(group, term, Message::Barrier { nonce, index });
}

fn snapshot(index: u64, term: u64) -> Message {
    let snapshot = Snapshot {
        index: Index(index),
        term: Term(term),
        membership: Box::new(three_voters(4)),
    };
    Message::InstallSnapshot { snapshot }
}

/// Returns the replica's response to a candidate with a long log.
fn vote(group: &mut Group) -> Message {
    let request = VoteRequest {
        last_index: Index(100),
        last_term: Term(8),
        transfer: false,
        configuration: Index(4),
    };
    let term = group.term().0 + 10;
    hear(group, term, Message::RequestVote(request)).remove(0)
}

fn is_granted(vote: &Message) -> bool {
    matches!(
        vote.without_doubt(),
        Message::RequestVoteResponse { granted: true, .. }
    )
}

#[test]
fn a_joiner_votes_as_a_newcomer_until_it_holds_its_barrier() {
    for (snapshot_index, is_newcomer) in [(None, true), (Some(11), true), (Some(12), false)] {
        let mut group = joiner(0);
        name_barrier(&mut group, 12, 3);
        if let Some(index) = snapshot_index {
            hear(&mut group, 3, snapshot(index, 3));
            assert!(!group.is_joining());
        }
        let vote = vote(&mut group);
        assert!(is_granted(&vote));
        assert_eq!(
            vote.doubt().map(|mark| mark.is_newcomer),
            is_newcomer.then_some(true)
        );
    }
}

#[test]
fn a_joiner_ignores_the_barrier_of_an_earlier_replica() {
    let mut group = joiner(0);
    let (nonce, index) = (nonce_of(&mut group, 3) ^ 1, Index(2));
    hear(&mut group, 3, Message::Barrier { nonce, index });
    hear(&mut group, 3, snapshot(12, 3));
    assert_eq!(group.certainty(), Certainty::Newcomer);
}

#[test]
fn a_quarantined_replica_keeps_its_state_until_a_snapshot_reaches_its_barrier() {
    let mut group = without_log(Description::new(Standing::Quarantined, three_voters(0)));
    hear(&mut group, 3, snapshot(12, 3));
    name_barrier(&mut group, 12, 3);
    let newer = AppendResponse::StateMissing { from: Index(12) };
    let responses = hear(&mut group, 3, snapshot(11, 3));
    assert_eq!(
        *responses[0].without_doubt(),
        Message::AppendEntriesResponse(newer)
    );
    assert!(group.is_quarantined());
    hear(&mut group, 3, snapshot(12, 3));
    assert_eq!(
        (group.standing(), group.certainty()),
        (Standing::Member, Certainty::Sure)
    );
}

/// A leader that needed its vote could commit no barrier, and would prevent a quorum recovery.
#[test]
fn a_quarantined_replica_grants_no_vote() {
    let mut group = without_log(Description::new(Standing::Quarantined, three_voters(0)));
    assert!(!is_granted(&vote(&mut group)));
}

#[test]
fn a_new_witness_is_sure_before_its_addition() {
    let mut membership = three_voters(0);
    let place = membership.members.get_mut(&id(1)).unwrap();
    place.role = MemberRole::Witness;
    let wish = DesiredMembership::Join(place.clone());
    let mut group = without_log(Description {
        is_witness: true,
        ..Description::new(Standing::Joining, membership)
    });
    group.step(Input::Wish(Some(wish)));
    let sent = group
        .take_effects(&mut |_, _, _| Ok(Vec::new()))
        .send_when_durable;
    let Message::Join(request) = &sent[0].message else {
        panic!("{sent:?}");
    };
    let (nonce, index) = (request.doubt.unwrap().nonce, Index(12));
    hear(&mut group, 3, Message::Barrier { nonce, index });
    let mut membership = Box::new(three_voters(4));
    membership.members.remove(&id(1));
    let term = Term(3);
    let snapshot = Snapshot {
        index,
        term,
        membership,
    };
    hear(&mut group, 3, Message::InstallSnapshot { snapshot });
    assert_eq!(
        (group.standing(), group.certainty()),
        (Standing::Member, Certainty::Sure)
    );
}

/// Its addition is at most at the leader's commit index. Members that have applied less may not know of it.
#[test]
fn a_joiner_believes_its_removal_only_from_members_that_know_of_its_addition() {
    for (applied, has_left) in [(11, false), (12, true)] {
        let mut group = joiner(0);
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
