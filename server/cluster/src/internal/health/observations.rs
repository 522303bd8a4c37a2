//! The inputs of the node's periodic health evaluation, which is called a *step*.
//!
//! The caller collects these raw facts, and the step applies all thresholds. The *directory* is the cluster's metadata group.
//!
//! A machine may have a *seat*: a fixed number that it keeps when a new disk gives it a new node id. After the loss of a disk, the seat
//! is *unhealed* until the cluster has replaced the replicas that were on that disk.
//!
//! A step receives one `Observations` value. All other types in this file are parts of that value, or results of its `Lookups`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use multiraft_engine::outage::Fault;
use multiraft_engine::raft::membership::Configuration;
use multiraft_engine::raft::progress::ProgressState;
use multiraft_engine::shard::GroupStatus;
use multiraft_engine::state_machine::Withdrawal;
use multiraft_engine::types::{GroupId, Index, NodeId};
use multiraft_proto::admin::NodeCondition;
use multiraft_proto::peer::{PeerHealth, PeerRequest};

use super::{Elections, Scope};
use crate::internal::seats::Unhealed;

/// The state of a node at one moment. No field grows with the number of healthy groups.
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
pub struct Observations<'a> {
    /// Whether the node has started all its services.
    pub has_started: bool,
    /// The state of this node's disk.
    pub disk: Disk,
    /// A counter of the entries that were appended to the log.
    pub logged_entries: u64,
    /// The nodes that share a group with this one.
    pub peers: BTreeSet<NodeId>,
    /// The peers to which this node has a Raft connection.
    pub connected: BTreeSet<NodeId>,
    /// Whether peers refuse this node's connections.
    pub is_shut_out: bool,
    /// Whether the node is registered in the directory, and in contact with its leader.
    pub enrolment: Enrolment,
    /// Whether the peers' copies of the directory's records have diverged from this node's copy.
    pub has_conflicting_records: bool,
    /// Whether the records say that this node has left the cluster for good.
    pub is_retired: bool,
    /// The groups whose records list this node as a voter, and that have no replica here. The list is sorted.
    pub missing: Arc<[GroupId]>,
    /// Whether clients have open streams, such as watches.
    pub has_streams: bool,
    /// The elections since the last step.
    pub elections: Elections,
    /// The replicas that are not in normal service.
    pub unsettled: Unsettled,
    /// The groups whose calls keep failing, each with the member that failed last. See [`Calls::failing`](super::Calls::failing).
    pub failing_calls: BTreeMap<GroupId, NodeId>,
    /// The inputs that have arrived since the last step, in order.
    pub inputs: Vec<Input>,
    /// The queries that a step makes only when it needs their results.
    pub lookups: &'a dyn Lookups,
}

/// The facts that a step looks up on demand. A step needs them only during startup or a fault. No method blocks.
pub trait Lookups {
    /// Returns the groups that have a replica on this node.
    fn groups(&self) -> Vec<GroupId>;
    /// Returns the groups that this node leads.
    fn led(&self) -> Vec<GroupId>;
    /// Returns the state of the group's local replica.
    fn replica(&self, group: GroupId) -> Replica;
    /// Returns the group's members, if this node knows them.
    fn members(&self, group: GroupId) -> Option<Configuration>;
    /// Returns a sample of the other nodes that the directory lists. This node would forward client calls to them.
    fn recorded_nodes(&self) -> BTreeSet<NodeId>;
    /// Returns a group's voters according to its record, or `None` if the group is deleted.
    fn recorded_voters(&self, group: GroupId) -> Option<RecordedVoters>;
    /// Fails while this machine's seat is unhealed. A machine without a seat always passes.
    fn check_seat(&self) -> Result<(), Unhealed>;
}

/// The voters in a group's record.
#[derive(Debug, Clone)]
pub struct RecordedVoters {
    /// The voters' nodes.
    pub voters: BTreeSet<NodeId>,
    /// Whether the group has as many voters as it should have.
    pub is_complete: bool,
    /// Whether a missing replica may never have been started, and so may not be lost. This holds if an operator bootstraps the group by
    /// hand, its leader has not met every member yet, and this node does not remember having had a replica.
    pub may_be_unstarted: bool,
}

