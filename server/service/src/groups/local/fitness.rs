//! Whether a replica can serve. Forwarding, streams, the health pages, the console and the metrics all ask here.

use std::time::Duration;

use multiraft_engine::types::GroupId;
use multiraft_proto::admin::NodeCondition;
use multiraft_proto::cluster::group_record::State;
use multiraft_server_cluster::internal::route::{Fitness, stays};
use multiraft_server_cluster::is_directory;

use super::{HostBackend, PATIENCE_ELECTIONS};
use crate::error::BackendError;
use crate::groups::Backend;
use crate::groups::condition::condition_of;
use crate::groups::events::standing::Standing;
use crate::groups::outage::eviction;

/// Election timeouts after which an election, a hand-over or a short replay is over.
const SETTLING_ELECTIONS: u32 = 3;

/// Why a replica does not serve as it should.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Obstacle {
    /// The replica is missing, deleted, halted or a witness.
    NoState,
    Corrupt,
    Failed,
    Stuck,
    DiskFull,
    /// The disk takes what the leader sends, but the node refuses new data from its own clients.
    NearlyFull,
    Replaying,
    /// The replica has had no leader for longer than an election takes.
    Leaderless,
    /// The replica has no leader, and its group may go on without it.
    CutOff,
}

impl HostBackend {
    /// The worst obstacle of a group's replica here.
    pub(crate) fn obstacle(&self, group: GroupId) -> Option<Obstacle> {
        let wait = match self.events.standing(group) {
            Standing::Absent | Standing::Witness | Standing::Stateless => {
                return Some(Obstacle::NoState);
            }
            Standing::Replaying(_) => Some(Obstacle::Replaying),
            Standing::Current { leaderless_for } if leaderless_for.is_zero() => None,
            Standing::Current { .. } if self.comparison.read().cut_off.contains(&group) => {
                Some(Obstacle::CutOff)
            }
            Standing::Current { leaderless_for } => {
                (leaderless_for > self.settling_time()).then_some(Obstacle::Leaderless)
            }
        };
        if self.records.is_sealed(group, self.about.node) {
            return Some(Obstacle::NoState);
        }
        if self.machine().is_corrupt(group) {
            return Some(Obstacle::Corrupt);
        }
        match condition_of(&self.host) {
            NodeCondition::Failed => Some(Obstacle::Failed),
            NodeCondition::Stuck => Some(Obstacle::Stuck),
            NodeCondition::DiskFull => Some(Obstacle::DiskFull),
            NodeCondition::Serving if self.lacks_room() && wait != Some(Obstacle::CutOff) => {
                Some(if self.full_peers.is_declined(group) {
                    Obstacle::DiskFull
                } else {
                    Obstacle::NearlyFull
                })
            }
            NodeCondition::Serving => wait,
        }
    }

    /// What the obstacle means for the route of a call.
    pub(crate) fn fitness(&self, group: GroupId) -> Fitness {
        match self.obstacle(group) {
            None => Fitness::Fit,
            // No member may take a put. The others learn that a moment later, or never if they run an older release.
            Some(Obstacle::NearlyFull)
                if self.needs_full_voter(group) && self.is_current(group) =>
            {
                Fitness::Fit
            }
            Some(Obstacle::Replaying | Obstacle::Leaderless | Obstacle::CutOff) => Fitness::Waiting,
            Some(Obstacle::Stuck | Obstacle::DiskFull | Obstacle::NearlyFull) => Fitness::Sick,
            Some(Obstacle::NoState | Obstacle::Corrupt | Obstacle::Failed) => Fitness::Unable,
        }
    }

    /// What the obstacle means for an open stream.
    pub(super) fn check_streams(&self, group: GroupId) -> Result<(), BackendError> {
        let leads = || {
            self.events
                .leader(group)
                .map(|leader| leader == self.about.node)
        };
        let why = match self.obstacle(group) {
            None | Some(Obstacle::NearlyFull | Obstacle::Leaderless) => return Ok(()),
            Some(Obstacle::CutOff) if self.is_evicting() => return Err(eviction()),
            Some(Obstacle::CutOff) => "is cut off from its leader",
            Some(Obstacle::NoState | Obstacle::Failed) => return self.check_local(group).map(drop),
            Some(Obstacle::DiskFull) if leads() == Some(true) => return Ok(()),
            Some(Obstacle::Stuck | Obstacle::DiskFull)
                if leads() == Some(false)
                    && self.is_evicting()
                    && !self.well_peers().is_empty() =>
            {
                return Err(eviction());
            }
            Some(Obstacle::Stuck | Obstacle::DiskFull) => "is on a disk that is full or hangs",
            Some(Obstacle::Corrupt) => "has the alarm CORRUPT",
            Some(Obstacle::Replaying) => "is catching up",
        };
        Err(BackendError::Unavailable(format!(
            "this node's replica of group {group} {why}: ask another node"
        )))
    }

    /// The groups that record this node as a voter, and have no replica here.
    pub(crate) fn missing_replicas(&self) -> Vec<GroupId> {
        let (here, catalog) = (self.events.groups(), self.catalog());
        let tenants = catalog
            .groups()
            .filter(|record| !is_directory(record.group_id));
        let due = tenants
            .chain(catalog.directory())
            .filter(|record| record.state() == State::Active && stays(record, self.about.node));
        let due = due.map(|record| GroupId(record.group_id));
        due.filter(|group| here.binary_search(group).is_err())
            .collect()
    }

    /// How many replicas have a leader, and take long to catch up.
    pub(crate) fn long_replays(&self) -> usize {
        let replays = self.events.led_replays().into_iter();
        replays
            .filter(|(_, replay)| replay.began.elapsed() > self.settling_time())
            .count()
    }

    /// The election timeout, and at least a second.
    pub(crate) fn election_time(&self) -> Duration {
        self.patience / PATIENCE_ELECTIONS
    }

    pub(crate) fn settling_time(&self) -> Duration {
        self.election_time() * SETTLING_ELECTIONS
    }
}
