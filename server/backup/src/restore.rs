//! Reads a group back from the bucket, either to restore it or to verify its objects.
//!
//! A group's backup consists of full copies (*bases*) and of incremental uploads (*slices*). A missing slice is a *hole*.
//!
//! ```text
//! base slice slice (hole) slice   base slice slice
//! └─── chain ────┘                └─── chain ────┘
//! └─────────── run ───────────┘   └──── run ─────┘
//! ```
//! A *run* is a base with all slices before the next base. Its *chain* is the part before the first hole.
//!
//! - A restore (`Archive::fetch`) *joins* one chain: it merges the base with the slices that lead to the restore point.
//! - A verification (`Archive::verify`) joins the newest chain or all chains, discards the result, and checks that no object is missing.

use std::collections::{BTreeSet, VecDeque};
use std::io::{self, Read, Write};
use std::sync::atomic::{AtomicU64, Ordering};

use multiraft_kv::backup::join::{Join, Joined, Users};
use sha2::{Digest, Sha256};

use crate::archive::Archive;
use crate::error::{Error, invalid};
use crate::heartbeat::Heartbeats;
use crate::name::Listed;
use crate::plan::{self, Moment, Plan, Point, chain_end, lines, runs, split_by_reachability};
use crate::time::Time;

/// The number of objects whose downloads start ahead of the reader. A chain may have thousands of small slices.
const OBJECTS_AHEAD: usize = 16;

/// A group's state at one restore point.
pub struct Snapshot {
    joined: Joined,
    /// The restored revision, and a time by which the group had reached it.
    pub moment: Moment,
    /// Set if one object spans both the restore point and a change of etcd's users or roles, so that it is unknown which came first. The
    /// value is the time at which that object ends, so the change happened no later.
    pub users_changed_by: Option<Time>,
}

impl Snapshot {
    /// Writes the state as an etcd snapshot file, followed by its hash.
    pub fn write_to(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut hashing = Hashing {
            out,
            hash: Sha256::new(),
        };
        self.joined.write_to(&mut hashing)?;
        let Hashing { out, hash } = hashing;
        out.write_all(&hash.finalize())?;
        out.flush()
    }
}

/// Which of a group's objects are verified.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Extent {
    /// Only the objects that restore the newest state.
    Newest,
    /// All objects.
    All,
}

/// The result of a verification. The backup is intact if `errors` is empty.
#[derive(Debug, Default)]
pub struct Verdict {
    /// The number of objects that were read.
    pub objects: usize,
    /// The end of the last chain.
    pub newest: Option<Moment>,
    /// The time up to which the bucket has all changes.
    pub complete: Option<Time>,
    /// The ids of the encryption keys that the objects use.
    pub key_ids: BTreeSet<u64>,
    /// The faults that were found.
    pub errors: Vec<Error>,
}

impl Verdict {
    /// Counts one object that was read, and records the id of its encryption key or its error.
    pub fn record(&mut self, key_id: Result<u64, Error>) {
        self.objects += 1;
        match key_id {
            Ok(id) => drop(self.key_ids.insert(id)),
            Err(error) => self.errors.push(error),
        }
    }
}

impl Archive {
    /// Lists the bases and slices (the "pieces") of these groups. `groups` must be sorted by id.
    pub fn history(&self, groups: &[u32]) -> Result<Vec<Listed>, Error> {
        let listings: Result<Vec<_>, _> = groups.iter().map(|group| self.pieces(*group)).collect();
        Ok(listings?.concat())
    }

    /// Plans the restore of a point with [`plan::plan`], and downloads the object headers that the planning needs.
    pub fn plan(&self, group: u32, history: &[Listed], point: Point) -> Result<Plan, Error> {
        plan::plan(group, history, point, &|object| self.header(object))
    }

    /// Fetches and checks all objects of a plan. `progress` counts their decompressed bytes.
    pub fn fetch(&self, plan: &Plan, progress: &AtomicU64) -> Result<Snapshot, Error> {
        let scratch = tempfile::tempfile().map_err(Error::Scratch)?;
        let mut join = Join::new(plan.moment.revision, Some(scratch));
        let (moment, users_changed_by) =
            self.join(plan, &mut join, &mut Verdict::default(), progress)?;
        Ok(Snapshot {
            joined: join.finish().map_err(Error::Scratch)?,
            moment,
            users_changed_by,
        })
    }

