//! The driver of the step function: it observes a model node, and carries the actions out.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use multiraft_engine::raft::membership::Configuration;
use multiraft_engine::types::{GroupId, Index, NodeId};
use multiraft_server_cluster::internal::health::{
    Action, Calls, CheckKind, Disk, Elections, Enrolment, Follower, Health, Input, LedGroup,
    Lookups, Observations, Pace, RecordedVoters, Replica, Scope, Settings, Shift, Standing,
    TRANSFER_TIMEOUT, Unsettled, Verdicts,
};
use multiraft_server_cluster::internal::seats::Unhealed;
use prost::Message;
use rand::prelude::*;

use crate::clients::Load;
use crate::faults::Ailment;
use crate::world::{SECOND, World};

const INQUIRY_TIMEOUT: Duration = Duration::from_secs(2);
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// What a restart loses.
pub struct Process {
    /// `None` during a step.
    health: Option<Health>,
    /// The inputs, with their times of arrival.
    inbox: Vec<(Duration, Input)>,
    pub verdicts: Arc<Verdicts>,
    pub calls: Calls,
    pub logged_entries: u64,
    pub declined: Arc<BTreeSet<GroupId>>,
    pub gives_way: bool,
    /// The heirs of the running hand-over, and its end.
    pub hand_over: Option<(BTreeSet<NodeId>, Duration)>,
    pub has_been_ready: bool,
}

impl Process {
    pub fn new(node: NodeId) -> Self {
        Self {
            health: Some(Health::new(Settings {
                node,
                election_time: SECOND,
                is_etcd_member: false,
            })),
            inbox: Vec::new(),
            verdicts: Arc::new(Verdicts::new(node)),
            calls: Calls::default(),
            logged_entries: 0,
            declined: Arc::default(),
            gives_way: false,
            hand_over: None,
            has_been_ready: false,
        }
    }
}

/// The world as one node sees it.
pub struct View<'a>(pub &'a World, pub NodeId);

impl Lookups for View<'_> {
    fn groups(&self) -> Vec<GroupId> {
        self.0.nodes[&self.1].replicas.keys().copied().collect()
    }

    fn led(&self) -> Vec<GroupId> {
        self.0.led_by(self.1)
    }

    fn replica(&self, group: GroupId) -> Replica {
        let replica = self.0.nodes[&self.1].replicas.get(&group);
        Replica {
            standing: replica.map_or(Standing::Absent, |it| it.standing),
            leader: replica.and_then(|it| it.leader),
            is_corrupt: false,
        }
    }

    fn members(&self, group: GroupId) -> Option<Configuration> {
        Some(self.0.groups[&group].configuration())
    }

    fn recorded_nodes(&self) -> BTreeSet<NodeId> {
        BTreeSet::new()
    }

    fn recorded_voters(&self, _: GroupId) -> Option<RecordedVoters> {
        None
    }

    fn check_seat(&self) -> Result<(), Unhealed> {
        Ok(())
    }
}

impl World {
    pub fn step_health(&mut self, id: NodeId) {
        let now = self.now;
        let process = &mut self.node(id).process;
        let mut health = process.health.take().unwrap();
        let arrived = process.inbox.extract_if(.., |(at, _)| *at <= now);
        let inputs = arrived.map(|(_, input)| input).collect();
        let failing_calls = process.calls.failing(now);
        let peers = self.nodes.keys().copied().filter(|peer| *peer != id);
        let observations = Observations {
            has_started: true,
            disk: self.disk(id),
            logged_entries: self.nodes[&id].process.logged_entries,
            peers: peers.clone().collect(),
            connected: peers.filter(|peer| self.is_connected(id, *peer)).collect(),
            is_shut_out: false,
            enrolment: Enrolment::None,
            has_conflicting_records: false,
            is_retired: false,
            missing: Arc::default(),
            has_streams: self.load != Load::Idle,
            elections: Elections::default(),
            unsettled: self.unsettled(id),
            failing_calls,
            inputs,
            lookups: &View(self, id),
        };
        let step = health.step(now, observations);
        let node = self.node(id);
        node.volume
            .account
            .set_dependent_groups(Arc::clone(&step.verdicts.needing_reserve));
        node.process.health = Some(health);
        node.process.verdicts = step.verdicts;
        self.check_first_readiness(id);
        for action in step.actions {
            self.judge.on_action(id, &action);
            self.act(id, action);
        }
    }

