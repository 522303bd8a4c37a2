//! Evaluates the health of a node, as one step function without clocks or I/O.
//!
//! The node calls `Health::step` periodically with its `Observations`. Each step returns two results:
//! - `Verdicts` are conclusions, such as "this node is isolated". They drive readiness, call routing, client streams, replica
//!   placement, the console and the metrics.
//! - Each `Action` is work for the node, such as checking a peer or transferring a leadership.
//!
//! Invariants:
//! - A step never blocks. An action that takes time returns its outcome as an [`Input`] of a later step.
//! - All periods are measured in time and not in steps, so an additional step is harmless.
//! - On a healthy node with idle groups, a step examines no group. It returns no action, unless clients have open streams.
//! - A peer without a connection is unhealthy. A connected peer can be unhealthy too, if its calls fail or it makes no progress.

mod calls;
mod disk_space;
mod elections;
mod followers;
mod journal;
mod lost_replicas;
mod observations;
mod peers;
mod progress;
mod readiness;
#[cfg(test)]
mod tests;
mod timing;
mod verdicts;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

pub use multiraft_engine::outage::{Leadership, Shift, TRANSFER_TIMEOUT};
use multiraft_engine::raft::membership::Configuration;
use multiraft_engine::raft::quorum::{VoteResult, joint_vote};
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_proto::peer::PeerRequest;

pub use self::calls::{Calls, LONG_WAIT, OutageTimer};
use self::disk_space::FullDisks;
pub use self::elections::Elections;
use self::followers::Followers;
use self::journal::Journal;
pub use self::journal::{Change, PeerState, Topic};
use self::lost_replicas::LostReplicas;
pub use self::observations::{
    Admission, Condition, Disk, Enrolment, Follower, FreeSpace, Input, LedGroup, Lookups,
    Observations, Pace, RecordedVoters, Replica, Standing, Unsettled,
};
use self::peers::Peers;
pub use self::peers::{CheckKind, padding_for};
use self::progress::Progress;
pub use self::progress::Scope;
use self::readiness::Readiness;
pub use self::readiness::Unready;
use self::timing::FirstSeenTimes;
pub use self::verdicts::{Obstacle, Streams, Verdicts};

/// The longest interval between two steps.
pub const STEP_PERIOD: Duration = Duration::from_millis(200);
/// The number of election timeouts within which an election, a leadership transfer or a short log replay normally ends.
const SETTLING_ELECTIONS: u32 = 3;

/// The settings that do not change while a node runs.
#[derive(Debug, Clone, Copy)]
pub struct Settings {
    /// This node's id.
    pub node: NodeId,
    /// The election timeout, but at least a second.
    pub election_time: Duration,
    /// Whether the node runs as a drop-in etcd member. Like etcd, it then keeps its streams open while it is in a minority.
    pub is_etcd_member: bool,
}

impl Settings {
    /// Returns the time after which an election, a leadership transfer or a log replay counts as overdue.
    fn settling_time(self) -> Duration {
        self.election_time * SETTLING_ELECTIONS
    }
}

/// An action that the node performs after a step.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    /// Send a peer a health check, or a minimal request that only tests the network path. The outcome is [`Input::Responded`] or
    /// [`Input::NoResponse`].
    CheckPeer(NodeId, CheckKind),
    /// Send this node's notice about full disks to a peer. The notice consists of these requests, which are sent in order. The outcome
    /// is always [`Input::DiskNoticeSent`], even after a failure.
    SendDiskNotice(NodeId, Arc<[PeerRequest]>),
    /// Read the replication progress of groups that this node leads. The outcome is [`Input::ReplicationProgress`].
    ReadReplicationProgress(Scope),
    /// Check that this node's follower in the group keeps up, by waiting for it to apply a read index. The outcome is
    /// [`Input::TestPassed`] or [`Input::TestFailed`].
    TestFollower(GroupId),
    /// List the groups in which this node is a follower with open client streams. The outcome is [`Input::WatchedFollowers`].
    ListWatchedFollowers,
    /// Stop or resume leading groups, or transfer all leaderships.
    Shift(Shift),
    /// Transfer the leadership of one group to a peer.
    Transfer(GroupId, NodeId),
    /// Reject the entries that the leaders of these groups send, to save disk space. The set replaces any earlier set.
    Decline(Arc<BTreeSet<GroupId>>),
    /// Announce these replicas to watchers as ready, without waiting any longer for their leaders to confirm them as members.
    Announce(Vec<GroupId>),
    /// Write a log line about a change of the node's health.
    Log(Change),
}

