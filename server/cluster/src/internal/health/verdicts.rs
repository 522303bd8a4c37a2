//! The results ("verdicts") of a node's periodic health check, and their effect on the calls and streams of one replica.
//!
//! `Health::step` produces the verdicts. The handler of a client request combines the last verdicts with the current state of the
//! local [`Replica`]. The loss of a state machine or the election of a leader therefore takes effect before the next check.
//!
//! That combination yields an `Obstacle`, the most serious reason why the replica cannot serve. The obstacle then decides whether a
//! call is forwarded to another member (`Verdicts::fitness`), and whether open streams end (`Verdicts::streams`).
//!
//! A disk's `Condition` is one of these:
//!
//! | Condition | Meaning |
//! |---|---|
//! | `Well` | The node accepts all writes |
//! | `NearlyFull` | The node refuses its own clients' puts, and keeps the remaining space (its *reserve*) for deletions |
//! | `Full` | The node also refuses deletions, and the entries that leaders send |
//! | `Stuck` | A write hangs, or the disk returns errors |
//! | `Failed` | The node serves nothing until it restarts |

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use multiraft_engine::raft::membership::Configuration;
use multiraft_engine::types::{GroupId, NodeId};

use super::disk_space::quorum_needs_full_voter;
use super::{Condition, Disk, Replica, Standing, Unready};
use crate::internal::route::Fitness;

/// A node's conclusions about itself, its peers and its groups.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verdicts {
    /// This node's id.
    pub node: NodeId,
    /// The state of this node's disk.
    pub disk: Disk,
    /// The reason why the node fails its readiness check, if it does.
    pub unready: Option<Unready>,
    /// Whether no majority of the peers responds, and no working path leads to a leader.
    pub is_isolated: bool,
    /// Whether the node's health has just become worse, so that open streams should end and reopen on other members.
    ///
    /// The flag is cleared after a few seconds. A stream that opens here later is not evicted, because it has already tried the other
    /// members and found no better one.
    pub is_evicting: bool,
    /// This node, and the connected peers that are not in `lossy_peers`.
    pub reached: BTreeSet<NodeId>,
    /// The peers whose disks are healthy. The set is complete only while this node has a health problem itself, because only then does
    /// it check all peers.
    pub healthy_peers: BTreeSet<NodeId>,
    /// The peers that receive this node's small messages, but not its large ones.
    pub lossy_peers: BTreeSet<NodeId>,
    /// The nodes that refuse puts for lack of space. The set can include this node.
    pub full_nodes: BTreeSet<NodeId>,
    /// The groups in which every quorum includes a voter with a full disk, by the leader that has reported them.
    pub needing_full_voter_by_leader: BTreeMap<NodeId, Arc<BTreeSet<GroupId>>>,
    /// The groups that may use this node's reserve, because every quorum of theirs includes a voter with a full disk.
    pub needing_reserve: Arc<BTreeSet<GroupId>>,
    /// The groups whose entries this node rejects, to leave its reserve to the groups in `needing_reserve`.
    pub declined: Arc<BTreeSet<GroupId>>,
    /// The replicas that have had no leader for longer than an election takes.
    pub leaderless: BTreeSet<GroupId>,
    /// The subset of `leaderless` in which this node reaches no quorum.
    pub without_quorum: BTreeSet<GroupId>,
    /// The replicas that know no leader, while the other members may still have one.
    pub cut_off: BTreeSet<GroupId>,
    /// The replicas that have a leader, but whose first catch-up after their start is taking long.
    pub long_replays: BTreeSet<GroupId>,
    /// The followers that had caught up, and now fail to apply a read index in time.
    pub behind: BTreeSet<GroupId>,
    /// The groups that have lost their voter on this node, and have not replaced it yet.
    pub lost_replicas: BTreeSet<GroupId>,
    /// For each peer, the groups led by this node in which the peer's voter makes no progress.
    pub stalled_voters: BTreeMap<NodeId, BTreeSet<GroupId>>,
    /// The groups whose calls keep failing on this node, each with the member at which the last call failed.
    pub failing_calls: BTreeMap<GroupId, NodeId>,
}

