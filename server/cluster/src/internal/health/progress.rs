//! Detects stalled voters in the groups that this node leads. The node's periodic health evaluation (`Health::step`) calls it.
//! A *visit* is one reading of the replication progress of those groups.
//!
//! A voter that lacks entries of its leader's log *lags*, which is normal in a busy group. Two conditions are worse:
//! - The voter *stands still* if it lacks committed entries, and has acknowledged nothing between two visits. The check for full disks
//!   (`disk_space.rs`) does not count on such a voter for a quorum.
//! - The voter is *stalled* if it has stood still for `STALL_TIME`, and lacks committed entries.
//!
//! The cluster moves a voter that stays stalled to another node, so these harmless cases do not count as stalled:
//! - The voter's node has no connection. That fault is reported separately.
//! - The disk of either node is full or slow.
//! - The voter waits for a snapshot, which may be queued behind many others.
//! - The voter's node is catching up in other groups.
//!
//! These exemptions do not apply if the network path to the voter is *lossy*, which means that it drops large packets.
//!
//! A fault in the leader's own link can make healthy voters look stalled. That affects only a minority of the voters, because a quorum
//! has each committed entry.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use multiraft_engine::types::{GroupId, Index, NodeId};

use super::peers::Peers;
use super::{Action, LedGroup, StepContext, Verdicts};

/// The interval between two visits to the groups with a lagging member.
const VISIT_PERIOD: Duration = Duration::from_secs(5);
/// The interval between two visits to all groups that this node leads. Such visits happen only while some node lacks disk space.
const FULL_DISK_VISIT_PERIOD: Duration = Duration::from_millis(400);
/// How long a voter stands still before it is stalled.
const STALL_TIME: Duration = Duration::from_secs(10);
/// A voter that lacks only uncommitted entries also stands still, once it has acknowledged nothing for this long. Without this rule, a
/// group of three could stop for good:
/// 1. Follower A hangs.
/// 2. Follower B has a full disk. It rejects the group's entries, because the leader and A seem to form a quorum without it.
/// 3. Nothing commits, so A never lacks a committed entry, and its hang is never detected.
const UNCOMMITTED_GRACE_TIME: Duration = Duration::from_secs(3);

/// Selects which of the groups that this node leads are visited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// The groups in which a member lacks committed entries.
    Lagging,
    /// All groups that this node leads.
    All,
}

/// The results of the visits so far.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// The voters that lacked entries at the last visit.
    lagging: BTreeMap<NodeId, BTreeMap<GroupId, Lag>>,
    /// The nodes with a lagging voter that has acknowledged nothing between the last two visits. These nodes get a health check.
    suspects: BTreeSet<NodeId>,
    /// The last time at which each node was seen to catch up in some group. An entry expires after `STALL_TIME`.
    catching_up: BTreeMap<NodeId, Duration>,
    /// The time of the last visit.
    visited_at: Duration,
    /// Whether a visit was requested, and its result has not arrived yet.
    is_visiting: bool,
    /// The number of entries that this node had appended to its log at the previous `step`. A change shows that some group is active.
    logged_entries: u64,
    /// When `logged_entries` last changed.
    logged_at: Option<Duration>,
}

/// A lagging voter's match index, and its leader's commit index.
#[derive(Debug, Clone, Copy)]
struct Lag {
    matched: Index,
    commit: Index,
    /// The time of the first visit that found this match index.
    since: Duration,
    needs_snapshot: bool,
}

impl Progress {
    /// Compares the progress of these groups with that of the previous visit.
    pub fn on_visit(&mut self, now: Duration, groups: &[LedGroup]) {
        let previous_lags = std::mem::replace(&mut self.lagging, lagging_voters(now, groups));
        self.suspects.clear();
        self.catching_up.retain(|_, at| now < *at + STALL_TIME);
        for (node, previous_by_group) in previous_lags {
            for (group, previous) in previous_by_group {
                match self
                    .lagging
                    .get_mut(&node)
                    .and_then(|lags| lags.get_mut(&group))
                {
                    Some(lag) if lag.matched == previous.matched => {
                        lag.since = previous.since;
                        self.suspects.insert(node);
                    }
                    // The voter has advanced, or has stopped lagging (`lag` is `None`). The voters of a busy group do that all the time,
                    // so the node counts as catching up only if the voter had a real backlog:
                    // - It still lacks entries that were already committed at the previous visit, or
                    // - its match index was unchanged at the previous visit, whose time `self.visited_at` still holds.
                    lag => {
                        let lacks_older_commits =
                            lag.is_some_and(|lag| lag.matched < previous.commit);
                        let was_standing_still = previous.since < self.visited_at;
                        if lacks_older_commits || was_standing_still {
                            self.catching_up.insert(node, now);
                        }
                    }
                }
            }
        }
        self.visited_at = now;
        self.is_visiting = false;
    }

    /// Returns the nodes with a voter whose match index has not changed between the last two visits, although it lacks entries.
    pub fn suspects(&self) -> &BTreeSet<NodeId> {
        &self.suspects
    }

