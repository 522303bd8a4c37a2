//! Watchers of the whole range, which go on through another node where they were.

use std::time::Duration;

use multiraft_proto::etcdserverpb::{WatchCreateRequest, WatchResponse};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, interval, timeout_at};
use tonic::Status;

use super::Group;
use super::draw::{RANGE, RANGE_END};
use super::record::{Ending, Stretch};
use crate::Cluster;
use crate::call::address;
use crate::watch::Watch;

/// How long a watcher stays with a node.
const STAY_MS: std::ops::Range<u64> = 500..6_000;
/// Before it goes to the next one.
const PAUSE_MS: std::ops::Range<u64> = 0..300;
/// The same for one that is to be far behind then, and may find history compacted.
const LONG_PAUSE_MS: std::ops::Range<u64> = 1_000..5_000;
/// How often a watcher asks how far it is.
const PROGRESS_PERIOD: Duration = Duration::from_millis(300);

impl Group {
    /// Watches from the first revision on, through one node after the other, until the history is over.
    pub async fn watch(&self, watcher: u32, cluster: &Cluster) {
        let who = u64::from(self.id) << 16 | u64::from(watcher);
        let mut rng = SmallRng::seed_from_u64(cluster.plan.seed ^ who << 24);
        let mut from = 1;
        while !self.is_over() {
            let node = rng.random_range(1..=cluster.plan.members);
            let until = Instant::now() + Duration::from_millis(rng.random_range(STAY_MS));
            from = self
                .watch_from(cluster, (watcher, node), from, (i64::MAX, until))
                .await;
            let is_long = rng.random_ratio(1, 8);
            let pause = rng.random_range(if is_long { LONG_PAUSE_MS } else { PAUSE_MS });
            self.rest(Duration::from_millis(pause)).await;
        }
    }

    /// Watches through one node until it has told all before a revision, or for so long. Gives where to go on.
    pub async fn watch_from(
        &self,
        cluster: &Cluster,
        (watcher, node): (u32, u32),
        from: i64,
        (end, until): (i64, Instant),
    ) -> i64 {
        let mut stretch = Stretch {
            watcher,
            node,
            from,
            end: from,
            told: Vec::new(),
            ending: Ending::Left,
        };
        let listening = self.listen(cluster, &mut stretch, end);
        if let Ok(Err(status)) = timeout_at(until, listening).await {
            let (code, text) = (status.code(), status.message());
            cluster.note(format!("    {stretch} ends: {code:?}, {text}"));
        }
        let next = match stretch.ending {
            Ending::Compacted(at) => at,
            Ending::Left | Ending::Canceled(_) => stretch.end,
        };
        self.write_down_watch(stretch);
        next
    }

    async fn listen(
        &self,
        cluster: &Cluster,
        stretch: &mut Stretch,
        end: i64,
    ) -> Result<(), Status> {
        let create = WatchCreateRequest {
            key: RANGE.into(),
            range_end: RANGE_END.into(),
            start_revision: stretch.from,
            prev_kv: true,
            ..WatchCreateRequest::default()
        };
        let channel = &cluster.node(stretch.node).channel;
        let group = self.id.to_string();
        let mut watch = Watch::open(channel, create, |it| address(&group, it)).await?;
        let mut progress = interval(PROGRESS_PERIOD);
        while stretch.end < end && stretch.ending == Ending::Left {
            tokio::select! {
                answer = watch.next() => self.note_answer(stretch, answer?),
                _ = progress.tick() => watch.request_progress().await?,
            }
        }
        Ok(())
    }

    fn note_answer(&self, stretch: &mut Stretch, answer: WatchResponse) {
        if answer.compact_revision != 0 {
            stretch.ending = Ending::Compacted(answer.compact_revision);
        } else if answer.canceled {
            stretch.ending = Ending::Canceled(answer.cancel_reason);
        } else if !answer.created {
            let now = self.began.elapsed();
            let events = answer.events.into_iter();
            stretch.told.extend(events.map(|event| (now, event)));
            let revision = answer.header.map_or(0, |header| header.revision);
            stretch.end = stretch.end.max(revision + 1);
            self.note_revision(revision);
            self.note_watched(stretch.from, stretch.end);
        }
    }
}
