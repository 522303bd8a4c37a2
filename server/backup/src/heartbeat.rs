//! Defines and reads backup heartbeats, which distinguish an idle group from a group whose uploads have stopped. They are unrelated to
//! Raft's heartbeats.
//!
//! The nodes upload their groups' changes to a bucket of an object store, once in each *backup interval*. A heartbeat is a further
//! object in that bucket. It has a [`Claim`] for each group that its node backs up: where the backup ends, and until when that backup
//! is known to be complete. Each node overwrites two such objects alternately. No restore needs them.
//!
//! Each object has two timestamps: one from its writer's clock, and `stored` from the bucket's clock. The writer's clock counts as wrong
//! if it is off by more than `BUCKET_TOLERANCE`.
//!
//! `docs/internals/backup.md#heartbeats` has the schedule, the data losses that heartbeats reveal, and the limits of their times.

use std::collections::BTreeMap;
use std::time::Duration;

use prost::Message;

use crate::Error;
use crate::archive::Archive;
use crate::dates::{BUCKET_TOLERANCE, ORDER_TOLERANCE, cap_by_bucket_time};
use crate::name::{HEARTBEATS, HeartbeatName, Listed};
use crate::retention::Keep;
use crate::time::Time;

/// The number of backup intervals between two heartbeats of a node that has uploaded nothing new.
pub const IDLE_INTERVALS: u32 = 10;
/// A backup counts as late after a number of backup intervals, plus this fixed time.
pub const GRACE: Duration = Duration::from_secs(10);

/// The body of a heartbeat. It is stored in buckets, so fields are only ever added.
#[derive(Clone, PartialEq, Message)]
pub struct Heartbeat {
    /// The time at which the node wrote this heartbeat, in milliseconds since 1970.
    #[prost(uint64, tag = "1")]
    pub millis: u64,
    /// The node's backup interval.
    #[prost(uint64, tag = "2")]
    pub interval_millis: u64,
    /// The time for which the node keeps backups (`--backup-keep`).
    #[prost(uint64, tag = "3")]
    pub keep_millis: u64,
    /// The ends of the chains that the node uploads.
    #[prost(message, repeated, tag = "4")]
    pub claims: Vec<Claim>,
}

/// A leader's statement of where a group's backup ends in the bucket. A claim stays true when its node no longer leads.
///
/// The end consists of `timeline`, the etcd `revision` and the Raft log `index`. A timeline is a branch of the group's history. A new
/// one begins when the group is recovered from a lost quorum, or when its disks are rolled back.
///
/// The claim for the cluster's metadata group uses two fields differently:
/// - `timeline` is the `GENERATION` field of [`crate::name`], which rises with each recovery or rollback of that group.
/// - `index` is the revision of the metadata.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct Claim {
    /// The group's id.
    #[prost(uint32, tag = "1")]
    pub group: u32,
    /// The number of the group's timeline.
    #[prost(uint64, tag = "2")]
    pub timeline: u64,
    /// The revision at which the chain ends.
    #[prost(int64, tag = "3")]
    pub revision: i64,
    /// The log index at which the chain ends.
    #[prost(uint64, tag = "4")]
    pub index: u64,
    /// The backup is known to have all changes of the group up to this time. The value 0 means that no such time is known.
    #[prost(uint64, tag = "5")]
    pub complete_millis: u64,
    /// The time at which the group's last backup object was written.
    #[prost(uint64, tag = "6")]
    pub written_millis: u64,
}

impl Claim {
    /// Resets `complete_millis` to 0 (unknown) if it is later than `now`. Such a time comes from a clock that was ahead, and would win over
    /// the correct times of later claims. `ORDER_TOLERANCE` allows for the small difference between two correct clocks.
    pub fn clear_future_time(&mut self, now: Time) {
        if Time(self.complete_millis).minus(ORDER_TOLERANCE) > now {
            self.complete_millis = 0;
        }
    }

    /// Returns the claimed end of the backup as `(timeline, revision, index)`. A later end compares as greater.
    pub fn end(&self) -> (u64, i64, u64) {
        (self.timeline, self.revision, self.index)
    }
}

/// A summary of the heartbeats of all nodes. A bucket can have objects and no heartbeats.
#[derive(Default)]
pub struct Heartbeats {
    /// The newest heartbeat, without its claims.
    newest: Option<Heartbeat>,
    /// The time of the last upload of a heartbeat, by the bucket's clock.
    pub(crate) stored: Time,
    /// The most advanced claim for each group: the one with the latest end, and then with the latest `complete_millis`.
    pub claims: BTreeMap<u32, Claim>,
}

