//! The groups of a node: committed entries go in, reads and watchers are served.
//!
//! One machine a node. Calls may wait for the store, so that async code calls them from a thread that
//! may block, but for those that say otherwise. Entries of one group come in index order; a call may hold many groups.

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
#[doc(hidden)]
pub use figures::{Activity, Figures};
#[doc(hidden)]
pub use footprint::Footprint;
pub use hash::{Hash, HashedPart, Part};
pub use history::{Changes, CompactedAt};
#[doc(hidden)]
pub use index_eviction::IndexPin;
use jobs::Jobs;
use leases::PendingExpiry;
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
use parking_lot::{Mutex, RwLock};
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
pub use read_only_txn::Consultation;
use replace::Claims;
use scans::ScanBudget;
use scheduler::Scheduler;
use scrub::Scrubber;
use slot::{Memory, Slot};
use tokio::sync::broadcast;

use super::error::{KvError, Refusal, StoreError};
use super::group::{Cached, Group};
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

/// The memory of a machine that is opened with a [`KvConfig`].
const DEFAULT_MEMORY_BYTES: u64 = 2 << 30;

/// Limits of the machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KvConfig {
    /// Bound of the values of keys that were written or read lately, bytes, for all groups together. The store's cache of
    /// blocks takes an eighth of that again: it is for old revisions and values that were let go.
    pub cache_bytes: u64,
    /// Which member of its groups this node is: if that one's data is known to be wrong, nobody reads it here.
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

/// What became of one entry.
#[derive(Debug, Clone, PartialEq)]
pub struct ApplyOutcome {
    /// The entry's group.
    pub group: GroupId,
    /// The entry's index.
    pub index: Index,
    /// The answer for the client, or why the entry changed nothing.
    pub result: Result<Response, Refusal>,
}

/// The answer to a request. Headers have revision and term; the service adds who answers.
#[derive(Debug, Clone, PartialEq)]
pub enum Response {
    /// An entry without a result: one that is not the machine's, or a new port.
    None,
    /// Applied before, or later: its group is not in memory yet. Nobody waits for it.
    Skipped,
    /// A key was set.
    Put(PutResponse),
    /// Keys were deleted, or there were none.
    DeleteRange(DeleteRangeResponse),
    /// A transaction was done.
    Txn(TxnResponse),
    /// History is gone.
    Compact(CompactionResponse),
    /// A lease began.
    LeaseGrant(LeaseGrantResponse),
    /// A lease has ended.
    LeaseRevoke(LeaseRevokeResponse),
    /// A lease lives on; or, with a TTL of 0, there is none.
    LeaseRenew(LeaseKeepAliveResponse),
    /// The group has its new name.
    Named,
    /// What a member has of the group's history is told to all.
    Checked(HistoryCheck),
    /// The alarms that have begun or ended.
    Alarm(AlarmResponse),
    /// Users or roles are as root wants them.
    Auth(ResponseHeader),
    /// It was done, but what it has read is too much to be told.
    Unanswered,
}

/// The key-value machine of a node.
pub struct KvMachine {
    inner: Arc<Inner>,
    /// The keeper and the pools.
    threads: Vec<JoinHandle<()>>,
}

struct Inner {
    store: Store,
    slots: RwLock<BTreeMap<GroupId, Arc<Slot>>>,
    /// Groups that are being replaced or removed.
    claims: Claims,
    scheduler: Scheduler,
    scrubber: Scrubber,
    /// Groups whose entries wait for their index.
    loads: Jobs,
    budget: Budget,
    scan_budget: ScanBudget,
    cached: Arc<Cached>,
    /// The sum over all slots.
    unstored_bytes: Arc<AtomicUsize>,
    member: u64,
    /// What members tell of their history.
    checks: broadcast::Sender<AppliedCheck>,
    /// The groups with a check that had no receiver.
    missed_checks: corruption::MissedChecks,
    /// The ends of leases that were proposed lately, by group and id.
    pending_expiries: Mutex<BTreeMap<(GroupId, i64), PendingExpiry>>,
    /// Whether a group's leases stand still.
    holds_leases: OnceLock<Box<dyn Fn(GroupId) -> bool + Send + Sync>>,
    /// Whether the node lacks the memory for indexes of so many bytes.
    exceeds_memory: OnceLock<Box<dyn Fn(u64) -> bool + Send + Sync>>,
    names: Names,
    ports: Ports,
    /// The duration of each checkpoint.
    checkpoint_seconds: Histogram,
}

