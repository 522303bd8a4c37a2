//! Decides whether an I/O error means a failing disk, or damage in one group's files.
//!
//! A damaged replica discards its state, and is rebuilt from another member. A single I/O error must therefore not count as damage.
//! Otherwise:
//!
//! 1. Shared storage fails for a moment.
//! 2. All replicas discard their states.
//! 3. No member is left to rebuild the others.
//!
//! `EIO`, `ENOTCONN`, `ESTALE` and `ETIMEDOUT` are first treated as transient. After each such error the store *probes* the disk:
//! it writes, syncs and reads a temporary file. There are three cases (see also `docs/internals/store.md#a-failing-disk`):
//!
//! - The probe fails. The disk is failing, and no replica counts as damaged.
//! - Probes succeed, and another member leads the group. The local replica is damaged once its errors have lasted 10 s under that leader.
//! - Probes succeed, and no other member leads the group. The local replica may then be the last one that has the state. The node
//!   tries to transfer the leadership every 10 s, and the replica is damaged only once its errors have lasted 120 s.
//!
//! The node also *polls* the reads in progress every 200 ms, to detect a disk that hangs without an error.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicUsize};
use std::time::{Duration, Instant};

use multiraft_engine::types::{GroupId, NodeId};
use parking_lot::Mutex;
use rustix::fs::{Advice, fadvise};

use super::manifest::damaged_file;
use crate::error::{StoreError, is_device_failure};

/// How long a group's files must keep failing on a working device before they count as damaged.
const DAMAGE_DELAY: Duration = Duration::from_secs(10);
/// The time after which a group's errors count as damage even if no other member leads the group. The wait must end, because the
/// replica retries its failing reads while it applies entries, which blocks other groups.
const DAMAGE_DELAY_WITHOUT_OTHER_LEADER: Duration = Duration::from_secs(120);
/// Two errors that are at least this far apart are unrelated.
const MAX_ERROR_GAP: Duration = Duration::from_secs(60);
/// The device is slow if this many of the last 16 polls found a *stalled* read: one that was already in progress at the previous poll.
const SLOW_POLL_THRESHOLD: u32 = 5;
/// A probe fails if its read takes this long.
const SLOW_READ: Duration = Duration::from_millis(200);

/// The health of the disk that holds the store.
#[derive(Default)]
pub(crate) struct Device {
    /// The directory in which probes write their file.
    dir: PathBuf,
    is_failing: AtomicBool,
    /// The groups that have had I/O errors. A failed probe clears the map, because the disk then explains those errors.
    suspects: Mutex<BTreeMap<GroupId, Suspect>>,
    /// Two counters of reads in progress, which find a stalled read without a timestamp for each read.
    ///
    /// New reads use the active counter, while the other one drains. A poll swaps the two if the draining counter is zero. If it is
    /// not zero, a read has stayed open since an earlier poll.
    open_reads: [AtomicUsize; 2],
    /// The position in `open_reads` of the active counter: 0 or 1.
    active_counter: AtomicUsize,
    /// One bit for each of the last 16 polls, set if that poll found a stalled read.
    slow_polls: AtomicU16,
}

/// A group whose files return I/O errors although the device works.
struct Suspect {
    first_error: Instant,
    last_error: Instant,
    /// The other member that leads the group, if any.
    other_leader: Option<NodeId>,
    /// The time from which [`DAMAGE_DELAY`] is measured: the first error, the last change of leader, or the last request for a transfer.
    delay_started_at: Instant,
    /// Whether `Device::record_leaders` has checked this group, and last found no other leader.
    ///
    /// The flag is false until the first check, so the short `DAMAGE_DELAY` applies until then. A node makes no such checks while it
    /// starts. The short delay is safe there, because a starting node discards no state.
    is_known_to_lack_other_leader: bool,
}

/// A read in progress. The field is the counter in `Device::open_reads` that includes the read.
pub(super) struct ReadGuard<'a>(&'a AtomicUsize);

impl Drop for ReadGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

impl Device {
    pub(super) fn new(dir: PathBuf) -> Self {
        Self {
            dir,
            ..Self::default()
        }
    }

