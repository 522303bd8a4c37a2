//! The scheduler: a thread that decides which groups need background work, and queues them for two thread pools. It does no I/O
//! itself. Each pass of its loop over the groups is a *round*.
//!
//! The `checkpoint_jobs` pool writes checkpoints. A checkpoint copies a group's in-memory changes to the on-disk store. Until then,
//! these changes are *unstored*. A group is queued in three cases:
//! - Too many bytes are unstored in total, and the group is among those with the most.
//! - The group has an urgent change, such as one of permissions.
//! - The group is idle. After its checkpoint it is *unloaded*: its in-memory index of keys is freed until it is needed again.
//!
//! The `gc_jobs` pool collects garbage. After a compaction, it *sweeps* (removes) the obsolete changes from the group's index. It also
//! merges the files of the group's LSM tree, and reclaims their space.
//!
//! The scheduler's own thread also trims the caches of values and of watchers. `run_scheduler` is the entry point.
//!
//! `Inner` is the shared state of the key-value state machine, with one `Slot` for each group's in-memory state. A slot's locks are
//! taken in this order: `checkpoint_lock`, `memory`, `deferred`.

use std::cmp::Reverse;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use multiraft_engine::types::GroupId;
use parking_lot::{Condvar, Mutex};

use super::jobs::Jobs;
use super::{Inner, Memory, Slot};
use crate::error::KvError;
use crate::group::Group;

/// The time between two rounds, unless memory is short.
const PERIOD: Duration = Duration::from_millis(500);
/// The minimum time between two rounds, however often the scheduler is woken.
const MIN_PERIOD: Duration = Duration::from_millis(10);
/// How long a round waits for the lock of a group that is applying entries.
const LOCK_TIMEOUT: Duration = Duration::from_millis(2);
/// A group that is unused for this long is unloaded.
const IDLE_TIME: Duration = Duration::from_secs(120);
/// The idle time that applies instead of [`IDLE_TIME`] while indexes exceed their budget.
pub(super) const MIN_IDLE_TIME: Duration = Duration::from_secs(10);
/// The interval at which two caches for watchers are trimmed:
/// - the results of reading history from the store (`scans`);
/// - the values that recent changes have replaced (etcd's `prev_kv`). Such a value stays in memory for one to two intervals.
const RELEASE_PERIOD: Duration = Duration::from_secs(3);
/// The pause after a failed checkpoint or merge.
const RETRY_PERIOD: Duration = Duration::from_secs(5);
/// The maximum number of eviction steps in one round. Each step evicts the cached values of a limited number of one group's keys.
const EVICTION_STEPS: usize = 256;

/// The queues of the two pools, and the state that the scheduler keeps between its rounds.
#[derive(Default)]
pub(super) struct Scheduler {
    pub checkpoint_jobs: Jobs,
    pub gc_jobs: Jobs,
    /// Whether an early round was requested.
    is_woken: AtomicBool,
    /// The mutex for waiting on `wakeup`.
    sleep: Mutex<()>,
    wakeup: Condvar,
    /// The total of unstored bytes above which checkpoints begin.
    checkpoint_threshold: AtomicUsize,
    /// The number of groups whose index was in memory at the last check for idle groups.
    loaded_groups: AtomicUsize,
    /// The total size of the values that reads have not found in the cache. The sum decays, so it covers about half a minute.
    pub missed_bytes: AtomicUsize,
    /// A checkpoint job unloads its group if that group was last used at or before this moment. `None` means that no group is due.
    unload_cutoff: Mutex<Option<Instant>>,
    /// The last group in which the eviction of cached values has visited all keys. The eviction continues with the next group.
    eviction_cursor: Mutex<Option<GroupId>>,
}

impl Scheduler {
    pub fn new(checkpoint_threshold: usize) -> Self {
        Self {
            checkpoint_threshold: checkpoint_threshold.into(),
            ..Self::default()
        }
    }

    /// Starts the next round early.
    pub fn wake(&self) {
        if !self.is_woken.swap(true, Ordering::Relaxed) {
            let _sleep = self.sleep.lock();
            self.wakeup.notify_one();
        }
    }

    pub fn close(&self) {
        self.checkpoint_jobs.close();
        self.gc_jobs.close();
        self.wake();
    }

    pub fn checkpoint_threshold(&self) -> usize {
        self.checkpoint_threshold.load(Ordering::Relaxed)
    }

    pub fn loaded_groups(&self) -> usize {
        self.loaded_groups.load(Ordering::Relaxed)
    }

