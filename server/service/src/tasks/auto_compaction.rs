//! Compacts old revisions automatically, as etcd's `--auto-compaction-retention` does. A group's leader proposes each compaction.
//!
//! A node periodically samples the revisions of all its groups, because it may lead any of them later.
//! A group is compacted up to the revision that it had one retention period ago. As in etcd, the samples are lost at a restart.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use multiraft_engine::types::GroupId;
use multiraft_kv::{Credentials, Refusal, command};
use multiraft_proto::cluster::Policy;
use multiraft_proto::cluster::policy::Retention as PolicyRetention;
use multiraft_proto::etcdserverpb::{CompactionRequest, CompactionResponse};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::config::Retention;
use crate::error::has_cause;
use crate::groups::backend::Backend;
use crate::groups::gate::Gate;

/// The number of samples in one retention period.
const SAMPLES_PER_RETENTION: u32 = 10;
/// The minimum time between two samples.
const MIN_SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// The time between two samples if the retention is a number of revisions.
const SAMPLE_INTERVAL_FOR_REVISION_COUNT: Duration = Duration::from_secs(300);
/// The maximum time between two checks for a changed retention setting.
const POLICY_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The maximum number of groups that are compacted concurrently.
const MAX_CONCURRENT: usize = 32;
/// The revision of an empty store. A compaction up to it would discard nothing.
const FIRST_REVISION: i64 = 1;

/// The revision that a group had at one time.
#[derive(Debug)]
struct Sample {
    at: Instant,
    revision: i64,
}

/// The sampled revisions of one group, beginning with the oldest sample that is still needed.
#[derive(Debug, Default)]
struct RevisionSamples {
    samples: VecDeque<Sample>,
    /// The revision up to which this task has compacted the group.
    compacted: i64,
    /// The retention that applied at the last sample, and the time of that sample.
    last_sampled: Option<(Retention, Instant)>,
}

impl RevisionSamples {
    /// Records a sample. Returns the revision up to which the group should be compacted, if that has advanced.
    fn sample(&mut self, retention: Retention, now: Instant, revision: i64) -> Option<i64> {
        let last_revision = self.samples.back().map(|last| last.revision);
        if revision < self.compacted || last_revision.is_some_and(|last| revision < last) {
            *self = Self::default(); // the revision has fallen, so a new group has taken over this id
        }
        let first_kept = match retention {
            Retention::Revisions(kept) => revision - kept,
            Retention::Time(kept) => {
                if self
                    .samples
                    .back()
                    .is_none_or(|last| last.revision != revision)
                {
                    self.samples.push_back(Sample { at: now, revision });
                }
                // The first revision to keep is that of the newest sample that is at least one retention period old. Samples before
                // that one are dropped.
                let is_old = |sample: &Sample| now - sample.at >= kept;
                while self.samples.get(1).is_some_and(is_old) {
                    self.samples.pop_front();
                }
                let oldest = self.samples.front().filter(|sample| is_old(sample));
                oldest.map_or(0, |sample| sample.revision)
            }
        };
        (first_kept > self.compacted.max(FIRST_REVISION)).then_some(first_kept)
    }
}

/// Compacts the groups that this node leads. Never returns. `gate` gives access to each group's log and state.
///
/// A retention in a group's *policy* (its settings in the cluster's metadata records) overrides the `default`.
pub(crate) async fn compact<B: Backend>(gate: Gate<B>, default: Option<Retention>) {
    let sample_interval = |retention| match retention {
        Retention::Time(kept) => (kept / SAMPLES_PER_RETENTION).max(MIN_SAMPLE_INTERVAL),
        Retention::Revisions(_) => SAMPLE_INTERVAL_FOR_REVISION_COUNT,
    };
    compaction_loop(gate, default, sample_interval).await;
}

/// Returns the retention of a group, or `None` if all history is kept.
fn retention_of(policy: Policy, default: Option<Retention>) -> Option<Retention> {
    match policy.retention {
        None => default,
        Some(PolicyRetention::RetentionMillis(0) | PolicyRetention::RetentionRevisions(0)) => None,
        Some(PolicyRetention::RetentionMillis(millis)) => {
            Some(Retention::Time(Duration::from_millis(millis)))
        }
        Some(PolicyRetention::RetentionRevisions(count)) => {
            Some(Retention::Revisions(count.try_into().unwrap_or(i64::MAX)))
        }
    }
}

