//! Rules that keep a group available in a rare case, each on one replica. Random tests seldom notice the loss of one.

use bytes::Bytes;
use multiraft_engine::block::{Block, EntryKind};
use multiraft_engine::raft::conf_change::{Change, ConfChange, Transition};
use multiraft_engine::raft::effects::{Input, ProposalOutcome, Refusal, Snapshot};
use multiraft_engine::raft::membership::MemberRole::{self, Learner, Voter, Witness};
use multiraft_engine::raft::message::{AppendResponse, JoinRequest, Message, VoteRequest};
use multiraft_engine::raft::{Group, Limits, RoleName};
use multiraft_engine::traits::Room;
use multiraft_engine::types::{Index, Term};

use super::replica::{
    effects_of, hear, id, member, members, message_from, no_op, promote, replica, step,
};

const HEARTBEAT: Message = Message::Heartbeat {
    commit: Index::ZERO,
    read_round: 1,
};

fn accepted(last: u64) -> Message {
    Message::AppendEntriesResponse(AppendResponse::Accepted { last: Index(last) })
}

/// Ticks for this many election timeouts, in which no peer sends anything.
fn wait(group: &mut Group, timeouts: u32) {
    for _ in 0..timeouts * Limits::default().election_ticks {
        step(group, Input::Tick);
    }
}

/// Applies the entries up to `last`, which are committed. The replica reads one entry from its disk in each step.
fn apply_up_to(group: &mut Group, last: u64) {
    for _ in 0..last {
        step(group, Input::Applied(group.log().applying()));
    }
    assert_eq!(group.log().applied(), Index(last));
}

/// The leader of term 3. All members have its first entry, which is entry 10, and it has applied that entry.
fn leader(roles: [MemberRole; 3]) -> Group {
    let mut group = replica(roles);
    promote(&mut group, RoleName::Leader);
    for peer in [2, 3] {
        hear(&mut group, peer, Term(3), accepted(10));
    }
    apply_up_to(&mut group, 10);
    group
}

/// Proposes the leader's own removal, which becomes entry 11.
fn propose_own_removal(group: &mut Group) -> ConfChange {
    let removal = ConfChange::new(Transition::Auto, vec![Change::Remove(id(1))]);
    let (request, change) = (1, Box::new(removal.clone()));
    step(group, Input::ProposeConfChange { request, change });
    assert_eq!(group.log().last(), Index(11));
    removal
}

#[test]
fn a_leader_of_an_older_term_learns_the_current_one() {
    let responses = hear(&mut replica([Voter; 3]), 2, Term(1), HEARTBEAT);
    assert_eq!(responses, [(Term(2), Message::StaleTerm)]);
}

#[test]
fn a_pre_candidate_of_an_older_term_learns_the_current_one() {
    let request = Message::PreVote(VoteRequest {
        last_index: Index::ZERO,
        last_term: Term::ZERO,
        transfer: false,
        configuration: Index::ZERO,
    });
    let responses = hear(&mut replica([Voter; 3]), 2, Term(1), request);
    let refusal = Message::PreVoteResponse { granted: false };
    assert_eq!(responses, [(Term(2), refusal)]);
}

#[test]
fn two_faulty_messages_leave_terms_for_further_elections() {
    let mut group = replica([Voter; 3]);
    for message in [HEARTBEAT, Message::TimeoutNow] {
        hear(&mut group, 2, Term(u64::MAX - 1), message);
    }
    assert!(group.term() < Term(u64::MAX / 2), "{}", group.term());
}

#[test]
fn a_leaderless_replica_follows_a_leader_that_it_does_not_know() {
    let mut group = replica([Voter; 3]);
    promote(&mut group, RoleName::Follower);
    // The replica learns that its log has no change that could have added node 4.
    let commit = Message::Heartbeat {
        commit: Index(9),
        read_round: 1,
    };
    hear(&mut group, 2, Term(2), commit);
    apply_up_to(&mut group, 9);
    hear(&mut group, 4, Term(3), HEARTBEAT);
    assert_eq!(group.leader(), Some(id(2)));
    wait(&mut group, 3);
    hear(&mut group, 4, Term(3), HEARTBEAT);
    assert_eq!(group.leader(), Some(id(4)));
}

/// The other followers have a live leader, so they would ignore a pre-vote.
#[test]
fn the_target_of_a_transfer_campaigns_without_a_pre_vote() {
    let mut group = replica([Voter; 3]);
    promote(&mut group, RoleName::Follower);
    hear(&mut group, 2, Term(2), Message::TimeoutNow);
    assert_eq!((group.role(), group.term()), (RoleName::Candidate, Term(3)));
}

#[test]
fn a_replica_without_its_state_campaigns_as_a_last_resort() {
    let mut group = replica([Voter; 3]);
    step(&mut group, Input::StateLost(None));
    wait(&mut group, 4);
    assert_eq!(group.role(), RoleName::Follower);
    wait(&mut group, 4);
    assert_eq!(group.role(), RoleName::PreCandidate);
}

