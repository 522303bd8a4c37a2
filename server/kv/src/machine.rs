//! [`KvMachine`], the key-value state machine, holds all Raft groups of a node. It applies their committed entries, and serves
//! reads and watchers.
//!
//! Each node has one machine. Unless its documentation says otherwise, a method may wait for the store, so async code must call
//! it from a blocking thread. The entries of a group must arrive in index order, and one call may carry entries of many groups.
//!
//! This file has the machine's shared state, and starts and stops its background threads. Each submodule adds the methods for one
//! task; `lib.rs` lists the main ones in reading order.
//!
//! Each group has a *slot*, which holds its in-memory state and its locks. Entries are applied to that state, and their changes are
//! *unstored* until a *checkpoint* writes them to the on-disk store. A group's *index* is its in-memory map from keys to
//! revisions, which is loaded on demand.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZero;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::{self, JoinHandle};

use budget::Budget;
pub use budget::Usage;
pub use corruption::AppliedCheck;
use corruption::MAX_PENDING_CHECKS;
pub use cost::Reach;
pub use figures::{Activity, Figures};
pub use footprint::Footprint;
pub use hash::Hash;
pub use history::{Changes, CompactedAt};
pub use index_eviction::IndexPin;
use jobs::Jobs;
use leases::PendingExpiries;
pub use leases::{LeaseInfo, LeaseTime};
use multiraft_engine::space::Account;
use multiraft_engine::types::{GroupId, Index};
use multiraft_proto::etcdserverpb::{
    AlarmResponse, CompactionResponse, DeleteRangeResponse, LeaseGrantResponse,
    LeaseKeepAliveResponse, LeaseRevokeResponse, PutResponse, ResponseHeader, TxnResponse,
};
use multiraft_proto::kv_command::HistoryCheck;
use names::Names;
use options::Ports;
use parking_lot::{Mutex, RwLock, RwLockWriteGuard};
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
pub use read_only_txn::ReadConsistency;
use replace::ReplaceLocks;
use scans::ScanBudget;
use scheduler::Scheduler;
use scrub::Scrubber;
use slot::{Memory, Slot};
use tokio::sync::broadcast;

use super::error::{KvError, Refusal, StoreError};
use super::group::{CachedBytes, Group};
use super::store::Store;

mod access;
mod apply;
mod budget;
mod checkpoint;
mod corruption;
mod cost;
mod figures;
mod footprint;
mod free_space;
mod gc;
mod hash;
mod history;
mod index_eviction;
mod jobs;
mod leases;
mod light;
mod load;
mod names;
mod options;
mod read_only_txn;
mod reads;
mod replace;
mod scans;
mod scheduler;
mod scrub;
mod slot;

/// The memory limit of a machine that is opened with a [`KvConfig`].
const DEFAULT_MEMORY_BYTES: u64 = 2 << 30;

/// Limits of the machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KvConfig {
    /// The limit for the cached values of recently written or read keys, in bytes, across all groups. The store's block cache comes
    /// on top, and has an eighth of this size. It serves old revisions and evicted values.
    pub cache_bytes: u64,
    /// This node's member id in its groups. The machine refuses reads of a group in which this member has the CORRUPT alarm.
    pub member: u64,
}

impl Default for KvConfig {
    fn default() -> Self {
        Self {
            cache_bytes: 64 << 20,
            member: 0,
        }
    }
}

/// The result of applying one entry.
#[derive(Debug, Clone, PartialEq)]
pub struct ApplyOutcome {
    /// The entry's group.
    pub group: GroupId,
    /// The entry's index.
    pub index: Index,
    /// The response for the client, or the reason why the entry changed nothing.
    pub result: Result<Response, Refusal>,
}

