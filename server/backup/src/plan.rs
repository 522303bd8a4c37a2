//! Determines which restore points a listing of the bucket offers, and which objects each point needs. This module has no I/O.
//!
//! A group's backup consists of full copies (*bases*) and incremental uploads (*slices*). A restore reads one base and the slices after
//! it. The listing has a `Listed` for each such object. An object's name in the bucket describes its contents. `Listed::name` is that
//! name in parsed form, a `Piece`, with these fields:
//! - `revision` and `time`: where the object ends.
//! - `from`: the oldest revision that a base contains, or the revision that a slice follows.
//!
//! The sorted listing is divided into ever smaller parts:
//! - A *history* has all objects of one tenant (one key-value store, as its clients see it). It can span several groups, because a
//!   restore can replace the tenant's group.
//! - A *line* has the objects of one timeline of one group. A quorum recovery or a rollback reuses revisions, and so starts a new
//!   timeline.
//! - A *run* is one base, and all slices before the next base.
//! - A *chain* is a run up to its first *hole*, which is the place of a lost slice.
//!
//! Example: a run has a base that ends at revision 10, and slices with the revisions 11-20 and 31-40. The slice with 21-30 is lost, so
//! the chain ends at revision 20.
//!
//! A *gap* is any range of revisions that cannot be restored. Unlike a hole, a gap need not be damage: the group may have compacted
//! those revisions before their upload.
//!
//! The main function is `plan`:
//! 1. It finds the newest line that spans the requested point.
//! 2. If the point is a time, `revision_at` translates it into a revision. For this purpose, each object's header has *marks*, which
//!    record the revision that the group had at certain times.
//! 3. `plan_from_chain` selects the base and the slices for that revision.

use std::fmt;
use std::time::Duration;

use multiraft_kv::backup::join::Ending;

use crate::Error;
use crate::dates;
use crate::name::{Listed, Piece, Timeline};
use crate::object::Header;
use crate::time::Time;

/// The time between two marks of a group that keeps changing.
const PRECISION: Duration = Duration::from_secs(1);

/// The restore point as an operator requests it. Planning resolves it to a [`Moment`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Point {
    /// The end of the backup.
    Newest,
    /// The state at this revision.
    Revision(i64),
    /// The state at this time.
    At(Time),
}

impl fmt::Display for Point {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Newest => f.write_str("the newest point"),
            Self::Revision(revision) => write!(f, "revision {revision}"),
            Self::At(time) => time.fmt(f),
        }
    }
}

/// A position in a group's history: a revision, and a time by which the group had reached it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Moment {
    /// The revision.
    pub revision: i64,
    /// A time by which the group had reached the revision.
    pub time: Time,
}

impl Moment {
    /// Returns the revision and time at which an object ends.
    pub(crate) fn end_of(piece: Piece) -> Self {
        Self {
            revision: piece.revision,
            time: piece.time,
        }
    }
}

impl fmt::Display for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "revision {} ({})", self.revision, self.time)
    }
}

/// A range of revisions that can all be restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Range {
    /// The oldest point of the range.
    pub first: Moment,
    /// The newest point of the range.
    pub last: Moment,
}

/// The objects that restore one point.
#[derive(Debug, Clone)]
pub struct Plan {
    /// The timeline that has the objects.
    pub timeline: Timeline,
    /// The point that the objects restore.
    pub moment: Moment,
    /// Whether the marks after `moment` are lost, so that the group may have had a later revision at the requested time.
    pub is_approximate: bool,
    pub(crate) point: Point,
    /// A base and its slices.
    pub(crate) chain: Vec<Listed>,
    /// The number of objects in `chain` that end at or before the point.
    pub(crate) ended_count: usize,
}

impl Plan {
    /// Returns the plan for the end of a run's chain.
    pub(crate) fn of_run(run: &[Listed]) -> Self {
        let (last, objects) = (chain_end(run), chain(run).copied().collect::<Vec<_>>());
        Self {
            timeline: last.timeline,
            moment: Moment::end_of(last),
            is_approximate: false,
            point: Point::Newest,
            ended_count: objects.len(),
            chain: objects,
        }
    }