    /// Whether the group's voter on `node` lacks entries, and has stopped acknowledging them.
    pub fn stands_still(&self, group: GroupId, node: NodeId) -> bool {
        let lag = self.lagging.get(&node).and_then(|lags| lags.get(&group));
        lag.is_some_and(|lag| {
            let grace = if lag.matched < lag.commit {
                Duration::ZERO
            } else {
                UNCOMMITTED_GRACE_TIME
            };
            lag.since + grace < self.visited_at
        })
    }

    /// Adds the stalled voters to `verdicts`, the results of the health evaluation, and requests the next visit when it is due.
    pub fn step(
        &mut self,
        context: StepContext,
        peers: &Peers,
        verdicts: &mut Verdicts,
        actions: &mut Vec<Action>,
    ) {
        for &node in &self.suspects {
            let stalled = self.stalled_groups_of(node, peers, verdicts);
            if !stalled.is_empty() {
                verdicts.stalled_voters.insert(node, stalled);
            }
        }
        if self.logged_entries != context.observed.logged_entries {
            self.logged_entries = context.observed.logged_entries;
            self.logged_at = Some(context.now);
        }
        // A new entry commits only after a delay. Visits therefore continue until a whole period after the last entry was logged.
        let has_new_entries = self
            .logged_at
            .is_some_and(|at| self.visited_at < at + VISIT_PERIOD);
        let (scope, period) = if !verdicts.full_nodes.is_empty() {
            (Scope::All, FULL_DISK_VISIT_PERIOD)
        } else if has_new_entries || !self.lagging.is_empty() {
            (Scope::Lagging, VISIT_PERIOD)
        } else {
            return;
        };
        if !self.is_visiting && context.now >= self.visited_at + period {
            self.is_visiting = true;
            actions.push(Action::ReadReplicationProgress(scope));
        }
    }

    /// Returns the groups in which the voter on `node` is stalled, apart from the exemptions that the module comment lists.
    fn stalled_groups_of(
        &self,
        node: NodeId,
        peers: &Peers,
        verdicts: &Verdicts,
    ) -> BTreeSet<GroupId> {
        let is_lossy = verdicts.lossy_peers.contains(&node);
        // `verdicts.disk` is this node's disk. A "sick" disk is full, slow or failed. `reached` has the peers with a working connection.
        let has_harmless_cause = verdicts.disk.is_sick()
            || !verdicts.reached.contains(&node)
            || peers.may_have_sick_disk(node)
            || verdicts.full_nodes.contains(&node)
            || self.catching_up.contains_key(&node);
        if has_harmless_cause && !is_lossy {
            return BTreeSet::new();
        }
        self.lagging[&node]
            .iter()
            .filter(|(_, lag)| {
                lag.matched < lag.commit && self.visited_at >= lag.since + STALL_TIME
            })
            .filter(|(_, lag)| is_lossy || !lag.needs_snapshot)
            .map(|(group, _)| *group)
            .collect()
    }
}

/// Returns the voters that lack entries of their leader's log, by node and group.
fn lagging_voters(now: Duration, groups: &[LedGroup]) -> BTreeMap<NodeId, BTreeMap<GroupId, Lag>> {
    let mut lags = BTreeMap::<_, BTreeMap<_, _>>::new();
    for led in groups {
        let is_voter =
            |node| led.members.voters.contains(node) || led.members.outgoing.contains(node);
        for follower in &led.followers {
            if follower.matched < led.last && is_voter(&follower.node) {
                let lag = Lag {
                    matched: follower.matched,
                    commit: led.commit,
                    since: now,
                    needs_snapshot: follower.needs_snapshot,
                };
                lags.entry(follower.node)
                    .or_default()
                    .insert(led.group, lag);
            }
        }
    }
    lags
}

#[cfg(test)]
mod tests {
    use multiraft_engine::raft::membership::Configuration;

    use super::super::Follower;
    use super::*;

    #[test]
    fn a_voter_that_lacks_only_uncommitted_entries_gets_a_grace_period() {
        let (group, node) = (GroupId(7), NodeId::new(2).expect("not 0"));
        // Each case has the voter's match index, the seconds between two visits, and whether the voter stands still. The leader has
        // committed entry 5, and its log ends at entry 6.
        for case @ (matched, seconds, want) in
            [(4, 1, true), (5, 1, false), (5, 4, true), (6, 4, false)]
        {
            let led = [LedGroup {
                group,
                members: Configuration {
                    voters: [node].into(),
                    ..Configuration::default()
                },
                commit: Index(5),
                last: Index(6),
                followers: vec![Follower {
                    node,
                    matched: Index(matched),
                    is_reached: true,
                    needs_snapshot: false,
                }],
            }];
            let mut progress = Progress::default();
            progress.on_visit(Duration::ZERO, &led);
            progress.on_visit(Duration::from_secs(seconds), &led);
            assert_eq!(progress.stands_still(group, node), want, "{case:?}");
        }
    }
}
