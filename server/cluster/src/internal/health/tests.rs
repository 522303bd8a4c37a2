//! Single rules, on one node with scripted observations. `tests/resources` runs whole clusters.

use std::cell::Cell;
use std::collections::BTreeMap;

use multiraft_engine::types::Term;
use multiraft_proto::peer::PeerHealth;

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
    /// The voters in each group's record.
    recorded: Vec<u32>,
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

    fn recorded_voters(&self, _: GroupId) -> Option<RecordedVoters> {
        let voters = self.recorded.iter().copied().map(node).collect();
        let is_complete = self.recorded.len() == 3;
        Some(RecordedVoters {
            voters,
            is_complete,
            may_be_unstarted: false,
        })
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
    missing: Vec<GroupId>,
    has_streams: bool,
    elections: Elections,
    /// The inputs of the next step.
    inputs: Vec<Input>,
    /// Returns the outcome of an action, if it gets one.
    respond: fn(&Action) -> Option<Input>,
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
            missing: Vec::new(),
            has_streams: false,
            elections: Elections::default(),
            inputs: Vec::new(),
            respond: |_| None,
            replicas: Replicas {
                all,
                recorded: vec![1, 2, 3],
                lookups: Cell::new(0),
            },
        }
    }

    /// Returns the actions of all steps.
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
                is_retired: false,
                missing: self.missing.clone().into(),
                has_streams: self.has_streams,
                elections: std::mem::take(&mut self.elections),
                unsettled: Unsettled {
                    knows_leader: leaderless.len() < self.replicas.all.len(),
                    leaderless: leaderless.into_iter().collect(),
                    has_admitted: self.unadmitted.len() < self.replicas.all.len(),
                    unadmitted: self.unadmitted.clone(),
                    ..Unsettled::default()
                },
                failing_calls: BTreeMap::new(),
                inputs: std::mem::take(&mut self.inputs),
                lookups: &self.replicas,
            };
            let step = self.health.step(self.now, observations);
            self.inputs = step.actions.iter().filter_map(self.respond).collect();
            actions.extend(step.actions);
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

/// A ready node whose replica of group 0 has just vanished.
fn node_without_replica(respond: fn(&Action) -> Option<Input>) -> Script {
    let mut script = Script::new(vec![replica(Standing::Current, 2)]);
    script.run(1);
    script.replicas.all[0].standing = Standing::Absent;
    (script.missing, script.respond) = (vec![GroupId(0)], respond);
    script
}

/// The response of a healthy peer that knows no leader of these groups.
fn health_of_peer(action: &Action, leaderless: Vec<u32>) -> Option<Input> {
    let Action::CheckPeer(peer, _) = action else {
        return None;
    };
    let health = PeerHealth {
        is_sick: false,
        knows_leader: true,
        leaderless,
    };
    Some(Input::Responded(*peer, Some(health)))
}

#[test]
fn a_lost_replica_keeps_its_node_unready_until_the_group_has_all_voters() {
    let mut script = node_without_replica(|action| health_of_peer(action, Vec::new()));
    let lost = Some(Unready::LostReplica(GroupId(0), 1));
    script.run(2);
    assert_eq!(script.health.last.unready, None, "the record may follow");
    script.run(600);
    assert_eq!(script.health.last.unready, lost);
    script.missing.clear();
    for (voters, standing, want) in [
        (vec![2, 3], Standing::Absent, lost),
        (vec![2, 3], Standing::Current, lost),
        (vec![1, 2, 3], Standing::Replaying, lost),
        (vec![1, 2, 3], Standing::Current, None),
    ] {
        (script.replicas.recorded, script.replicas.all[0].standing) = (voters, standing);
        script.run(1);
        assert_eq!(script.health.last.unready, want, "{standing:?}");
    }
}

#[test]
fn a_lost_replica_of_a_group_without_a_leader_is_reported_by_a_ready_node() {
    let mut script = node_without_replica(|action| health_of_peer(action, vec![0]));
    script.run(60);
    assert_eq!(script.health.last.unready, None);
    assert_eq!(script.health.last.lost_replicas, [GroupId(0)].into());
}

#[test]
fn samples_find_a_watched_follower_that_is_behind_and_its_streams_end() {
    const SLOW: GroupId = GroupId(700);
    let follower = replica(Standing::Current, 2);
    let mut script = Script::new(vec![follower; 1000]);
    script.has_streams = true;
    script.respond = |action| match *action {
        Action::ListWatchedFollowers => {
            Some(Input::WatchedFollowers((0..1000).map(GroupId).collect()))
        }
        Action::TestFollower(SLOW) => Some(Input::TestFailed(SLOW)),
        Action::TestFollower(group) => Some(Input::TestPassed(group)),
        _ => None,
    };
    let is_test = |action: &&Action| matches!(action, Action::TestFollower(_));
    assert_eq!(script.run(4).iter().filter(is_test).count(), 64);
    script.run(60);
    let streams = |group| script.health.last.streams(group, follower);
    assert_eq!(streams(SLOW), Streams::Wait("is far behind its leader"));
    assert_eq!(streams(GroupId(0)), Streams::Stay);
}

#[test]
fn an_election_takes_a_line_and_so_do_a_thousand() {
    let mut script = Script::new(Vec::new());
    script.run(1);
    let mut lines = |groups: u32| {
        let elected = |id| (GroupId(id), (Term(4), node(2 + id % 2)));
        script.elections = Elections((0..groups).map(elected).collect());
        let actions = script.run(10).into_iter();
        let lines = actions.filter_map(|action| match action {
            Action::Log(change) => Some(change.to_string()),
            _ => None,
        });
        lines.collect::<Vec<_>>()
    };
    assert_eq!(lines(1), ["node 2 is the leader of group 0 in term 4"]);
    let want = "groups with a new leader: 1000 (ids 0, 1, 2, 3, 4 and more); node 2 leads 500; node 3 leads 500";
    assert_eq!(lines(1000), [want]);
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