    /// Feeds the plan's objects into `join`. Returns the restored `Moment`, and the value for [`Snapshot::users_changed_by`].
    ///
    /// The moment's time is the earliest time at which the group had both the restored keys and the restored etcd users.
    pub(crate) fn join(
        &self,
        plan: &Plan,
        join: &mut Join,
        verdict: &mut Verdict,
        progress: &AtomicU64,
    ) -> Result<(Moment, Option<Time>), Error> {
        // `users_since` is the time of the object from which the restored users come.
        let (mut users_since, mut users_changed_by) = (Time::default(), None);
        let (mut moment, mut started_downloads) = (plan.moment, VecDeque::new());
        let mut downloads = plan.chain.iter().map(|object| self.download(object));
        for (position, object) in plan.chain.iter().enumerate() {
            started_downloads.extend(
                downloads
                    .by_ref()
                    .take(OBJECTS_AHEAD - started_downloads.len()),
            );
            let download = started_downloads
                .pop_front()
                .expect("each object has a download");
            self.read(download, |opened| {
                verdict.record(Ok(opened.key_id));
                // The header's marks record when the group reached certain revisions. The earliest mark at or beyond the restored
                // revision gives the time of the restore point.
                let (marks, digest) = (opened.header.marks.iter(), opened.header.digest);
                for mark in marks.filter(|mark| mark.revision >= plan.moment.revision) {
                    moment.time = moment.time.min(Time(mark.millis));
                }
                let mut body = Counting {
                    reader: opened,
                    progress,
                };
                // `ending` says whether the object ends before, at or after the restore point. `end` is its last revision and log index.
                let end = join.add(&mut body, digest, plan.ending(position))?;
                if end != object.name.end() {
                    return Err(invalid("its content does not end where its name says"));
                }
                if position + 1 == plan.chain.len() {
                    join.check()?;
                }
                Ok(())
            })?;
            match join.users() {
                Users::Unchanged => {}
                Users::Changed => users_since = object.name.time,
                Users::Uncertain => users_changed_by = Some(object.name.time),
            }
        }
        moment.time = moment.time.max(users_since);
        Ok((moment, users_changed_by))
    }

    /// Verifies a group by joining its objects and discarding the result. A failed check is repeated if the listing has changed
    /// meanwhile, for example through retention.
    pub fn verify(
        &self,
        group: u32,
        extent: Extent,
        heartbeats: &Heartbeats,
        progress: &AtomicU64,
    ) -> Result<Verdict, Error> {
        let mut objects = self.pieces(group)?;
        let mut is_repeated = false;
        loop {
            let verdict = self.verify_listing(group, &objects, extent, heartbeats, progress);
            if verdict.errors.is_empty() {
                return Ok(verdict);
            }
            // A listing is not atomic, and so can cause false errors: it can miss one upload and show the next one, or show objects
            // that retention then deletes. A new listing shows that the errors are real in either of two cases:
            // - It begins with all objects of the old listing, so the old one was accurate.
            // - The check was already repeated, and the oldest object is still the same, so retention has deleted nothing.
            let new_listing = self.pieces(group)?;
            if new_listing.starts_with(&objects)
                || (is_repeated && new_listing.first() == objects.first())
            {
                return Ok(verdict);
            }
            (objects, is_repeated) = (new_listing, true);
        }
    }

