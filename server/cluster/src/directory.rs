//! The logic of the directory's leader. The directory is the Raft group that stores the cluster's metadata: one record for the
//! cluster, one for each node and one for each group. Each node keeps a copy of these records, its [`Catalog`].
//!
//! The leader has three inputs:
//! - Operators send requests, such as [`Directory::create_groups`].
//! - Nodes send reports ([`Directory::observe`]). A report has `Sighting`s of groups that the node leads. A sighting is a group's
//!   state as that group's leader sees it.
//! - A timer calls [`Directory::tick`], which updates the records from the reports. It also runs the planner, which decides which
//!   replicas move to which nodes. A *move* adds, removes or replaces one voter. It is written into the group's record, and the group's
//!   own leader carries it out.
//!
//! A method that returns a [`Change`] does not apply it. The caller writes the change to the directory's log in batches, and passes
//! each batch to [`Directory::apply`]. After a failed write, the caller must build a new `Directory`.

mod authorities;
mod countdowns;
mod fences;
mod groups;
mod histories;
mod invariants;
mod liveness;
mod moves;
mod nodes;
pub(crate) mod replacement;
mod restoration;
mod sightings;
mod survey;
mod unfit;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use multiraft_proto::cluster::{
    ClusterRecord, Records, ReportRequest, Sighting, UpdateClusterRequest,
};
use multiraft_server_planner::Planner;
use tonic::Status;

use self::countdowns::{Countdowns, MAX_MAINTENANCE_SAVE_INTERVAL, MAX_PURGE_SAVE_INTERVAL};
use self::histories::Rival;
use self::liveness::NodeStatus;
use self::moves::MoveProgress;
pub(crate) use self::nodes::add_to_planner;
pub use self::nodes::reused_id;
use self::unfit::UnfitVoter;
use crate::record::RETENTION_MILLIS;
use crate::{Catalog, Change, is_directory, position};

/// The minimum of `--dead-after`, the time without a report after which a node's replicas are replaced. Nodes report once a second,
/// and the directory needs about two seconds to elect a leader.
const MIN_DEAD_AFTER_MILLIS: u64 = 5000;

/// The current time, by the leader's monotonic clock and by the wall clock.
#[derive(Debug, Clone, Copy, Default)]
pub struct Now {
    /// The monotonic clock: how long this leader has been able to receive reports. All countdowns, and the time since a node's last
    /// report, use this clock.
    pub led: Duration,
    /// The wall clock, in milliseconds since 1970. It only serves to estimate when a maintenance ends and when a deleted group is purged.
    pub millis: u64,
}

/// The state of the directory's leader. It turns operators' requests and nodes' reports into changes of the records.
#[derive(Debug)]
pub struct Directory {
    catalog: Catalog,
    planner: Planner,
    now: Now,
    /// What the leader has learnt from each node's reports.
    node_statuses: BTreeMap<u32, NodeStatus>,
    /// The reported size of each group.
    group_bytes: BTreeMap<u32, u64>,
    /// The newest sighting of each group, which the next tick processes.
    sightings: BTreeMap<u32, Sighting>,
    /// The replicas that a record lists but their node reports as missing, by group and node. The next tick removes such a voter.
    ///
    /// - `Some(revision)` is a new report. It is ignored unless the group's record still has the revision that the node has seen.
    /// - `None` is a report that an earlier tick has accepted. The removal waits until another move of the group has been undone.
    missing_replicas: BTreeMap<(u32, u32), Option<u64>>,
    /// The voters that are reported as unfit (without usable state, stalled or unreachable), by group and node.
    unfit: BTreeMap<(u32, u32), UnfitVoter>,
    /// The groups for which a node has reported a log history that diverges from the recorded one. This can happen after an operator
    /// has forced a group to recover from a lost quorum, if the members that were left out still run.
    rivals: BTreeMap<u32, Rival>,
    /// The progress of each group's current move.
    moves: BTreeMap<u32, MoveProgress>,
    /// The groups whose move has stalled, with the time of the next attempt.
    stalled_moves: BTreeMap<u32, Duration>,
    /// The groups whose voters must move to nodes that the operator has chosen.
    groups_with_destination: BTreeSet<u32>,
    /// How long a deleted group is kept before it is purged.
    retention_millis: u64,
    /// The countdown until each deleted group is purged, which removes its data for good.
    purges: Countdowns,
    /// The countdown until each node leaves maintenance mode.
    maintenances: Countdowns,
}

