//! Determines which restore points a listing of the bucket offers, and which objects each point needs. This module has no I/O.
//!
//! The functions take these parts of a sorted listing:
//! - A history has the objects of all groups that a tenant has had.
//! - A line is the part of a history with one group and one timeline. A quorum recovery or a rollback starts a new timeline.
//! - A run is one full copy (base), and all incremental uploads (slices) before the next base.
//! - A chain is the part of a run that continues its base without a hole.

use std::fmt;
use std::time::Duration;

use multiraft_kv::backup::join::Ending;

use crate::Error;
use crate::dates;
use crate::name::{Listed, Piece, Timeline};
use crate::object::Header;
use crate::time::Time;

/// The time between two marks (recorded times of revisions) of a group that keeps changing.
const PRECISION: Duration = Duration::from_secs(1);

/// The point that an operator asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Point {
    Newest,
    Revision(i64),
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

/// A revision, and a time by which the group had reached it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Moment {
    pub revision: i64,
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
    pub first: Moment,
    pub last: Moment,
}

/// The objects that restore one point.
#[derive(Debug, Clone)]
pub struct Plan {
    pub timeline: Timeline,
    pub moment: Moment,
    /// Whether the times of the next revisions are lost, so that the group may have had a later revision at the requested time.
    pub is_approximate: bool,
    pub(crate) point: Point,
    /// A base and its slices.
    pub(crate) chain: Vec<Listed>,
    /// The number of objects in `chain` that end at or before the point.
    pub(crate) ended: usize,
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
            ended: objects.len(),
            chain: objects,
        }
    }

    /// Returns where the chain's object with index `at` ends, relative to the point.
    pub(crate) fn ending(&self, at: usize) -> Ending {
        if at >= self.ended {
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
    let mut end: Option<(i64, u64)> = None;
    objects.iter().filter(move |Listed { name, .. }| {
        let continues =
            end.is_none_or(|end| !name.is_base() && name.from <= end.0 && name.end() > end);
        if continues {
            end = Some(name.end());
        }
        continues
    })
}

/// Splits a history wherever its slices lose or regain their connection to a base. The flag is set for the parts without a base.
pub(crate) fn parts(history: &[Listed]) -> impl Iterator<Item = (bool, &[Listed])> {
    lines(history).flat_map(|mut line| {
        let mut end = None;
        let mut lacks_base = move |Listed { name, .. }: &Listed| {
            let lacks_base = !name.is_base() && end.is_none_or(|end| name.from > end);
            end = if lacks_base { end } else { Some(name.revision) };
            lacks_base
        };
        std::iter::from_fn(move || {
            let is_detached = lacks_base(line.first()?);
            let count = line
                .iter()
                .take_while(|it| lacks_base(it) == is_detached)
                .count();
            Some((is_detached, line.split_off(..count)?))
        })
    })
}

/// Returns the last object of a run's chain.
pub(crate) fn chain_end(run: &[Listed]) -> Piece {
    chain(run).last().expect("a run has a base").name
}

/// Returns the restorable ranges of a line, in order. Consecutive ranges are separated by a gap.
pub fn ranges(line: &[Listed]) -> Vec<Range> {
    let mut ranges: Vec<Range> = Vec::new();
    for run in runs(line) {
        let base = run[0].name;
        let (mut first, last) = (
            Moment {
                revision: base.from.max(1),
                time: base.time,
            },
            Moment::end_of(chain_end(run)),
        );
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

/// Plans the restore of a point, from the newest line that spans it. `group` is the tenant's newest group.
pub fn plan(
    group: u32,
    history: &[Listed],
    point: Point,
    header: ReadHeader<'_>,
) -> Result<Plan, Error> {
    // If the newest group has no object, the history ends with data that a replacement has discarded.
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
    let (mut below, mut above) = (None::<Moment>, None);
    let mut ends = dates::ends(history);
    for line in lines(history).rev() {
        let ends = ends.split_off(ends.len() - line.len());
        let (last, ranges) = (line[line.len() - 1].name, ranges(line));
        let Some(&Range { first, .. }) = ranges.first() else {
            // A deletion in progress briefly leaves an older line without a base.
            if above.or(below).is_some() {
                continue;
            }
            return Err(Error::NoBase {
                group: last.timeline.group,
            });
        };
        let found = match point {
            Point::Newest => Some((Moment::end_of(last), line.len())),
            Point::Revision(revision) if revision > last.revision => {
                below = below
                    .filter(|below| below.revision > last.revision)
                    .or(Some(Moment::end_of(last)));
                continue;
            }
            Point::Revision(revision) => {
                // Use the first object with this revision. Changes of auth users do not raise the revision, so later objects with
                // the same revision may have later users.
                let earlier = line.partition_point(|object| object.name.revision < revision);
                let end = Moment::end_of(line[earlier].name);
                Some((
                    Moment { revision, ..end },
                    earlier + usize::from(end.revision == revision),
                ))
            }
            Point::At(time) => match resolve(line, &ends, time, header)? {
                Resolved::Earlier => None,
                Resolved::Found(moment, ended) if moment.revision >= first.revision => {
                    Some((moment, ended))
                }
                Resolved::Found(moment, _) => return Err(gap_error(line, point, moment.revision)),
                Resolved::Approximate(moment, ended) => {
                    let plan = plan_from_chain(line, point, moment, ended)
                        .ok_or_else(|| gap_error(line, point, moment.revision))?;
                    return Ok(Plan {
                        is_approximate: true,
                        ..plan
                    });
                }
                Resolved::Unknown(revision) => return Err(gap_error(line, point, revision)),
            },
        };
        if let Some((moment, ended)) = found.filter(|(moment, _)| moment.revision >= first.revision)
        {
            return plan_from_chain(line, point, moment, ended)
                .ok_or_else(|| gap_error(line, point, moment.revision));
        }
        above = Some(first);
    }
    Err(out_of_range_error(group, point, below, above))
}

/// Returns the error for a point that no range contains. `below` and `above` are the nearest restorable points.
fn out_of_range_error(
    group: u32,
    point: Point,
    below: Option<Moment>,
    above: Option<Moment>,
) -> Error {
    match (below, above) {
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

/// Returns the error for a revision that a line spans but cannot restore.
fn gap_error(line: &[Listed], point: Point, revision: i64) -> Error {
    let (ranges, group) = (ranges(line), line[0].name.timeline.group);
    let (below, above) =
        ranges.split_at(ranges.partition_point(|range| range.last.revision < revision));
    match (below.last(), above.first()) {
        (Some(range), None) => Error::Hole {
            group,
            last: range.last,
        },
        (below, above) => out_of_range_error(
            group,
            point,
            below.map(|range| range.last),
            above.map(|range| range.first),
        ),
    }
}

/// The result of looking up a time in a line.
enum Resolved {
    /// The time is before the start of the line.
    Earlier,
    /// The revision at that time, and the number of the line's objects that had ended by then.
    Found(Moment, usize),
    /// Like `Found`, but an election, an outage or a wrong clock has lost the times of the next revisions.
    Approximate(Moment, usize),
    /// The group may have had this revision, which the line lacks.
    Unknown(i64),
}

/// Finds the revision that the group had at `time`. `ends` has the end time of each object of the line.
fn resolve(
    line: &[Listed],
    ends: &[Time],
    time: Time,
    header: ReadHeader<'_>,
) -> Result<Resolved, Error> {
    let ended = ends
        .iter()
        .rposition(|end| *end <= time)
        .map_or(0, |last| last + 1);
    let previous_end = line[..ended]
        .last()
        .map(|object| Moment::end_of(object.name));
    let next = line.get(ended);
    let Header {
        mut marks,
        mut is_thinned,
        ..
    } = next.map(header).transpose()?.unwrap_or_default();
    if let Some(next) = next {
        // The next object was written with a wrong clock, so its marks cannot be trusted.
        if ends[ended] != next.name.time {
            marks.clear();
        }
        is_thinned |= dates::keep_ordered(&mut marks, line[..ended].last(), next.name.time);
    }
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
        let is_last = next.is_some_and(|next| next.name.revision == mark.revision);
        if is_thinned && !is_last && time.minus(PRECISION) > moment.time {
            return Ok(Resolved::Approximate(moment, ended));
        }
        return Ok(Resolved::Found(moment, ended));
    }
    let Some(previous_end) = previous_end else {
        return Ok(Resolved::Earlier);
    };
    // No mark shows a newer revision at `time`. The previous object's end is then the result, if no object is missing after it or
    // the group was still idle.
    let continues = next.is_none_or(|Listed { name, .. }| {
        name.from <= previous_end.revision + i64::from(name.is_base())
    });
    let was_idle = marks
        .iter()
        .any(|mark| mark.millis >= time.0 && mark.revision <= previous_end.revision);
    let has_changed = next.is_some_and(|next| next.name.revision > previous_end.revision);
    if continues
        && has_changed
        && !was_idle
        && (last_reached_mark.is_none() || is_thinned)
        && time.minus(PRECISION) > previous_end.time
    {
        return Ok(Resolved::Approximate(previous_end, ended));
    }
    if continues || was_idle {
        return Ok(Resolved::Found(previous_end, ended));
    }
    match next.filter(|next| !next.name.is_base()) {
        Some(slice)
            if ranges(&line[..ended])
                .last()
                .is_some_and(|range| range.last.revision == previous_end.revision) =>
        {
            Err(Error::Hole {
                group: slice.name.timeline.group,
                last: previous_end,
            })
        }
        Some(_) | None => Ok(Resolved::Unknown(previous_end.revision + 1)),
    }
}

/// Returns the plan that starts at the newest base before the point. If that base's chain ends too early, uses a later base that
/// still contains the revision. `ended` is the number of the line's objects that end at or before the point.
fn plan_from_chain(line: &[Listed], point: Point, moment: Moment, ended: usize) -> Option<Plan> {
    let (timeline, (before, after)) = (line[0].name.timeline, line.split_at(ended));
    if let Some(base) = before.iter().rposition(|object| object.name.is_base()) {
        let mut objects: Vec<Listed> = chain(&before[base..]).copied().collect();
        let (ended, mut later) = (objects.len(), chain(&line[base..]).skip(objects.len()));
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
                ended,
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
        ended: 0,
    })
}