/// An event that a step handles once. Most are the results of actions that earlier steps requested.
#[derive(Debug, Clone)]
pub enum Input {
    /// A peer has responded to a health check, or to a probe (a minimal request that tests the network path). The `PeerHealth` is
    /// `None` for a probe.
    Responded(NodeId, Option<PeerHealth>),
    /// A health check or probe of this peer has failed.
    NoResponse(NodeId),
    /// One part of a peer's *disk notice*. The notice says whether that peer's disk is full, and which of the groups that it leads have
    /// no quorum without a voter whose disk is full.
    DiskNoticeReceived(NodeId, Box<PeerRequest>),
    /// This node has finished sending its own disk notice to this peer, successfully or not.
    DiskNoticeSent(NodeId),
    /// The local follower of this group has passed a self-test: it has obtained a read index, and applied its log up to it in time.
    TestPassed(GroupId),
    /// The local follower of this group has failed that self-test.
    TestFailed(GroupId),
    /// The sorted list of the groups in which this node is a follower with open client streams, such as watches. A quiesced follower
    /// that has applied all its entries is left out.
    WatchedFollowers(Vec<GroupId>),
    /// The replication progress of the groups that this node leads. `Scope` says which were read: all groups, or only lagging ones.
    ReplicationProgress(Scope, Vec<LedGroup>),
    /// The groups that had lost their voter on this node, and had not replaced it when the node last stopped. The list is the saved
    /// value of [`Verdicts::lost_replicas`](super::Verdicts::lost_replicas), and arrives once at startup.
    ReplicasLostBeforeRestart(Vec<GroupId>),
}

/// The state of the disk, as the log and the store report it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Disk {
    /// Whether the log or the store has failed, so that the node serves nothing.
    pub has_failed: bool,
    /// The writes that still fit.
    pub free_space: FreeSpace,
    /// How fast the disk responds.
    pub pace: Pace,
}

/// The kinds of writes for which a disk still has space. The variants are ordered from most free space to least.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum FreeSpace {
    /// All writes.
    #[default]
    Puts,
    /// Deletions and the entries that leaders send, but no puts from this node's clients. Only a reserve of free space is left.
    Deletions,
    /// Like `Deletions`, but half of that reserve is used.
    FewDeletions,
    /// No writes.
    Nothing,
}

/// The latency of a disk's writes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Pace {
    /// Writes complete in time.
    #[default]
    Normal,
    /// A recent write has come near the time limit.
    Slow,
    /// A write has exceeded the time limit, or the disk returns errors.
    Stuck,
}

/// The summary of a [`Disk`], which decides what writes the node accepts. The API shows it in a coarser form, as `NodeCondition`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    /// The node accepts all writes.
    Well,
    /// The node refuses the puts of its own clients.
    NearlyFull,
    /// The node also refuses deletions, and the entries that leaders send.
    Full,
    /// A write hangs, or the disk returns errors.
    Stuck,
    /// The node serves nothing until it restarts.
    Failed,
}

impl Disk {
    /// Returns the node's condition that follows from this state.
    pub fn condition(self) -> Condition {
        if self.has_failed {
            Condition::Failed
        } else if self.free_space == FreeSpace::Nothing {
            Condition::Full
        } else if self.pace == Pace::Stuck {
            Condition::Stuck
        } else if self.refuses_puts() {
            Condition::NearlyFull
        } else {
            Condition::Well
        }
    }

    /// Whether the disk is too full for new data.
    pub fn refuses_puts(self) -> bool {
        self.free_space != FreeSpace::Puts
    }

    /// Whether the disk is full, slow or failed, so that peers should transfer no leadership to this node.
    pub fn is_sick(self) -> bool {
        !self.condition().takes_entries() || self.pace == Pace::Slow
    }
}

impl Condition {
    /// Whether the node can append the log entries that leaders send.
    pub fn takes_entries(self) -> bool {
        self.fault().is_none()
    }