/// The loop of [`compact`]. `sample_interval` gives the time between two samples for a retention.
async fn compaction_loop<B: Backend>(
    gate: Gate<B>,
    default: Option<Retention>,
    sample_interval: impl Fn(Retention) -> Duration,
) {
    let mut groups: BTreeMap<GroupId, RevisionSamples> = BTreeMap::new();
    let backend = gate.backend();
    // The sleep before the next pass. Each pass resets it, and then lowers it to the shortest sample interval of any group.
    let mut pause = default.map_or(POLICY_CHECK_INTERVAL, &sample_interval);
    loop {
        tokio::time::sleep(pause.min(POLICY_CHECK_INTERVAL)).await;
        pause = default.map_or(POLICY_CHECK_INTERVAL, &sample_interval);
        // A node that is not registered ("enrolled") in a cluster has no policies. Without a default, it has nothing to compact.
        if default.is_none() && !backend.records().is_enrolled() {
            continue;
        }
        let led: BTreeSet<GroupId> = backend.led().into_iter().collect();
        let revisions = backend.machine().revisions_now();
        groups.retain(|group, _| revisions.contains_key(group));
        let (mut to_compact, now) = (Vec::new(), Instant::now());
        for (group, revision) in revisions {
            let Some(retention) = retention_of(backend.records().policy(group), default) else {
                groups.remove(&group);
                continue;
            };
            pause = pause.min(sample_interval(retention));
            let group_samples = groups.entry(group).or_default();
            // The group is skipped until its next sample is due, unless its retention has changed.
            if group_samples
                .last_sampled
                .is_some_and(|(last_retention, at)| {
                    last_retention == retention && now - at < sample_interval(retention)
                })
            {
                continue;
            }
            let first_kept = group_samples.sample(retention, now, revision);
            group_samples.last_sampled = Some((retention, now));
            // Each group is sampled, but only a group that this node leads is compacted.
            let first_kept = first_kept.filter(|_| led.contains(&group));
            to_compact.extend(first_kept.map(|first_kept| (group, first_kept)));
        }
        for batch in to_compact.chunks(MAX_CONCURRENT) {
            let batch = batch.iter().copied();
            let compactions =
                batch.map(|(group, first_kept)| compact_group(gate.clone(), group, first_kept));
            for (group, compacted) in compactions.collect::<JoinSet<_>>().join_all().await {
                groups.entry(group).or_default().compacted = compacted;
            }
        }
    }
}

/// Compacts a group up to revision `first_kept`. Returns the group, and its new `RevisionSamples::compacted`. That value is
/// `first_kept` after a success. It is 0 after a failure, so that the next sample tries again.
async fn compact_group<B: Backend>(
    gate: Gate<B>,
    group: GroupId,
    first_kept: i64,
) -> (GroupId, i64) {
    let request = command::Request::AutoCompact(CompactionRequest {
        revision: first_kept,
        physical: false,
    });
    let compacted = gate.propose::<CompactionResponse>(group, &Credentials::None, request);
    match compacted.await {
        Ok(_) => tracing::debug!(%group, first = first_kept, "older revisions are forgotten"),
        // The group is already compacted up to this revision.
        Err(status) if has_cause(&status, &Refusal::Compacted) => {}
        Err(status) => {
            tracing::debug!(%group, %status, "history is not compacted yet");
            return (group, 0);
        }
    }
    (group, first_kept)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests end at the first surprise")]
mod tests {
    use multiraft_proto::etcdserverpb::{PutRequest, PutResponse};

    use super::*;
    use crate::groups::testing::{GROUPS, GroupOfOne};

    #[test]
    fn compacts_up_to_the_revision_of_one_retention_period_ago() {
        let mut samples_of_group = RevisionSamples::default();
        let start = Instant::now();
        let kept = Retention::Time(Duration::from_secs(10));
        let mut at = |seconds, revision| {
            let first =
                samples_of_group.sample(kept, start + Duration::from_secs(seconds), revision);
            if let Some(first) = first {
                samples_of_group.compacted = first;
            }
            first
        };
        assert_eq!((at(0, 5), at(3, 7), at(9, 7)), (None, None, None));
        assert_eq!(at(10, 9), Some(5));
        assert_eq!(at(12, 9), None, "once is enough");
        assert_eq!(at(13, 9), Some(7));
        assert_eq!((at(30, 9), at(60, 9)), (Some(9), None));
        assert_eq!((at(61, 4), at(70, 12)), (None, None), "another group");
        assert_eq!(at(71, 12), Some(4));
    }

    #[tokio::test]
    async fn the_last_revisions_are_kept() {
        let gate = Gate::new(GroupOfOne::new());
        for _ in 2..=10 {
            let put = command::Request::Put(PutRequest {
                key: "k".into(),
                ..PutRequest::default()
            });
            let put = gate.propose::<PutResponse>(GROUPS[0], &Credentials::None, put);
            put.await.unwrap();
        }
        let compacting = tokio::spawn(compaction_loop(
            gate.clone(),
            Some(Retention::Revisions(3)),
            |_| Duration::from_millis(1),
        ));
        // The newest revision is 10, so a retention of 3 compacts up to revision 7. Wait until reading from revision 6 fails.
        let machine = gate.backend().machine();
        while machine
            .changes_now(GROUPS[0], 6)
            .is_none_or(|changes| changes.is_ok())
        {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        compacting.abort();
        let kept = machine.changes_now(GROUPS[0], 7).unwrap().unwrap();
        assert_eq!(kept.changes.len(), 4);
    }
}