impl KvMachine {
    /// Opens the store in `dir` (for a node: `<data_dir>/kv`), or creates it. A store of an earlier release is migrated
    /// first. No group's keys are loaded.
    pub fn open(dir: &Path, config: KvConfig) -> Result<Arc<Self>, KvError> {
        let values = usize::try_from(config.cache_bytes).unwrap_or(usize::MAX);
        let budget = Budget {
            values,
            blocks: values / 8,
            deleted_keys: crate::check::MAX_DELETED_KEYS,
            ..Budget::of(DEFAULT_MEMORY_BYTES)
        };
        Self::open_with(dir, config.member, budget, None)
    }

    /// As [`Self::open`], with one limit for indexes, caches and unstored changes together.
    ///
    /// Groups that are in use keep their indexes, also beyond the limit.
    pub fn open_within(dir: &Path, member: u64, memory_bytes: u64) -> Result<Arc<Self>, KvError> {
        Self::open_sharing(dir, member, memory_bytes, None)
    }

    /// The same with the account of a log on the same volume.
    #[doc(hidden)]
    pub fn open_sharing(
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
            claims: Claims::default(),
            scheduler: Scheduler::new(budget.checkpoint_threshold(0)),
            scrubber: Scrubber::default(),
            loads: Jobs::default(),
            budget,
            scan_budget: ScanBudget::new(budget.scans),
            cached: Arc::default(),
            unstored_bytes: Arc::default(),
            member,
            checks: broadcast::Sender::new(MAX_PENDING_CHECKS),
            missed_checks: corruption::MissedChecks::default(),
            pending_expiries: Mutex::default(),
            holds_leases: OnceLock::new(),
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
        let cores = thread::available_parallelism().map_or(1, NonZero::get);
        machine.spawn("kv-keeper", 1, Inner::run_scheduler)?;
        machine.spawn("kv-scrubber", 1, Inner::scrub)?;
        machine.spawn("kv-loader", cores.clamp(2, 8), |inner| {
            inner.loads.run(|id| inner.load_job(id));
        })?;
        machine.spawn("kv-flusher", cores.clamp(2, 16), |inner| {
            inner.scheduler.flushes.run(|id| inner.flush_job(id));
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

    /// The groups that have state here, damaged or not, by id. One that the log does not know was removed from the
    /// log just before a crash: call [`Self::remove_group`], or a new group of that id would take
    /// over old keys.
    pub fn groups(&self) -> Result<Vec<GroupId>, KvError> {
        let is_begun = |slot: &Slot| {
            let memory = slot.memory.read();
            memory
                .known()
                .is_some_and(|group| group.state.applied > Index::ZERO)
        };
        let slots = self.inner.all_slots().into_iter();
        let begun = slots.filter(|(_, slot)| is_begun(slot)).map(|(id, _)| id);
        let groups: BTreeSet<GroupId> = begun.chain(self.inner.store.groups()).collect();
        Ok(groups.into_iter().collect())
    }

    /// The last entry of the group that is applied; zero if none is, or while a snapshot is being
    /// taken over. Where a replay starts after.
    pub fn applied(&self, group: GroupId) -> Result<Index, KvError> {
        if let Some(slot) = self.inner.find(group) {
            match &*slot.memory.read() {
                Memory::Damaged => return Err(damaged(group)),
                memory => {
                    if let Some(group) = memory.known() {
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
    /// What the store lacks is in the log.
    fn drop(&mut self) {
        self.inner.scheduler.close();
        self.inner.loads.close();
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
    fn find(&self, group: GroupId) -> Option<Arc<Slot>> {
        self.slots.read().get(&group).map(Arc::clone)
    }

    fn slot(&self, group: GroupId) -> Arc<Slot> {
        self.find(group).unwrap_or_else(|| {
            let new = || Arc::new(Slot::new(self.member, Arc::clone(&self.unstored_bytes)));
            Arc::clone(self.slots.write().entry(group).or_insert_with(new))
        })
    }

    /// All of them. Nobody waits for a group while the map is locked: whoever has the group may need another one.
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

    /// Changes what is beside a group's state, if its index is in memory. Does not wait for one that is being loaded.
    fn with_loaded<T>(&self, id: GroupId, work: impl FnOnce(&mut Group) -> T) -> Option<T> {
        let slot = self.find(id)?;
        if !slot.is_loaded.load(Ordering::Relaxed) {
            return None;
        }
        let mut memory = slot.memory.write();
        let Memory::Loaded(group) = &mut *memory else {
            return None;
        };
        let done = work(group);
        slot.publish(&memory);
        Some(done)
    }
}

/// The error of a group in [`Memory::Damaged`].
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
