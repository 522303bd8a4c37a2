//! Tracks the replicas that this node has lost, until their groups have all their voters again. `Health::step` calls it.
//!
//! A replica is *missing* if the group's record lists this node as a voter, and the node has no replica. A replica that stays missing is
//! *lost*. The cluster then removes the voter, and adds a new one. The node fails its readiness check until both steps have ended.
//! Without this rule:
//!
//! 1. A node gives up its replicas after a conflict.
//! 2. Its groups have two of three voters, and the node reports that it is ready.
//! 3. A rolling update stops the next node, and those groups lose their quorum.
//!
//! A group without a leader does not keep the node unready. It cannot add a voter, and the stop of another node costs it nothing.
//! One such group could otherwise take all its nodes out of their load balancer.
//!
//! A replica that an operator must start by hand, and has never started, is reported as lost but does not keep the node unready. Nothing
//! would replace it. An external controller that fails while it creates three groups could otherwise leave three nodes unready for good.

use std::collections::BTreeMap;
use std::time::Duration;

use multiraft_engine::raft::membership::Configuration;
use multiraft_engine::types::GroupId;

use super::peers::Peers;
use super::timing::FirstSeenTimes;
use super::{Standing, StepContext, Verdicts};

/// A lost replica keeps the node unready for this long after a member has last reported a leader of its group.
const LEADERLESS_GRACE_TIME: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct LostReplicas {
    missing: FirstSeenTimes<GroupId>,
    /// The lost replicas, each with the last time at which its group may have had a leader.
    lost: BTreeMap<GroupId, Duration>,
}

impl LostReplicas {
    pub fn is_empty(&self) -> bool {
        self.lost.is_empty()
    }

    /// Tracks the replicas that were lost before a restart. `step` would not find them all again: a replica is no longer missing once
    /// its group's record has dropped this node.
    pub fn resume(&mut self, now: Duration, groups: Vec<GroupId>) {
        self.lost
            .extend(groups.into_iter().map(|group| (group, now)));
    }

    /// Sets [`Verdicts::lost_replicas`], and returns the first of their groups that keeps the node unready.
    ///
    /// A record follows an operator's removal of a member with a short delay, so a ready node waits before it counts a replica as lost.
    /// An unready node counts it at once. Otherwise the node could become ready for a moment, if its other problem ended during the wait.
    pub fn step(
        &mut self,
        context: StepContext,
        is_ready: bool,
        peers: &Peers,
        verdicts: &mut Verdicts,
    ) -> Option<GroupId> {
        let StepContext { now, observed, .. } = context;
        self.missing.update(now, observed.missing.iter().copied());
        for &group in observed.missing.iter() {
            if !is_ready || self.missing.age(now, group) > context.settings.settling_time() {
                self.lost.entry(group).or_insert(now);
            }
        }
        self.lost.retain(|&group, had_leader_at| {
            let Some(recorded) = observed.lookups.recorded_voters(group) else {
                return false;
            };
            let replica = observed.lookups.replica(group);
            let is_voter_restored = if recorded.voters.contains(&context.settings.node) {
                matches!(replica.standing, Standing::Current | Standing::Witness)
            } else {
                recorded.is_complete
            };
            let members = Configuration {
                voters: recorded.voters,
                ..Configuration::default()
            };
            if peers.any_knows_leader(group, &members, Duration::ZERO) {
                *had_leader_at = now;
            }
            !is_voter_restored
        });
        verdicts.lost_replicas = self.lost.keys().copied().collect();
        let lost = self.lost.iter();
        let with_leader =
            lost.filter(|(_, had_leader_at)| now < **had_leader_at + LEADERLESS_GRACE_TIME);
        with_leader.map(|(group, _)| *group).find(|group| {
            let recorded = observed.lookups.recorded_voters(*group);
            recorded.is_some_and(|recorded| !recorded.may_be_unstarted)
        })
    }
}
