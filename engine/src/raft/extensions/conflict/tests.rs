use super::*;
use crate::raft::RoleName;
use crate::raft::conf_change::{Change, ConfChange, Transition};
use crate::raft::effects::Input;
use crate::raft::extensions::test_cluster::{Cluster, Disk, LONG_TICKS, id};
use crate::raft::message::{Envelope, Message};
use crate::types::Term;

#[test]
fn a_replica_that_lacks_committed_entries_is_not_elected_again() {
    let unmarked = Disk::committed(10).with_entries(11, 30, 2);
    for (case, copy) in [
        ("a branch", Disk::committed(10)),
        ("a second founding", Disk::blank()),
        ("a branch that only an append shows", unmarked),
    ] {
        for pre_vote in [true, false] {
            let case = format!("{case}, pre_vote={pre_vote}");
            let mut cluster = Cluster::after_rollback(pre_vote, &copy, Disk::committed(20));
            cluster.assert_no_election(&case);
            for _ in 0..LONG_TICKS {
                assert!(cluster.replica(2).is_stopped_by_conflict(), "{case}");
                cluster.pass(1);
            }
        }
    }
}

#[test]
fn a_voter_that_has_forgotten_its_rival_does_not_elect_it_again() {
    let (copy, original) = (Disk::committed(10), Disk::committed(20));
    let mut cluster = Cluster::after_rollback(true, &copy, original);
    let restart = |cluster: &mut Cluster| {
        for node in [1, 2] {
            let disk = cluster.stop(node);
            cluster.start(node, disk);
        }
    };
    restart(&mut cluster);
    cluster.elect(1, |_| true); // node 2 has not been in node 1's term yet
    restart(&mut cluster);
    cluster.assert_no_election("after a restart");
}

#[test]
fn a_survivor_refuses_the_recovery_of_a_log_that_lacks_its_committed_entries() {
    let mut cluster = Cluster::new(true);
    cluster.start(1, Disk::committed(10));
    cluster.start(3, Disk::committed(10));
    cluster.elect(1, |it| !matches!(it.message, Message::AppendEntries { .. }));
    cluster.stop(3);
    let deposed = cluster.stop(1);
    cluster.start(1, deposed);
    cluster.start(2, Disk::committed(20).in_term(3));
    let survivors = [id(1), id(2)].into();
    cluster.replica(1).step(Input::Recover(survivors));
    assert!(cluster.replica(1).is_recovery_candidate());
    cluster.settle(|_| true);
    assert_eq!(cluster.replica(1).role(), RoleName::Follower);
    assert_eq!(cluster.replica(2).term(), Term(3));
}

#[test]
fn a_later_entry_does_not_end_a_conflict_that_only_an_append_shows() {
    let copy = Disk::committed(10).with_entries(11, 30, 2);
    let mut cluster = Cluster::after_rollback(true, &copy, Disk::committed(20));
    cluster.start(3, copy);
    cluster.elect(1, |it| {
        it.to != id(2) && !matches!(it.message, Message::AppendEntries { .. })
    });
    cluster.stop(3);
    let disk = cluster.stop(1);
    cluster.start(1, disk);
    cluster.assert_no_election("after another term");
}

#[test]
fn both_sides_of_an_uncommitted_branch_stay_rivals_until_the_original_history_leads() {
    let (copy, original) = (Disk::committed(10), Disk::committed(20));
    let mut cluster = Cluster::after_rollback(true, &copy, original.clone().in_term(2));
    for _ in 0..LONG_TICKS {
        assert_eq!(cluster.replica(1).rivals(), [id(2)]);
        assert_eq!(cluster.replica(2).rivals(), [id(1)]);
        cluster.pass(1);
    }
    cluster.start(3, original.in_term(2));
    cluster.elect(2, |it| it.from != id(1));
    cluster.pass(LONG_TICKS);
    let commit = cluster.replica(2).log.commit();
    for node in 1..=3 {
        let replica = cluster.replica(node);
        assert_eq!(replica.rivals(), [], "node {node}");
        assert_eq!(replica.log.commit(), commit, "node {node}");
        assert_eq!(replica.log.term(Index(20)), Some(Term(1)), "node {node}");
    }
}

#[test]
fn an_ordinary_election_requests_no_history() {
    let ahead = Disk::committed(10).with_entries(11, 12, 2);
    for (case, voter) in [
        ("an equal log", ahead.clone()),
        ("a shorter log", Disk::committed(10).with_entries(11, 11, 2)),
        ("an absence during the last term", Disk::committed(10)),
    ] {
        let mut cluster = Cluster::new(true);
        cluster.start(1, ahead.clone());
        cluster.start(2, voter);
        cluster.elect(1, |_| true);
        assert_eq!(cluster.history_requests, 0, "{case}");
    }
}