/// The result of a step.
#[derive(Debug)]
#[must_use = "later steps wait for the outcomes of the actions"]
pub struct Step {
    /// The node's conclusions after the step.
    pub verdicts: Arc<Verdicts>,
    /// The actions that the caller must carry out.
    pub actions: Vec<Action>,
}

/// The time, settings and observations that all rules of one step share.
#[derive(Clone, Copy)]
struct StepContext<'a> {
    now: Duration,
    settings: Settings,
    observed: &'a Observations<'a>,
}

/// The state that the health rules keep between steps.
#[derive(Debug)]
pub struct Health {
    settings: Settings,
    /// The verdicts of the previous step.
    last: Arc<Verdicts>,
    /// The health checks of other nodes.
    peers: Peers,
    /// The local followers that may have fallen behind.
    followers: Followers,
    /// The replication progress of the voters in the groups that this node leads.
    progress: Progress,
    full_disks: FullDisks,
    lost_replicas: LostReplicas,
    leadership: Leadership,
    readiness: Readiness,
    /// The health states that were last logged, so that only changes produce log lines.
    journal: Journal,
    /// The time since which each replica has had no leader.
    leaderless: FirstSeenTimes<GroupId>,
    /// The time since which each replica with a leader has been replaying its log.
    replaying: FirstSeenTimes<GroupId>,
    /// The time since which the node has seemed isolated. The node counts as isolated once this has lasted for `settling_time`.
    isolated_since: Option<Duration>,
    /// The time until which open client streams are moved to other members ([`Verdicts::is_evicting`]).
    evicts_until: Duration,
}

impl Health {
    /// Creates the state of a node that has just started.
    pub fn new(settings: Settings) -> Self {
        Self {
            settings,
            last: Arc::new(Verdicts::new(settings.node)),
            peers: Peers::default(),
            followers: Followers::default(),
            progress: Progress::default(),
            full_disks: FullDisks::default(),
            lost_replicas: LostReplicas::default(),
            leadership: Leadership::default(),
            readiness: Readiness::default(),
            journal: Journal::default(),
            leaderless: FirstSeenTimes::default(),
            replaying: FirstSeenTimes::default(),
            isolated_since: None,
            evicts_until: Duration::ZERO,
        }
    }

    /// Evaluates the node's health. `now` must never go back. The result depends only on the sequence of observations.
    pub fn step(&mut self, now: Duration, mut observations: Observations) -> Step {
        let all_led_groups = self.take_inputs(now, std::mem::take(&mut observations.inputs));
        let context = StepContext {
            now,
            settings: self.settings,
            observed: &observations,
        };
        let mut actions = Vec::new();
        let mut verdicts = Verdicts {
            disk: observations.disk,
            failing_calls: observations.failing_calls.clone(),
            ..Verdicts::new(self.settings.node)
        };
        // `unsettled` lists the replicas that are not in normal service.
        let unsettled = &context.observed.unsettled;
        self.leaderless
            .update(now, unsettled.leaderless.iter().copied());
        self.replaying
            .update(now, unsettled.replays_with_leader.iter().copied());

        // Each rule fills in its part of the verdicts, and may add actions. Later rules read the verdicts of earlier ones.
        self.evaluate_peers(context, &mut verdicts, &mut actions);
        self.evaluate_replicas(context, &mut verdicts);
        verdicts.behind = self.followers.step(context, &mut actions);
        self.full_disks.step(
            context,
            all_led_groups.as_deref(),
            &self.progress,
            &mut verdicts,
            &mut actions,
        );
        self.progress
            .step(context, &self.peers, &mut verdicts, &mut actions);
        self.shift_leadership(context, &verdicts, &mut actions);
        let is_ready = self.last.unready.is_none();
        let group_lacking_voter =
            (self.lost_replicas).step(context, is_ready, &self.peers, &mut verdicts);
        verdicts.unready =
            (self.readiness).step(context, &verdicts, group_lacking_voter, &mut actions);
        let changes = self.journal.step(context, &self.last, &verdicts);
        actions.extend(changes.into_iter().map(Action::Log));

        self.last = Arc::new(verdicts);
        Step {
            verdicts: Arc::clone(&self.last),
            actions,
        }
    }

