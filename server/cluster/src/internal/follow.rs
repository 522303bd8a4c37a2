//! The rules by which a node keeps its copy of the cluster's metadata current. The caller does all I/O.
//!
//! The *directory* is the Raft group that stores the records of all nodes and groups. The *catalog* is a node's copy of them. Each
//! node finds the directory's leader and sends it periodic reports. The responses carry the records that the catalog lacks.
//!
//! The directory's *generation* rises each time that it is recovered from a lost quorum.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use multiraft_engine::types::{GroupId, NodeId};
use multiraft_proto::admin::NodeCondition;
use multiraft_proto::cluster::node_record::Wish;
use multiraft_proto::cluster::{ClusterRecord, ReportRequest, ReportResponse, Sighting};

use crate::{Catalog, position};

/// How long the catalog counts as current after the node has sent a successful report. A working leader responds to a
/// report within a second.
pub const CONTACT_LIFETIME: Duration = Duration::from_millis(2500);
/// How often a node reports unfit voters, which have no usable state, make no progress, or are unreachable.
pub const UNFIT_REPORT_PERIOD: Duration = Duration::from_secs(5);
/// The number of randomly chosen nodes that a search for the leader asks, in addition to the directory's voters.
const EXTRA_SEARCH_TARGETS: usize = 2;

/// The node's last successful report to the directory's leader.
#[derive(Debug, Clone, Copy)]
pub struct Contact {
    /// The leader that has responded.
    pub leader: NodeId,
    /// That leader's term.
    pub term: u64,
    /// When the report was sent. The time of receipt is not used, because a response can wait in the socket of a paused process.
    pub at: Duration,
}

impl Contact {
    /// Builds a `Contact` from the response of `peer` to a report that was sent at `sent_at`. The catalog must already include the
    /// response's records.
    ///
    /// Returns `None` if the peer is not the leader (its response has term 0), or if the catalog does not cover the peer's records.
    pub fn of(
        peer: NodeId,
        response: &ReportResponse,
        catalog: &Catalog,
        sent_at: Duration,
    ) -> Option<Self> {
        let own = catalog.cluster()?;
        // `response.copy` identifies the version of the peer's catalog. This catalog covers that version if it has the same
        // generation, is at least as new, and does not diverge from it.
        let covers_peer_records = response.copy.is_none_or(|peer_version| {
            peer_version.generation == own.generation
                && position(&peer_version) <= position(own)
                && !catalog.contradicts_copy(&peer_version)
        });
        (response.term != 0 && covers_peer_records).then_some(Self {
            leader: peer,
            term: response.term,
            at: sent_at,
        })
    }

    /// Whether the report is so recent that the catalog counts as current.
    pub fn is_current(&self, now: Duration) -> bool {
        now < self.at + CONTACT_LIFETIME
    }
}

/// Returns the nodes that a search for the leader asks first: the directory's voters, a few other nodes, and `node` itself.
/// `random` selects the other nodes. A retired (permanently removed) node is never selected.
pub fn search_targets(catalog: &Catalog, node: NodeId, random: usize) -> BTreeSet<NodeId> {
    let others = catalog
        .nodes()
        .filter(|other| other.wish() != Wish::Retired && other.node_id != node.get());
    let others: Vec<u32> = others.map(|other| other.node_id).collect();
    let extra_targets = others
        .iter()
        .cycle()
        .skip(random % others.len().max(1))
        .take(EXTRA_SEARCH_TARGETS);
    let directory_voters = catalog
        .directory()
        .into_iter()
        .flat_map(|group| &group.nodes);
    directory_voters
        .chain(extra_targets)
        .copied()
        .filter_map(NodeId::new)
        .chain([node])
        .collect()
}

/// Returns the response to a report, with the records that the reporting node lacks. `copy` identifies the version of that node's
/// catalog. `term` is 0 unless this node leads the directory. An unknown `leader` is sent as 0.
pub fn response(
    catalog: &Catalog,
    copy: &ClusterRecord,
    leader: Option<NodeId>,
    term: u64,
) -> ReportResponse {
    ReportResponse {
        records: catalog.news_for(copy),
        leader: leader.map_or(0, NodeId::get),
        term,
        copy: catalog.cluster().copied(),
    }
}

/// Adds the node's condition to a report. A hung node is reported as failed, and a full disk as having no free space.
pub fn with_condition(mut report: ReportRequest, condition: NodeCondition) -> ReportRequest {
    match condition {
        // A healthy node's report needs no change.
        NodeCondition::Serving => {}
        NodeCondition::DiskFull => report.used_bytes = report.capacity_bytes,
        NodeCondition::Stuck | NodeCondition::Failed => report.has_failed = true,
    }
    report
}

/// An update about one group for the directory's leader. A report may get lost, so the node repeats the update until the group's
/// record changes.
#[derive(Debug, Clone)]
pub enum GroupUpdate {
    /// The group's state, as its leader sees it.
    Seen(Box<Sighting>),
    /// The node has no replica, although the group's record lists it. The value is the revision of that record.
    Absent(u64),
}

/// Adds the groups' updates to a report.
pub fn with_updates(
    mut report: ReportRequest,
    updates: BTreeMap<GroupId, GroupUpdate>,
) -> ReportRequest {
    for (group, update) in updates {
        match update {
            GroupUpdate::Seen(sighting) => report.groups.push(*sighting),
            GroupUpdate::Absent(revision) => drop(report.absent.insert(group.0, revision)),
        }
    }
    report
}