/// Why a replica does not serve as it should.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Obstacle {
    /// The replica has no usable state machine, for one of these reasons:
    /// - The replica is missing or deleted, or its node has failed.
    /// - The replica has halted at an entry that it cannot apply.
    /// - The replica is a witness (a voter without data).
    NoState,
    /// The replica has the alarm CORRUPT.
    Corrupt,
    /// The disk hangs or returns errors.
    Stuck,
    /// The disk is too full for the leader's entries of this group.
    DiskFull,
    /// The disk accepts the leader's entries, but the node refuses new data from its own clients.
    NearlyFull,
    /// The replica has not caught up since it started.
    Replaying,
    /// The replica had caught up, and has fallen behind again.
    Behind,
    /// The replica has had no leader for longer than an election takes.
    Leaderless,
    /// The replica gets nothing from a leader, and its group may go on without it.
    CutOff,
}

/// The verdict on a replica's open streams.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Streams {
    /// The streams stay open.
    Stay,
    /// The streams end at once, because another member can serve them better.
    Evict,
    /// The streams fail, because the replica has no usable state machine.
    LackState,
    /// The streams stay open for now, and end if the obstacle lasts for a few seconds. The text names the obstacle, and completes
    /// the sentence "the replica …".
    Wait(&'static str),
}

impl Verdicts {
    /// Returns the verdicts that hold before the first health check.
    pub fn new(node: NodeId) -> Self {
        Self {
            node,
            disk: Disk::default(),
            unready: Some(Unready::CatchingUp),
            is_isolated: false,
            is_evicting: false,
            reached: BTreeSet::new(),
            healthy_peers: BTreeSet::new(),
            lossy_peers: BTreeSet::new(),
            full_nodes: BTreeSet::new(),
            needing_full_voter_by_leader: BTreeMap::new(),
            needing_reserve: Arc::default(),
            declined: Arc::default(),
            leaderless: BTreeSet::new(),
            without_quorum: BTreeSet::new(),
            cut_off: BTreeSet::new(),
            long_replays: BTreeSet::new(),
            behind: BTreeSet::new(),
            lost_replicas: BTreeSet::new(),
            stalled_voters: BTreeMap::new(),
            failing_calls: BTreeMap::new(),
        }
    }

    /// Returns the node's condition, which follows from the state of its disk.
    pub fn condition(&self) -> Condition {
        self.disk.condition()
    }

    /// Returns the condition that decides where replicas and leaders are placed. A node whose network paths all drop large packets
    /// counts as failed, because it serves nothing although its heartbeats arrive.
    pub fn condition_as_member(&self) -> Condition {
        if self.is_isolated_by_lossy_paths() {
            Condition::Failed
        } else {
            self.condition()
        }
    }

    fn is_isolated_by_lossy_paths(&self) -> bool {
        self.is_isolated && !self.lossy_peers.is_empty()
    }

