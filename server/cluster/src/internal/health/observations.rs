//! The facts from which a step judges. The driver collects them, and compares none with a threshold.

use std::collections::{BTreeMap, BTreeSet};

use multiraft_engine::raft::membership::Configuration;
use multiraft_engine::raft::progress::ProgressState;
use multiraft_engine::shard::GroupStatus;
use multiraft_engine::state_machine::Withdrawal;
use multiraft_engine::types::{GroupId, Index, NodeId};
use multiraft_proto::admin::NodeCondition;
use multiraft_proto::peer::{PeerHealth, PeerRequest};

use super::Scope;
use crate::internal::seats::Unhealed;

/// A node at one moment. No field grows with the number of groups that are well.
pub struct Observations<'a> {
    /// The node has started all its services.
    pub has_started: bool,
    pub disk: Disk,
    /// A counter of the entries that the log has taken.
    pub logged_entries: u64,
    /// The nodes that share a group with this one.
    pub peers: BTreeSet<NodeId>,
    pub connected: BTreeSet<NodeId>,
    /// Peers refuse this node's connections.
    pub is_shut_out: bool,
    pub enrolment: Enrolment,
    /// Peers have another history of the directory's records.
    pub has_conflicting_records: bool,
    pub unsettled: Unsettled,
    /// See [`Calls::failing`](super::Calls::failing).
    pub failing_calls: BTreeMap<GroupId, NodeId>,
    /// What has arrived since the last step, in order.
    pub inputs: Vec<Input>,
    pub lookups: &'a dyn Lookups,
}

/// The facts that a step needs only at a start or in trouble. No method waits.
pub trait Lookups {
    /// The groups that have a replica here.
    fn groups(&self) -> Vec<GroupId>;
    fn led(&self) -> Vec<GroupId>;
    fn replica(&self, group: GroupId) -> Replica;
    fn members(&self, group: GroupId) -> Option<Configuration>;
    /// Some other nodes of the directory's records, to which this one would forward calls.
    fn recorded_nodes(&self) -> BTreeSet<NodeId>;
    /// Fails for a seat on which the other nodes cannot count yet.
    fn check_seat(&self) -> Result<(), Unhealed>;
}

/// The outcome of an action, or a peer's notice.
#[derive(Debug, Clone)]
pub enum Input {
    /// The response to a probe has no health, nor has that of an older release.
    Responded(NodeId, Option<PeerHealth>),
    Unanswered(NodeId),
    Notice(NodeId, Box<PeerRequest>),
    Notified(NodeId),
    TestPassed(GroupId),
    TestFailed(GroupId),
    Visited(Scope, Vec<LedGroup>),
}

/// What the log and the store say of their disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Disk {
    pub has_failed: bool,
    pub room: Room,
    pub pace: Pace,
}

/// What a disk has room for, from most to least.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Room {
    #[default]
    Puts,
    /// Deletions, and the entries that leaders send.
    Deletions,
    /// The same, but half of the reserve for deletions is used.
    FewDeletions,
    Nothing,
}

/// How long a disk takes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Pace {
    #[default]
    Normal,
    /// A write has lately come near the limit.
    Slow,
    /// The disk has exceeded the limit, or returns errors.
    Stuck,
}

/// Whether a node can do its work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    Well,
    /// The node refuses the puts of its own clients.
    NearlyFull,
    /// The node refuses deletions and its leaders' entries too.
    Full,
    Stuck,
    Failed,
}

impl Disk {
    pub fn condition(self) -> Condition {
        if self.has_failed {
            Condition::Failed
        } else if self.room == Room::Nothing {
            Condition::Full
        } else if self.pace == Pace::Stuck {
            Condition::Stuck
        } else if self.refuses_puts() {
            Condition::NearlyFull
        } else {
            Condition::Well
        }
    }

    pub fn refuses_puts(self) -> bool {
        self.room != Room::Puts
    }

    /// Whether peers are to hand no group to this node.
    pub fn is_sick(self) -> bool {
        !self.condition().takes_entries() || self.pace == Pace::Slow
    }
}

impl Condition {
    pub fn takes_entries(self) -> bool {
        matches!(self, Self::Well | Self::NearlyFull)
    }
}

impl From<Condition> for NodeCondition {
    fn from(condition: Condition) -> Self {
        match condition {
            Condition::Well => Self::Serving,
            Condition::NearlyFull | Condition::Full => Self::DiskFull,
            Condition::Stuck => Self::Stuck,
            Condition::Failed => Self::Failed,
        }
    }
}

/// A node's relation to a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Enrolment {
    None,
    Unconfirmed,
    /// The directory's leader has just responded.
    Confirmed,
}

/// The replicas that are not in normal service.
#[derive(Debug, Clone, Default)]
pub struct Unsettled {
    pub leaderless: BTreeSet<GroupId>,
    /// The replicas that replay, and know a leader.
    pub led_replays: Vec<GroupId>,
    /// The replicas that have their data, and serve nothing.
    pub withdrawn: BTreeMap<GroupId, Withdrawal>,
    /// The replicas that no leader is known to have admitted.
    pub unadmitted: BTreeMap<GroupId, Admission>,
    /// Some replica is admitted.
    pub has_admitted: bool,
    /// Some replica knows a leader.
    pub knows_leader: bool,
}

impl Unsettled {
    /// The response to a peer's question about health.
    pub fn health_for_peer(&self, disk: Disk) -> PeerHealth {
        PeerHealth {
            is_sick: disk.is_sick(),
            knows_leader: self.knows_leader,
            leaderless: self.leaderless.iter().map(|group| group.0).collect(),
        }
    }
}

/// Whether watchers have been told of a replica that is not admitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Admission {
    Withheld,
    Announced,
}

/// One replica at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Replica {
    pub standing: Standing,
    pub leader: Option<NodeId>,
    pub is_corrupt: bool,
}

/// How far a replica is on its way into service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    Absent,
    Witness,
    Stateless,
    /// The replica has applied no read index since its start or refill.
    Replaying,
    Current,
}

/// A group as its leader sees it.
#[derive(Debug, Clone)]
pub struct LedGroup {
    pub group: GroupId,
    pub members: Configuration,
    pub commit: Index,
    pub last: Index,
    pub followers: Vec<Follower>,
}

/// Another member of a [`LedGroup`].
#[derive(Debug, Clone, Copy)]
pub struct Follower {
    pub node: NodeId,
    pub matched: Index,
    pub is_reached: bool,
    pub needs_snapshot: bool,
}

impl From<&GroupStatus> for LedGroup {
    fn from(status: &GroupStatus) -> Self {
        let followers = status.followers.iter().map(|follower| Follower {
            node: follower.node,
            matched: follower.matched,
            is_reached: follower.is_reached,
            needs_snapshot: matches!(follower.state, ProgressState::Snapshot(_))
                || follower.matched.0 + 1 < status.first.0,
        });
        Self {
            group: status.group,
            members: status.membership.configuration(),
            commit: status.commit,
            last: status.last,
            followers: followers.collect(),
        }
    }
}