    /// Returns the reason why the node takes no log entries, if there is one.
    pub fn fault(self) -> Option<Fault> {
        match self {
            Self::Well | Self::NearlyFull => None,
            Self::Full => Some(Fault::Full),
            Self::Stuck => Some(Fault::Stuck),
            Self::Failed => Some(Fault::Failed),
        }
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

/// Whether a node is registered (enrolled) in a directory, and whether it is in contact with the directory's leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Enrolment {
    /// The node runs without a directory, or is not registered yet.
    None,
    /// The node is enrolled, but has no recent response from the directory's leader.
    Unconfirmed,
    /// The directory's leader has just responded.
    Confirmed,
}

/// This node's replicas that are not in normal service, and two flags that sum up all its replicas.
#[derive(Debug, Clone, Default)]
pub struct Unsettled {
    /// The replicas that know no leader.
    pub leaderless: BTreeSet<GroupId>,
    /// The replicas that know a leader, and are still replaying their logs.
    pub replays_with_leader: Vec<GroupId>,
    /// The replicas that have their data but must not serve, each with the reason, such as a diverged log or a rolled-back disk.
    pub withdrawn: BTreeMap<GroupId, Withdrawal>,
    /// The replicas that are not admitted yet. A replica is *admitted* once its group's leader has confirmed it as a member.
    pub unadmitted: BTreeMap<GroupId, Admission>,
    /// Whether a leader has admitted any replica of this node.
    pub has_admitted: bool,
    /// Whether any replica of this node knows a leader.
    pub knows_leader: bool,
}

impl Unsettled {
    /// Returns the response to a peer's health check.
    pub fn health_for_peer(&self, disk: Disk) -> PeerHealth {
        PeerHealth {
            is_sick: disk.is_sick(),
            knows_leader: self.knows_leader,
            leaderless: self.leaderless.iter().map(|group| group.0).collect(),
        }
    }
}

/// Whether the node has reported a replica as ready, although no leader has admitted that replica yet.
///
/// The report is the event `member_ready`, which the node normally sends to its event subscribers only after the admission.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Admission {
    /// The event has not been sent yet.
    Withheld,
    /// The event was sent early, because the replica has waited too long for a leader.
    Announced,
}

/// The state of one replica at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Replica {
    /// Whether the replica has a state, and has caught up.
    pub standing: Standing,
    /// The leader that the replica knows.
    pub leader: Option<NodeId>,
    /// Whether this member has the CORRUPT alarm.
    pub is_corrupt: bool,
}

/// The phase of a replica between its creation and normal service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    /// The node has no replica of the group, or has stopped it.
    Absent,
    /// The replica votes, but stores no data.
    Witness,
    /// The replica has no usable state machine.
    NoState,
    /// The replica has not yet applied its log up to a read index since it started, or since its state was rebuilt.
    Replaying,
    /// The replica has caught up, and is in service.
    Current,
}

/// A group as its leader sees it.
#[derive(Debug, Clone)]
pub struct LedGroup {
    /// The group's id.
    pub group: GroupId,
    /// The group's members.
    pub members: Configuration,
    /// The leader's commit index.
    pub commit: Index,
    /// The leader's last log index.
    pub last: Index,
    /// The progress of the other members.
    pub followers: Vec<Follower>,
}

/// A follower of a [`LedGroup`].
#[derive(Debug, Clone, Copy)]
pub struct Follower {
    /// The follower's node.
    pub node: NodeId,
    /// The follower's match index.
    pub matched: Index,
    /// Whether messages reach the follower, as far as the leader knows.
    pub is_reached: bool,
    /// Whether the follower can catch up only from a snapshot.
    pub needs_snapshot: bool,
}

impl From<&GroupStatus> for LedGroup {
    fn from(status: &GroupStatus) -> Self {
        let followers = status.followers.iter().map(|follower| Follower {
            node: follower.node,
            matched: follower.matched,
            is_reached: follower.is_reached,
            // A follower also needs a snapshot if the leader has compacted the next entry that the follower lacks.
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