    /// Whether the device fails, hangs or is slow.
    pub fn is_failing(&self) -> bool {
        self.is_failing.load(Relaxed)
    }

    /// Counts a read as in progress until the guard is dropped.
    pub(super) fn begin_read(&self) -> ReadGuard<'_> {
        let open = &self.open_reads[self.active_counter.load(Relaxed)];
        open.fetch_add(1, Relaxed);
        ReadGuard(open)
    }

    /// Checks whether a read has stayed open since the previous poll. Never waits.
    pub fn poll(&self) {
        let draining_counter = 1 - self.active_counter.load(Relaxed);
        let is_stalled = self.open_reads[draining_counter].load(Relaxed) > 0;
        if !is_stalled {
            self.active_counter.store(draining_counter, Relaxed);
        }
        let slow_polls = (self.slow_polls.load(Relaxed) << 1) | u16::from(is_stalled);
        self.slow_polls.store(slow_polls, Relaxed);
        self.is_failing.fetch_or(self.is_slow(), Relaxed);
    }

    /// Records the leader of each group that has errors. `other_leader` returns that leader, or `None` if it is this node or unknown.
    ///
    /// Returns the *overdue* groups, which have had errors for [`DAMAGE_DELAY`] while no other member led them. The caller should
    /// transfer their leadership to another member.
    pub fn record_leaders(
        &self,
        now: Instant,
        other_leader: impl Fn(GroupId) -> Option<NodeId>,
    ) -> Vec<GroupId> {
        let mut overdue = Vec::new();
        for (&group, suspect) in self.suspects.lock().iter_mut() {
            let (leader, previous_leader) = (other_leader(group), suspect.other_leader);
            suspect.is_known_to_lack_other_leader = leader.is_none();
            let has_leader_changed = leader != previous_leader;
            let is_overdue =
                leader.is_none() && suspect.last_error >= suspect.delay_started_at + DAMAGE_DELAY;
            // The delay restarts with each new leader. It also restarts for an overdue group, so that the group's leadership transfer is
            // requested only once per delay.
            if has_leader_changed || is_overdue {
                suspect.other_leader = leader;
                suspect.delay_started_at = now;
            }
            if is_overdue && !has_leader_changed {
                overdue.push(group);
            }
        }
        overdue
    }

    fn is_slow(&self) -> bool {
        self.slow_polls.load(Relaxed).count_ones() >= SLOW_POLL_THRESHOLD
    }

    /// Probes a failing device to detect its recovery. No client request reaches such a device, so only a probe can show that it works.
    pub fn probe_for_recovery(&self) {
        if self.is_failing() && !self.is_slow() && self.probe_succeeds() {
            self.is_failing.store(false, Relaxed);
        }
    }

    /// Returns a damage error if this I/O error in a group's files has persisted on a working disk. Returns any other error unchanged.
    pub fn classify_error(&self, group: GroupId, error: StoreError) -> StoreError {
        if !error.is_device_failure() {
            return error;
        }
        if self.is_slow() || !self.probe_succeeds() {
            if !self.is_failing.swap(true, Relaxed) {
                tracing::error!(%error, "the store's disk fails: the node tries again until it works");
            }
            self.suspects.lock().clear();
        } else if self.record_error_and_check_damage(group, Instant::now()) {
            return damaged_file(error.to_string());
        }
        error
    }

    /// Records an error of a group, and returns whether its errors have lasted long enough to count as damage.
    fn record_error_and_check_damage(&self, group: GroupId, now: Instant) -> bool {
        let mut suspects = self.suspects.lock();
        suspects.retain(|_, suspect| now - suspect.last_error < MAX_ERROR_GAP);
        let suspect = suspects.entry(group).or_insert(Suspect {
            first_error: now,
            last_error: now,
            other_leader: None,
            delay_started_at: now,
            is_known_to_lack_other_leader: false,
        });
        suspect.last_error = now;
        let short_delay_applies = !suspect.is_known_to_lack_other_leader;
        (short_delay_applies && now >= suspect.delay_started_at + DAMAGE_DELAY)
            || now >= suspect.first_error + DAMAGE_DELAY_WITHOUT_OTHER_LEADER
    }

    /// Whether a probe of the device succeeds in time. An error that is not the device's fault, such as a lack of space or of file
    /// descriptors, counts as a success.
    fn probe_succeeds(&self) -> bool {
        probe(&self.dir).map_or_else(|error| !is_device_failure(&error), |time| time < SLOW_READ)
    }
}