#[test]
fn a_voter_that_has_missed_the_entries_of_its_term_elects_their_holder() {
    let mut cluster = Cluster::new(true);
    cluster.start(1, Disk::committed(10).with_entries(11, 12, 2));
    cluster.start(2, Disk::committed(10).in_term(2));
    cluster.elect(1, |_| true);
    assert_eq!(cluster.replica(2).log.commit(), Index(13));
}

/// A restored copy of the initial member's disk defers only to a history that has recorded that member's incarnation.
#[test]
fn a_sole_founder_is_recorded_with_its_first_change() {
    let (mut cluster, mut disk) = (Cluster::new(true), Disk::blank());
    disk.membership.members.retain(|node, _| *node == id(1));
    cluster.start(1, disk);
    cluster.elect(1, |_| true);
    let founder = cluster.replica(1);
    founder.step(Input::Applied(Index(1)));
    let mut change = ConfChange::new(Transition::Auto, vec![Change::Learner(id(2))]);
    let address = Disk::blank().membership.members[&id(2)].address.clone();
    change.addresses.insert(id(2), address);
    let change = Box::new(change);
    founder.step(Input::ProposeConfChange { request: 1, change });
    cluster.settle(|_| true);
    let founder = cluster.replica(1);
    let (index, change) = founder.waiting_conf_changes().remove(0);
    founder.step(Input::ConfChange(index, Box::new(change)));
    assert!(founder.configuration().contains(id(2)));
    assert_eq!(founder.membership().incarnations.get(&id(1)), Some(&1));
}

/// A snapshot of the branch would otherwise replace the only copy of the original entries.
#[test]
fn a_branch_keeps_the_marks_that_an_absent_member_needs() {
    let mut cluster = Cluster::new(true);
    cluster.start(1, Disk::committed(5));
    cluster.start(3, Disk::committed(5));
    cluster.change_leaders(100);
    cluster.start(2, Disk::committed(6));
    cluster.pass(LONG_TICKS);
    assert_eq!(cluster.replica(2).rivals(), [id(1), id(3)]);
    assert_eq!(cluster.replica(2).log.last(), Index(6));
}

#[test]
fn a_long_absence_needs_no_export_and_its_marks_go_at_its_end() {
    let mut cluster = Cluster::new(true);
    cluster.start(1, Disk::committed(5));
    cluster.start(3, Disk::committed(5));
    cluster.change_leaders(100);
    cluster.start(2, Disk::committed(5));
    cluster.replica(2).enable_exports();
    cluster.pass(LONG_TICKS);
    let last = cluster.replica(1).log.last();
    for node in 1..=3 {
        let replica = cluster.replica(node);
        assert_eq!(replica.log.commit(), last, "node {node}");
        assert_eq!(replica.history.lineage.marks.len(), 16, "node {node}");
    }
}

#[test]
fn a_replica_before_the_oldest_mark_follows_only_after_its_export() {
    for (case, leaders, has_copy) in [("a copy has run", 40, true), ("a full lineage", 300, false)]
    {
        let mut cluster = Cluster::new(true);
        for node in (1..=3).filter(|node| *node != 2 || has_copy) {
            cluster.start(node, Disk::committed(5));
        }
        cluster.change_leaders(leaders);
        if has_copy {
            cluster.stop(2);
            cluster.change_leaders(1);
        }
        cluster.start(2, Disk::committed(5));
        cluster.replica(2).enable_exports();
        cluster.pass(LONG_TICKS);
        assert!(cluster.replica(2).needs_export(), "{case}");
        assert_eq!(cluster.replica(2).log.last(), Index(5), "{case}");
        cluster.replica(2).on_exported();
        cluster.pass(LONG_TICKS);
        assert!(!cluster.replica(2).needs_export(), "{case}");
        let last = cluster.replica(1).log.last();
        assert_eq!(cluster.replica(2).log.commit(), last, "{case}");
    }
}

#[test]
fn a_follower_keeps_the_marks_of_its_tail_until_the_leader_replaces_it() {
    let is_no_append = |it: &Envelope| !matches!(it.message, Message::AppendEntries { .. });
    let mut cluster = Cluster::new(true);
    for node in 1..=3 {
        cluster.start(node, Disk::committed(5));
    }
    cluster.elect(1, is_no_append);
    let own = cluster.replica(1).history_summary().lineage;
    let disk = cluster.stop(1);
    cluster.elect(2, is_no_append);
    cluster.start(1, disk);
    while cluster.replica(1).leader().is_none() {
        cluster.replica(2).step(Input::Tick);
        cluster.settle(is_no_append);
    }
    assert_eq!(cluster.replica(1).history_summary().lineage, own);

    cluster.pass(LONG_TICKS);
    let leaders = cluster.replica(2).history_summary().lineage;
    assert_eq!(cluster.replica(1).history.lineage, leaders);
}
