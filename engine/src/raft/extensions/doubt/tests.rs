use std::collections::BTreeSet;

use crate::description::Certainty;
use crate::raft::effects::Input;
use crate::raft::extensions::test_cluster::{Cluster, Disk, LONG_TICKS, id};
use crate::raft::membership::Membership;
use crate::types::{Index, NodeId, Term};

fn in_doubt(disk: Disk) -> Disk {
    let certainty = Certainty::InDoubt;
    Disk { certainty, ..disk }
}

/// The disk of an initial member, just after its `Bootstrap`.
fn founding() -> Disk {
    let mut disk = Disk::blank().in_term(0);
    disk.membership.record_founders();
    disk.certainty = Certainty::Founding;
    disk
}

fn leaders(cluster: &Cluster) -> BTreeSet<Option<NodeId>> {
    let replicas = cluster.nodes.values();
    replicas.map(|(replica, _)| replica.leader()).collect()
}

fn assert_waits(cluster: &mut Cluster) {
    cluster.pass(LONG_TICKS);
    assert_eq!(leaders(cluster), [None].into());
}

/// All running replicas are sure, follow one leader, and have committed an entry of its term.
fn assert_serves(cluster: &mut Cluster) {
    cluster.pass(LONG_TICKS);
    let leaders = Vec::from_iter(leaders(cluster));
    assert!(matches!(leaders[..], [Some(_)]), "{leaders:?}");
    for (replica, _) in cluster.nodes.values() {
        assert_eq!(replica.certainty(), Certainty::Sure);
        assert!(replica.has_committed_in_term());
    }
}

#[test]
fn a_vote_in_doubt_elects_nobody_until_the_holder_of_the_entry_returns() {
    for pre_vote in [true, false] {
        let mut cluster = Cluster::new(pre_vote);
        cluster.start(2, Disk::committed(4));
        cluster.start(3, in_doubt(Disk::committed(4)));
        assert_waits(&mut cluster);
        assert_eq!(cluster.replica(3).awaited_voters(), [id(1)].into());

        cluster.start(1, Disk::committed(5));
        assert_serves(&mut cluster);
        assert_eq!(cluster.replica(3).log.term(Index(5)), Some(Term(1)));
    }
}

#[test]
fn an_order_ends_only_a_doubt_that_waits_for_the_named_nodes() {
    let order = |cluster: &mut Cluster, absent: &[u32]| {
        let absent = absent.iter().copied().map(id).collect();
        cluster.replica(3).step(Input::ContinueWithout(absent));
        cluster.replica(3).certainty()
    };
    let mut cluster = Cluster::new(/* pre_vote */ true);
    cluster.start(3, in_doubt(Disk::committed(4)));
    assert_eq!(order(&mut cluster, &[1, 2]), Certainty::InDoubt, "too soon");
    assert_waits(&mut cluster);
    assert_eq!(order(&mut cluster, &[1]), Certainty::InDoubt, "2 is silent");

    cluster.start(2, Disk::committed(4));
    assert_waits(&mut cluster);
    for absent in [&[][..], &[2], &[4], &[1, 3]] {
        assert_eq!(order(&mut cluster, absent), Certainty::InDoubt);
    }
    assert_eq!(order(&mut cluster, &[1]), Certainty::Sure);
    assert_serves(&mut cluster);
}

#[test]
fn a_sure_candidate_names_the_voter_that_it_waits_for() {
    let mut cluster = Cluster::new(/* pre_vote */ true);
    cluster.start(2, Disk::committed(4));
    cluster.start(3, in_doubt(Disk::committed(4)));
    assert_waits(&mut cluster);
    assert_eq!(cluster.replica(2).awaited_voters(), [id(1)].into());
}

#[test]
fn all_voters_in_doubt_elect_the_longest_log_and_then_do_without_one() {
    for pre_vote in [true, false] {
        let mut cluster = Cluster::new(pre_vote);
        for (node, last) in [(1, 4), (2, 6), (3, 5)] {
            cluster.start(node, in_doubt(Disk::committed(last)));
        }
        assert_serves(&mut cluster);
        assert_eq!(cluster.replica(1).log.term(Index(6)), Some(Term(1)));
        cluster.stop(2);
        assert_serves(&mut cluster);
    }
}