    /// Passes each input to the component that handles it. Returns the replication progress of all groups that this node leads, if
    /// an input contains it.
    fn take_inputs(&mut self, now: Duration, inputs: Vec<Input>) -> Option<Vec<LedGroup>> {
        let mut all_led_groups = None;
        for input in inputs {
            match input {
                Input::Responded(peer, health) => self.peers.on_response(now, peer, health),
                Input::NoResponse(peer) => self.peers.on_no_response(peer),
                Input::DiskNoticeReceived(peer, notice) => {
                    self.full_disks.on_notice(now, peer, &notice);
                }
                Input::DiskNoticeSent(peer) => self.full_disks.on_notice_sent(peer),
                Input::TestPassed(group) => self.followers.on_passed(now, group),
                Input::TestFailed(group) => self.followers.on_failed(now, group),
                Input::WatchedFollowers(groups) => self.followers.draw_sample(&groups),
                Input::ReplicasLostBeforeRestart(groups) => self.lost_replicas.resume(now, groups),
                Input::ReplicationProgress(scope, groups) => {
                    self.progress.on_visit(now, &groups);
                    all_led_groups = (scope == Scope::All).then_some(groups);
                }
            }
        }
        all_led_groups
    }

    /// Decides which peers are healthy, and whether this node is isolated.
    ///
    /// A node that has a problem checks all its peers, to distinguish its own fault from a fault that all nodes share. Otherwise, it
    /// checks only the peers that it suspects, such as those with a voter that makes no progress.
    fn evaluate_peers(
        &mut self,
        context: StepContext,
        verdicts: &mut Verdicts,
        actions: &mut Vec<Action>,
    ) {
        let StepContext {
            now,
            settings,
            observed,
        } = context;
        let leaderless = || self.leaderless.older_than(now, settings.election_time);
        // A replica is `Current` once it has caught up with a leader. A group that is still being created has had no leader to lose.
        let has_been_in_service =
            |(group, _)| observed.lookups.replica(group).standing == Standing::Current;
        // The directory is the cluster's metadata group. A node that is registered ("enrolled") there reports to the directory's leader
        // periodically, so missing responses show that the node has lost contact with that leader.
        let has_lost_leader = || match observed.enrolment {
            // The node is not enrolled, so only its own replicas can show the loss of a leader.
            Enrolment::None => leaderless().any(has_been_in_service),
            // The directory's leader has not responded to the recent reports.
            Enrolment::Unconfirmed => true,
            // The directory's leader has just responded.
            Enrolment::Confirmed => false,
        };
        let any_replica_knows_leader = observed.unsettled.knows_leader;
        let lacks_all_leaders = !any_replica_knows_leader && has_lost_leader();
        // A sick disk is full, slow or failed.
        let is_in_trouble = lacks_all_leaders
            || observed.disk.is_sick()
            || leaderless().next().is_some()
            || !self.lost_replicas.is_empty()
            || !observed.failing_calls.is_empty();
        if is_in_trouble {
            self.peers.check_all(context, actions);
        } else {
            self.peers
                .check_suspects(context, self.progress.suspects(), actions);
        }

        verdicts.healthy_peers = self.peers.healthy();
        // A peer is *lossy* if the network path to it drops large packets. Such a peer does not count as reached.
        verdicts.lossy_peers = self.peers.lossy();
        verdicts.reached = &observed.connected - &verdicts.lossy_peers;
        verdicts.reached.insert(settings.node);
        // Heartbeats still pass a lossy path, so the node may be isolated although it knows a leader.
        let has_lossy_path = !verdicts.lossy_peers.is_empty();
        // A leaderless minority: this node and the peers that respond are no majority, and none of those peers knows a leader.
        let seems_isolated =
            (lacks_all_leaders || has_lossy_path) && self.peers.is_leaderless_minority();
        self.isolated_since = seems_isolated.then(|| self.isolated_since.unwrap_or(now));
        verdicts.is_isolated = self
            .isolated_since
            .is_some_and(|since| now > since + settings.settling_time());
    }

