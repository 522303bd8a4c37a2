//! Measures how many Raft entries share one fsync in the nodes' write-ahead logs, for the report of `multiraft bench tenants`.
//!
//! A status request briefly blocks a node's log, so the counters are read only before the warm-up and after the last call.

use std::collections::BTreeMap;

use multiraft_server_client::Options;
use multiraft_server_client::cluster::all_statuses;

use super::WHAT;
use crate::Figure;
use crate::measure::count_f64;

/// The pair (durable entries, fsyncs) of each node that reports these counters, by node id.
pub(super) struct LogCounters(BTreeMap<u32, (u64, u64)>);

impl LogCounters {
    /// Reads the counters of all nodes. The result is empty for etcd servers, and for a client that is not permitted to
    /// read a node's status.
    pub async fn read(options: &Options) -> Self {
        let (nodes, _) = all_statuses(WHAT, &options.quiet())
            .await
            .unwrap_or_default();
        let counters = nodes
            .into_iter()
            .filter_map(|(id, node)| Some((id, (node.log?.durable_entries?, node.log?.fsyncs?))));
        Self(counters.collect())
    }

    /// Returns the entries per fsync since `before`, or `None` if there was no fsync.
    ///
    /// A node is left out if `before` lacks it, or if its counters have decreased, which indicates a restart.
    pub fn entries_per_fsync(&self, before: &Self) -> Option<Figure> {
        let growth = self.0.iter().filter_map(|(id, &(entries, fsyncs))| {
            let &(entries_before, fsyncs_before) = before.0.get(id)?;
            let new_entries = entries.checked_sub(entries_before)?;
            let new_fsyncs = fsyncs.checked_sub(fsyncs_before)?;
            Some((new_entries, new_fsyncs))
        });
        let (mut entries, mut fsyncs) = (0.0_f64, 0.0_f64);
        for (new_entries, new_fsyncs) in growth {
            entries += count_f64(new_entries);
            fsyncs += count_f64(new_fsyncs);
        }
        (fsyncs > 0.0).then_some(Figure(entries / fsyncs))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restarted_and_new_nodes_are_left_out() {
        let before = LogCounters([(1, (10, 10)), (2, (0, 0)), (3, (90, 90))].into());
        let after = LogCounters([(1, (40, 15)), (2, (10, 5)), (3, (5, 5)), (4, (7, 7))].into());
        assert_eq!(after.entries_per_fsync(&before), Some(Figure(4.0)));
        assert_eq!(after.entries_per_fsync(&LogCounters([].into())), None);
    }
}
