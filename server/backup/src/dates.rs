//! Detects wrong clocks in a backup, so that a restore to a given time does not silently get data from another time.
//!
//! A group's leader uploads objects (snapshots and incremental changes) to a bucket. Each object has two timestamps: `stamp` from its
//! writer's clock, and `stored` from the bucket's clock. This module compares them for the restore planning, and has no I/O.
//!
//! The bucket's timestamp alone never overrides the writer's, because copying a bucket gives all objects the time of that copy.

use std::time::Duration;

use crate::name::{Listed, Piece, RecordsName};
use crate::object::Mark;
use crate::time::Time;

/// How far the timestamps of two leaders with correct clocks may be out of order.
pub(crate) const ORDER_TOLERANCE: Duration = Duration::from_secs(2);
/// How far a correct clock may differ from the bucket's timestamp. The tolerance allows for a small upload and its retries.
pub(crate) const TOLERANCE: Duration = Duration::from_secs(60);
/// The assumed minimum speed of a large upload.
const BYTES_PER_SECOND: u64 = 1 << 20;
const WRONG_CLOCK: &str =
    "a clock may have been wrong, so check that the point is from the right time";

/// An object name that contains its writer's timestamp.
pub trait Stamped {
    fn stamp(&self) -> Time;
}

impl Stamped for Piece {
    fn stamp(&self) -> Time {
        self.time
    }
}

impl Stamped for RecordsName {
    fn stamp(&self) -> Time {
        self.time
    }
}

/// Returns `stamp`, the writer's timestamp. If `stamp` is more than `TOLERANCE` ahead of the bucket's timestamp, the writer's clock is
/// taken to be wrong, and `stored` is returned.
pub(crate) fn capped(stamp: Time, stored: Time) -> Time {
    if stamp.minus(TOLERANCE) > stored {
        stored
    } else {
        stamp
    }
}

impl<N: Stamped> Listed<N> {
    /// Returns the writer's timestamp, limited by the bucket's as in [`capped`].
    pub(crate) fn capped(&self) -> Time {
        capped(self.name.stamp(), self.stored)
    }

    /// Whether the two timestamps differ by more than the tolerance and the upload's duration can explain.
    fn is_skewed(&self) -> bool {
        let max_upload_time = TOLERANCE + Duration::from_secs(self.bytes / BYTES_PER_SECOND);
        self.name.stamp() != self.capped() || self.name.stamp() < self.stored.minus(max_upload_time)
    }
}

/// Returns the end time of each object: a time by which its content was complete. This is normally the writer's timestamp.
///
/// An object is *backdated* if its writer's timestamp is earlier than both its bucket timestamp and the time of a preceding object.
/// A backdated object ends at its bucket timestamp.
///
/// That rule prevents this failure: 1. a leader's clock is two hours behind; 2. its upload appears to be two hours older than it is;
/// 3. a restore to a time within those hours selects that upload, and gets later data.
pub(crate) fn ends<N: Stamped>(history: &[Listed<N>]) -> Vec<Time> {
    let mut latest = Time::default();
    let end = |object: &Listed<N>| {
        let stamp = object.name.stamp();
        let is_backdated = stamp < latest.min(object.stored).minus(ORDER_TOLERANCE);
        latest = latest.max(object.capped());
        if is_backdated { object.stored } else { stamp }
    };
    history.iter().map(end).collect()
}

/// Removes the marks whose times are out of order, and returns whether any was removed.
///
/// A mark records when the group reached a revision. Its time must not be before that of a preceding mark, or after `end`. A mark for
/// a revision beyond `previous_object` must not be older than that object either.
pub(crate) fn keep_ordered(
    marks: &mut Vec<Mark>,
    previous_object: Option<&Listed>,
    end: Time,
) -> bool {
    let (mut latest, mut is_disordered) = (Time::default(), false);
    marks.retain(|mark| {
        let earlier = previous_object.filter(|it| it.name.revision < mark.revision);
        latest = latest.max(earlier.map_or(latest, Listed::capped));
        let time = Time(mark.millis);
        let is_ordered =
            latest.minus(ORDER_TOLERANCE) <= time && time.minus(ORDER_TOLERANCE) <= end;
        if is_ordered {
            latest = latest.max(time);
        }
        is_disordered |= !is_ordered;
        is_ordered
    });
    is_disordered
}

/// Returns a warning if the writers' clocks and the bucket's clock disagree on which objects existed at `time`. The bucket's timestamps
/// are ignored for times before `first_upload`, because the bucket may be a later copy.
pub(crate) fn clock_warning<N: Stamped>(
    history: &[Listed<N>],
    time: Time,
    first_upload: Time,
) -> Option<String> {
    let ends = ends(history);
    // The index of the object that follows the last one that had ended by `time`.
    let first_incomplete = ends
        .iter()
        .rposition(|end| *end <= time)
        .map_or(0, |last| last + 1);
    // A bucket on its writer's own disk shares the writer's wrong clock, so only the order of the objects reveals the error. The sign is
    // that the last object before `time` follows an object with a much later timestamp.
    if let Some((last, earlier)) = history[..first_incomplete].split_last()
        && let Some(latest) = earlier.iter().map(Listed::capped).max()
        && latest > time
        && latest.minus(TOLERANCE) > last.name.stamp()
    {
        let stamp = last.name.stamp();
        return Some(format!(
            "{WRONG_CLOCK}: an upload of {stamp} follows one of {latest}"
        ));
    }
    // An object is suspect if it was backdated to before `time`. It is also suspect if its two timestamps differ too much, and could
    // change which objects the restore uses.
    let clocks_disagree = |(at, object): &(usize, &Listed<N>)| {
        let has_ended = object.name.stamp() <= time;
        let affects_choice = *at == first_incomplete || has_ended != (object.stored <= time);
        (has_ended && ends[*at] > time)
            || (affects_choice && object.is_skewed() && first_upload <= time)
    };
    let (_, object) = history.iter().enumerate().find(clocks_disagree)?;
    Some(format!(
        "{WRONG_CLOCK}: an upload is from {} by its node, and from {} by the bucket",
        object.name.stamp(),
        object.stored
    ))
}