/// The response to a request. Its header has the revision and the term; the service adds the cluster and member ids.
#[derive(Debug, Clone, PartialEq)]
pub enum Response {
    /// The entry has no result: it is a no-op or a membership change, or it sets the group's port.
    None,
    /// The entry was applied before, or is queued until its group's index is loaded. No client waits for its result.
    Skipped,
    /// A key was set.
    Put(PutResponse),
    /// The keys of a range, if any, were deleted.
    DeleteRange(DeleteRangeResponse),
    /// A transaction was executed.
    Txn(TxnResponse),
    /// The history was compacted.
    Compact(CompactionResponse),
    /// A lease was granted.
    LeaseGrant(LeaseGrantResponse),
    /// A lease was revoked or has expired.
    LeaseRevoke(LeaseRevokeResponse),
    /// A lease was renewed. A TTL of 0 means that the lease does not exist.
    LeaseRenew(LeaseKeepAliveResponse),
    /// The group has its new name.
    Named,
    /// A step of a consistency check between the members was applied.
    Checked(HistoryCheck),
    /// The alarms that were raised or disarmed.
    Alarm(AlarmResponse),
    /// Users or roles were changed.
    Auth(ResponseHeader),
    /// The request was executed, but its response is omitted because it would be too large.
    Unanswered,
}

/// The key-value machine of a node.
pub struct KvMachine {
    inner: Arc<Inner>,
    /// The background threads: the scheduler, the scrubber (which verifies the store's files) and the worker pools.
    threads: Vec<JoinHandle<()>>,
}

/// The state that the machine shares with its background threads.
struct Inner {
    store: Store,
    /// Each group's in-memory state, with its locks.
    slots: RwLock<BTreeMap<GroupId, Arc<Slot>>>,
    /// Groups that are being replaced or removed.
    replace_locks: ReplaceLocks,
    /// Queues checkpoints, unloading and garbage collection.
    scheduler: Scheduler,
    /// Verifies the store's files in the background.
    scrubber: Scrubber,
    /// The queue of groups whose entries wait for their index to be loaded.
    load_jobs: Jobs,
    /// The division of the memory limit among indexes, caches and unstored changes.
    budget: Budget,
    /// Limits the memory for old changes that were read from the store and are cached for watchers.
    scan_budget: ScanBudget,
    /// The bytes of the cached values of all groups.
    cached: Arc<CachedBytes>,
    /// The bytes of all groups' changes that wait for a checkpoint.
    unstored_bytes: Arc<AtomicUsize>,
    /// This node's member id.
    member: u64,
    /// Publishes the applied *checks*: log entries through which the members of a group compare hashes of their states.
    checks: broadcast::Sender<AppliedCheck>,
    /// The groups that applied a check while `checks` had no receiver.
    missed_checks: corruption::MissedChecks,
    /// The lease expiries that were proposed recently, so that they are not proposed again at once.
    pending_expiries: Mutex<PendingExpiries>,
    /// Returns whether a group's leases are paused: they do not age, because clients cannot reach the group yet.
    lease_pause_filter: OnceLock<Box<dyn Fn(GroupId) -> bool + Send + Sync>>,
    /// Returns whether indexes of this total size, in bytes, exceed the node's memory.
    exceeds_memory: OnceLock<Box<dyn Fn(u64) -> bool + Send + Sync>>,
    /// Copies of the groups' names, for routing.
    names: Names,
    /// Copies of the groups' dedicated ports, for the listeners.
    ports: Ports,
    /// The duration of each checkpoint.
    checkpoint_seconds: Histogram,
}

impl KvMachine {
    /// Opens the store in `dir` (for a node: `<data_dir>/kv`), or creates it. The store is migrated if necessary.
    /// No group's keys are loaded.
    pub fn open(dir: &Path, config: KvConfig) -> Result<Arc<Self>, KvError> {
        let value_cache_bytes = usize::try_from(config.cache_bytes).unwrap_or(usize::MAX);
        let budget = Budget {
            values: value_cache_bytes,
            blocks: value_cache_bytes / 8,
            deleted_keys: crate::check::MAX_DELETED_KEYS,
            ..Budget::of(DEFAULT_MEMORY_BYTES)
        };
        Self::open_with(dir, config.member, budget, None)
    }