impl Heartbeats {
    /// Adds a claim, unless a more advanced one is known for its group.
    pub fn note(&mut self, claim: Claim) {
        let best = self.claims.entry(claim.group).or_insert(claim);
        // The derived order of `Claim` compares the end first, and then `complete_millis`.
        *best = claim.max(*best);
    }

    /// Returns the time of the cluster's newest heartbeat, by its writer's clock.
    pub fn last(&self) -> Option<Time> {
        self.newest.as_ref().map(|newest| Time(newest.millis))
    }

    /// Fails if this machine's clock is behind: the last heartbeat was stored more than `BUCKET_TOLERANCE` after `now`.
    pub fn check_clock(&self, now: Time) -> Result<(), Error> {
        if now < self.stored.minus(BUCKET_TOLERANCE) {
            return Err(Error::ClockBehind {
                now,
                stored: self.stored,
            });
        }
        Ok(())
    }

    /// Whether the cluster is running, and only looks stopped because its clock is behind the bucket's.
    pub(crate) fn is_running_with_slow_clock(&self, now: Time) -> bool {
        let is_writer_clock_behind = self.last() < Some(self.stored.minus(BUCKET_TOLERANCE));
        let is_recent_by_bucket_clock = !self.is_overdue(self.stored, now);
        is_writer_clock_behind && is_recent_by_bucket_clock
    }

    /// Returns the retention time that the newest heartbeat states.
    pub(crate) fn keep(&self) -> Option<Keep> {
        let newest = self.newest.as_ref()?;
        Some(Keep(Duration::from_millis(newest.keep_millis)))
    }

    /// Whether a group's backup is late. `complete` is the time up to which the backup has all changes. The backup is late if a running
    /// leader would have claimed a later time by `now`.
    pub fn is_overdue(&self, complete: Time, now: Time) -> bool {
        self.newest.as_ref().is_some_and(|newest| {
            let interval = Duration::from_millis(newest.interval_millis);
            // An idle node writes a heartbeat every `IDLE_INTERVALS` intervals. Three more intervals are a margin for delays.
            let max_silence = interval.saturating_mul(IDLE_INTERVALS + 3);
            complete < now.minus(max_silence).minus(GRACE)
        })
    }

    /// Returns the time up to which a group's backup has all changes. `objects` lists the backup's objects in order. The result is `None`
    /// if the objects stop short of the end that the group's claim states, which means that some are missing.
    pub(crate) fn complete_until(&self, group: u32, objects: &[Listed]) -> Option<Time> {
        // A restore moves a key-value store to a new group, so `objects` may span several groups. If the new `group` has uploaded nothing
        // yet, the last object belongs to its predecessor, and does not count.
        let last_object = objects
            .last()
            .filter(|object| object.name.timeline.group == group);
        // `capped_time` is the writer's timestamp, or the bucket's if the writer's clock was too far ahead.
        let last_upload = last_object.map_or(Time::default(), Listed::capped_time);
        let last_name = last_object.map(|object| object.name);
        let Some(claim) = self.claims.get(&group) else {
            return Some(last_upload);
        };
        let listed_end = last_name.map(|last| (last.timeline.number, last.revision, last.index));
        (listed_end >= Some(claim.end())).then(|| last_upload.max(Time(claim.complete_millis)))
    }
}

impl Archive {
    /// Reads the heartbeats of all nodes.
    ///
    /// A node writes a claim only after it has uploaded the claimed objects. A listing of the bucket that starts after this call therefore
    /// includes those objects.
    pub fn heartbeats(&self) -> Result<Heartbeats, Error> {
        let mut all = Heartbeats::default();
        for object in self.list::<HeartbeatName>(HEARTBEATS, None)? {
            let mut heartbeat: Heartbeat = match self.message(&object) {
                // The node may be overwriting this heartbeat. Its other heartbeat object is then intact.
                Err(error) if error.is_unreadable() => continue,
                read => read?,
            };
            // Limit the times by the bucket's clock. Otherwise a writer's clock that was days ahead would make the backup look current for
            // days after the cluster has stopped.
            let writer_time = Time(heartbeat.millis);
            heartbeat.millis = cap_by_bucket_time(writer_time, object.stored).0;
            let clock_ahead_millis = writer_time.0 - heartbeat.millis;
            for mut claim in heartbeat.claims.drain(..) {
                claim.clear_future_time(writer_time);
                claim.complete_millis = claim.complete_millis.saturating_sub(clock_ahead_millis);
                all.note(claim);
            }
            all.stored = all.stored.max(object.stored);
            if all.last() < Some(Time(heartbeat.millis)) {
                all.newest = Some(heartbeat);
            }
        }
        Ok(all)
    }
}