    /// Returns where the object `chain[at]` ends, relative to the point.
    pub(crate) fn ending(&self, at: usize) -> Ending {
        if at >= self.ended_count {
            Ending::After
        } else if self.point == Point::Revision(self.chain[at].name.revision) {
            Ending::AtRevision
        } else {
            Ending::Before
        }
    }
}

/// Splits a history into lines.
pub fn lines(history: &[Listed]) -> impl DoubleEndedIterator<Item = &[Listed]> {
    history.chunk_by(|a, b| a.name.timeline == b.name.timeline)
}

/// Splits a line into runs.
pub(crate) fn runs(line: &[Listed]) -> impl DoubleEndedIterator<Item = &[Listed]> {
    line.chunk_by(|_, next| !next.name.is_base())
        .filter(|run| run[0].name.is_base())
}

/// Returns the base with which `objects` begins, and the slices that continue it without a hole.
pub(crate) fn chain(objects: &[Listed]) -> impl Iterator<Item = &Listed> {
    // The revision and the log index at which the chain ends so far.
    let mut end: Option<(i64, u64)> = None;
    objects.iter().filter(move |Listed { name, .. }| {
        let continues = end.is_none_or(|(revision, index)| {
            !name.is_base() && name.from <= revision && name.end() > (revision, index)
        });
        if continues {
            end = Some(name.end());
        }
        continues
    })
}

/// Splits a history into consecutive parts, and returns each with a flag `is_detached`.
///
/// A slice is *detached* if no base leads to it, because a hole precedes it or its base is missing. The objects of one part are either
/// all detached, or all reachable from a base.
pub(crate) fn split_by_reachability(history: &[Listed]) -> impl Iterator<Item = (bool, &[Listed])> {
    lines(history).flat_map(|mut line| {
        // The last revision that is reachable from a base.
        let mut reached: Option<i64> = None;
        // The closure returns whether an object is detached, and otherwise advances `reached` to that object. `from_fn` below visits
        // the first object of each part more than once. That is harmless, because a repeated call gives the same result.
        let mut visit = move |Listed { name, .. }: &Listed| {
            let is_detached = !name.is_base() && reached.is_none_or(|reached| name.from > reached);
            if !is_detached {
                reached = Some(name.revision);
            }
            is_detached
        };
        std::iter::from_fn(move || {
            let is_detached = visit(line.first()?);
            let count = line
                .iter()
                .take_while(|object| visit(object) == is_detached)
                .count();
            Some((is_detached, line.split_off(..count)?))
        })
    })
}

/// Returns the name of the last object of a run's chain.
pub(crate) fn chain_end(run: &[Listed]) -> Piece {
    chain(run).last().expect("a run has a base").name
}

/// Returns the restorable ranges of a line, in order. Consecutive ranges are separated by a gap.
pub fn ranges(line: &[Listed]) -> Vec<Range> {
    let mut ranges: Vec<Range> = Vec::new();
    for run in runs(line) {
        let base = run[0].name;
        // `from` is 0 if the group was never compacted. The first revision is then 1.
        let (mut first, last) = (
            Moment {
                revision: base.from.max(1),
                time: base.time,
            },
            Moment::end_of(chain_end(run)),
        );
        // Merge the earlier ranges that overlap or touch this one.
        while let Some(earlier) =
            ranges.pop_if(|earlier| earlier.last.revision + 1 >= first.revision)
        {
            first = Moment {
                revision: first.revision.min(earlier.first.revision),
                ..earlier.first
            };
        }
        ranges.push(Range { first, last });
    }
    ranges
}

/// A function that downloads the header of an object.
pub type ReadHeader<'a> = &'a dyn Fn(&Listed) -> Result<Header, Error>;

