//! Counts the *stopped* groups for the web console. Such a group has a leader, but accepts no new data.

use std::collections::{BTreeMap, BTreeSet};

use multiraft_proto::console::{Health, Node, Report};

use super::unpack;
use crate::console::diagnosis::is_down;

/// The reasons why groups refuse writes.
///
/// Only the reports of replicas that have data and know a leader are used, because other replicas may be out of date.
#[derive(Default)]
pub(super) struct Obstacles {
    /// The groups with an etcd alarm, which stops all puts.
    pub alarmed: BTreeSet<u32>,
    /// The groups that cannot commit, because their quorum needs a voter whose disk is full.
    lacking_space: BTreeSet<u32>,
    /// The groups with a replica that can serve: it runs, stores undamaged data, and knows a leader.
    served: BTreeSet<u32>,
}

impl Obstacles {
    pub fn new(reports: &BTreeMap<u32, Report>, nodes: &[Node]) -> Self {
        let mut obstacles = Self::default();
        let running = nodes.iter().filter(|node| !is_down(node));
        for report in running.filter_map(|node| reports.get(&node.node_id)) {
            // `unpack` decodes the report's compact list into pairs of group id and health.
            let states = report.groups.iter().flat_map(unpack);
            // `Health` is ordered from good to bad, so this excludes `Damaged` and `NoLeader`.
            let undamaged = states.filter(|(_, health)| *health < Health::Damaged);
            let mut served: BTreeSet<u32> = undamaged.map(|(id, _)| id).collect();
            // `witnessed` lists the groups in which the node is a witness, a voter without data. Its report on them does not count.
            for id in &report.witnessed {
                served.remove(id);
            }
            let is_served = |id: &&u32| served.contains(*id);
            obstacles
                .alarmed
                .extend(report.alarmed.iter().filter(is_served));
            obstacles
                .lacking_space
                .extend(report.without_room.iter().filter(is_served));
            obstacles.served.extend(served);
        }
        obstacles
    }

    /// Returns the number of groups that accept no new data.
    ///
    /// `at_quota` has the groups that had reached their storage quota. That list may be outdated, so a group in it counts
    /// only if its health in `groups` is `Quota` or `Damaged`.
    pub fn count_stopped(&self, groups: &[(u32, Health)], at_quota: &BTreeMap<u32, String>) -> u32 {
        let stopped = groups.iter().filter(|(id, health)| match health {
            Health::NoLeader => false,
            // The group has no replica left that can serve.
            Health::Damaged if !self.served.contains(id) => true,
            Health::Quota | Health::Damaged if at_quota.contains_key(id) => true,
            _ => self.alarmed.contains(id) || self.lacking_space.contains(id),
        });
        u32::try_from(stopped.count()).unwrap_or(u32::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::Health::{Damaged, Healthy, NoLeader, Quota};
    use super::*;
    use crate::console::merge::{overview, pack};

    #[test]
    fn only_reports_of_serving_replicas_mark_a_group_as_stopped() {
        // Each case has two replicas of group 7. A replica is its health, and keywords that describe its node's report.
        for case @ (replicas, is_at_quota, want) in [
            ([(Quota, ""), (Quota, "")], false, 0),
            ([(Quota, ""), (Quota, "")], true, 1),
            ([(Healthy, ""), (Healthy, "")], true, 0),
            ([(Quota, "full"), (Healthy, "")], false, 1),
            ([(Quota, "full down"), (Quota, "")], false, 0),
            ([(NoLeader, "full"), (NoLeader, "")], true, 0),
            ([(Healthy, "alarm"), (Healthy, "alarm")], false, 1),
            ([(NoLeader, "alarm"), (Healthy, "")], false, 0),
            ([(Damaged, ""), (Healthy, "")], false, 0),
            ([(Damaged, ""), (Damaged, "")], false, 1),
            ([(Damaged, ""), (Healthy, "witness")], false, 1),
            ([(Damaged, ""), (Healthy, "down")], false, 1),
        ] {
            let reports = (1..).zip(replicas).map(|(node_id, (health, keywords))| {
                let listed = |word: &str| keywords.matches(word).map(|_| 7).collect();
                let node = Node {
                    node_id,
                    // A node is down if `silence` is not empty.
                    silence: keywords.matches("down").collect(),
                    ..Node::default()
                };
                let report = Report {
                    node: Some(node),
                    groups: Some(pack(&[(7, health)])),
                    without_room: listed("full"),
                    alarmed: listed("alarm"),
                    witnessed: listed("witness"),
                    ..Report::default()
                };
                (node_id, report)
            });
            let at_quota = is_at_quota.then(|| (7, String::new())).into_iter();
            let merged = overview(1, &reports.collect(), &at_quota.collect(), None);
            assert_eq!(merged.stopped_groups, want, "{case:?}");
        }
    }
}
