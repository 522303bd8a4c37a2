//! The needs of single groups, and what blocks them.

use multiraft_server_planner::{
    Group, Health, Hold, Move, Obstacle, PlaceError, Reason, Step, WhatIf, Wish,
};

use crate::cluster::{Cluster, GIB};

impl Cluster {
    fn with(zones: &str, groups: &[&[u32]]) -> Self {
        let mut cluster = Self::new(zones);
        for (id, voters) in (1..).zip(groups) {
            cluster.edit_group(id, |group| {
                *group = Group {
                    wanted: voters.len(),
                    voters: voters.to_vec(),
                    ..Group::default()
                }
            });
        }
        cluster
    }

    pub fn set_health(&mut self, id: u32, health: Health) {
        self.edit_node(id, |node| node.health = health);
    }

    fn obstacles(&self) -> Vec<(Reason, Obstacle)> {
        self.planner
            .blocked()
            .iter()
            .map(|blocked| (blocked.reason, blocked.obstacle))
            .collect()
    }
}

fn swap(id: u32, from: u32, to: u32, reason: Reason) -> Step {
    Step::Start(
        id,
        Move {
            from: Some(from),
            to: Some(to),
            reason,
        },
    )
}

#[test]
fn five_voters_spread_over_three_zones_and_are_not_reported() {
    let mut cluster = Cluster::new("aaabbbccc");
    cluster.create(90, 5, 0);
    assert!(
        cluster
            .groups
            .values()
            .all(|group| cluster.crowding(&group.voters) == 2)
    );
    assert_eq!((cluster.settle(), cluster.obstacles()), (vec![], vec![]));
    assert_eq!(
        cluster.planner.place(7, 11),
        Err(PlaceError::TooFewNodes {
            wanted: 11,
            usable: 9
        })
    );
}

#[test]
fn a_second_voter_in_a_zone_beats_a_missing_one_and_is_repaired_later() {
    let mut cluster = Cluster::with("abca", &[&[1, 2, 3]]);
    cluster.set_health(3, Health::Dead);
    assert_eq!(cluster.settle(), [swap(1, 3, 4, Reason::Heal)]);
    assert_eq!(cluster.obstacles(), [(Reason::Zones, Obstacle::NoZone)]);
    cluster.set_health(3, Health::Up);
    assert_eq!(cluster.settle().len(), 1);
    assert_eq!(
        (
            cluster.crowding(&cluster.groups[&1].voters),
            cluster.obstacles()
        ),
        (0, vec![])
    );
    assert_eq!(Cluster::with("aaaa", &[&[1, 2, 3]]).obstacles(), []);
}

#[test]
fn healing_goes_first_and_serves_the_fewest_live_voters_first() {
    let mut cluster = Cluster::with("aaaaaaa", &[&[2, 3, 6], &[1, 2, 3, 4, 5], &[1, 2, 3]]);
    cluster.edit_node(6, |node| node.wish = Wish::Leaving);
    cluster.set_health(1, Health::Dead);
    let order: Vec<u32> = cluster
        .planner
        .round()
        .iter()
        .map(|(Step::Start(id, _) | Step::Undo(id))| *id)
        .collect();
    assert_eq!(order[..3], [3, 2, 1]);
}

#[test]
fn each_obstacle_is_reported() {
    type Cause = fn(&mut Cluster);
    let causes: [(Cause, Option<Obstacle>); 9] = [
        (
            |cluster| cluster.set_health(2, Health::Silent),
            Some(Obstacle::NoQuorum),
        ),
        (|cluster| cluster.set_health(2, Health::Late), None),
        (
            |cluster| cluster.set_health(4, Health::Late),
            Some(Obstacle::NoNode),
        ),
        (
            |cluster| cluster.edit_node(4, |node| node.used_bytes = node.capacity_bytes - GIB / 2),
            Some(Obstacle::NoNode),
        ),
        (
            |cluster| cluster.planner.set_paused(true),
            Some(Obstacle::Paused),
        ),
        (
            |cluster| cluster.edit_group(1, |group| group.hold = Some(Hold::Pinned)),
            Some(Obstacle::Pinned),
        ),
        (
            |cluster| cluster.edit_group(1, |group| group.hold = Some(Hold::Stalled)),
            Some(Obstacle::Stalled),
        ),
        (
            |cluster| cluster.edit_group(1, |group| group.hold = Some(Hold::Creating)),
            None,
        ),
        (
            |cluster| cluster.edit_node(1, |node| node.wish = Wish::Maintenance),
            None,
        ),
    ];
    for (case, (cause, obstacle)) in causes.into_iter().enumerate() {
        let mut cluster = Cluster::with("abca", &[&[1, 2, 3]]);
        cluster.set_health(1, Health::Dead);
        cause(&mut cluster);
        assert_eq!(cluster.planner.round(), [], "case {case}");
        assert_eq!(
            cluster.obstacles(),
            Vec::from_iter(obstacle.map(|obstacle| (Reason::Heal, obstacle))),
            "case {case}"
        );
    }
}

