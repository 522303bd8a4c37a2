//! Downloads and verifies the backed-up state at one restore point. Exports, restores and their dry runs all use this module.
//!
//! A *tenant* is one key-value store, as its clients see it. A restore moves the tenant to a new group, so a tenant's history can span
//! several groups.
//!
//! Each group's backup consists of full copies (*bases*), each followed by incremental uploads. A quorum recovery or a rollback
//! starts a new branch of that history (a *timeline*). Each base and each upload is one object in the bucket.
//!
//! The nodes also write periodic reports (*heartbeats*) to the bucket. A heartbeat has a *claim* for each of its groups: the revision
//! at which that group's backup should end.
//!
//! `Tenants` is one cluster's opened backup, and `Tenants::read_point` is the entry point:
//! 1. It lists the objects of the tenant's groups (the `history`).
//! 2. It plans which objects the point needs, and downloads them. After a missing or unreadable object, it plans again.
//! 3. It collects warnings about the ways in which the result may differ from the requested point.

use std::sync::atomic::AtomicU64;

use crate::Error;
use crate::dates::{self, Stamped};
use crate::name::{Listed, Timeline};
use crate::plan::{Moment, Plan, Point};
use crate::restore::Snapshot;
use crate::tenants::Tenants;
use crate::time::Time;

/// The maximum number of unreadable or missing objects (losses) that `fetch_with_fallbacks` works around.
const MAX_LOSSES: usize = 4;

/// The restore point that a command asks for.
pub struct Wanted {
    /// All groups that the tenant has had, the newest last.
    pub groups: Vec<u32>,
    /// The requested restore point.
    pub point: Point,
    /// The timeline to restore from. `None` allows any.
    pub timeline: Option<u64>,
    /// Whether an older point is acceptable if a missing or unreadable object makes the requested point unreachable.
    pub accepts_older: bool,
}

/// The restore point that was chosen.
pub struct Choice {
    /// The objects that a restore of the point reads.
    pub plan: Plan,
    /// The highest revision that any of the tenant's groups and timelines has in the bucket.
    pub highest: i64,
    /// The time of the tenant's last object in the bucket.
    pub last_upload: Time,
    /// The ways in which the point may differ from the one that was asked for.
    pub warnings: Vec<String>,
}

impl Choice {
    /// Describes the point for the operator.
    pub fn text(&self) -> String {
        let (moment, Timeline { group, number }) = (self.plan.moment, self.plan.timeline);
        format!("{moment} of group {group}, timeline {number}")
    }
}

impl Tenants {
    /// Downloads and verifies all objects that the point needs. `progress` counts their decompressed bytes.
    pub fn read_point(
        &self,
        wanted: &Wanted,
        progress: &AtomicU64,
    ) -> Result<(Choice, Snapshot), Error> {
        let group = wanted.groups[wanted.groups.len() - 1];
        let mut history = self.archive.history(&wanted.groups)?;
        // The claims count towards `highest`, because the newest objects may be lost.
        let claims = wanted.groups.iter();
        let claims = claims.filter_map(|group| self.heartbeats.claims.get(group));
        let highest = (history.iter().map(|object| object.name.revision))
            .chain(claims.map(|claim| claim.revision))
            .fold(0, i64::max);
        // `capped_time` is the writer's timestamp, or the bucket's if the writer's clock was ahead.
        let last_upload = history.last().map_or(Time::now(), Listed::capped_time);
        let clock_warning = match wanted.point {
            Point::At(time) => self.clock_warning(&history, time),
            Point::Newest | Point::Revision(_) => None,
        };
        let completeness_warning = self.completeness_warning(group, &history, wanted.point);
        if let Some(number) = wanted.timeline {
            history.retain(|object| object.name.timeline.number == number);
            if history.is_empty() {
                return Err(Error::NoTimeline);
            }
        }
        let (mut plan, snapshot, mut warnings) =
            self.fetch_with_fallbacks(wanted, history, progress)?;
        plan.moment = snapshot.moment;
        warnings.extend(completeness_warning.into_iter().chain(clock_warning));
        if plan.is_approximate {
            warnings.push(
                "a wrong clock, an election or an outage has lost the times of the next revisions: --revision reaches them".to_owned(),
            );
        }
        warnings.extend(snapshot.users_changed_by.map(|time| format!(
            "the upload of {time} has changed users, roles or authentication, before or after this point: check \
             `etcdctl auth status` and `etcdctl user list`"
        )));
        let choice = Choice {
            plan,
            highest,
            last_upload,
            warnings,
        };
        Ok((choice, snapshot))
    }

