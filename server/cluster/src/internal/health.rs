//! The health of a node, as one step function without clocks or I/O.
//!
//! ```text
//! Observations ─▶ Health::step ─┬─▶ Verdicts: readiness, routing, streams, the planner, the console, the metrics
//!       ▲                       └─▶ Actions:  questions, notices, visits, hand-overs, log lines
//!       └──────────── Input: the outcome of an action ◀───┘
//! ```
//! Invariants:
//! - A step waits for nothing. An action that takes time returns its outcome as an [`Input`] of a later step.
//! - All periods are times, so an additional step is harmless.
//! - A step of a well node with idle groups visits no group, and has no action.
//! - A missing connection counts against a peer. An existing one does not outweigh failed calls or missing progress.

mod calls;
mod followers;
mod journal;
mod leadership;
mod observations;
mod peers;
mod progress;
mod readiness;
mod room;
#[cfg(test)]
mod tests;
mod timing;
mod verdicts;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use multiraft_engine::raft::membership::Configuration;
use multiraft_engine::raft::quorum::{VoteResult, joint_vote};
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_proto::peer::PeerRequest;

pub use self::calls::{Calls, LONG_WAIT, StreamPatience};
use self::followers::Followers;
use self::journal::Journal;
pub use self::journal::{Change, PeerState, Topic};
pub use self::leadership::{HAND_OVER_TIME, Leadership, Shift};
pub use self::observations::{
    Admission, Condition, Disk, Enrolment, Follower, Input, LedGroup, Lookups, Observations, Pace,
    Replica, Room, Standing, Unsettled,
};
use self::peers::Peers;
pub use self::peers::{Question, padding_for};
use self::progress::Progress;
pub use self::progress::Scope;
use self::readiness::Readiness;
pub use self::readiness::Unready;
use self::room::FullDisks;
use self::timing::Onsets;
pub use self::verdicts::{Obstacle, Streams, Verdicts};

/// The longest interval between two steps.
pub const STEP_PERIOD: Duration = Duration::from_millis(200);
/// Election timeouts after which an election, a hand-over or a short replay is over.
const SETTLING_ELECTIONS: u32 = 3;

/// What does not change while a node runs.
#[derive(Debug, Clone, Copy)]
pub struct Settings {
    pub node: NodeId,
    /// The election timeout, and at least a second.
    pub election_time: Duration,
    /// A member of etcd keeps its streams in a minority.
    pub is_etcd_member: bool,
}

impl Settings {
    fn settling_time(self) -> Duration {
        self.election_time * SETTLING_ELECTIONS
    }
}

/// What the node does after a step.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    /// It asks a peer, and returns [`Input::Responded`] or [`Input::Unanswered`].
    Ask(NodeId, Question),
    /// It sends the parts of a notice in order, and returns [`Input::Notified`] whatever the outcome.
    Notify(NodeId, Arc<[PeerRequest]>),
    /// It reads the progress of groups that it leads, and returns [`Input::Visited`].
    Visit(Scope),
    /// It waits for a replica to apply a read index, and returns [`Input::TestPassed`] or [`Input::TestFailed`].
    Test(GroupId),
    Shift(Shift),
    /// It transfers the leadership of one group.
    Transfer(GroupId, NodeId),
    /// It takes no entries of these groups, and takes those of all others.
    Decline(Arc<BTreeSet<GroupId>>),
    /// It tells watchers of these replicas, although no leader has admitted them.
    Announce(Vec<GroupId>),
    Log(Change),
}

/// The result of a step.
#[derive(Debug)]
#[must_use = "later steps wait for the outcomes of the actions"]
pub struct Step {
    pub verdicts: Arc<Verdicts>,
    pub actions: Vec<Action>,
}

/// What all rules of one step see.
#[derive(Clone, Copy)]
struct Moment<'a> {
    now: Duration,
    settings: Settings,
    seen: &'a Observations<'a>,
}

/// See the module's documentation.
#[derive(Debug)]
pub struct Health {
    settings: Settings,
    last: Arc<Verdicts>,
    peers: Peers,
    followers: Followers,
    progress: Progress,
    full_disks: FullDisks,
    leadership: Leadership,
    readiness: Readiness,
    journal: Journal,
    leaderless: Onsets<GroupId>,
    replaying: Onsets<GroupId>,
    isolated_since: Option<Duration>,
    evicts_until: Duration,
}

impl Health {
    pub fn new(settings: Settings) -> Self {
        Self {
            settings,
            last: Arc::new(Verdicts::new(settings.node)),
            peers: Peers::default(),
            followers: Followers::default(),
            progress: Progress::default(),
            full_disks: FullDisks::default(),
            leadership: Leadership::default(),
            readiness: Readiness::default(),
            journal: Journal::default(),
            leaderless: Onsets::default(),
            replaying: Onsets::default(),
            isolated_since: None,
            evicts_until: Duration::ZERO,
        }
    }

