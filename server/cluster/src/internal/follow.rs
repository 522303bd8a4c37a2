//! How a node follows the directory: whom it asks, what it reports, and how long its copy counts as current.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use multiraft_engine::types::{GroupId, NodeId};
use multiraft_proto::admin::NodeCondition;
use multiraft_proto::cluster::node_record::Wish;
use multiraft_proto::cluster::{ClusterRecord, ReportRequest, ReportResponse, Sighting};

use crate::{Catalog, position};

/// A leader answers each report within a second. A copy counts as current for this long after that report was sent.
pub const CURRENT: Duration = Duration::from_millis(2500);
/// How often a node reports the unfit voters that it knows of.
pub const UNFIT_PERIOD: Duration = Duration::from_secs(5);
/// Nodes outside the directory that a search asks, for their records and for their idea of the leader.
const FURTHER_PEERS: usize = 2;

/// The directory's leader, as it last answered.
#[derive(Debug, Clone, Copy)]
pub struct Contact {
    pub leader: NodeId,
    pub term: u64,
    /// When the report was sent. A response may have waited in the socket of a paused process.
    pub at: Duration,
}

impl Contact {
    /// What a response proves, once the copy has taken its records. The leader of an earlier generation, or of another
    /// history, is none.
    pub fn of(
        peer: NodeId,
        response: &ReportResponse,
        catalog: &Catalog,
        sent: Duration,
    ) -> Option<Self> {
        let own = catalog.cluster()?;
        let is_same = response.copy.is_none_or(|copy| {
            copy.generation == own.generation
                && position(&copy) <= position(own)
                && !catalog.contradicts_copy(&copy)
        });
        (response.term != 0 && is_same).then_some(Self {
            leader: peer,
            term: response.term,
            at: sent,
        })
    }

    pub fn is_current(&self, now: Duration) -> bool {
        now < self.at + CURRENT
    }
}

/// The nodes that a search for the leader asks first. `draw` is a random number.
pub fn search_targets(catalog: &Catalog, node: NodeId, draw: usize) -> BTreeSet<NodeId> {
    let others = catalog
        .nodes()
        .filter(|other| other.wish() != Wish::Retired && other.node_id != node.get());
    let others: Vec<u32> = others.map(|other| other.node_id).collect();
    let further = others
        .iter()
        .cycle()
        .skip(draw % others.len().max(1))
        .take(FURTHER_PEERS);
    let members = catalog
        .directory()
        .into_iter()
        .flat_map(|group| &group.nodes);
    members
        .chain(further)
        .copied()
        .filter_map(NodeId::new)
        .chain([node])
        .collect()
}

/// The response to a report with this `copy`. `term` is 0 unless this node leads.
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

/// A report as the planner is to see a node in this condition. A hung node counts as silent, and a full one has no room.
pub fn with_condition(mut report: ReportRequest, condition: NodeCondition) -> ReportRequest {
    match condition {
        NodeCondition::Serving => {}
        NodeCondition::DiskFull => report.used_bytes = report.capacity_bytes,
        NodeCondition::Stuck | NodeCondition::Failed => report.has_failed = true,
    }
    report
}

/// What a node has to tell the leader of one group. A report may get lost, so the steward repeats it until the record changes.
#[derive(Debug, Clone)]
pub enum News {
    Seen(Box<Sighting>),
    /// The record with this revision lists the node, which has no replica.
    Absent(u64),
}

/// A report with this news.
pub fn with_news(mut report: ReportRequest, news: BTreeMap<GroupId, News>) -> ReportRequest {
    for (group, news) in news {
        match news {
            News::Seen(sighting) => report.groups.push(*sighting),
            News::Absent(revision) => drop(report.absent.insert(group.0, revision)),
        }
    }
    report
}
