//! Produces a log line for each change in the node's health, in a peer's state, or in a group's quorum or leader.
//!
//! The health checks run in periodic steps, and their conclusions are called *verdicts*. The journal compares each step's verdicts
//! with what it has already logged. Groups in the same state share one line, so more groups do not cause more lines.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use multiraft_engine::types::{GroupId, NodeId};
use multiraft_proto::admin::NodeCondition;

use super::timing::FirstSeenTimes;
use super::{Condition, Elections, StepContext, Unready, Verdicts};
use crate::list;

/// The minimum time between two lines about one topic. The later line covers all changes in between.
const SUMMARY_PERIOD: Duration = Duration::from_secs(5);
/// The maximum number of groups that a line names.
const MAX_NAMED_GROUPS: usize = 5;

/// A change that is logged as one line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// The node's condition: whether its disk works and has free space.
    Condition(Condition),
    /// The reason why the node fails its readiness check, or `None` if it passes.
    Readiness(Option<Unready>),
    /// The new state of a peer.
    Peer(NodeId, PeerState),
    /// The groups that are now in the topic's state. An empty set means that all groups have left that state.
    Groups(Topic, BTreeSet<GroupId>),
    /// A summary of the recent changes of the groups' leaders.
    Leaders(Elections),
}

/// The worst problem that is known of a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerState {
    /// The peer is reachable, and has no known problem.
    Reached,
    /// The peer has no disk space for puts.
    Full,
    /// Some of the peer's voters make no progress.
    Stalled,
    /// The path to the peer drops large packets.
    Lossy,
    /// The peer is unreachable.
    Lost,
}

/// A problem that many groups can have at once. Each topic has its own log line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Topic {
    /// The replica has no leader, and this node reaches no quorum of the group.
    NoQuorum,
    /// The replica has no leader, although this node reaches a quorum.
    NoLeader,
    /// The replica knows no leader, while the other members may still have one.
    CutOff,
    /// The replica has a leader, but takes long to apply the committed entries.
    CatchingUp,
    /// Client calls of the group keep failing on this node.
    FailingCalls,
    /// The group refuses puts, because its quorum needs a voter whose disk is full.
    RefusedPuts,
    /// This node rejects the group's entries, to save disk space for the groups whose quorum needs this node.
    Declined,
    /// This node leads the group, and one of its voters makes no progress.
    StalledVoters,
}

impl Topic {
    const ALL: [Self; 8] = [
        Self::NoQuorum,
        Self::NoLeader,
        Self::CutOff,
        Self::CatchingUp,
        Self::FailingCalls,
        Self::RefusedPuts,
        Self::Declined,
        Self::StalledVoters,
    ];

    /// Returns the groups in this state. A replica without a leader appears under one topic only.
    fn groups(self, verdicts: &Verdicts) -> BTreeSet<GroupId> {
        let with_quorum = || &verdicts.leaderless - &verdicts.without_quorum;
        match self {
            Self::NoQuorum => verdicts.without_quorum.clone(),
            Self::NoLeader => &with_quorum() - &verdicts.cut_off,
            Self::CutOff => &with_quorum() & &verdicts.cut_off,
            Self::CatchingUp => verdicts.catching_up(),
            Self::FailingCalls => verdicts.failing_calls.keys().copied().collect(),
            // The map lists, for each leader, the groups whose quorum needs a voter with a full disk.
            Self::RefusedPuts => verdicts
                .needing_full_voter_by_leader
                .values()
                .flat_map(|groups| groups.iter())
                .copied()
                .collect(),
            Self::Declined => BTreeSet::clone(&verdicts.declined),
            Self::StalledVoters => verdicts
                .stalled_voters
                .values()
                .flatten()
                .copied()
                .collect(),
        }
    }

    fn title(self) -> &'static str {
        match self {
            Self::NoQuorum => "groups whose quorum this node does not reach",
            Self::NoLeader => "groups without a leader",
            Self::CutOff => "groups whose leader this node does not reach",
            Self::CatchingUp => "groups whose replica takes long to catch up",
            Self::FailingCalls => "groups whose calls keep failing at this node",
            Self::RefusedPuts => "groups that refuse puts, because their quorum needs a full disk",
            Self::Declined => {
                "groups left out while this node takes entries only for the groups whose quorum needs it"
            }
            Self::StalledVoters => "groups with a voter that makes no progress",
        }
    }
}

/// The states that were logged last.
#[derive(Debug, Default)]
pub(super) struct Journal {
    peers: BTreeMap<NodeId, PeerState>,
    /// The time at which each peer first appeared.
    known_peers: FirstSeenTimes<NodeId>,
    /// For each topic, the groups that were logged last, and the earliest time at which the topic is checked again.
    topics: BTreeMap<Topic, (BTreeSet<GroupId>, Duration)>,
    /// The elections that are not logged yet, and the earliest time of their line.
    elections: Elections,
    next_elections_at: Duration,
}

impl Journal {
    /// Returns the changes to log. `Health::step` calls this after all other rules. `last` has the verdicts of the previous step.
    pub fn step(
        &mut self,
        context: StepContext,
        last: &Verdicts,
        verdicts: &Verdicts,
    ) -> Vec<Change> {
        let mut changes = Vec::new();
        if last.condition() != verdicts.condition() {
            changes.push(Change::Condition(verdicts.condition()));
        }
        self.compare_peers(context, verdicts, &mut changes);
        self.compare_groups(context.now, verdicts, &mut changes);
        self.elections.0.extend(&context.observed.elections.0);
        if !self.elections.0.is_empty() && context.now >= self.next_elections_at {
            self.next_elections_at = context.now + SUMMARY_PERIOD;
            changes.push(Change::Leaders(std::mem::take(&mut self.elections)));
        }
        let has_same_readiness = match (last.unready, verdicts.unready) {
            (Some(last), Some(present)) => last.is_same_kind(present),
            (last, present) => last == present,
        };
        if !has_same_readiness {
            changes.push(Change::Readiness(verdicts.unready));
        }
        changes
    }

