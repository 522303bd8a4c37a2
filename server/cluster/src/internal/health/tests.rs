//! Single rules, on one node with scripted observations. `tests/resources` runs whole clusters.

use std::cell::Cell;
use std::collections::BTreeMap;

use super::*;
use crate::internal::route::{Fitness, last_resorts};
use crate::internal::seats::Unhealed;

fn node(id: u32) -> NodeId {
    NodeId::new(id).expect("not 0")
}

fn replica(standing: Standing, leader: u32) -> Replica {
    Replica {
        standing,
        leader: NodeId::new(leader),
        is_corrupt: false,
    }
}

/// The replicas of node 1, by group id. Each group has the voters 1 to 3.
struct Replicas {
    all: Vec<Replica>,
    lookups: Cell<usize>,
}

impl Replicas {
    fn with(&self, is_wanted: impl Fn(&Replica) -> bool) -> Vec<GroupId> {
        let found = (0..)
            .zip(&self.all)
            .filter(|(_, replica)| is_wanted(replica));
        found.map(|(id, _)| GroupId(id)).collect()
    }

    fn counted<T>(&self, found: T) -> T {
        self.lookups.set(self.lookups.get() + 1);
        found
    }
}

impl Lookups for Replicas {
    fn groups(&self) -> Vec<GroupId> {
        self.counted(self.with(|_| true))
    }

    fn led(&self) -> Vec<GroupId> {
        self.counted(self.with(|replica| replica.leader == Some(node(1))))
    }

    fn replica(&self, group: GroupId) -> Replica {
        self.counted(self.all[group.0 as usize])
    }

    fn members(&self, _: GroupId) -> Option<Configuration> {
        self.counted(Some(Configuration {
            voters: (1..=3).map(node).collect(),
            ..Configuration::default()
        }))
    }

    fn recorded_nodes(&self) -> BTreeSet<NodeId> {
        BTreeSet::new()
    }

    fn check_seat(&self) -> Result<(), Unhealed> {
        Ok(())
    }
}

struct Script {
    health: Health,
    now: Duration,
    disk: Disk,
    connected: BTreeSet<NodeId>,
    unadmitted: BTreeMap<GroupId, Admission>,
    replicas: Replicas,
}

impl Script {
    fn new(all: Vec<Replica>) -> Self {
        Self {
            health: Health::new(Settings {
                node: node(1),
                election_time: Duration::from_secs(1),
                is_etcd_member: false,
            }),
            now: Duration::ZERO,
            disk: Disk::default(),
            connected: [2, 3].map(node).into(),
            unadmitted: BTreeMap::new(),
            replicas: Replicas {
                all,
                lookups: Cell::new(0),
            },
        }
    }

    /// Returns the actions of all steps. None of them gets an outcome.
    fn run(&mut self, seconds: u64) -> Vec<Action> {
        let end = self.now + Duration::from_secs(seconds);
        let mut actions = Vec::new();
        while self.now < end {
            self.now += STEP_PERIOD;
            let leaderless = self.replicas.with(|replica| replica.leader.is_none());
            let observations = Observations {
                has_started: true,
                disk: self.disk,
                logged_entries: 0,
                peers: [2, 3].map(node).into(),
                connected: self.connected.clone(),
                is_shut_out: false,
                enrolment: Enrolment::None,
                has_conflicting_records: false,
                unsettled: Unsettled {
                    knows_leader: leaderless.len() < self.replicas.all.len(),
                    leaderless: leaderless.into_iter().collect(),
                    has_admitted: self.unadmitted.len() < self.replicas.all.len(),
                    unadmitted: self.unadmitted.clone(),
                    ..Unsettled::default()
                },
                failing_calls: BTreeMap::new(),
                inputs: Vec::new(),
                lookups: &self.replicas,
            };
            actions.extend(self.health.step(self.now, observations).actions);
        }
        actions
    }

    fn warnings(&mut self, seconds: u64) -> Vec<String> {
        let lines = self
            .run(seconds)
            .into_iter()
            .filter_map(|action| match action {
                Action::Log(change) if change.is_warning() => Some(change.to_string()),
                _ => None,
            });
        lines.collect()
    }
}

#[test]
fn idle_groups_cost_no_lookup_and_no_action() {
    let mut script = Script::new(vec![replica(Standing::Current, 1); 1000]);
    script.run(1);
    script.replicas.lookups.set(0);
    assert_eq!(script.run(200), []);
    assert_eq!(script.replicas.lookups.get(), 0);
}