    /// Sleeps until the next round. Returns false if the machine is closed.
    fn wait(&self) -> bool {
        thread::sleep(MIN_PERIOD);
        let mut sleep = self.sleep.lock();
        if !self.is_woken.load(Ordering::Relaxed) && !self.checkpoint_jobs.is_closed() {
            self.wakeup.wait_for(&mut sleep, PERIOD);
        }
        self.is_woken.store(false, Ordering::Relaxed);
        !self.checkpoint_jobs.is_closed()
    }
}

type Slots = [(GroupId, Arc<Slot>)];

/// A group whose index is in memory.
struct LoadedGroup {
    id: GroupId,
    last_used: Instant,
    index_bytes: usize,
}

impl Inner {
    /// The main loop of the scheduler's thread.
    pub(super) fn run_scheduler(&self) {
        let (mut last_full_round, mut last_release) = (Instant::now(), Instant::now());
        while self.scheduler.wait() {
            let (slots, now) = (self.all_slots(), Instant::now());
            self.queue_largest_checkpoints(&slots);
            self.evict_values();
            // A round that was requested early does only the work above. The rest runs at most once in each period.
            if now >= last_full_round + PERIOD {
                last_full_round = now;
                let missed = &self.scheduler.missed_bytes;
                // The sum loses 1/64 of its value in each period of 500 ms, so it covers about half a minute.
                missed.fetch_sub(missed.load(Ordering::Relaxed) / 64, Ordering::Relaxed);
                self.queue_idle_unloads(&slots, now);
                self.schedule_maintenance(&slots, now);
            }
            if now >= last_release + RELEASE_PERIOD {
                last_release = now;
                for (_, slot) in &slots {
                    slot.scans.drop_older_half();
                    if is_readable_and(slot, |group| group.recent.has_previous_values_to_free()) {
                        slot.with_group_mut(|group| group.recent.release_previous_values());
                    }
                }
            }
        }
    }

    /// Queues enough checkpoints to bring the unstored bytes down to their threshold. The groups with the most unstored bytes go first.
    fn queue_largest_checkpoints(&self, slots: &Slots) {
        let mut with_changes: Vec<_> = slots
            .iter()
            .map(|(id, slot)| (slot.unstored_bytes.load(Ordering::Relaxed), *id))
            .filter(|(bytes, _)| *bytes > 0)
            .collect();
        let threshold = self.budget.checkpoint_threshold(with_changes.len());
        self.scheduler
            .checkpoint_threshold
            .store(threshold, Ordering::Relaxed);
        let mut total: usize = with_changes.iter().map(|(bytes, _)| bytes).sum();
        if total <= threshold {
            return;
        }
        with_changes.sort_unstable_by_key(|&group| Reverse(group));
        for (bytes, id) in with_changes {
            if total <= threshold {
                break;
            }
            total -= bytes;
            self.scheduler.checkpoint_jobs.add_unless_running(id);
        }
    }

    /// Queues the unloading of idle groups, least recently used first. A group is idle after `IDLE_TIME` without use, or after
    /// `MIN_IDLE_TIME` as long as the remaining indexes exceed their budget.
    pub(super) fn queue_idle_unloads(&self, slots: &Slots, now: Instant) {
        let mut loaded = Vec::new();
        for (id, slot) in slots {
            if slot.is_loaded.load(Ordering::Relaxed) {
                loaded.push(LoadedGroup {
                    last_used: slot.update_last_used(now),
                    id: *id,
                    index_bytes: slot.index_bytes.load(Ordering::Relaxed),
                });
            }
        }
        self.scheduler
            .loaded_groups
            .store(loaded.len(), Ordering::Relaxed);
        loaded.sort_unstable_by_key(|group| (group.last_used, group.id));
        let mut remaining_bytes: usize = loaded.iter().map(|group| group.index_bytes).sum();
        let mut to_unload = Vec::new();
        for group in loaded {
            let idle_time = if remaining_bytes > self.budget.indexes {
                MIN_IDLE_TIME
            } else {
                IDLE_TIME
            };
            if now < group.last_used + idle_time {
                break;
            }
            remaining_bytes -= group.index_bytes;
            to_unload.push(group);
        }
        // A group can be unloaded only after a checkpoint, so the checkpoint job does both.
        *self.scheduler.unload_cutoff.lock() = to_unload.last().map(|group| group.last_used);
        for group in to_unload {
            self.scheduler.checkpoint_jobs.add_unless_running(group.id);
        }
    }