/// Plans the restore of a point, from the newest line that spans the point. `group` is the id of the tenant's newest group.
pub fn plan(
    group: u32,
    history: &[Listed],
    point: Point,
    header: ReadHeader<'_>,
) -> Result<Plan, Error> {
    // If the history ends with another group's object, `group` has replaced that group and has uploaded nothing yet. The history then
    // lacks the tenant's current data, so a request for the newest point or for a time after its end must fail.
    if let Some(last) = history
        .last()
        .map(|object| object.name)
        .filter(|last| last.timeline.group != group)
        && (point == Point::Newest || matches!(point, Point::At(time) if time > last.time))
    {
        let last = Moment::end_of(last);
        return Err(Error::Replaced { group, last });
    }
    // The nearest restorable points before and after the requested one, for the error message.
    let (mut nearest_before, mut nearest_after) = (None::<Moment>, None);
    // The end time of each object, corrected for writers whose clock was behind. The loop goes from the newest line to the oldest,
    // and splits each line's times off the end of this list.
    let mut remaining_end_times = dates::end_times(history);
    for line in lines(history).rev() {
        let end_times = remaining_end_times.split_off(remaining_end_times.len() - line.len());
        let (last, ranges) = (line[line.len() - 1].name, ranges(line));
        let Some(&Range { first, .. }) = ranges.first() else {
            // The line has no base. That is an error only for the newest line, because a deletion in progress briefly leaves an older
            // line without a base. Each line that the loop has passed has set `nearest_before` or `nearest_after`, unless it was
            // skipped here. If neither is set, this line is therefore the newest.
            let has_newer_line = nearest_after.or(nearest_before).is_some();
            if has_newer_line {
                continue;
            }
            return Err(Error::NoBase {
                group: last.timeline.group,
            });
        };
        // The moment to restore, and the number of the line's objects that end at or before it.
        let found = match point {
            Point::Newest => Some((Moment::end_of(last), line.len())),
            Point::Revision(revision) if revision > last.revision => {
                // The point is beyond this line, but an older line may reach it. The highest end is kept for the error message.
                nearest_before = nearest_before
                    .filter(|highest_end| highest_end.revision > last.revision)
                    .or(Some(Moment::end_of(last)));
                continue;
            }
            Point::Revision(revision) => {
                // Several objects can end at one revision, because a change of etcd's users or roles does not raise the revision.
                // The first object that reaches the revision is used, because the others have changes from after the point.
                let earlier_count = line.partition_point(|object| object.name.revision < revision);
                let end = Moment::end_of(line[earlier_count].name);
                Some((
                    Moment { revision, ..end },
                    earlier_count + usize::from(end.revision == revision),
                ))
            }
            Point::At(time) => match revision_at(line, &end_times, time, header)? {
                TimeLookup::BeforeLine => None,
                TimeLookup::Exact {
                    moment,
                    ended_count,
                } if moment.revision >= first.revision => Some((moment, ended_count)),
                // The revision at that time precedes the line's first restorable one.
                TimeLookup::Exact { moment, .. } => {
                    return Err(unrestorable_error(line, point, moment.revision));
                }
                TimeLookup::Approximate {
                    moment,
                    ended_count,
                } => {
                    let plan = plan_from_chain(line, point, moment, ended_count)
                        .ok_or_else(|| unrestorable_error(line, point, moment.revision))?;
                    return Ok(Plan {
                        is_approximate: true,
                        ..plan
                    });
                }
                TimeLookup::MissingRevision(revision) => {
                    return Err(unrestorable_error(line, point, revision));
                }
            },
        };
        if let Some((moment, ended_count)) =
            found.filter(|(moment, _)| moment.revision >= first.revision)
        {
            return plan_from_chain(line, point, moment, ended_count)
                .ok_or_else(|| unrestorable_error(line, point, moment.revision));
        }
        // The point precedes this line, so the search goes on in the next older one.
        nearest_after = Some(first);
    }
    Err(out_of_range_error(
        group,
        point,
        nearest_before,
        nearest_after,
    ))
}