    /// Returns the reason why a load balancer should avoid this node, if there is one. A disk problem that all nodes share is not
    /// such a reason.
    pub fn unusable_reason(&self) -> Option<&'static str> {
        if self.condition() == Condition::Failed {
            Some("FAILED")
        } else if self.condition() == Condition::Stuck && !self.healthy_peers.is_empty() {
            Some("STUCK")
        } else if self.is_isolated_by_lossy_paths() {
            Some(
                "ISOLATED: only small messages pass between this node and its peers: check the network's MTU",
            )
        } else if self.is_isolated {
            Some("ISOLATED: this node reaches no leader, and no majority of its peers")
        } else {
            None
        }
    }

    /// Returns the replicas that have a leader, and forward their calls until they have caught up.
    pub fn catching_up(&self) -> BTreeSet<GroupId> {
        &self.long_replays | &self.behind
    }

    /// Whether a voter is reachable and makes progress. A voter for which this stays false is replaced on another node.
    pub fn is_working(&self, group: GroupId, voter: NodeId) -> bool {
        let stalled = self.stalled_voters.get(&voter);
        self.reached.contains(&voter) && !stalled.is_some_and(|groups| groups.contains(&group))
    }

    /// Whether each quorum of a group's working voters includes a voter with a full disk. `replica` returns the group's members and its
    /// leader, and is called only if some disk is full.
    pub fn needs_full_voter(
        &self,
        group: GroupId,
        replica: impl FnOnce() -> Option<(Configuration, Option<NodeId>)>,
    ) -> bool {
        !self.full_nodes.is_empty()
            && replica().is_some_and(|(members, leader)| {
                let reported_by_leader =
                    leader.and_then(|leader| self.needing_full_voter_by_leader.get(&leader));
                reported_by_leader.is_some_and(|groups| groups.contains(&group))
                    || quorum_needs_full_voter(&members, &self.reached, &self.full_nodes)
            })
    }

    /// Returns the most serious reason why the local replica cannot serve, if there is one.
    pub fn obstacle(&self, group: GroupId, replica: Replica) -> Option<Obstacle> {
        // The obstacle that follows from the replica's Raft state. Corruption and a disk problem take precedence over it below.
        // A replica's `standing` is `Replaying` until it has caught up for the first time, and `Current` from then on.
        let replica_obstacle = match (replica.standing, replica.leader) {
            (Standing::Absent | Standing::Witness | Standing::NoState, _) => {
                return Some(Obstacle::NoState);
            }
            (Standing::Replaying, _) => Some(Obstacle::Replaying),
            (Standing::Current, Some(leader)) if self.lossy_peers.contains(&leader) => {
                Some(Obstacle::CutOff)
            }
            (Standing::Current, Some(_)) => {
                self.behind.contains(&group).then_some(Obstacle::Behind)
            }
            (Standing::Current, None) if self.cut_off.contains(&group) => Some(Obstacle::CutOff),
            (Standing::Current, None) => self
                .leaderless
                .contains(&group)
                .then_some(Obstacle::Leaderless),
        };
        if replica.is_corrupt {
            return Some(Obstacle::Corrupt);
        }
        match self.condition() {
            Condition::Failed => Some(Obstacle::NoState),
            Condition::Stuck => Some(Obstacle::Stuck),
            Condition::Full => Some(Obstacle::DiskFull),
            // Being cut off is more serious than a nearly full disk.
            Condition::NearlyFull if replica_obstacle == Some(Obstacle::CutOff) => replica_obstacle,
            Condition::NearlyFull if self.declined.contains(&group) => Some(Obstacle::DiskFull),
            Condition::NearlyFull => Some(Obstacle::NearlyFull),
            Condition::Well => replica_obstacle,
        }
    }

    /// Returns how well the local replica can serve a call, which decides whether the node forwards the call to another member.
    pub fn fitness(
        &self,
        group: GroupId,
        replica: Replica,
        members: impl FnOnce() -> Option<Configuration>,
    ) -> Fitness {
        let Some(obstacle) = self.obstacle(group, replica) else {
            return Fitness::Fit;
        };
        let leads = replica.leader == Some(self.node);
        // A nearly full node normally forwards its calls. The exception is the leader of a group in which every quorum includes a full
        // disk. Such a group must refuse puts, so the leader serves the calls itself. Another member might still accept a put: it
        // learns of the shortage a moment later.
        if obstacle == Obstacle::NearlyFull
            && leads
            && replica.standing == Standing::Current
            && self.needs_full_voter(group, || Some((members()?, replica.leader)))
        {
            return Fitness::Fit;
        }
        // From best to worst, the values are `Fit`, `FullLeader`, `Waiting`, `Sick` and `Unable`.
        match obstacle {
            Obstacle::DiskFull | Obstacle::NearlyFull if leads => Fitness::FullLeader,
            Obstacle::Replaying | Obstacle::Behind | Obstacle::Leaderless | Obstacle::CutOff => {
                Fitness::Waiting
            }
            Obstacle::Stuck | Obstacle::DiskFull | Obstacle::NearlyFull => Fitness::Sick,
            Obstacle::NoState | Obstacle::Corrupt => Fitness::Unable,
        }
    }

    /// Returns what happens to the open streams of the local replica.
    pub fn streams(&self, group: GroupId, replica: Replica) -> Streams {
        let has_remote_leader = replica.leader.is_some_and(|leader| leader != self.node);
        let has_better_member = has_remote_leader && !self.healthy_peers.is_empty();
        match self.obstacle(group, replica) {
            Some(Obstacle::Behind | Obstacle::NearlyFull) if self.behind.contains(&group) => {
                Streams::Wait("is far behind its leader")
            }
            None | Some(Obstacle::NearlyFull | Obstacle::Behind | Obstacle::Leaderless) => {
                Streams::Stay
            }
            Some(Obstacle::CutOff) if self.is_evicting => Streams::Evict,
            Some(Obstacle::CutOff) => Streams::Wait("is cut off from its leader"),
            Some(Obstacle::NoState) => Streams::LackState,
            Some(Obstacle::DiskFull) if replica.leader == Some(self.node) => Streams::Stay,
            Some(Obstacle::Stuck | Obstacle::DiskFull) if self.is_evicting && has_better_member => {
                Streams::Evict
            }
            Some(Obstacle::Stuck | Obstacle::DiskFull) => {
                Streams::Wait("is on a disk that is full or hangs")
            }
            Some(Obstacle::Corrupt) => Streams::Wait("has the alarm CORRUPT"),
            Some(Obstacle::Replaying) => Streams::Wait("is catching up"),
        }
    }
}