impl Directory {
    /// Returns the state of a new leader, which has read all records and has not received any report yet.
    pub fn new(records: Records, now: Now) -> Self {
        Self::with_retention(RETENTION_MILLIS, records, now)
    }

    /// Like [`Self::new`], but keeps deleted groups for `retention_millis`.
    pub(crate) fn with_retention(retention_millis: u64, records: Records, now: Now) -> Self {
        let mut directory = Self {
            catalog: Catalog::default(),
            planner: Planner::default(),
            now,
            node_statuses: BTreeMap::new(),
            group_bytes: BTreeMap::new(),
            sightings: BTreeMap::new(),
            missing_replicas: BTreeMap::new(),
            unfit: BTreeMap::new(),
            rivals: BTreeMap::new(),
            moves: BTreeMap::new(),
            stalled_moves: BTreeMap::new(),
            groups_with_destination: BTreeSet::new(),
            retention_millis,
            purges: Countdowns::new(MAX_PURGE_SAVE_INTERVAL),
            maintenances: Countdowns::new(MAX_MAINTENANCE_SAVE_INTERVAL),
        };
        directory.apply(records);
        directory
    }

    /// Returns the time on the leader's monotonic clock. All timestamps in the leader's memory use this clock.
    fn monotonic_now(&self) -> Duration {
        self.now.led
    }

    /// Returns the committed records.
    pub fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    /// Returns the cluster's record.
    pub fn cluster(&self) -> ClusterRecord {
        self.catalog.cluster().copied().unwrap_or_default()
    }

    /// Applies a batch that the directory's log has committed.
    pub fn apply(&mut self, records: Records) {
        let has_nodes = !records.nodes.is_empty();
        let groups: Vec<u32> = records.groups.iter().map(|group| group.group_id).collect();
        self.catalog.apply(records);
        self.planner.set_paused(self.cluster().is_paused);
        if has_nodes {
            self.track_maintenances();
            self.update_planner_nodes();
        }
        for group in groups {
            self.update_planner_group(group);
        }
    }

    /// Records a node's report. Returns whether the report contains work for the next [`Self::tick`].
    pub fn observe(&mut self, mut report: ReportRequest) -> bool {
        let sightings = std::mem::take(&mut report.groups);
        let group_bytes = std::mem::take(&mut report.group_bytes);
        let missing_replicas = std::mem::take(&mut report.absent);
        let unfit_voters = std::mem::take(&mut report.unfit);
        let node = report.node.as_ref().map_or(0, |node| node.node_id);
        // Each recovery of the directory from a lost quorum starts a new generation of the records. Revisions of different generations
        // are not comparable. The report's data on groups refers to revisions, so it is dropped if the node's catalog (whose version is
        // `report.copy`) is of another generation.
        let is_same_generation = report
            .copy
            .is_some_and(|copy| copy.generation == self.cluster().generation);
        let is_usable = self.observe_node(report);
        if !is_usable || !is_same_generation {
            return false;
        }
        self.observe_unfit(node, unfit_voters);
        for (group, bytes) in group_bytes {
            if self.catalog.group(group).is_some() {
                self.group_bytes.insert(group, bytes);
                self.update_planner_group(group);
            }
        }
        let has_updates = !sightings.is_empty() || !missing_replicas.is_empty();
        for (group, revision) in missing_replicas {
            self.missing_replicas.insert((group, node), Some(revision));
        }
        for sighting in sightings {
            // A group with divergent histories (see `rivals`) can have two leaders. A sighting is credible if it comes from the history
            // that the record should follow. A group's first sighting is always stored, and only a credible one replaces it.
            let record = self.catalog.group(sighting.group_id);
            if !self.sightings.contains_key(&sighting.group_id)
                || record.is_none_or(|record| self.is_credible(record, &sighting))
            {
                self.sightings.insert(sighting.group_id, sighting);
            }
        }
        has_updates
    }