#[test]
fn an_outage_of_a_thousand_groups_takes_four_lines() {
    let mut script = Script::new(vec![replica(Standing::Current, 2); 1000]);
    assert_eq!(script.warnings(10), [""; 0]);
    script.connected.clear();
    script.replicas.all.fill(replica(Standing::Current, 0));
    let want = [
        "node 2 is unreachable",
        "node 3 is unreachable",
        "groups whose quorum this node does not reach: 1000 (ids 0, 1, 2, 3, 4 and more)",
        "this node fails its readiness check: ISOLATED: this node reaches no leader, and no majority of its peers",
    ];
    assert_eq!(script.warnings(30), want);
}

#[test]
fn only_a_serving_node_stops_waiting_and_only_for_a_replica_that_cannot_catch_up() {
    use Standing::{Current, NoState, Replaying};
    for case @ (behind, other, free_space, is_ready) in [
        (
            replica(Replaying, 0),
            replica(Current, 2),
            FreeSpace::Puts,
            true,
        ),
        (
            replica(Replaying, 2),
            replica(Current, 2),
            FreeSpace::Nothing,
            true,
        ),
        (
            replica(Replaying, 2),
            replica(Current, 2),
            FreeSpace::Puts,
            false,
        ),
        (
            replica(NoState, 2),
            replica(Current, 2),
            FreeSpace::Puts,
            false,
        ),
        (
            replica(Replaying, 0),
            replica(Replaying, 0),
            FreeSpace::Puts,
            false,
        ),
        (
            replica(NoState, 1),
            replica(NoState, 1),
            FreeSpace::Puts,
            false,
        ),
    ] {
        let mut script = Script::new(vec![behind, other]);
        script.disk.free_space = free_space;
        script.run(100);
        assert_eq!(
            script.health.last.unready,
            Some(Unready::CatchingUp),
            "{case:?}"
        );
        script.run(500);
        assert_eq!(script.health.last.unready.is_none(), is_ready, "{case:?}");
    }
}

#[test]
fn a_lone_founder_is_announced_and_stays_unready() {
    let (mut script, group) = (Script::new(Vec::new()), GroupId(0));
    script.run(1);
    script.replicas.all.push(replica(Standing::Replaying, 0));
    script.unadmitted.insert(group, Admission::Withheld);
    let announcement = Action::Announce(vec![group]);
    assert!(!script.run(4).contains(&announcement));
    assert!(script.run(2).contains(&announcement));
    script.unadmitted.insert(group, Admission::Announced);
    script.run(600);
    assert_eq!(
        script.health.last.unready,
        Some(Unready::NotAdmitted(group))
    );
}

#[test]
fn a_full_follower_forwards_to_its_full_leader() {
    let [follower, leader, other] = [1, 2, 3].map(|id| {
        let mut verdicts = Verdicts::new(node(id));
        verdicts.disk.free_space = FreeSpace::Nothing;
        verdicts.fitness(GroupId(7), replica(Standing::Current, 2), || None)
    });
    let declined = vec![(node(3), other), (node(2), leader)];
    assert_eq!(last_resorts(follower, declined), [node(2)]);
    assert_eq!(last_resorts(leader, vec![(node(1), Fitness::Waiting)]), []);
}

/// The seconds, of the first 300, at which a node with these conditions and heirs hands over.
fn hand_overs(situation: impl Fn(u64) -> (Condition, u32)) -> Vec<u64> {
    let mut leadership = Leadership::default();
    let hands_over = |second: &u64| {
        let (condition, heir) = situation(*second);
        let shifts = leadership.step(
            Duration::from_secs(*second),
            condition.fault(),
            &[node(heir)].into(),
            || true,
        );
        shifts
            .iter()
            .any(|shift| matches!(shift, Shift::TransferLeadership(_)))
    };
    (0..300).filter(hands_over).collect()
}

#[test]
fn alternating_heirs_do_not_end_the_pause_between_hand_overs() {
    let found = hand_overs(|second| (Condition::Full, 2 + u32::from(second % 2 == 1)));
    assert_eq!(found, [0, 1, 11, 31, 71, 131, 191, 251]);
}

#[test]
fn relapses_delay_the_hand_over_from_a_full_disk_but_not_from_a_stuck_one() {
    let every = |period: u64, condition| {
        hand_overs(|second| {
            if second % period < 4 {
                (condition, 2)
            } else {
                (Condition::Well, 2)
            }
        })
    };
    assert_eq!(every(50, Condition::Full), [0, 50, 150, 200]);
    assert_eq!(every(50, Condition::Stuck), [0, 50, 100, 150, 200, 250]);
    assert_eq!(every(70, Condition::Full), [0, 70, 140, 210, 280]);
}