/// Returns the error for a point that no range contains. `nearest_before` and `nearest_after` are the nearest restorable points.
fn out_of_range_error(
    group: u32,
    point: Point,
    nearest_before: Option<Moment>,
    nearest_after: Option<Moment>,
) -> Error {
    match (nearest_before, nearest_after) {
        (Some(before), Some(after)) => Error::Gap {
            point,
            before,
            after,
        },
        (None, Some(oldest)) => Error::TooOld { point, oldest },
        (Some(newest), None) => Error::TooNew { point, newest },
        (None, None) => Error::NoBase { group },
    }
}

/// Returns the error for a revision that a line spans but cannot restore: a hole, a gap, or a revision before the first range.
fn unrestorable_error(line: &[Listed], point: Point, revision: i64) -> Error {
    let (ranges, group) = (ranges(line), line[0].name.timeline.group);
    let (ranges_before, ranges_after) =
        ranges.split_at(ranges.partition_point(|range| range.last.revision < revision));
    match (ranges_before.last(), ranges_after.first()) {
        // The line's objects go on beyond its last range, so a slice is lost.
        (Some(range), None) => Error::Hole {
            group,
            last: range.last,
        },
        (nearest_before, nearest_after) => out_of_range_error(
            group,
            point,
            nearest_before.map(|range| range.last),
            nearest_after.map(|range| range.first),
        ),
    }
}

/// The result of looking up a time in a line.
enum TimeLookup {
    /// The time is before the start of the line.
    BeforeLine,
    /// `moment` has the revision at that time, and `ended_count` is the number of the line's objects that had ended by then.
    Exact { moment: Moment, ended_count: usize },
    /// Like `Exact`, but the revision may be too low: an election, an outage or a wrong clock has lost the marks after `moment`.
    Approximate { moment: Moment, ended_count: usize },
    /// The group may have had this revision at that time, but no object of the line contains it.
    MissingRevision(i64),
}

