//! Builds the web console's table of tenants. A tenant is the set of clients of one group, so the table has one row for each group,
//! with its name, size, limits, load and nodes.
//!
//! Each node reports figures that it has in memory, so no group has to leave quiescence or be loaded from disk.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use bytes::Bytes;
use multiraft_proto::console::Report;
use multiraft_proto::peer::{ReplicaUsage, Usage};
use multiraft_server_cluster::{is_directory, members};

use super::directory::Directory;
use super::merge::unpack;
use crate::config::is_at_quota;
use crate::groups::Backend;
use crate::operations::Operations;

/// A table is cached for this time multiplied by its number of rows. A larger table is thus rebuilt less often, and the cost per second
/// does not grow with the cluster.
const CACHE_TIME_PER_ROW: Duration = Duration::from_millis(1);

/// Returns the size, limits, load and backup lag of each of this node's replicas.
pub(crate) fn usage(Operations { node, shipper, .. }: &Operations) -> Usage {
    let (backend, machine) = (node.gate.backend(), node.host.machine());
    // Without a limit, `busiest` lists the load of all groups.
    let loads = node.gate.tenants().busiest(usize::MAX).into_iter();
    let loads: HashMap<_, _> = loads
        .map(|(group, rate, is_throttled)| (group, (rate, is_throttled)))
        .collect();
    let replicas = machine
        .sizes_and_alarms()
        .into_iter()
        .map(|(group, bytes, _)| {
            let (rate, is_throttled) = loads.get(&group).copied().unwrap_or_default();
            // `catalog` is this node's copy of the directory, the group that lists all groups. A name that is recorded there is left out,
            // because `Table::merge` takes it from the record.
            let is_recorded = backend.catalog().group(group.0).is_some();
            ReplicaUsage {
                group: group.0,
                name: machine
                    .name(group)
                    .filter(|_| !is_recorded)
                    .unwrap_or_default(),
                bytes,
                quota: backend.group_quota(group),
                rate,
                rate_limit: backend.group_rate(group),
                is_throttled,
                // The age in seconds of the oldest write that the backup uploader (`shipper`) has not uploaded yet.
                backup_lag: shipper
                    .as_ref()
                    .and_then(|shipper| Some(shipper.lag(group)?.as_secs())),
            }
        });
    Usage {
        replicas: replicas.collect(),
    }
}

/// The merged figures of one group.
#[derive(Default)]
struct Row {
    name: String,
    nodes: Vec<u32>,
    /// The `(bytes, quota, rate limit)` of the largest replica. `None`: no node has reported them.
    /// It is a tuple because it becomes a JSON array, and because tuples are compared by their first element first.
    largest: Option<(u64, u64, u32)>,
    /// The load in rate-limit units per second, summed over the replicas.
    rate: f64,
    is_throttled: bool,
    /// Whether any replica has reached its quota.
    is_at_quota: bool,
    /// The age in seconds of the oldest write that is not in the backup yet.
    backup_lag: Option<u64>,
}

impl Row {
    fn add(&mut self, replica: ReplicaUsage) {
        self.largest = self
            .largest
            .max(Some((replica.bytes, replica.quota, replica.rate_limit)));
        self.backup_lag = self.backup_lag.max(replica.backup_lag);
        self.rate += replica.rate;
        self.is_throttled |= replica.is_throttled;
        self.is_at_quota |= is_at_quota(replica.bytes, replica.quota);
        if self.name.is_empty() {
            self.name = replica.name;
        }
    }
}

/// The merged usage of all nodes.
#[derive(Default)]
pub(super) struct Table {
    /// The rows as arrays, which `page/tenants.js` reads.
    pub json: Bytes,
    /// The names of the groups that have reached their quota, by id.
    pub names_at_quota: BTreeMap<u32, String>,
    /// The time at which the cached table expires.
    fresh_until: Option<Instant>,
}

impl Table {
    /// Merges the nodes' usage. A group's name and nodes come from its record in the directory, if it has one.
    pub fn merge(
        reports: &BTreeMap<u32, Report>,
        usages: Vec<Usage>,
        directory: Option<&Directory>,
    ) -> Self {
        let mut rows = BTreeMap::<u32, Row>::new();
        for (&node, report) in reports {
            for (group, _) in report.groups.iter().flat_map(unpack) {
                rows.entry(group).or_default().nodes.push(node);
            }
        }
        for replica in usages.into_iter().flat_map(|usage| usage.replicas) {
            if let Some(row) = rows.get_mut(&replica.group) {
                row.add(replica);
            }
        }
        if let Some(directory) = directory {
            for record in directory.catalog.groups() {
                let row = rows.entry(record.group_id).or_default();
                row.name.clone_from(&record.name);
                row.nodes = members(record).collect();
                row.nodes.sort_unstable();
            }
            // The table shows neither the directory nor deleted groups.
            rows.retain(|&group, _| !is_directory(group) && !directory.is_gone(group));
        }
        let cells = rows.iter().map(|(group, row)| {
            (
                group,
                &row.name,
                &row.nodes,
                row.largest,
                row.rate,
                row.is_throttled,
                row.is_at_quota,
                row.backup_lag,
            )
        });
        let json = serde_json::to_vec(&cells.collect::<Vec<_>>()).expect("the rows have no maps");
        let at_quota = rows.iter().filter(|(_, row)| row.is_at_quota);
        Self {
            json: json.into(),
            names_at_quota: at_quota
                .map(|(group, row)| (*group, row.name.clone()))
                .collect(),
            fresh_until: Some(
                Instant::now() + CACHE_TIME_PER_ROW * u32::try_from(rows.len()).unwrap_or(u32::MAX),
            ),
        }
    }

    pub fn is_fresh(&self) -> bool {
        self.fresh_until.is_some_and(|end| Instant::now() < end)
    }
}

#[cfg(test)]
mod tests {
    use multiraft_proto::console::{Health, Node};

    use super::super::merge::{overview, pack};
    use super::*;

    #[test]
    fn replicas_merge_into_one_row_and_a_group_at_its_quota_is_an_outage() {
        let report = |node_id, groups: &[_]| {
            let node = Some(Node {
                node_id,
                ..Node::default()
            });
            (
                node_id,
                Report {
                    node,
                    groups: Some(pack(groups)),
                    ..Report::default()
                },
            )
        };
        let usage = |name: &str, bytes| Usage {
            replicas: vec![ReplicaUsage {
                group: 7,
                name: name.to_owned(),
                bytes,
                quota: 100,
                rate: 1.5,
                backup_lag: (!name.is_empty()).then_some(4),
                ..ReplicaUsage::default()
            }],
        };
        let reports = [(1, 7), (2, 7), (3, 8)]
            .map(|(node, group)| report(node, &[(group, Health::Quota)]))
            .into();
        let table = Table::merge(
            &reports,
            vec![usage("orders", 100), usage("", 90), Usage::default()],
            None,
        );
        assert_eq!(
            table.json,
            r#"[[7,"orders",[1,2],[100,100,0],3.0,false,true,4],[8,"",[3],null,0.0,false,false,null]]"#
        );
        let problems = overview(1, &reports, &table.names_at_quota, None).problems;
        let found: Vec<_> = problems
            .iter()
            .map(|problem| (problem.health(), &*problem.title))
            .collect();
        let want = [
            (
                // `NoLeader` is the severity of any group that accepts no writes.
                Health::NoLeader,
                "Group orders (id 7) has reached its quota",
            ),
            (Health::Quota, "Group 8 is running out of its quota"),
        ];
        assert_eq!(found, want);
    }
}