    /// Queues garbage collection where it is needed, and a checkpoint for each group with an urgent change. A group is skipped while its
    /// background work is paused after an error.
    fn schedule_maintenance(&self, slots: &Slots, now: Instant) {
        // The trash is the list of deleted directories that the store has not yet managed to remove from the disk.
        if self.store.has_trash() {
            self.scheduler.gc_jobs.add_unless_running(GroupId(0)); // any group's job empties the trash
        }
        for (id, slot) in slots {
            if now < *slot.paused_until.lock() {
                continue;
            }
            if is_readable_and(slot, |group| group.unstored.is_urgent()) {
                self.scheduler.checkpoint_jobs.add_first_unless_running(*id);
            }
            let is_loaded = slot.is_loaded.load(Ordering::Relaxed);
            let is_compacting =
                |group: &Group| group.has_unfinished_sweep() || !group.obsolete_changes.is_empty();
            if is_readable_and(slot, is_compacting) || self.store.needs_gc(*id, is_loaded) {
                self.scheduler.gc_jobs.add_unless_running(*id);
            }
        }
    }

    /// A job of the checkpoint pool: writes a group's checkpoint, and unloads the group if it is idle.
    pub(super) fn checkpoint_job(&self, id: GroupId) {
        self.try_background_work(id, "a checkpoint has failed", |slot| {
            self.checkpoint_if_edited(id, slot)?;
            // `queue_idle_unloads` has chosen the groups to unload by the time of their last use.
            let cutoff = *self.scheduler.unload_cutoff.lock();
            if cutoff.is_some_and(|cutoff| *slot.last_used.lock() <= cutoff) {
                self.unload(id, slot);
            }
            Ok(())
        });
    }

    /// Writes a checkpoint if the group has unstored edits. An *edit* is any change of state other than a higher applied index.
    pub(super) fn checkpoint_if_edited(&self, id: GroupId, slot: &Slot) -> Result<(), KvError> {
        if slot.with_group_mut(|group| group.unstored.has_edits()) == Some(true) {
            self.checkpoint(id)?;
        }
        Ok(())
    }

    /// A job of the garbage collection pool.
    pub(super) fn gc_job(&self, id: GroupId) {
        self.store.empty_trash();
        self.try_background_work(id, "space is not reclaimed yet", |slot| {
            self.collect_garbage(id, slot, self.store.effort())
        });
    }

    /// Runs background work on a group. An error is logged with `failure_message`, and pauses the group's background work for
    /// [`RETRY_PERIOD`].
    pub(super) fn try_background_work(
        &self,
        id: GroupId,
        failure_message: &str,
        work: impl FnOnce(&Slot) -> Result<(), KvError>,
    ) {
        let Some(slot) = self.find_slot(id) else {
            return;
        };
        if Instant::now() < *slot.paused_until.lock() {
            return;
        }
        if let Err(error) = work(&slot) {
            tracing::warn!(group = %id, %error, "{failure_message}");
            *slot.paused_until.lock() = Instant::now() + RETRY_PERIOD;
        }
    }

    /// Whether cached values exceed their limit by more than an eighth. Their eviction should then not wait for the next regular round.
    pub(super) fn is_cache_overfull(&self) -> bool {
        self.cached.bytes() > self.value_limit() / 8 * 9
    }

    /// Returns the memory limit for cached values, which grows with recent cache misses.
    pub(super) fn value_limit(&self) -> usize {
        self.budget
            .value_limit(self.scheduler.missed_bytes.load(Ordering::Relaxed))
    }

    /// Evicts cached values in short steps until they are within their limit. The groups are visited in round-robin order.
    pub(super) fn evict_values(&self) {
        let mut eviction_cursor = self.scheduler.eviction_cursor.lock();
        for _ in 0..EVICTION_STEPS {
            if self.cached.bytes() <= self.value_limit() {
                break;
            }
            let slots = self.slots.read();
            let after_cursor = (
                eviction_cursor.map_or(Bound::Unbounded, Bound::Excluded),
                Bound::Unbounded,
            );
            // The search wraps around to the first group.
            let mut candidates = slots.range(after_cursor).chain(slots.iter());
            let next = candidates.find(|(_, slot)| slot.has_cached_values.load(Ordering::Relaxed));
            let Some((&id, _)) = next else {
                break;
            };
            drop(slots);
            // One pass over a group's keys may take several steps. The cursor moves to the next group only after the last step.
            let is_pass_finished = self
                .with_loaded_group(id, Group::evict_values)
                .unwrap_or(true);
            if is_pass_finished {
                *eviction_cursor = Some(id);
            }
        }
    }
}

/// Whether a predicate holds for a group. The result is also false if the group cannot be read now, because it is being loaded or its
/// lock is not available in time. The next round tries again.
fn is_readable_and(slot: &Slot, predicate: impl FnOnce(&Group) -> bool) -> bool {
    let memory = if slot.is_loaded.load(Ordering::Relaxed) {
        slot.memory.try_read_for(LOCK_TIMEOUT)
    } else {
        slot.memory.try_read()
    };
    let group = memory.as_deref().and_then(Memory::up_to_date_group);
    group.is_some_and(predicate)
}