    /// Works like [`Self::open`], with one memory limit for indexes, caches and unstored changes together.
    ///
    /// Groups that are in use keep their indexes, even beyond the limit.
    /// `account` tracks the free disk space, and is shared with a Raft log on the same volume.
    pub fn open_within(
        dir: &Path,
        member: u64,
        memory_bytes: u64,
        account: Option<Arc<Account>>,
    ) -> Result<Arc<Self>, KvError> {
        Self::open_with(dir, member, Budget::of(memory_bytes), account)
    }

    fn open_with(
        dir: &Path,
        member: u64,
        budget: Budget,
        account: Option<Arc<Account>>,
    ) -> Result<Arc<Self>, KvError> {
        let mut store = Store::open(dir, budget.blocks as u64)?;
        if let Some(account) = account {
            store.space.account = account;
        }
        let inner = Arc::new(Inner {
            store,
            slots: RwLock::default(),
            replace_locks: ReplaceLocks::default(),
            scheduler: Scheduler::new(budget.checkpoint_threshold(0)),
            scrubber: Scrubber::default(),
            load_jobs: Jobs::default(),
            budget,
            scan_budget: ScanBudget::new(budget.scans),
            cached: Arc::default(),
            unstored_bytes: Arc::default(),
            member,
            checks: broadcast::Sender::new(MAX_PENDING_CHECKS),
            missed_checks: corruption::MissedChecks::default(),
            pending_expiries: Mutex::default(),
            lease_pause_filter: OnceLock::new(),
            exceeds_memory: OnceLock::new(),
            names: Names::default(),
            ports: Ports::default(),
            checkpoint_seconds: Histogram::new(exponential_buckets(0.001, 2.0, 14)),
        });
        jobs::for_each(&inner.store.groups(), |id| inner.open_stored(id))?;
        let mut machine = Self {
            inner,
            threads: Vec::new(),
        };
        // `kv-keeper` runs the scheduler, `kv-loader` builds indexes, `kv-flusher` writes checkpoints, and `kv-tidier` collects
        // garbage. The size of each pool follows the number of cores, within fixed bounds.
        let cores = thread::available_parallelism().map_or(1, NonZero::get);
        machine.spawn("kv-keeper", 1, Inner::run_scheduler)?;
        machine.spawn("kv-scrubber", 1, Inner::scrub)?;
        machine.spawn("kv-loader", cores.clamp(2, 8), |inner| {
            inner.load_jobs.run(|id| inner.load_job(id));
        })?;
        machine.spawn("kv-flusher", cores.clamp(2, 16), |inner| {
            inner
                .scheduler
                .checkpoint_jobs
                .run(|id| inner.checkpoint_job(id));
        })?;
        machine.spawn("kv-tidier", (cores / 2).clamp(2, 8), |inner| {
            inner.scheduler.gc_jobs.run(|id| inner.gc_job(id));
        })?;
        Ok(Arc::new(machine))
    }

    fn spawn(&mut self, name: &str, count: usize, run: fn(&Inner)) -> Result<(), StoreError> {
        for _ in 0..count {
            let inner = Arc::clone(&self.inner);
            let thread = thread::Builder::new().name(name.to_owned());
            self.threads.push(thread.spawn(move || run(&inner))?);
        }
        Ok(())
    }

    /// Returns the ids of the groups that have state on this node, damaged or not, in order.
    ///
    /// If the Raft log does not have one of these groups, a crash has interrupted that group's removal. Call [`Self::remove_group`]
    /// for it, or a new group with that id would inherit its keys.
    pub fn groups(&self) -> Result<Vec<GroupId>, KvError> {
        let has_applied_entries = |slot: &Slot| {
            let memory = slot.memory.read();
            memory
                .in_memory_group()
                .is_some_and(|group| group.state.applied > Index::ZERO)
        };
        let slots = self.inner.all_slots().into_iter();
        let with_entries = slots
            .filter(|(_, slot)| has_applied_entries(slot))
            .map(|(id, _)| id);
        let groups: BTreeSet<GroupId> = with_entries.chain(self.inner.store.groups()).collect();
        Ok(groups.into_iter().collect())
    }