#[test]
fn a_leader_takes_back_a_follower_that_has_lost_acknowledged_entries() {
    for certainty in [Certainty::InDoubt, Certainty::Sure] {
        let mut cluster = Cluster::new(/* pre_vote */ true);
        for node in 1..=3 {
            cluster.start(node, Disk::committed(4));
        }
        cluster.elect(1, |_| true);
        assert_serves(&mut cluster);
        cluster.stop(3);
        // A replica without a doubt of its own learns of the loss from the leader.
        cluster.start(
            3,
            Disk {
                certainty,
                ..Disk::committed(4)
            },
        );
        assert_serves(&mut cluster);
        let leader = cluster.replica(1);
        assert_eq!((leader.term(), leader.log.commit()), (Term(2), Index(6)));
        cluster.stop(1);
        assert_serves(&mut cluster);
    }
}

#[test]
fn a_leader_with_only_a_follower_in_doubt_commits_nothing_and_steps_down() {
    let mut cluster = Cluster::new(/* pre_vote */ true);
    for node in 1..=3 {
        cluster.start(node, Disk::committed(4));
    }
    cluster.elect(1, |_| true);
    assert_serves(&mut cluster);
    cluster.stop(2);
    let disk = cluster.stop(3);
    cluster.start(3, in_doubt(disk));
    assert_waits(&mut cluster);
    assert_eq!(cluster.replica(1).log.commit(), Index(5));
}

#[test]
fn a_first_founding_waits_for_all_initial_voters() {
    let mut cluster = Cluster::new(/* pre_vote */ true);
    cluster.start(1, founding());
    cluster.start(2, founding());
    assert_waits(&mut cluster);
    assert_eq!(cluster.replica(1).awaited_voters(), [id(3)].into());
    cluster.start(3, founding());
    assert_serves(&mut cluster);
}

#[test]
fn a_guarantor_may_be_absent_at_the_founding_and_join_it_later() {
    let mut cluster = Cluster::new(/* pre_vote */ true);
    let start = |cluster: &mut Cluster, node| {
        cluster.start(node, founding());
        let guarantors = (1..=3).map(id).collect();
        cluster.replica(node).set_guarantors(guarantors);
    };
    start(&mut cluster, 1);
    start(&mut cluster, 2);
    assert_serves(&mut cluster);
    cluster.stop(2);
    start(&mut cluster, 3);
    assert_serves(&mut cluster);
}

#[test]
fn no_guarantor_clears_a_group_that_exists_with_other_initial_members() {
    let mut cluster = Cluster::new(/* pre_vote */ true);
    let mut alone = Disk::blank().in_term(0);
    alone.membership.members.retain(|node, _| *node == id(1));
    alone.membership = Membership::new(alone.membership.members);
    alone.membership.record_founders();
    cluster.start(1, alone);
    for node in [2, 3] {
        cluster.start(node, founding());
        let guarantors = (1..=3).map(id).collect();
        cluster.replica(node).set_guarantors(guarantors);
    }
    cluster.pass(LONG_TICKS);
    for node in [2, 3] {
        let replica = cluster.replica(node);
        assert_eq!(
            (replica.leader(), replica.certainty()),
            (None, Certainty::Founding)
        );
        assert_eq!(replica.objector(), Some(id(1)));
    }
}

/// The group's changes would make a wrong membership of the blank replica's initial one.
#[test]
fn a_blank_replica_takes_no_entries_of_a_group_with_other_initial_members() {
    let mut cluster = Cluster::new(/* pre_vote */ true);
    let mut grown = Disk::committed(5);
    let mut first = grown.membership.clone();
    first.members.remove(&id(3));
    first.record_founders();
    grown.membership.keep_founders_of(&first);
    grown.membership.incarnations.remove(&id(3));
    cluster.start(1, grown.clone());
    cluster.start(2, grown);
    cluster.start(3, founding());
    cluster.pass(LONG_TICKS);
    assert!(cluster.replica(1).leader().is_some());
    let blank = cluster.replica(3);
    assert_eq!((blank.log.last(), blank.objector()), (Index::ZERO, None));
}
