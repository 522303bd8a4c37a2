//! A background task that bounds the size of the write-ahead log that all groups of a node share.
//!
//! The engine compacts each group's log at a per-group threshold, so the total would grow with the number of groups. This task
//! therefore compacts further, in two ways:
//! - It *shortens* the largest logs to their newest quarter, while the sum of all logs exceeds the node's limit.
//! - It *empties* a log (compacts all applied entries) on a nearly full disk, and after the group's state has shrunk.
//!
//! Entries that only lagging peers need do not count, because the engine has a separate budget for them.
//! `docs/internals/store.md#the-size-of-the-log` has the exact conditions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use multiraft_engine::host::Host;
use multiraft_engine::raft::membership::MemberRole;
use multiraft_engine::snapshot::is_worth_saving;
use multiraft_engine::space::Priority;
use multiraft_engine::types::GroupId;
use multiraft_kv::KvMachine;
use multiraft_logdb::LogDb;

use crate::groups::events::EventHub;

const PERIOD: Duration = Duration::from_secs(2);
/// The node's limit is this multiple of the per-group byte threshold, plus [`BYTES_PER_GROUP`] for each group.
const THRESHOLDS_PER_NODE: u64 = 4;
const BYTES_PER_GROUP: u64 = 256 << 10;
/// The default per-group threshold, in bytes of log. It is scaled down on a small volume.
const DEFAULT_THRESHOLD_BYTES: u64 = 64 << 20;
/// On a nearly full disk, each log of at least this size is emptied.
const MIN_EMPTIED_LOG_BYTES: u64 = 1 << 20;
/// A group's log is emptied when its state has shrunk to half its size, and by at least this much.
/// That frees the deleted data in its log and its snapshot.
const MIN_SHRINKAGE_BYTES: u64 = 8 << 20;

/// The sizes of one local replica.
#[derive(Debug, Clone, Copy)]
struct ReplicaSize {
    group: GroupId,
    entries: u64,
    log_bytes: u64,
    state_bytes: u64,
    /// Whether this replica is the group's only voter with data. It must then write a snapshot of its whole state to shorten its log.
    is_only_data_voter: bool,
}

/// Chooses the logs to shorten.
struct Planner {
    threshold_bytes: u64,
    /// The largest state size of each group since its log was last emptied, in bytes.
    peaks: BTreeMap<GroupId, u64>,
}

impl Planner {
    /// Returns the groups whose logs are to be shortened or emptied, each with the number of entries to keep.
    /// `free_bytes` is the disk space that clients' puts may still use.
    fn plan(&mut self, sizes: Vec<ReplicaSize>, free_bytes: u64) -> Vec<(GroupId, u64)> {
        let is_disk_full = free_bytes == 0;
        // Entries take up to twice their size on disk, so the logs get at most half of the free space.
        let limit = (self.threshold_bytes.saturating_mul(THRESHOLDS_PER_NODE))
            .min(free_bytes / 2)
            .saturating_add(BYTES_PER_GROUP * sizes.len() as u64);
        let previous_peaks = std::mem::take(&mut self.peaks);
        let (mut plan, mut may_shorten) = (Vec::new(), Vec::new());
        for size in sizes {
            let previous_peak = previous_peaks.get(&size.group).copied().unwrap_or(0);
            let peak = previous_peak.max(size.state_bytes);
            let lost_bytes = peak - size.state_bytes;
            let has_shrunk = lost_bytes >= size.state_bytes.max(MIN_SHRINKAGE_BYTES);
            if has_shrunk || (is_disk_full && size.log_bytes >= MIN_EMPTIED_LOG_BYTES) {
                self.peaks.insert(size.group, 0);
                plan.push((size.group, 0));
                continue;
            }
            self.peaks.insert(size.group, peak);
            // A sole voter shortens its log only if the log is large enough to justify a snapshot of the whole state.
            if !size.is_only_data_voter || is_worth_saving(size.log_bytes, size.state_bytes) {
                may_shorten.push(size);
            }
        }
        let mut total: u64 = may_shorten.iter().map(|size| size.log_bytes).sum();
        may_shorten.sort_unstable_by_key(|size| std::cmp::Reverse(size.log_bytes));
        for size in may_shorten {
            if total <= limit {
                break;
            }
            // Keeping the newest quarter lets a peer that restarts catch up without a snapshot.
            total -= size.log_bytes - size.log_bytes / 4;
            plan.push((size.group, size.entries / 4));
        }
        plan
    }
}

