//! Detects wrong clocks in a backup, so that a restore to a given time does not silently get data from another time.
//!
//! A group's leader uploads objects (snapshots and incremental changes) to a bucket. `Listed` describes one object in the bucket's
//! listing. This module has no I/O, and compares an object's two timestamps:
//! - The *writer's timestamp* is part of the object's name, and comes from the leader's clock.
//! - The *bucket timestamp* (`stored`) is the time of the upload by the bucket's clock.
//!
//! A late bucket timestamp alone does not prove that the writer's clock was behind, because copying a bucket gives all objects the
//! time of that copy.

use std::time::Duration;

use crate::name::{Listed, Piece, RecordsName};
use crate::object::Mark;
use crate::time::Time;

/// How far the timestamps of two leaders with correct clocks may be out of order.
pub(crate) const ORDER_TOLERANCE: Duration = Duration::from_secs(2);
/// How far a correct clock may differ from the bucket's timestamp. The tolerance allows for a small upload and its retries.
pub(crate) const BUCKET_TOLERANCE: Duration = Duration::from_secs(60);
/// The assumed minimum speed of a large upload.
const MIN_UPLOAD_BYTES_PER_SECOND: u64 = 1 << 20;
/// The start of each warning. "The point" is the restore point: the state that the restore has selected for the requested time.
const WRONG_CLOCK: &str =
    "a clock may have been wrong, so check that the point is from the right time";

/// An object name that contains its writer's timestamp. A `Piece` names an upload of a group's data, and a `RecordsName` names an
/// upload of the cluster's metadata.
pub trait Stamped {
    fn writer_time(&self) -> Time;
}

impl Stamped for Piece {
    fn writer_time(&self) -> Time {
        self.time
    }
}

impl Stamped for RecordsName {
    fn writer_time(&self) -> Time {
        self.time
    }
}

/// Returns `writer_time`, unless it is more than `BUCKET_TOLERANCE` ahead of the bucket's timestamp `stored`. The writer's clock is
/// then taken to be wrong, and `stored` is returned.
pub(crate) fn cap_by_bucket_time(writer_time: Time, stored: Time) -> Time {
    if writer_time.minus(BUCKET_TOLERANCE) > stored {
        stored
    } else {
        writer_time
    }
}

impl<N: Stamped> Listed<N> {
    /// Returns the writer's timestamp, limited by the bucket's as in [`cap_by_bucket_time`].
    pub(crate) fn capped_time(&self) -> Time {
        cap_by_bucket_time(self.name.writer_time(), self.stored)
    }

    /// Whether the two timestamps differ by more than the tolerance and the upload's duration can explain.
    fn is_skewed(&self) -> bool {
        let max_upload_time =
            BUCKET_TOLERANCE + Duration::from_secs(self.bytes / MIN_UPLOAD_BYTES_PER_SECOND);
        let is_writer_ahead = self.name.writer_time() != self.capped_time();
        let is_writer_behind = self.name.writer_time() < self.stored.minus(max_upload_time);
        is_writer_ahead || is_writer_behind
    }
}

/// Returns the end time of each object: a time by which its content was complete. This is normally the writer's timestamp.
///
/// An object is *backdated* if its writer's timestamp is earlier than both its bucket timestamp and the time of a preceding object.
/// A backdated object ends at its bucket timestamp.
///
/// That rule prevents this failure:
/// 1. A leader's clock is two hours behind.
/// 2. Its upload at 12:00 gets the writer's timestamp 10:00.
/// 3. A restore to 11:00 selects that upload, and gets the data of 12:00.
pub(crate) fn end_times<N: Stamped>(history: &[Listed<N>]) -> Vec<Time> {
    let mut latest_preceding = Time::default();
    let end = |object: &Listed<N>| {
        let writer_time = object.name.writer_time();
        let is_backdated = writer_time < latest_preceding.min(object.stored).minus(ORDER_TOLERANCE);
        latest_preceding = latest_preceding.max(object.capped_time());
        if is_backdated {
            object.stored
        } else {
            writer_time
        }
    };
    history.iter().map(end).collect()
}