    /// Returns the changes that follow from new reports, from expired timers and from a round of the planner.
    pub fn tick(&mut self, now: Now) -> Change {
        self.now = now;
        self.update_planner_nodes();
        self.update_planner_unfit();
        // A restore from a backup ends when the old group is sealed (closed to clients) and swapped for the restored one. That swap
        // needs a transaction of its own, so the other work waits for the next tick.
        if let Some(change) = self.finish_sealed_replacement() {
            return change;
        }
        // The new versions of group records, by group id. Each of the following steps may add to them.
        let mut changed = BTreeMap::new();
        for sighting in std::mem::take(&mut self.sightings).into_values() {
            if let Some(record) = self.record_after_sighting(&sighting) {
                changed.insert(record.group_id, record);
            }
        }
        self.handle_missing_replicas(&mut changed);
        self.purges.on_tick(self.monotonic_now());
        self.maintenances.on_tick(self.monotonic_now());
        self.count_down_purges(&mut changed);
        self.resize_directory(&mut changed);
        self.clear_invalid_destinations(&mut changed);
        // The planner must know which moves have ended before it starts new ones.
        for record in changed.values() {
            self.update_planner_record(record);
        }
        self.plan_moves(&mut changed);
        Change {
            nodes: self.updated_node_records(),
            groups: changed.into_values().collect(),
            ..Change::default()
        }
    }

    /// Finds the nodes whose copy of the records is older than the version in `cluster`. A request uses this to wait until its change
    /// has reached the nodes.
    ///
    /// Returns the number of such nodes that are up, and the ids of all such nodes. Retired (permanently removed) nodes are ignored.
    pub fn behind(&self, cluster: &ClusterRecord) -> (usize, Vec<u32>) {
        let nodes = self.unretired_nodes().map(|node| node.node_id);
        // `position` returns a version as `(generation, revision)`.
        let has_older_copy = |id: &u32| self.node_statuses[id].catalog_version < position(cluster);
        let behind: Vec<u32> = nodes.filter(has_older_copy).collect();
        let up = behind.iter().filter(|id| self.is_up(**id));
        (up.count(), behind)
    }

    /// Changes the cluster's settings.
    pub fn update_cluster(&self, request: &UpdateClusterRequest) -> Result<Change, Status> {
        // `least_group_id` is a lower bound for the ids of new groups. The highest ids are reserved for the directory itself.
        if is_directory(request.least_group_id) {
            return Err(Status::invalid_argument(format!(
                "no group id is left from {} on",
                request.least_group_id
            )));
        }
        let old = self.cluster();
        let cluster = ClusterRecord {
            next_group_id: old.next_group_id.max(request.least_group_id),
            is_paused: request.is_paused.unwrap_or(old.is_paused),
            dead_after_millis: dead_after_or_default(
                request.dead_after_millis,
                old.dead_after_millis,
            )?,
            default_voters: voters_or_default(request.default_voters, old.default_voters)?,
            ..old
        };
        let mut change = Change {
            cluster: Some(cluster),
            ..Change::default()
        };
        // The planner replaces no replicas when many nodes have failed at once, unless the operator confirms that they are down.
        if request.confirms_failures {
            change.nodes = self.confirmed_failures();
            change.response.nodes.clone_from(&change.nodes);
        }
        Ok(change)
    }
}

/// Validates a number of voters. Returns `default` for 0.
pub(crate) fn voters_or_default(voters: u32, default: u32) -> Result<u32, Status> {
    match voters {
        0 => Ok(default),
        1 | 3 | 5 => Ok(voters),
        _ => Err(Status::invalid_argument(format!(
            "a group has 1, 3 or 5 voters, not {voters}"
        ))),
    }
}

/// Validates a value of `--dead-after`, in milliseconds. Returns `default` for 0.
pub(crate) fn dead_after_or_default(millis: u64, default: u64) -> Result<u64, Status> {
    match millis {
        0 => Ok(default),
        MIN_DEAD_AFTER_MILLIS.. => Ok(millis),
        _ => Err(Status::invalid_argument(
            "--dead-after must be at least 5s: a node that restarts would count as dead",
        )),
    }
}

#[cfg(test)]
mod tests;