/// Finds the revision that the group had at `time`. `end_times` has the end time of each object of the line.
///
/// The revision comes from the first of these sources that applies:
/// 1. The last mark at or before `time`, in the first object that ends after `time`.
/// 2. The end of the previous object, unless the group may have reached a missing revision by `time`.
fn revision_at(
    line: &[Listed],
    end_times: &[Time],
    time: Time,
    header: ReadHeader<'_>,
) -> Result<TimeLookup, Error> {
    // `time` lies after the first `ended_count` objects, and before the end of `next`. The marks of `next` cover that interval.
    let ended_count = end_times
        .iter()
        .rposition(|end| *end <= time)
        .map_or(0, |last| last + 1);
    let previous_end = line[..ended_count]
        .last()
        .map(|object| Moment::end_of(object.name));
    let next = line.get(ended_count);
    // If some marks were dropped, the group may have changed between two of the remaining ones.
    let Header {
        mut marks,
        is_thinned: mut has_dropped_marks,
        ..
    } = next.map(header).transpose()?.unwrap_or_default();
    if let Some(next) = next {
        // A corrected end time means that the object was written with a wrong clock, so its marks cannot be trusted.
        if end_times[ended_count] != next.name.time {
            marks.clear();
        }
        // Marks whose times are out of order are dropped too.
        has_dropped_marks |=
            dates::remove_disordered_marks(&mut marks, line[..ended_count].last(), next.name.time);
    }
    // Source 1: a mark whose revision is beyond the previous object's end.
    let last_reached_mark = marks
        .iter()
        .filter(|mark| mark.millis <= time.0)
        .max_by_key(|mark| mark.revision);
    if let Some(mark) = last_reached_mark.filter(|mark| {
        previous_end.is_none_or(|previous_end| mark.revision > previous_end.revision)
    }) {
        let moment = Moment {
            revision: mark.revision,
            time: Time(mark.millis),
        };
        let has_final_revision = next.is_some_and(|next| next.name.revision == mark.revision);
        // If marks were dropped, the group may have changed between this mark and `time`. The mark is still exact if it has the
        // object's last revision, or lies within `PRECISION` of `time`.
        if has_dropped_marks && !has_final_revision && time.minus(PRECISION) > moment.time {
            return Ok(TimeLookup::Approximate {
                moment,
                ended_count,
            });
        }
        return Ok(TimeLookup::Exact {
            moment,
            ended_count,
        });
    }
    let Some(previous_end) = previous_end else {
        return Ok(TimeLookup::BeforeLine);
    };
    // Source 2: no mark shows a newer revision at `time`. The result is then the previous object's end, in either of two cases:
    // - `is_contiguous`: no revision is missing between that object and `next`.
    // - `was_idle`: a mark shows that the group still had that object's revision at `time`.
    let is_contiguous = next.is_none_or(|Listed { name, .. }| {
        // A slice begins after its `from`, whereas a base contains its `from`. A base's `from` may therefore be higher by one.
        name.from <= previous_end.revision + i64::from(name.is_base())
    });
    let was_idle = marks
        .iter()
        .any(|mark| mark.millis >= time.0 && mark.revision <= previous_end.revision);
    let has_changed = next.is_some_and(|next| next.name.revision > previous_end.revision);
    // The result is approximate if the group has changed at an unknown time after `previous_end`, because the marks for that period
    // are lost. They count as lost if no mark lies at or before `time`, or if some marks were dropped. A `time` within `PRECISION` of
    // `previous_end` still counts as exact.
    if is_contiguous
        && has_changed
        && !was_idle
        && (last_reached_mark.is_none() || has_dropped_marks)
        && time.minus(PRECISION) > previous_end.time
    {
        return Ok(TimeLookup::Approximate {
            moment: previous_end,
            ended_count,
        });
    }
    if is_contiguous || was_idle {
        return Ok(TimeLookup::Exact {
            moment: previous_end,
            ended_count,
        });
    }
    // Revisions are missing after `previous_end`, and the group may have reached them by `time`. If `previous_end` is restorable and a
    // slice comes next, an object was lost between the two, which is a hole.
    match next.filter(|next| !next.name.is_base()) {
        Some(slice)
            if ranges(&line[..ended_count])
                .last()
                .is_some_and(|range| range.last.revision == previous_end.revision) =>
        {
            Err(Error::Hole {
                group: slice.name.timeline.group,
                last: previous_end,
            })
        }
        Some(_) | None => Ok(TimeLookup::MissingRevision(previous_end.revision + 1)),
    }
}

/// Selects the objects that restore `moment`: the newest base before that moment, and that base's slices.
///
/// If that chain ends too early, the plan uses a later base that still contains the revision. Returns `None` if no base does.
/// `ended_count` is the number of the line's objects that end at or before the point.
fn plan_from_chain(
    line: &[Listed],
    point: Point,
    moment: Moment,
    ended_count: usize,
) -> Option<Plan> {
    let (timeline, (before, after)) = (line[0].name.timeline, line.split_at(ended_count));
    if let Some(base_at) = before.iter().rposition(|object| object.name.is_base()) {
        // The plan starts with the part of the chain that ends at or before the point. Later slices are added until one reaches it.
        let mut objects: Vec<Listed> = chain(&before[base_at..]).copied().collect();
        let ended_in_chain = objects.len();
        let mut later = chain(&line[base_at..]).skip(ended_in_chain);
        let ends_too_early =
            |objects: &[Listed]| objects[objects.len() - 1].name.revision < moment.revision;
        while ends_too_early(&objects)
            && let Some(object) = later.next()
        {
            objects.push(*object);
        }
        if !ends_too_early(&objects) {
            return Some(Plan {
                timeline,
                moment,
                is_approximate: false,
                point,
                chain: objects,
                ended_count: ended_in_chain,
            });
        }
    }
    let base = after.iter().find(|Listed { name, .. }| {
        name.is_base() && (name.from..=name.revision).contains(&moment.revision)
    })?;
    Some(Plan {
        timeline,
        moment,
        is_approximate: false,
        point,
        chain: vec![*base],
        ended_count: 0,
    })
}