    fn compare_peers(
        &mut self,
        context: StepContext,
        verdicts: &Verdicts,
        changes: &mut Vec<Change>,
    ) {
        let peers = &context.observed.peers;
        self.known_peers.update(context.now, peers.iter().copied());
        self.peers.retain(|peer, _| peers.contains(peer));
        for &peer in peers {
            let state = if verdicts.lossy_peers.contains(&peer) {
                PeerState::Lossy
            } else if !verdicts.reached.contains(&peer) {
                PeerState::Lost
            } else if verdicts.stalled_voters.contains_key(&peer) {
                PeerState::Stalled
            } else if verdicts.full_nodes.contains(&peer) {
                PeerState::Full
            } else {
                PeerState::Reached
            };
            // A new peer is not logged as unreachable while its first connection is still being set up.
            let is_first_connection_pending = state == PeerState::Lost
                && !self.peers.contains_key(&peer)
                && self.known_peers.age(context.now, peer) <= context.settings.settling_time();
            if !is_first_connection_pending && self.peers.insert(peer, state) != Some(state) {
                changes.push(Change::Peer(peer, state));
            }
        }
    }

    /// Adds a change for each topic whose groups differ from the logged ones. An empty topic is compared in each step, so a new problem
    /// is logged at once. Further comparisons are `SUMMARY_PERIOD` apart, until the topic has stayed empty.
    fn compare_groups(&mut self, now: Duration, verdicts: &Verdicts, changes: &mut Vec<Change>) {
        for topic in Topic::ALL {
            let (logged, next_comparison_at) = self.topics.entry(topic).or_default();
            if now < *next_comparison_at {
                continue;
            }
            let groups = topic.groups(verdicts);
            if !groups.is_empty() || !logged.is_empty() {
                *next_comparison_at = now + SUMMARY_PERIOD;
            }
            if groups != *logged {
                logged.clone_from(&groups);
                changes.push(Change::Groups(topic, groups));
            }
        }
    }
}

impl Change {
    /// Whether the line is logged as a warning. The waits of a normal startup are not warnings.
    pub fn is_warning(&self) -> bool {
        match self {
            Self::Condition(condition) => *condition != Condition::Well,
            Self::Readiness(unready) => matches!(
                unready,
                Some(
                    Unready::Retired
                        | Unready::Unusable(_)
                        | Unready::Withdrawn(..)
                        | Unready::ConflictingRecords
                        | Unready::LostReplica(..)
                )
            ),
            Self::Peer(_, state) => *state != PeerState::Reached,
            Self::Groups(_, groups) => !groups.is_empty(),
            Self::Leaders(_) => false,
        }
    }
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        match self {
            Self::Condition(condition) => {
                let effect = match condition {
                    Condition::Well => "it takes all writes",
                    Condition::NearlyFull => "it refuses puts, and takes deletions",
                    Condition::Full => {
                        "it takes entries only to free space in the groups that need it"
                    }
                    Condition::Stuck => "its disk hangs or returns errors",
                    Condition::Failed => "it serves nothing until a restart",
                };
                let name = NodeCondition::from(*condition).as_str_name();
                write!(f, "the condition of this node changed to {name}: {effect}")
            }
            Self::Readiness(None) => f.write_str("this node passes its readiness check"),
            // A replica is admitted once its leader has confirmed it as a member. Each new group waits for that, so the line omits the
            // remedies that `/readyz` shows.
            Self::Readiness(Some(Unready::NotAdmitted(group))) => {
                write!(
                    f,
                    "this node's readiness waits for a leader of group {group} to admit it"
                )
            }
            Self::Readiness(Some(unready)) => {
                let body = unready.to_string();
                let reason = body.lines().next().unwrap_or_default();
                write!(f, "this node fails its readiness check: {reason}")
            }
            Self::Peer(peer, state) => {
                let state = match state {
                    PeerState::Reached => "is reachable",
                    PeerState::Full => "has no disk space for puts",
                    PeerState::Stalled => "responds, but some of its voters make no progress",
                    PeerState::Lossy => "responds to small messages only: check the network's MTU",
                    PeerState::Lost => "is unreachable",
                };
                write!(f, "node {peer} {state}")
            }
            Self::Groups(topic, groups) if groups.is_empty() => {
                write!(f, "{}: none", topic.title())
            }
            Self::Groups(topic, groups) => {
                write!(f, "{}: {}", topic.title(), named_groups(groups.iter()))
            }
            Self::Leaders(elections) => elections.fmt(f),
        }
    }
}

/// Returns the number of the groups, and the ids of the first ones.
pub(super) fn named_groups<'a>(groups: impl ExactSizeIterator<Item = &'a GroupId>) -> String {
    let count = groups.len();
    let more = if count > MAX_NAMED_GROUPS {
        " and more"
    } else {
        ""
    };
    let ids = list(groups.take(MAX_NAMED_GROUPS).map(|group| &group.0));
    format!("{count} (ids {ids}{more})")
}