    /// Returns the log index of the group's last applied entry, after which a replay starts. The result is zero if nothing is
    /// applied, or while a snapshot is being installed.
    pub fn applied(&self, group: GroupId) -> Result<Index, KvError> {
        if let Some(slot) = self.inner.find_slot(group) {
            match &*slot.memory.read() {
                Memory::Damaged => return Err(damaged(group)),
                memory => {
                    if let Some(group) = memory.in_memory_group() {
                        return Ok(group.state.applied);
                    }
                }
            }
        }
        let stored = self.inner.read_stored(group)?;
        Ok(stored.map_or(Index::ZERO, |group| group.state.applied))
    }
}

impl Drop for KvMachine {
    /// Stops the background threads without a final checkpoint. The next start replays the unstored changes from the Raft log.
    fn drop(&mut self) {
        self.inner.scheduler.close();
        self.inner.load_jobs.close();
        // A thread that waits for free disk space must give up, or it could not be joined.
        self.stop_waiting();
        self.inner.scrubber.close();
        for thread in self.threads.drain(..) {
            if thread.join().is_err() {
                tracing::error!("a thread of the key-value machine panicked");
            }
        }
    }
}

impl Inner {
    fn find_slot(&self, group: GroupId) -> Option<Arc<Slot>> {
        self.slots.read().get(&group).map(Arc::clone)
    }

    fn find_or_create_slot(&self, group: GroupId) -> Arc<Slot> {
        self.find_slot(group).unwrap_or_else(|| {
            let new = || Arc::new(Slot::new(self.member, Arc::clone(&self.unstored_bytes)));
            Arc::clone(self.slots.write().entry(group).or_insert_with(new))
        })
    }

    /// Returns a copy of `slots`. A thread must not wait for a group's lock while it holds the lock of that map, because the thread
    /// that holds the group's lock may need the map.
    fn all_slots(&self) -> Vec<(GroupId, Arc<Slot>)> {
        let slots = self.slots.read();
        slots
            .iter()
            .map(|(&id, slot)| (id, Arc::clone(slot)))
            .collect()
    }

    fn all_groups(&self) -> Vec<GroupId> {
        self.slots.read().keys().copied().collect()
    }

    fn is_loaded(&self, id: GroupId) -> bool {
        let slots = self.slots.read();
        let slot = slots.get(&id);
        slot.is_some_and(|slot| slot.is_loaded.load(Ordering::Relaxed))
    }

    /// Runs `work` on a group whose index is loaded, to change caches or bookkeeping. Returns `None` if the index is not loaded,
    /// and does not wait for a load in progress.
    fn with_loaded_group<T>(&self, id: GroupId, work: impl FnOnce(&mut Group) -> T) -> Option<T> {
        let slot = self.find_slot(id)?;
        if !slot.is_loaded.load(Ordering::Relaxed) {
            return None;
        }
        let mut memory = slot.memory.write();
        let Memory::Loaded(group) = &mut *memory else {
            return None;
        };
        let result = work(group);
        // The slot keeps copies of a few facts about the group, which other threads read without the lock of `memory`.
        slot.refresh_copies(&memory);
        // Background work calls this in a loop. After a plain unlock, it would take the lock again before a waiting request has woken.
        RwLockWriteGuard::unlock_fair(memory);
        Some(result)
    }
}

/// Returns the error for a group in [`Memory::Damaged`].
fn damaged(group: GroupId) -> KvError {
    let keyspace = "its tables";
    StoreError::Damaged { group, keyspace }.into()
}

#[cfg(any(test, feature = "model"))]
mod invariants;
#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;