    /// Finds the replicas that lack a leader or a quorum, or that have been replaying their log for a long time. Starts to move
    /// client streams to other members if the node's state has become worse.
    fn evaluate_replicas(&mut self, context: StepContext, verdicts: &mut Verdicts) {
        let StepContext {
            now,
            settings,
            observed,
        } = context;
        for (group, since) in self.leaderless.older_than(now, settings.election_time) {
            let Some(members) = observed.lookups.members(group) else {
                continue;
            };
            let is_minority = !is_quorum(&members, |node| verdicts.reached.contains(&node));
            // A peer may notice the loss of the leader later than this node. Its response therefore counts only if the check was sent
            // at least one election timeout after the loss.
            let checks_count_from = since + settings.election_time;
            let peer_knows_leader = self
                .peers
                .any_knows_leader(group, &members, checks_count_from);
            // A leaderless replica is *cut off* if the other members may still have a leader. Its client streams then end. The
            // evidence is a peer that knows a leader, or that this node reaches only a minority. An etcd member ignores the latter,
            // because etcd keeps its streams open in a minority.
            let is_cut_off_as_minority = is_minority && !settings.is_etcd_member;
            if peer_knows_leader || is_cut_off_as_minority {
                verdicts.cut_off.insert(group);
            }
            if now > since + settings.settling_time() {
                verdicts.leaderless.insert(group);
                verdicts.without_quorum.extend(is_minority.then_some(group));
            }
        }
        let long_replays = self.replaying.older_than(now, settings.settling_time());
        verdicts.long_replays = long_replays.map(|(group, _)| group).collect();

        // The state is worse if one more replica is cut off, one more path is lossy, or the disk has stopped taking log entries.
        // `condition` is the state of the disk.
        let has_worsened = !verdicts.cut_off.is_subset(&self.last.cut_off)
            || !verdicts.lossy_peers.is_subset(&self.last.lossy_peers)
            || (self.last.condition().takes_entries() && !verdicts.condition().takes_entries());
        if has_worsened {
            self.evicts_until = now + settings.settling_time();
        }
        verdicts.is_evicting = now < self.evicts_until;
    }

    /// Transfers this node's leaderships to healthy peers while it is unhealthy, and asks for them back when it has recovered.
    fn shift_leadership(
        &mut self,
        context: StepContext,
        verdicts: &Verdicts,
        actions: &mut Vec<Action>,
    ) {
        let (lookups, targets) = (context.observed.lookups, &verdicts.healthy_peers);
        let has_target =
            |members: Configuration| targets.iter().any(|&target| members.may_lead(target));
        let can_transfer = || {
            let led = lookups.led().into_iter();
            led.filter_map(|group| lookups.members(group))
                .any(has_target)
        };
        // `declined` has the groups whose entries this node rejects to save disk space.
        if verdicts.declined.is_empty() && !self.last.declined.is_empty() {
            self.leadership.on_declining_ended(context.now);
        }
        // The condition is normally that of the disk. It is `Failed` if lossy paths isolate the node.
        let condition = verdicts.condition_as_member();
        let shifts = self
            .leadership
            .step(context.now, condition.fault(), targets, can_transfer);
        actions.extend(shifts.into_iter().map(Action::Shift));
    }
}

/// Whether the nodes that pass `is_counted` are a quorum. A joint configuration needs a majority of both its voter sets.
fn is_quorum(members: &Configuration, is_counted: impl Fn(NodeId) -> bool) -> bool {
    joint_vote(members.halves(), |node| Some(is_counted(node))) == VoteResult::Won
}