/// Writes and syncs one page of a temporary file in `dir`, and reads it back past the page cache. Returns the duration of that read.
pub fn probe(dir: &Path) -> io::Result<Duration> {
    let (file, mut page) = (tempfile::tempfile_in(dir)?, [1; 4096]);
    file.write_all_at(&page, 0)?;
    file.sync_data()?;
    fadvise(&file, 0, None, Advice::DontNeed)?;
    let started_at = Instant::now();
    file.read_exact_at(&mut page, 0)?;
    Ok(started_at.elapsed())
}

#[cfg(test)]
mod tests {
    use rustix::io::Errno;

    use super::*;
    use crate::store::storage_error;

    const GROUP: GroupId = GroupId(7);

    #[test]
    fn errors_count_as_damage_only_if_they_persist_without_a_long_gap() {
        let (device, start) = (Device::default(), Instant::now());
        for (second, want) in [(0, false), (9, false), (70, false), (80, true)] {
            let now = start + Duration::from_secs(second);
            assert_eq!(
                device.record_error_and_check_damage(GROUP, now),
                want,
                "{second}"
            );
        }
    }

    #[test]
    fn damage_is_delayed_until_another_member_has_led_for_the_damage_delay() {
        // Each case has: the other leader's id at each 5 s step (0 for none, and the last digit repeats), the second at which the
        // errors become damage, and the number of leadership transfers that are requested before then.
        for (leaders, damage, requests) in [
            ("2", 10, 0),
            ("0002", 25, 1),
            ("22323", 30, 0),
            ("0", 120, 11),
        ] {
            let (device, start, mut transfers) = (Device::default(), Instant::now(), 0);
            let mut leaders = leaders.chars().map(|id| NodeId::new(id.to_digit(10)?));
            let mut leader = None;
            device.record_error_and_check_damage(GROUP, start);
            let found = (0..200).step_by(5).find(|second| {
                let now = start + Duration::from_secs(*second);
                leader = leaders.next().unwrap_or(leader);
                device.record_leaders(now, |_| leader);
                let is_damage = device.record_error_and_check_damage(GROUP, now);
                transfers += device.record_leaders(now, |_| leader).len() * usize::from(!is_damage);
                is_damage
            });
            assert_eq!((found, transfers), (Some(damage), requests));
        }
    }

    #[test]
    fn errors_of_a_failing_device_are_transient_and_never_damage() {
        let (device, start) = (Device::default(), Instant::now());
        device.record_error_and_check_damage(GROUP, start);
        device.slow_polls.store(u16::MAX, Relaxed);
        let error = device.classify_error(GROUP, storage_error(Errno::IO.into()));
        assert!(error.is_retryable() && !error.is_damage(), "{error}");
        assert!(!device.record_error_and_check_damage(GROUP, start + DAMAGE_DELAY));
    }

    #[test]
    fn a_read_that_stays_open_fails_the_device_until_it_ends_and_a_probe_succeeds() {
        let dir = tempfile::tempdir().expect("it is made");
        let device = Device::new(dir.path().to_owned());
        for _ in 0..32 {
            let _short = device.begin_read();
            device.poll();
        }
        assert!(!device.is_failing());
        let hung = device.begin_read();
        (0..=SLOW_POLL_THRESHOLD).for_each(|_| device.poll());
        device.probe_for_recovery();
        assert!(device.is_failing());
        drop(hung);
        (0..16).for_each(|_| device.poll());
        assert!(device.is_failing());
        (0..16).for_each(|_| device.probe_for_recovery());
        assert!(!device.is_failing());
    }
}