/// Removes the marks whose times are out of order, and returns whether any was removed.
///
/// A mark records when the group reached a revision. All `marks` belong to one object, which was written at `object_time`.
/// `previous_object` is the object before that one.
///
/// A mark is out of order if its time breaks one of these rules by more than `ORDER_TOLERANCE`:
/// - A mark comes after the preceding marks, and before `object_time`.
/// - A mark with a higher revision than `previous_object` comes after that object.
pub(crate) fn remove_disordered_marks(
    marks: &mut Vec<Mark>,
    previous_object: Option<&Listed>,
    object_time: Time,
) -> bool {
    // `lower_bound` is the latest time that is known to precede the current mark.
    let (mut lower_bound, mut has_removed) = (Time::default(), false);
    marks.retain(|mark| {
        let object_before_mark = previous_object.filter(|it| it.name.revision < mark.revision);
        lower_bound = lower_bound.max(object_before_mark.map_or(lower_bound, Listed::capped_time));
        let time = Time(mark.millis);
        let is_ordered = lower_bound.minus(ORDER_TOLERANCE) <= time
            && time.minus(ORDER_TOLERANCE) <= object_time;
        if is_ordered {
            lower_bound = lower_bound.max(time);
        }
        has_removed |= !is_ordered;
        is_ordered
    });
    has_removed
}

/// Returns a warning if a wrong clock may make a restore to `time` select the wrong objects.
///
/// `first_upload` is the earliest bucket timestamp of the backup.
pub(crate) fn clock_warning<N: Stamped>(
    history: &[Listed<N>],
    time: Time,
    first_upload: Time,
) -> Option<String> {
    let end_times = end_times(history);
    // The number of objects up to and including the last one that has ended by `time`.
    let ended_count = end_times
        .iter()
        .rposition(|end| *end <= time)
        .map_or(0, |last| last + 1);
    // The first check compares objects with each other. It is needed for a bucket on the writer's own disk, where both timestamps
    // come from the same clock and so always agree. For example:
    // 1. An object is uploaded at 12:00.
    // 2. The clock is set back by two hours, and the next object gets 10:01 as both of its timestamps.
    // 3. A restore to 11:00 selects the second object, although it was written after 12:00.
    if let Some((selected, earlier)) = history[..ended_count].split_last()
        && let Some(latest) = earlier.iter().map(Listed::capped_time).max()
        && latest > time
        && latest.minus(BUCKET_TOLERANCE) > selected.name.writer_time()
    {
        let writer_time = selected.name.writer_time();
        return Some(format!(
            "{WRONG_CLOCK}: an upload of {writer_time} follows one of {latest}"
        ));
    }
    // The second check compares the two timestamps of each object.
    // If all uploads are later than `time`, the bucket may be a copy that was made later. A skew alone then causes no warning.
    let may_be_later_copy = time < first_upload;
    let clocks_disagree = |(index, object): &(usize, &Listed<N>)| {
        // Each clock gives its own answer to whether the object existed at `time`.
        let writer_says_existed = object.name.writer_time() <= time;
        let bucket_says_existed = object.stored <= time;
        // `end_times` has found the object backdated, and has moved its end from the writer's timestamp to after `time`.
        let end_was_moved_later = writer_says_existed && end_times[*index] > time;
        // The restore finds the revision at `time` in the marks of the first object that ends after `time`.
        let provides_marks = *index == ended_count;
        let skew_matters = provides_marks || writer_says_existed != bucket_says_existed;
        end_was_moved_later || (skew_matters && object.is_skewed() && !may_be_later_copy)
    };
    let (_, object) = history.iter().enumerate().find(clocks_disagree)?;
    Some(format!(
        "{WRONG_CLOCK}: an upload is from {} by its node, and from {} by the bucket",
        object.name.writer_time(),
        object.stored
    ))
}
