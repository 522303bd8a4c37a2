//! The past of a ledger, and the rules for a point that is restored from it.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use multiraft_proto::mvccpb::KeyValue;
use prost_reflect::prost_types::Timestamp;

/// The precision of a time in the bucket.
const PRECISION: Duration = Duration::from_secs(2);

pub type Keys = BTreeMap<Bytes, KeyValue>;

/// A state of a ledger. A replacement and a quorum recovery repeat the keys of an earlier one.
#[derive(Clone)]
pub struct Version {
    pub revision: i64,
    pub keys: Keys,
    /// The call that made it.
    during: Range<SystemTime>,
    /// The only timeline that has it, after a quorum recovery.
    pub lost_in: Option<u32>,
}

pub struct Past {
    /// The states in the order of time.
    pub versions: Vec<Version>,
    /// The end of each `backup now`, and the newest version at its start.
    pub shipped: Vec<(SystemTime, usize)>,
    /// The revisions that were compacted before a `backup now`.
    pub endangered: Vec<RangeInclusive<i64>>,
    /// The number of quorum recoveries of the present group.
    pub timeline: u32,
}

#[derive(Debug, Clone, Copy)]
pub enum Point {
    Version(usize),
    Time(SystemTime),
}

pub struct Restore {
    pub point: Point,
    /// The keys of the new group, or the command's error.
    pub keys: Result<Keys, String>,
    /// The gaps that were reported afterwards.
    pub gaps: Vec<RangeInclusive<i64>>,
    /// The start of the retention at that time.
    pub kept_since: SystemTime,
}

impl Past {
    pub fn new(now: SystemTime) -> Self {
        let mut past = Self {
            versions: Vec::new(),
            shipped: Vec::new(),
            endangered: Vec::new(),
            timeline: 0,
        };
        past.push(1, Keys::new(), now..now);
        past
    }

    pub fn push(&mut self, revision: i64, keys: Keys, during: Range<SystemTime>) -> usize {
        self.versions.push(Version {
            revision,
            keys,
            during,
            lost_in: None,
        });
        self.newest()
    }

    pub fn newest(&self) -> usize {
        self.versions.len() - 1
    }

    pub fn present(&self) -> &Version {
        &self.versions[self.newest()]
    }

    /// Whether a version was certainly not superseded before a time.
    pub fn lasted_until(&self, version: usize, time: SystemTime) -> bool {
        self.versions
            .get(version + 1)
            .is_none_or(|next| next.during.start >= time)
    }

    /// The flags that select a point.
    pub fn flags(&self, point: Point) -> String {
        match point {
            Point::Time(time) => format!("--at {}", Timestamp::from(time)),
            Point::Version(version) => {
                let Version {
                    revision, lost_in, ..
                } = self.versions[version];
                let timeline = lost_in.map(|it| format!(" --timeline {it}"));
                format!("--revision {revision}{}", timeline.unwrap_or_default())
            }
        }
    }

    /// The versions that a point may give. A new leader lacks the times of earlier writes, so a time may resolve to an
    /// older version. That version is never older than the last `backup now`.
    fn candidates(&self, point: Point) -> Range<usize> {
        match point {
            Point::Version(version) => version..version + 1,
            Point::Time(time) => {
                let shipped = self.shipped.iter().rfind(|it| it.0 + PRECISION <= time);
                let end = self.versions.partition_point(|it| it.during.start <= time);
                shipped.map_or(0, |it| it.1)..end
            }
        }
    }
}

/// Returns the kind of a sound outcome, or the broken rule.
pub fn judge(past: &Past, restore: &Restore) -> Result<&'static str, String> {
    for gap in &restore.gaps {
        let is_endangered = |revision| past.endangered.iter().any(|it| it.contains(&revision));
        if !gap.clone().all(is_endangered) {
            return Err(format!("no compaction explains the gap {gap:?}"));
        }
    }
    match &restore.keys {
        Ok(keys) => judge_keys(past, restore.point, keys),
        Err(cause) => judge_failure(past, restore, cause),
    }
}

fn judge_keys(past: &Past, point: Point, keys: &Keys) -> Result<&'static str, String> {
    let candidates = past.candidates(point);
    let Some(found) = candidates
        .clone()
        .rfind(|&it| past.versions[it].keys == *keys)
    else {
        let due: Vec<_> = candidates.map(|it| past.versions[it].revision).collect();
        return Err(match past.versions.iter().find(|it| it.keys == *keys) {
            Some(other) => format!(
                "the keys are those of revision {}, and not of {due:?}",
                other.revision
            ),
            None => format!("the tenant never had these keys: {keys:?}"),
        });
    };
    let next = past.versions.get(found + 1);
    Ok(match point {
        Point::Version(_) if past.versions[found].lost_in.is_some() => "points of former timelines",
        Point::Version(_) => "points by revision",
        Point::Time(time) if next.is_some_and(|it| it.during.end + PRECISION < time) => {
            "points by time, over 2 s early"
        }
        Point::Time(_) => "points by time",
    })
}

fn judge_failure(past: &Past, restore: &Restore, cause: &str) -> Result<&'static str, String> {
    let is_in_gap = |it: &Version| restore.gaps.iter().any(|gap| gap.contains(&it.revision));
    // The bucket does not know when the first revision of a gap was written.
    let (reach, is_kept) = match restore.point {
        Point::Version(version) => (0, past.lasted_until(version, restore.kept_since)),
        Point::Time(time) => (1, time >= restore.kept_since),
    };
    let Range { start, end } = past.candidates(restore.point);
    let mut versions = past.versions.iter().take(end + reach).skip(start);
    if cause.contains("gap") && versions.any(is_in_gap) {
        Ok("points in gaps")
    } else if is_kept {
        Err(format!(
            "a point outside the gaps {:?} fails: {cause}",
            restore.gaps
        ))
    } else {
        Ok("points that expired")
    }
}