/// A new leader serves no read until a quorum has its first entry.
#[test]
fn a_follower_with_a_full_disk_accepts_a_no_op_and_no_command() {
    let command = Block::encode(Index(10), Term(3), &[(EntryKind::Normal, Bytes::from("a"))]);
    let no_room = Message::AppendEntriesResponse(AppendResponse::NoRoom { last: Index(9) });
    for (block, response) in [
        (no_op(Index(10), Term(3)), accepted(10)),
        (command, no_room),
    ] {
        let mut group = replica([Voter; 3]);
        promote(&mut group, RoleName::Follower);
        group.set_log_space(Room::Full);
        let append = Message::AppendEntries {
            prev_index: Index(9),
            prev_term: Term(2),
            commit: Index(3),
            blocks: vec![block],
        };
        assert_eq!(hear(&mut group, 2, Term(3), append), [(Term(3), response)]);
    }
}

#[test]
fn a_voter_installs_a_snapshot_in_which_it_is_a_learner() {
    let mut group = replica([Voter; 3]);
    let mut membership = Box::new(members([Learner, Voter, Voter]));
    membership.index = Index(15);
    let snapshot = Snapshot {
        index: Index(20),
        term: Term(3),
        membership,
    };
    hear(
        &mut group,
        2,
        Term(3),
        Message::InstallSnapshot { snapshot },
    );
    assert_eq!(group.log().commit(), Index(20));
    assert!(!group.configuration().votes(id(1)));
}

#[test]
fn a_leader_refuses_proposals_behind_its_own_removal() {
    let mut group = leader([Voter; 3]);
    propose_own_removal(&mut group);
    let (request, payload) = (2, Bytes::from("a"));
    let outcomes = effects_of(&mut group, Input::Propose { request, payload }).proposals;
    let reason = Refusal::Transferring;
    assert_eq!(outcomes, [ProposalOutcome::Refused { request, reason }]);
}

#[test]
fn a_leader_steps_down_when_its_removal_takes_effect() {
    let mut group = leader([Voter; 3]);
    let removal = Box::new(propose_own_removal(&mut group));
    hear(&mut group, 2, Term(3), accepted(11));
    assert_eq!(group.role(), RoleName::Leader);
    step(&mut group, Input::ConfChange(Index(11), removal));
    assert_eq!(group.role(), RoleName::Follower);
}

/// The witness would otherwise refuse its vote to the only voter that may lead.
#[test]
fn a_change_commits_only_when_a_remaining_voter_with_data_has_it() {
    let mut group = leader([Voter, Voter, Witness]);
    propose_own_removal(&mut group);
    // A witness gets an entry first only if the other voter lags.
    for _ in 0..2 * Limits::default().election_ticks {
        step(&mut group, Input::Tick);
        hear(
            &mut group,
            3,
            Term(3),
            Message::HeartbeatResponse { read_round: 0 },
        );
    }
    hear(&mut group, 3, Term(3), accepted(11));
    assert_eq!(group.log().commit(), Index(10));
    hear(&mut group, 2, Term(3), accepted(11));
    assert_eq!(group.log().commit(), Index(11));
}

/// Any unread entry may be such a change.
#[test]
fn a_restarted_leader_commits_only_when_it_has_read_its_unapplied_entries() {
    let mut group = replica([Voter, Voter, Witness]);
    let give = |group: &mut Group, input| {
        group.step(input);
        let effects = group.take_effects(&mut |_, _, _| Ok(Vec::new())); // The read is still in progress.
        if let Some((number, _)) = effects.write {
            group.step(Input::Durable(number));
        }
    };
    for _ in 0..2 * Limits::default().election_ticks {
        if group.role() == RoleName::Follower {
            give(&mut group, Input::Tick);
        }
    }
    let pre_vote = Message::PreVoteResponse { granted: true };
    give(&mut group, message_from(2, Term(3), pre_vote));
    let vote = Message::RequestVoteResponse {
        granted: true,
        last_index: Index(9),
        last_term: Term(2),
    };
    for (peer, message) in [(2, vote), (2, accepted(10)), (3, accepted(10))] {
        give(&mut group, message_from(peer, Term(3), message));
    }
    assert!(group.log().has_unscanned_entries());
    assert_eq!(
        (group.role(), group.log().commit()),
        (RoleName::Leader, Index(3))
    );
    apply_up_to(&mut group, 10);
}

/// A witness counts for the quorum at once, and a single request may be a late one from a node that is gone.
#[test]
fn a_witness_is_added_only_on_a_repeated_request() {
    let mut group = leader([Voter; 3]);
    let request = Message::Join(Box::new(JoinRequest {
        doubt: None,
        node: id(4),
        incarnation: 0,
        member: member(4, Witness),
    }));
    hear(&mut group, 4, Term(3), request.clone());
    assert_eq!(group.log().last(), Index(10));
    for _ in 0..2 {
        step(&mut group, Input::Tick);
    }
    hear(&mut group, 4, Term(3), request);
    assert_eq!(group.log().last(), Index(11));
}

/// A leader that has lost its state has no snapshot for a peer that begins at the first entry.
#[test]
fn a_declined_snapshot_does_not_restart_the_probe_at_the_first_entry() {
    let mut group = replica([Voter; 3]);
    promote(&mut group, RoleName::Leader);
    let next_of_third = |group: &Group| {
        let mut peers = group.progress();
        peers.find_map(|(node, peer)| (node == id(3)).then_some((peer.matched, peer.next)))
    };
    assert_eq!(next_of_third(&group), Some((Index::ZERO, Index(10))));
    group.step(message_from(3, Term(3), accepted(0)));
    assert_eq!(next_of_third(&group), Some((Index::ZERO, Index(10))));
}