    /// Returns a warning if a wrong clock may make `time` select the wrong objects.
    pub(crate) fn clock_warning(
        &self,
        objects: &[Listed<impl Stamped>],
        time: Time,
    ) -> Option<String> {
        // `copies` are the backups of the cluster's metadata. `stored` is the time of an upload by the bucket's clock.
        let metadata_uploads = self.copies.iter().map(|copy| copy.stored);
        let object_uploads = objects.iter().map(|object| object.stored);
        let first_upload = object_uploads.chain(metadata_uploads).min()?;
        dates::clock_warning(objects, time, first_upload)
    }

    /// Returns a warning if the history may end before the requested point.
    fn completeness_warning(&self, group: u32, history: &[Listed], point: Point) -> Option<String> {
        let (heartbeats, last_upload) = (&self.heartbeats, history.last()?.capped_time());
        // The time up to which the backup has all changes, or `None` if the group's newest objects are missing.
        let complete = heartbeats.complete_until(group, history);
        // A request for the newest point asks for all writes up to the cluster's last heartbeat.
        let requested_time = match point {
            Point::Newest => heartbeats.last()?,
            Point::At(time) if time > last_upload => time,
            // A time up to the last upload needs no warning. Neither does a revision: the planning fails if the history lacks it.
            Point::At(_) | Point::Revision(_) => return None,
        };
        let Some(complete) = complete else {
            return Some("the bucket has lost the group's newest objects".to_owned());
        };
        let may_lack_writes = match point {
            Point::Newest => heartbeats.is_overdue(complete, requested_time),
            Point::At(_) | Point::Revision(_) => complete < requested_time,
        };
        may_lack_writes.then(|| {
            format!("the bucket is complete until {complete}, and may lack the writes from then until {requested_time}")
        })
    }

    /// Plans and downloads the point. If an object is missing or unreadable (a loss), this method tries an earlier base, or an older
    /// point if the caller accepts one. Returns the plan, the downloaded state, and a warning for each loss.
    fn fetch_with_fallbacks(
        &self,
        wanted: &Wanted,
        mut history: Vec<Listed>,
        progress: &AtomicU64,
    ) -> Result<(Plan, Snapshot, Vec<String>), Error> {
        let (archive, group) = (&self.archive, wanted.groups[wanted.groups.len() - 1]);
        let mut losses = Vec::new();
        // The timeline and the revision that the first successful plan has selected.
        let mut first_point = None;
        // Whether a retry has fallen back to an older point than the requested one.
        let mut is_older = false;
        while losses.len() <= MAX_LOSSES {
            let read = archive
                .plan(group, &history, wanted.point)
                .and_then(|plan| {
                    let planned_point = (plan.timeline, plan.moment.revision);
                    is_older |= *first_point.get_or_insert(planned_point) != planned_point;
                    Ok((archive.fetch(&plan, progress)?, plan))
                });
            let error = match read {
                Ok(_) if is_older && !wanted.accepts_older => break,
                Ok((snapshot, plan)) => {
                    let effect = if is_older {
                        "this point is older than the one that was asked for"
                    } else {
                        "an earlier base was used"
                    };
                    let warnings = losses.iter().map(|loss| format!("{effect}: {loss}"));
                    return Ok((plan, snapshot, warnings.collect()));
                }
                Err(error) => error,
            };
            // Find the object that the error names. `Hole` reports a missing upload, and names the last object before it.
            let is_cause_of_error = |object: &Listed| match &error {
                Error::Hole { last, .. } => Moment::end_of(object.name) == *last,
                other => other.object() == Some(&archive.path(object.name)),
            };
            let cause_at = history.iter().position(is_cause_of_error);
            let count_before = history.len();
            match (cause_at, error.is_unreadable()) {
                // Try again without the unreadable base.
                (Some(at), true) if history[at].name.is_base() => {
                    history.remove(at);
                    // Without a first plan to compare with, the result must be assumed to be older.
                    is_older |= first_point.is_none();
                }
                // Try again with the history that precedes the loss. An unreadable object is removed. The object before a hole is
                // intact, so it is kept.
                (Some(at), is_unreadable) if wanted.accepts_older => {
                    history.truncate(at + usize::from(!is_unreadable));
                    is_older = true;
                }
                // There is no fallback. The history stays unchanged, which ends the loop.
                _ => {}
            }
            losses.push(error);
            if history.len() == count_before {
                break;
            }
        }
        // No fallback has succeeded, so the first error is reported.
        Err(losses.swap_remove(0))
    }

    /// Whether a group's backup had begun by this time. Planning errors other than `TooOld` are ignored here, because the restore
    /// reports them.
    pub fn had_backup_at(&self, group: u32, time: Time) -> Result<bool, Error> {
        let history = self.archive.pieces(group)?;
        let plan = self.archive.plan(group, &history, Point::At(time));
        Ok(!history.is_empty() && !matches!(plan, Err(Error::TooOld { .. })))
    }
}