    /// Verifies the objects of one listing, and checks that none is missing.
    fn verify_listing(
        &self,
        group: u32,
        objects: &[Listed],
        extent: Extent,
        heartbeats: &Heartbeats,
        progress: &AtomicU64,
    ) -> Verdict {
        let mut verdict = Verdict::default();
        match (self.plan(group, objects, Point::Newest), extent) {
            (Ok(plan), Extent::Newest) => self.verify_plan(&plan, &mut verdict, progress),
            // With `Extent::All`, the loop below reads the objects, so only an error of the planning matters here.
            (planned, _) => verdict.errors.extend(planned.err()),
        }
        // A *line* has the objects of one timeline, which is a branch of the group's history. A quorum recovery or a rollback reuses
        // revisions, and so begins a new timeline.
        for line in lines(objects).filter(|_| extent == Extent::All) {
            runs(line).for_each(|run| self.verify_run(run, &mut verdict, progress));
            let consecutive_runs = runs(line).zip(runs(line).skip(1));
            verdict
                .errors
                .extend(consecutive_runs.filter_map(|(run, next)| {
                    self.verify_no_hole_before_base(run, &next[0]).err()
                }));
        }
        if let Some(last) = objects.last().map(|object| object.name) {
            // The nodes write heartbeat objects, which state where each group's backup ends. `complete_until` returns `None` if the
            // listing ends earlier, so that its newest objects are missing.
            verdict.complete = heartbeats.complete_until(group, objects);
            if verdict.complete.is_none() {
                let last = Moment::end_of(last);
                verdict.errors.push(Error::Hole { group, last });
            }
            // Each line must begin with a base. The objects before the oldest base that retention keeps are exempt, because an
            // interrupted deletion may have left slices there.
            let retention = heartbeats.keep();
            let oldest_kept_base = retention
                .and_then(|retention| retention.anchor(objects, last.timeline, self.bucket.now()));
            let kept_lines =
                lines(&objects[oldest_kept_base.unwrap_or(0)..]).filter(|_| extent == Extent::All);
            // `split_by_reachability` splits a line into parts that continue a base, and "detached" parts that do not. A line whose
            // first part is detached has lost its oldest base.
            let first_parts = kept_lines.filter_map(|line| split_by_reachability(line).next());
            for (_, part) in first_parts.filter(|(is_detached, _)| *is_detached) {
                let lost = Moment::end_of(part[part.len() - 1].name);
                verdict.errors.push(Error::NoOldBase { group, lost });
            }
        }
        // Several checks can report the same error, so duplicates are removed.
        let mut seen = BTreeSet::new();
        verdict.errors.retain(|it| seen.insert(it.to_string()));
        verdict
    }

    fn verify_plan(&self, plan: &Plan, verdict: &mut Verdict, progress: &AtomicU64) {
        verdict.newest = Some(plan.moment);
        // Without a scratch file (`None`), the join only checks the objects, and produces no snapshot.
        let mut join = Join::new(plan.moment.revision, None);
        let joined = self.join(plan, &mut join, verdict, progress);
        verdict.errors.extend(joined.err());
    }

    /// Verifies a run's chain, and authenticates the run's other objects. Reports a hole if the run goes on beyond its chain.
    fn verify_run(&self, run: &[Listed], verdict: &mut Verdict, progress: &AtomicU64) {
        let (last, plan) = (chain_end(run), Plan::of_run(run));
        self.verify_plan(&plan, verdict, progress);
        // The objects that are not in the chain cannot be joined, so they are only read to their end, which authenticates them.
        for object in run.iter().filter(|object| {
            plan.chain
                .binary_search_by_key(&object.name, |it| it.name)
                .is_err()
        }) {
            verdict.record(self.read_through(object));
        }
        if run[run.len() - 1].name.revision > last.revision {
            verdict.errors.push(Error::Hole {
                group: last.timeline.group,
                last: plan.moment,
            });
        }
    }

    /// Fails if a slice is lost between a run and the next base.
    ///
    /// Missing revisions are no loss if the group compacted them before their upload. The base's header tells the two cases apart:
    /// `follows_slices` is set only if the slices reached the base's revision when the base was written.
    fn verify_no_hole_before_base(&self, run: &[Listed], base: &Listed) -> Result<(), Error> {
        let last = chain_end(run);
        if last.revision < base.name.revision && self.header(base)?.follows_slices {
            return Err(Error::Hole {
                group: last.timeline.group,
                last: Moment::end_of(last),
            });
        }
        Ok(())
    }
}

/// A reader that adds the number of bytes read to a counter.
struct Counting<'a, R> {
    reader: R,
    progress: &'a AtomicU64,
}

impl<R: Read> Read for Counting<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.reader.read(buffer)?;
        self.progress.fetch_add(count as u64, Ordering::Relaxed);
        Ok(count)
    }
}

/// A writer that hashes the bytes that pass through it.
struct Hashing<'a> {
    out: &'a mut dyn Write,
    hash: Sha256,
}

impl Write for Hashing<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.out.write(bytes)?;
        self.hash.update(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}
