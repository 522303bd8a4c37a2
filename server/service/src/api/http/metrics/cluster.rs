//! Exports the metrics of the directory, the Raft group that holds the cluster's metadata.
//!
//! Each node that is registered ("enrolled") in the directory reports how current its copy of the metadata is. The directory's
//! leader also reports on all nodes, groups and replica moves. The leader takes these figures from its status report,
//! a [`SurveyResponse`].
//!
//! The number of series does not depend on the cluster's size.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use multiraft_proto::cluster::r#move::Reason;
use multiraft_proto::cluster::node_record::Wish;
use multiraft_proto::cluster::node_state::Health;
use multiraft_proto::cluster::{Move, MoveState, NodeRecord, SurveyResponse};
use parking_lot::Mutex;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;

use super::gauge;
use crate::backup;
use crate::operations::Operations;

/// The source of the cluster's metrics.
pub(crate) struct ClusterMetrics {
    operations: Arc<Operations>,
    /// The progress of the replica moves, as earlier scrapes have seen it.
    progress: Mutex<Progress>,
}

impl ClusterMetrics {
    pub fn new(operations: Arc<Operations>) -> Self {
        Self {
            operations,
            progress: Mutex::default(),
        }
    }

    /// Returns the current series. A node that is not enrolled has only the series of its backup.
    pub(super) fn registry(&self) -> Registry {
        let node = &self.operations.node;
        let mut registry = Registry::with_prefix("multiraft");
        // The shipper uploads the continuous backup.
        backup::register(
            self.operations.shipper.as_deref(),
            registry.sub_registry_with_prefix("backup"),
        );
        // The catalog is this node's copy of the metadata. It has a cluster record once the node is enrolled.
        let Some(cluster) = node.gate.backend().catalog().cluster().copied() else {
            return registry;
        };
        registry.register(
            "directory_revision",
            "The revision of this node's copy of the directory",
            gauge(cluster.revision),
        );
        // The agent is the part of this node that talks to the directory's leader.
        let age = self.operations.agent.contact_age();
        registry.register(
            "directory_contact_age_seconds",
            "Time since the directory's leader last answered this node; infinite if it has not since the node's start",
            ConstGauge::new(age.map_or(f64::INFINITY, |age| age.as_secs_f64())),
        );
        let survey = self.operations.agent.leader_survey();
        let moves = survey.as_ref().map_or(&[][..], |survey| &survey.moves);
        let stall = self.progress.lock().longest_stall(moves, Instant::now());
        if let Some(survey) = survey {
            register_leader_series(registry.sub_registry_with_prefix("cluster"), &survey, stall);
        }
        registry
    }
}

/// Registers the series that only the directory's leader has. `stall` is the longest time for which a move has made no progress.
///
/// The planner is the part of the leader that chooses the replica moves. A cell is a set of nodes that share groups.
fn register_leader_series(registry: &mut Registry, survey: &SurveyResponse, stall: Duration) {
    let is_paused = survey.cluster.is_some_and(|cluster| cluster.is_paused);
    for (name, help, value) in [
        (
            "groups",
            "Groups that are neither deleted nor the directory",
            survey.group_count.into(),
        ),
        ("moves", "Moves under way", survey.move_count.into()),
        (
            "move_stall_seconds",
            "The longest time for which scrapes have seen a move without progress",
            stall.as_secs(),
        ),
        (
            "guarded_cells",
            "Cells in which a mass failure has stopped the planner",
            survey.guarded_cells.len() as u64,
        ),
        ("paused", "1 while the planner is paused", is_paused.into()),
        (
            "conflicts",
            "Names and ports that several groups have",
            survey.conflicts.len() as u64,
        ),
    ] {
        registry.register(name, help, gauge(value));
    }
    registry.register("nodes", "Enrolled nodes", node_counts(survey));
    registry.register(
        "blocked_groups",
        "Groups that need a move and get none, by the reason for the move",
        blocked_group_counts(survey),
    );
}