    /// Judges the node. `now` never goes back. Equal histories of observations give equal steps.
    pub fn step(&mut self, now: Duration, mut observations: Observations) -> Step {
        let visited = self.take_inputs(now, std::mem::take(&mut observations.inputs));
        let at = Moment {
            now,
            settings: self.settings,
            seen: &observations,
        };
        let mut actions = Vec::new();
        let mut verdicts = Verdicts {
            disk: observations.disk,
            failing_calls: observations.failing_calls.clone(),
            ..Verdicts::new(self.settings.node)
        };
        self.leaderless
            .update(now, at.seen.unsettled.leaderless.iter().copied());
        self.replaying
            .update(now, at.seen.unsettled.led_replays.iter().copied());

        self.judge_peers(at, &mut verdicts, &mut actions);
        self.judge_replicas(at, &mut verdicts);
        verdicts.behind = self.followers.step(at, &mut actions);
        self.full_disks.step(
            at,
            visited.as_deref(),
            &self.progress,
            &mut verdicts,
            &mut actions,
        );
        self.progress
            .step(at, &self.peers, &mut verdicts, &mut actions);
        self.shift_leadership(at, &verdicts, &mut actions);
        verdicts.unready = self.readiness.step(at, &verdicts, &mut actions);
        let changes = self.journal.step(at, &self.last, &verdicts);
        actions.extend(changes.into_iter().map(Action::Log));

        self.last = Arc::new(verdicts);
        Step {
            verdicts: Arc::clone(&self.last),
            actions,
        }
    }

    /// Returns the result of a visit of all led groups, if the inputs have one.
    fn take_inputs(&mut self, now: Duration, inputs: Vec<Input>) -> Option<Vec<LedGroup>> {
        let mut visited = None;
        for input in inputs {
            match input {
                Input::Responded(peer, health) => self.peers.on_response(now, peer, health),
                Input::Unanswered(peer) => self.peers.on_silence(peer),
                Input::Notice(peer, notice) => self.full_disks.on_notice(now, peer, &notice),
                Input::Notified(peer) => self.full_disks.on_notified(peer),
                Input::TestPassed(group) => self.followers.on_passed(now, group),
                Input::TestFailed(group) => self.followers.on_failed(now, group),
                Input::Visited(scope, groups) => {
                    self.progress.on_visit(now, &groups);
                    visited = (scope == Scope::All).then_some(groups);
                }
            }
        }
        visited
    }

    /// A node in trouble asks its peers, and so tells its own fault from one that all share.
    fn judge_peers(&mut self, at: Moment, verdicts: &mut Verdicts, actions: &mut Vec<Action>) {
        let Moment {
            now,
            settings,
            seen,
        } = at;
        let leaderless = || self.leaderless.older_than(now, settings.election_time);
        // A group that is still being created does not count.
        let has_served = |(group, _)| seen.lookups.replica(group).standing == Standing::Current;
        let is_adrift = !seen.unsettled.knows_leader
            && match seen.enrolment {
                Enrolment::None => leaderless().any(has_served),
                Enrolment::Unconfirmed => true,
                Enrolment::Confirmed => false,
            };
        let is_in_trouble = is_adrift
            || seen.disk.is_sick()
            || leaderless().next().is_some()
            || !seen.failing_calls.is_empty();
        if is_in_trouble {
            self.peers.ask_all(at, actions);
        } else {
            self.peers
                .ask_suspects(at, self.progress.suspects(), actions);
        }

        verdicts.well_peers = self.peers.well();
        verdicts.lossy_peers = self.peers.lossy();
        verdicts.reached = &seen.connected - &verdicts.lossy_peers;
        verdicts.reached.insert(settings.node);
        // Heartbeats pass a lossy path, so a known leader proves nothing there.
        let has_lossy_path = !verdicts.lossy_peers.is_empty();
        let is_alone = (is_adrift || has_lossy_path) && self.peers.is_alone();
        self.isolated_since = is_alone.then(|| self.isolated_since.unwrap_or(now));
        verdicts.is_isolated = self
            .isolated_since
            .is_some_and(|since| now > since + settings.settling_time());
    }

    fn judge_replicas(&mut self, at: Moment, verdicts: &mut Verdicts) {
        let Moment {
            now,
            settings,
            seen,
        } = at;
        for (group, since) in self.leaderless.older_than(now, settings.election_time) {
            let Some(members) = seen.lookups.members(group) else {
                continue;
            };
            let is_minority = !is_quorum(&members, |node| verdicts.reached.contains(&node));
            let is_led = self
                .peers
                .know_leader(group, &members, since + settings.election_time);
            if is_led || (is_minority && !settings.is_etcd_member) {
                verdicts.cut_off.insert(group);
            }
            if now > since + settings.settling_time() {
                verdicts.leaderless.insert(group);
                verdicts.without_quorum.extend(is_minority.then_some(group));
            }
        }
        let long_replays = self.replaying.older_than(now, settings.settling_time());
        verdicts.long_replays = long_replays.map(|(group, _)| group).collect();

        let is_worse = !verdicts.cut_off.is_subset(&self.last.cut_off)
            || !verdicts.lossy_peers.is_subset(&self.last.lossy_peers)
            || (self.last.condition().takes_entries() && !verdicts.condition().takes_entries());
        if is_worse {
            self.evicts_until = now + settings.settling_time();
        }
        verdicts.is_evicting = now < self.evicts_until;
    }

    fn shift_leadership(&mut self, at: Moment, verdicts: &Verdicts, actions: &mut Vec<Action>) {
        let (lookups, heirs) = (at.seen.lookups, &verdicts.well_peers);
        let has_heir = |members: Configuration| heirs.iter().any(|&heir| members.may_lead(heir));
        let can_move = || {
            let led = lookups.led().into_iter();
            led.filter_map(|group| lookups.members(group)).any(has_heir)
        };
        if verdicts.declined.is_empty() && !self.last.declined.is_empty() {
            self.leadership.on_declining_ended(at.now);
        }
        let shifts = self
            .leadership
            .step(at.now, verdicts.condition_as_member(), heirs, can_move);
        actions.extend(shifts.into_iter().map(Action::Shift));
    }
}

fn is_quorum(members: &Configuration, counts: impl Fn(NodeId) -> bool) -> bool {
    joint_vote(members.halves(), |node| Some(counts(node))) == VoteResult::Won
}
