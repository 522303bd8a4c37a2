//! Records when a group reached each revision, so that a restore can translate a time into a revision.
//!
//! A *mark* is one pair of a time and a revision. The leader keeps its marks in memory until it uploads them to the backup bucket.

use crate::object::Mark;
use crate::time::Time;

/// The maximum number of marks of one group. That many marks take 16 KiB. During a long outage of the bucket, some marks are dropped
/// ("thinned out") to stay within this limit.
pub(crate) const MAX_MARKS: usize = 1024;

/// The marks of one group that have not been uploaded yet.
#[derive(Debug, Default)]
pub struct Marks {
    list: Vec<Mark>,
    /// The latest sample, even if its revision is not new.
    last: Option<Mark>,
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
        // If the clock goes back, `behind_since` follows it. Otherwise the backup would show no lag until the clock has caught up.
        self.behind_since = self.behind_since.map(|since| since.min(now));
        let known = self.last.map(|last| last.revision);
        let Some(revision) = revision.max(known) else {
            return;
        };
        let mark = Mark {
            millis: now.0,
            revision,
        };
        let previous_mark = self.last.replace(mark);
        if Some(revision) == known {
            return;
        }
        if self.list.is_empty() {
            // The previous mark ends an idle period. It is kept, so that the period can be restored even if later changes are lost.
            self.list.extend(previous_mark);
        } else if self.list.len() >= MAX_MARKS {
            self.thin();
        }
        self.list.push(mark);
        self.note_behind(now);
    }

    /// Drops marks to free space. Time is divided into equal steps, and the last mark of each step is kept, as is the oldest mark of
    /// the list. The length of a step doubles as the outage gets longer.
    fn thin(&mut self) {
        let (first, last) = (self.list[0], self.list[self.list.len() - 1]);
        let span = last.millis.abs_diff(first.millis);
        let step = (2 * span / MAX_MARKS as u64 + 1).next_power_of_two();
        let steps = self.list[1..].chunk_by(|a, b| a.millis / step == b.millis / step);
        let kept = steps.map(|marks| marks[marks.len() - 1]);
        self.list = std::iter::once(first).chain(kept).collect();
        self.is_thinned = true;
    }

    /// Whether marks were dropped to stay within `MAX_MARKS`.
    pub fn is_thinned(&self) -> bool {
        self.is_thinned
    }

    /// Returns the marks up to and including `revision`.
    pub fn up_to(&self, revision: i64) -> Vec<Mark> {
        self.list
            .iter()
            .copied()
            .filter(|mark| mark.revision <= revision)
            .collect()
    }

    /// Records a successful upload: the bucket has all changes up to `revision`, which the group had at `time`.
    pub fn on_shipped(&mut self, time: Time, revision: i64) {
        self.list.retain(|mark| mark.revision > revision);
        self.list.shrink_to_fit();
        // Marks can be missing only between two remaining marks, so the flag is cleared once fewer than two remain.
        self.is_thinned &= self.list.len() > 1;
        self.behind_since = self.list.first().map(|mark| Time(mark.millis));
        if self.last.is_none_or(|last| last.revision < revision) {
            self.last = Some(Mark {
                millis: time.0,
                revision,
            });
        }
    }
}
