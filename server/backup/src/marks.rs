//! Records when a group reached each revision, so that a restore can translate a time into a revision.
//!
//! A *mark* is one pair of a time and a revision. The leader keeps its marks in memory until it uploads them to the backup bucket.
//! It *samples* the group's revision periodically, and a sample with a new revision becomes a mark.

use crate::object::Mark;
use crate::time::Time;

/// The maximum number of marks of one group. That many marks take 16 KiB. During a long outage of the bucket, some marks are dropped
/// ("thinned out") to stay within this limit.
pub(crate) const MAX_MARKS: usize = 1024;

/// The marks of one group that have not been uploaded yet.
#[derive(Debug, Default)]
pub struct Marks {
    /// The marks, oldest first.
    pending: Vec<Mark>,
    /// The latest sample, even if its revision is not new.
    last_sample: Option<Mark>,
    /// The time of the oldest change that the bucket may lack. `None` if the bucket is up to date.
    behind_since: Option<Time>,
    is_thinned: bool,
}

impl Marks {
    /// Returns the time of the oldest change that the bucket may lack.
    pub fn behind_since(&self) -> Option<Time> {
        self.behind_since
    }

    /// Records that the bucket lacks a change as of `now`. An earlier `behind_since` is kept.
    pub fn note_behind(&mut self, now: Time) {
        self.behind_since.get_or_insert(now);
    }

    /// Records the revision that the group had just before `now`. A `revision` of `None` means no change since the node's start.
    pub fn sample(&mut self, now: Time, revision: Option<i64>) {
        // If the clock goes back, `behind_since` is lowered to `now`. Otherwise the backup would show no lag until the clock has caught up.
        self.behind_since = self.behind_since.map(|since| since.min(now));
        let last_revision = self.last_sample.map(|last| last.revision);
        // The sampled revision never goes back. `None` is less than any revision, so it repeats the last sample's revision.
        let Some(revision) = revision.max(last_revision) else {
            return;
        };
        let mark = Mark {
            millis: now.0,
            revision,
        };
        let previous_sample = self.last_sample.replace(mark);
        if Some(revision) == last_revision {
            return;
        }
        if self.pending.is_empty() {
            // The group was idle until the previous sample. That sample is kept as a mark, so that a restore to a time within the idle
            // period works even if the later changes are lost.
            self.pending.extend(previous_sample);
        } else if self.pending.len() >= MAX_MARKS {
            self.thin();
        }
        self.pending.push(mark);
        self.note_behind(now);
    }

    /// Drops marks to free space. Time is divided into equal steps, and the last mark of each step is kept, as is the oldest
    /// mark. The length of a step doubles as the outage gets longer.
    fn thin(&mut self) {
        let (first, last) = (self.pending[0], self.pending[self.pending.len() - 1]);
        let span = last.millis.abs_diff(first.millis);
        // This length divides the span into at most about `MAX_MARKS / 2` steps, so about half of the space becomes free.
        let step = (2 * span / MAX_MARKS as u64 + 1).next_power_of_two();
        let steps = self.pending[1..].chunk_by(|a, b| a.millis / step == b.millis / step);
        let kept = steps.map(|marks| marks[marks.len() - 1]);
        self.pending = std::iter::once(first).chain(kept).collect();
        self.is_thinned = true;
    }

    /// Whether marks were dropped to stay within `MAX_MARKS`.
    pub fn is_thinned(&self) -> bool {
        self.is_thinned
    }

    /// Returns the marks up to and including `revision`.
    pub fn up_to(&self, revision: i64) -> Vec<Mark> {
        self.pending
            .iter()
            .copied()
            .filter(|mark| mark.revision <= revision)
            .collect()
    }

    /// Records a successful upload: the bucket has all changes up to `revision`, which the group had at `time`.
    pub fn on_shipped(&mut self, time: Time, revision: i64) {
        self.pending.retain(|mark| mark.revision > revision);
        self.pending.shrink_to_fit();
        // `thin` drops marks only between two others, so `is_thinned` is cleared once fewer than two marks remain.
        self.is_thinned &= self.pending.len() > 1;
        self.behind_since = self.pending.first().map(|mark| Time(mark.millis));
        // The upload may be ahead of the last sample. It then counts as a sample, so that `sample` does not report its revision as new.
        if self.last_sample.is_none_or(|last| last.revision < revision) {
            self.last_sample = Some(Mark {
                millis: time.0,
                revision,
            });
        }
    }
}