/// A family of gauges with `LABELS` labels.
type Counts<const LABELS: usize> = Family<[(&'static str, String); LABELS], Gauge>;

/// Returns all values of a protobuf enum whose numbers are consecutive from 0.
fn variants<E: TryFrom<i32>>() -> impl Iterator<Item = E> {
    (0..).map_while(|number| E::try_from(number).ok())
}

/// Counts the nodes by health and by the state that the operator has requested ([`Wish`]). Each combination gets a series, even if
/// its count is zero.
fn node_counts(survey: &SurveyResponse) -> Counts<2> {
    let counts = Counts::default();
    let add = |health: Health, wish: Wish, count| {
        let labels = [
            ("health", health.as_str_name()),
            ("wish", wish.as_str_name()),
        ];
        counts
            .get_or_create(&labels.map(|(label, value)| (label, value.to_lowercase())))
            .inc_by(count);
    };
    // Adding zero creates the series.
    for health in variants() {
        variants().for_each(|wish| add(health, wish, 0));
    }
    for node in &survey.nodes {
        add(
            node.health(),
            node.record.as_ref().map_or_default(NodeRecord::wish),
            1,
        );
    }
    counts
}

/// Counts the groups that need a replica move but cannot be moved, by the reason for the move. A survey lists at most a thousand
/// such groups, and the others count as `unlisted`.
fn blocked_group_counts(survey: &SurveyResponse) -> Counts<1> {
    let counts = Counts::default();
    let add = |reason: &str, count| {
        counts
            .get_or_create(&[("reason", reason.to_lowercase())])
            .inc_by(count);
    };
    variants().for_each(|reason: Reason| add(reason.as_str_name(), 0));
    // `blocked_count` includes the listed groups. The loop moves each of them from `unlisted` to its reason.
    add("unlisted", survey.blocked_count.into());
    for group in &survey.blocked {
        add(group.r#move.unwrap_or_default().reason().as_str_name(), 1);
        add("unlisted", -1);
    }
    counts
}

/// Detects stalled replica moves, by comparing each scrape with the earlier ones.
#[derive(Default)]
struct Progress {
    by_group: BTreeMap<u32, SeenMove>,
}

/// A group's move, as scrapes have seen it.
struct SeenMove {
    replica_move: Option<Move>,
    percent: u32,
    /// The time of the first scrape that saw this move at this percentage.
    unchanged_since: Instant,
}

impl Progress {
    /// Records the current moves, and returns the longest time for which any move has not changed.
    fn longest_stall(&mut self, moves: &[MoveState], now: Instant) -> Duration {
        let current = moves.iter().map(|state| {
            let previous = self.by_group.get(&state.group_id);
            let unchanged = previous
                .filter(|seen| seen.replica_move == state.r#move && seen.percent == state.percent);
            let seen = SeenMove {
                replica_move: state.r#move,
                percent: state.percent,
                unchanged_since: unchanged.map_or(now, |seen| seen.unchanged_since),
            };
            (state.group_id, seen)
        });
        self.by_group = current.collect();
        let stalls = self
            .by_group
            .values()
            .map(|seen| now - seen.unchanged_since);
        stalls.max().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stall_time_resets_when_a_move_advances_or_ends() {
        let (mut progress, start) = (Progress::default(), Instant::now());
        for (second, percents, want) in [
            (0, &[10, 10][..], 0),
            (5, &[10, 20], 5),
            (7, &[11, 20], 2),
            (8, &[], 0),
            (9, &[11, 20], 0),
        ] {
            let moves = (1..).zip(percents).map(|(group_id, &percent)| MoveState {
                group_id,
                percent,
                ..MoveState::default()
            });
            let stall = progress.longest_stall(
                &moves.collect::<Vec<_>>(),
                start + Duration::from_secs(second),
            );
            assert_eq!(stall.as_secs(), want, "second {second}");
        }
    }
}