/// Returns the log size at which the engine compacts one group. A small volume lowers the configured size.
pub(crate) fn threshold(setting_bytes: u64, log: &LogDb) -> u64 {
    let volume = log.account().volume();
    volume.limit(setting_bytes, DEFAULT_THRESHOLD_BYTES)
}

/// Runs the task, which shortens and empties logs periodically. Never returns. `setting_bytes` is the configured per-group threshold.
pub(crate) async fn bound(
    host: Arc<Host<KvMachine>>,
    log: Arc<LogDb>,
    events: Arc<EventHub>,
    setting_bytes: u64,
) {
    let mut planner = Planner {
        threshold_bytes: threshold(setting_bytes, &log),
        peaks: BTreeMap::new(),
    };
    loop {
        tokio::time::sleep(PERIOD).await;
        // A backlog is the part of a group's log that only lagging peers still need.
        let backlogs = host.peer_budget().backlogs();
        let backlog = |group| backlogs.get(&group).copied().unwrap_or_default();
        let size = |(group, entries, log_bytes): (GroupId, u64, u64)| ReplicaSize {
            group,
            entries: entries.saturating_sub(backlog(group).entries),
            log_bytes: log_bytes.saturating_sub(backlog(group).bytes),
            state_bytes: host.machine().bytes_now(group),
            is_only_data_voter: events.membership(group).is_some_and(|membership| {
                let members = membership.members.values();
                members
                    .filter(|member| member.role == MemberRole::Voter)
                    .count()
                    < 2
            }),
        };
        let sizes = log.sizes().into_iter().map(size).collect();
        // Puts need free space for both the log and the store, so the smaller of the two amounts counts.
        let free_for_log = log.account().room(Priority::Puts);
        let free_bytes = free_for_log.min(host.machine().room_to_grow());
        for (group, kept) in planner.plan(sizes, free_bytes) {
            host.shorten_log(group, kept);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn size(group: u32, log_mib: u64, state_mib: u64, is_only_data_voter: bool) -> ReplicaSize {
        ReplicaSize {
            group: GroupId(group),
            entries: 100,
            log_bytes: log_mib * MIB,
            state_bytes: state_mib * MIB,
            is_only_data_voter,
        }
    }

    fn plan(planner: &mut Planner, sizes: &[ReplicaSize], free_mib: u64) -> Vec<(u32, u64)> {
        let plan = planner.plan(sizes.to_vec(), free_mib * MIB).into_iter();
        plan.map(|(group, kept)| (group.0, kept)).collect()
    }

    #[test]
    fn large_logs_are_shortened_and_a_full_disk_or_shrinkage_empties_logs() {
        let planner = &mut Planner {
            threshold_bytes: 10 * MIB,
            peaks: BTreeMap::new(),
        };
        // Group 2 is costly to shorten: it has one voter, and its log is small compared with its state.
        let (small, costly) = (size(1, 5, 100, false), size(2, 90, 1000, true));
        assert_eq!(
            plan(planner, &[small, costly, size(3, 30, 1, false)], 1000),
            []
        );
        // The logs exceed the limit, so the largest keep a quarter of their entries. Less free space lowers the limit.
        let sizes = [small, costly, size(3, 30, 1, false), size(4, 32, 1, true)];
        assert_eq!(plan(planner, &sizes, 1000), [(4, 25), (3, 25)]);
        assert_eq!(plan(planner, &sizes, 20), [(4, 25), (3, 25), (1, 25)]);
        // The log of a group that has shrunk is emptied once.
        let shrunk = [small, size(2, 0, 400, true)];
        assert_eq!(plan(planner, &shrunk, 1000), [(2, 0)]);
        assert_eq!(plan(planner, &shrunk, 1000), []);
        // A full disk empties all logs.
        assert_eq!(plan(planner, &sizes, 0), [(1, 0), (2, 0), (3, 0), (4, 0)]);
    }
}