    fn disk(&self, id: NodeId) -> Disk {
        let node = &self.nodes[&id];
        let is_hung = node.ailment == Some(Ailment::Hung);
        Disk {
            has_failed: false,
            free_space: node.volume.free_space(),
            pace: if is_hung { Pace::Stuck } else { Pace::Normal },
        }
    }

    fn unsettled(&self, id: NodeId) -> Unsettled {
        let mut unsettled = Unsettled {
            has_admitted: true,
            ..Unsettled::default()
        };
        for (&group, replica) in &self.nodes[&id].replicas {
            unsettled.knows_leader |= replica.leader.is_some();
            if replica.leader.is_none() {
                unsettled.leaderless.insert(group);
            } else if replica.standing == Standing::Replaying {
                unsettled.replays_with_leader.push(group);
            }
        }
        unsettled
    }

    fn act(&mut self, id: NodeId, action: Action) {
        match action {
            Action::CheckPeer(peer, question) => self.ask(id, peer, question),
            Action::SendDiskNotice(peer, parts) => {
                for part in parts.iter() {
                    if self.carries(id, peer, part.encoded_len()) {
                        self.deliver(
                            peer,
                            Duration::ZERO,
                            Input::DiskNoticeReceived(id, part.clone().into()),
                        );
                    }
                }
                self.deliver(id, Duration::ZERO, Input::DiskNoticeSent(peer));
            }
            Action::ReadReplicationProgress(scope) => {
                let led = self
                    .led_by(id)
                    .into_iter()
                    .map(|group| self.progress(id, group));
                let lags = |led: &LedGroup| led.followers.iter().any(|it| it.matched < led.commit);
                let groups = led.filter(|led| scope == Scope::All || lags(led)).collect();
                self.deliver(
                    id,
                    Duration::ZERO,
                    Input::ReplicationProgress(scope, groups),
                );
            }
            Action::TestFollower(group) if self.applies_read_index(id, group) => {
                self.deliver(id, Duration::ZERO, Input::TestPassed(group));
            }
            Action::TestFollower(group) => self.deliver(id, READ_TIMEOUT, Input::TestFailed(group)),
            Action::ListWatchedFollowers => {
                let groups = View(self, id).groups();
                self.deliver(id, Duration::ZERO, Input::WatchedFollowers(groups));
            }
            Action::Shift(shift) => self.shift(id, shift),
            Action::Transfer(group, heir) => {
                if self.groups[&group].leader == Some(id) && self.can_lead(heir, group) {
                    self.set_leader(group, Some(heir));
                }
            }
            Action::Decline(groups) => {
                self.count("declined group");
                self.node(id).process.declined = groups;
            }
            Action::Announce(_) => unreachable!("all replicas are admitted"),
            Action::Log(change) => self.trace(format_args!("node {id}: {change}")),
        }
    }

    fn ask(&mut self, id: NodeId, peer: NodeId, question: CheckKind) {
        let request = question.request();
        if self.carries(id, peer, request.encoded_len()) {
            let health = request
                .health
                .then(|| self.unsettled(peer).health_for_peer(self.disk(peer)));
            let delay = Duration::from_millis(self.rng.random_range(0..500));
            self.deliver(id, delay, Input::Responded(peer, health));
        } else {
            self.deliver(id, INQUIRY_TIMEOUT, Input::NoResponse(peer));
        }
    }

    fn shift(&mut self, id: NodeId, shift: Shift) {
        self.trace(format_args!("node {id}: {shift:?}"));
        let end = self.now + TRANSFER_TIMEOUT;
        let process = &mut self.node(id).process;
        process.gives_way = shift != Shift::LeadAgain;
        process.hand_over = None;
        if let Shift::TransferLeadership(heirs) = shift {
            process.hand_over = Some((heirs, end));
            self.count("hand-over");
        }
    }

    fn deliver(&mut self, to: NodeId, delay: Duration, input: Input) {
        let at = self.now + delay;
        self.node(to).process.inbox.push((at, input));
    }

    fn progress(&self, leader: NodeId, id: GroupId) -> LedGroup {
        let group = &self.groups[&id];
        let followers = group
            .voters
            .iter()
            .filter(|voter| **voter != leader)
            .map(|&node| Follower {
                node,
                matched: Index(self.matched(leader, node, id)),
                is_reached: self.is_connected(leader, node),
                needs_snapshot: self.needs_snapshot(leader, node, id),
            });
        LedGroup {
            group: id,
            members: group.configuration(),
            commit: Index(group.commit() as u64),
            last: Index(group.commit() as u64 + u64::from(group.has_pending)),
            followers: followers.collect(),
        }
    }
}