#[test]
fn a_drain_waits_for_a_voter_that_is_down() {
    let mut cluster = Cluster::with("abca", &[&[1, 2, 3]]);
    cluster.edit_node(1, |node| node.wish = Wish::Leaving);
    cluster.set_health(2, Health::Silent);
    assert_eq!(
        (cluster.settle(), cluster.obstacles()),
        (vec![], vec![(Reason::Drain, Obstacle::VoterDown)])
    );
    cluster.set_health(2, Health::Up);
    assert_eq!(cluster.settle(), [swap(1, 1, 4, Reason::Drain)]);
}

#[test]
fn an_unknown_voter_is_healed_and_the_move_is_undone_once_when_it_appears() {
    let mut cluster = Cluster::with("aaa", &[&[1, 2, 4]]);
    let heal = swap(1, 4, 3, Reason::Heal);
    assert_eq!(cluster.planner.round(), [heal]);
    cluster.take(heal);
    cluster.enrol('a', None);
    assert_eq!(cluster.planner.round(), [Step::Undo(1)]);
    cluster.edit_group(1, |group| group.bytes = GIB);
    assert_eq!(cluster.planner.round(), []);
}

#[test]
fn a_mass_failure_stops_all_but_the_essential_group_until_it_is_confirmed() {
    let mut cluster = Cluster::with("aabbcc", &[&[1, 3, 5], &[2, 4, 6]]);
    cluster.edit_group(2, |group| group.is_essential = true);
    cluster.set_health(1, Health::Dead);
    cluster.set_health(2, Health::Dead);
    cluster.edit_group(3, |group| {
        (group.voters, group.hold) = (vec![2], Some(Hold::Creating));
    });
    assert!(matches!(cluster.settle()[..], [Step::Start(2, _)]));
    assert!(
        cluster
            .obstacles()
            .contains(&(Reason::Heal, Obstacle::MassFailure))
    );
    cluster.edit_node(1, |node| node.is_confirmed_down = true);
    assert!(matches!(cluster.settle()[..], [Step::Start(1, _)]));
    assert_eq!(cluster.planner.guarded_cells(), []);
}

#[test]
fn the_essential_group_grows_to_odd_sizes_only() {
    let mut cluster = Cluster::with("ab", &[&[1]]);
    cluster.edit_group(1, |group| (group.is_essential, group.wanted) = (true, 2));
    assert_eq!((cluster.settle(), cluster.obstacles()), (vec![], vec![]));
    cluster.enrol('c', None);
    cluster.edit_node(3, |node| (node.health, node.cell) = (Health::Late, 1));
    cluster.edit_group(1, |group| group.wanted = 3);
    assert_eq!(
        (cluster.settle(), cluster.obstacles()),
        (vec![], vec![(Reason::Resize, Obstacle::NoNode)])
    );
    cluster.set_health(3, Health::Up);
    cluster.settle();
    assert_eq!(cluster.groups[&1].voters, [1, 2, 3]);
}

#[test]
fn a_destination_is_reached_one_voter_at_a_time_and_never_prevents_healing() {
    for (destination, moves) in [(&[3, 4, 5][..], 2), (&[4], 3), (&[1, 2, 4, 5, 6], 3)] {
        let mut cluster = Cluster::with("aaaaaa", &[&[1, 2, 3]]);
        cluster.edit_group(1, |group| {
            (group.destination, group.wanted) = (destination.to_vec(), destination.len());
        });
        assert_eq!(
            (cluster.settle().len(), &cluster.groups[&1].voters[..]),
            (moves, destination)
        );
    }
    let mut cluster = Cluster::with("aaaaa", &[&[1, 2, 3]]);
    cluster.set_health(4, Health::Silent);
    cluster.edit_group(1, |group| group.destination = vec![1, 2, 4]);
    assert_eq!(
        (cluster.settle(), cluster.obstacles()),
        (vec![], vec![(Reason::Requested, Obstacle::Destination)])
    );
    cluster.set_health(3, Health::Dead);
    assert_eq!(cluster.settle(), [swap(1, 3, 5, Reason::Heal)]);
}

#[test]
fn a_successor_joins_only_in_place_of_its_predecessor() {
    let mut cluster = Cluster::with("aaaaa", &[&[1, 2, 3, 4, 5]]);
    for node in [1, 2] {
        cluster.edit_node(node, |node| node.wish = Wish::Retired);
    }
    let successor = cluster.enrol('a', Some(2));
    assert_eq!(cluster.settle(), [swap(1, 2, successor, Reason::Heal)]);
}

#[test]
fn a_plan_foretells_the_rounds_and_changes_nothing() {
    let mut cluster = Cluster::new("abcabcabc");
    cluster.create(300, 3, 0);
    let plan = cluster.planner.plan(&WhatIf {
        without_nodes: vec![4],
    });
    assert_eq!(cluster.planner.round(), []);
    cluster.set_health(4, Health::Dead);
    assert_eq!(plan.steps.len(), 100);
    assert_eq!((plan.steps, plan.blocked), (cluster.settle(), vec![]));
}
