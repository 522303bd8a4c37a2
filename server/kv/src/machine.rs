//! The groups of a node: committed entries go in, reads and watchers are served.
//!
//! One machine a node. Calls may wait for the store, so that async code calls them from a thread that
//! may block, but for those that say otherwise. Entries of one group come in index order; a call may hold many groups.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;

use multiraft_engine::types::{GroupId, Index};
use multiraft_proto::etcdserverpb::{
    AlarmResponse, CompactionResponse, DeleteRangeResponse, LeaseGrantResponse,
    LeaseKeepAliveResponse, LeaseRevokeResponse, PutResponse, ResponseHeader, TxnResponse,
};
use multiraft_proto::kv_command::HistoryCheck;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{broadcast, watch};

use super::auth::TokenKey;
use super::error::{KvError, Refusal, StoreError};
use super::group::load::check_settings;
use super::group::{Cached, Group};
use super::rows::GroupRow;
use super::store::{Store, give_up_if_damaged};
pub use consult::Consultation;
pub use corruption::AppliedCheck;
use corruption::MOST_CHECKS;
pub use hash::{Hash, HashedPart, Part};
pub use history::{Changes, CompactedAt};
use keeper::Queue;
use leases::Ending;
pub use leases::{LeaseInfo, LeaseTime};
use load::{Late, Wanted};
use names::{Found, Names};
pub use reach::Reach;
use replace::Claims;

mod access;
mod apply;
mod consult;
mod corruption;
mod hash;
mod history;
mod keeper;
mod leases;
mod load;
mod look;
mod names;
mod reach;
mod replace;
mod room;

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
    /// An entry that is not the machine's: it only moves the applied index.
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
    /// The keeper, which carries what is new into the store, and the loader.
    threads: Mutex<Vec<JoinHandle<()>>>,
}

struct Inner {
    store: Arc<Store>,
    slots: RwLock<BTreeMap<GroupId, Arc<Slot>>>,
    /// Groups that are being replaced or removed.
    claims: Claims,
    queue: Queue,
    wanted: Wanted,
    cached: Arc<Cached>,
    cached_limit: usize,
    member: u64,
    /// What members tell of their history.
    checks: broadcast::Sender<AppliedCheck>,
    /// Groups with leases that nobody has used since the start.
    leased: Mutex<BTreeSet<GroupId>>,
    /// The ends of leases that were proposed lately, by group and id.
    ending: Mutex<BTreeMap<(GroupId, i64), Ending>>,
    names: Names,
}

/// One group's memory.
struct Slot {
    memory: RwLock<Memory>,
    /// Locked after the memory, or without it.
    late: Mutex<Late>,
    /// Looked at without its lock, as those below.
    is_loaded: AtomicBool,
    /// The newest revision, for watchers. Whoever borrows it does not wait for the memory meanwhile.
    news: watch::Sender<i64>,
    /// Its bytes, if it is in memory: asked before each write, and not to wait for one that is applied.
    bytes: AtomicU64,
    /// Its keys, in the same way.
    keys: AtomicU64,
    /// Whether it has values in memory that can be let go.
    has_values: AtomicBool,
    /// Whether it is in memory and does not ask for users.
    is_open: AtomicBool,
    /// The key of its tokens, if it is in memory and asks for users.
    token_key: Mutex<Option<TokenKey>>,
    /// The member that this node is.
    member: u64,
    /// Whether it is in memory, and that member's data known to be wrong.
    is_corrupt: AtomicBool,
    /// Whether it is in memory, and has changed since it was last compared with the other members.
    is_uncompared: AtomicBool,
    /// Whether it is in memory, and was not compared since it was loaded.
    is_unverified: AtomicBool,
    /// Whether it is in memory, and any member has the alarm CORRUPT.
    has_alarm: AtomicBool,
}

enum Memory {
    /// Not used yet.
    Unknown,
    Loaded(Box<Group>),
    /// An entry has left it half done: the engine replaces the group's state.
    Broken,
}

impl KvMachine {
    /// Opens the store in `dir` (for a node: `<data_dir>/kv`), or creates it, also in the place of one whose files
    /// cannot be used. Finishes removals that a crash cut short; a group whose snapshot was being taken over waits
    /// for another try. A store in which the old rows of such a group cannot be read is replaced too: the group could
    /// never be refilled there.
    pub fn open(dir: &Path, config: KvConfig) -> Result<Arc<Self>, KvError> {
        match Self::open_as_it_is(dir, config) {
            Err(KvError::Store(error)) => {
                give_up_if_damaged(dir, error)?;
                Self::open_as_it_is(dir, config)
            }
            opened => opened,
        }
    }

    fn open_as_it_is(dir: &Path, config: KvConfig) -> Result<Arc<Self>, KvError> {
        let store = Arc::new(Store::open(dir, config.cache_bytes / 8)?);
        let view = store.view();
        let groups = view.groups()?;
        let Found { leased, names } = match Found::look(&view) {
            Err(error) if error.is_damage() => Found {
                leased: groups.iter().map(|(group, _)| *group).collect(),
                names: Names::default(),
            },
            found => found?,
        };
        let inner = Arc::new(Inner {
            slots: RwLock::default(),
            claims: Claims::default(),
            queue: Queue::default(),
            wanted: Wanted::default(),
            cached: Arc::default(),
            cached_limit: usize::try_from(config.cache_bytes).unwrap_or(usize::MAX),
            member: config.member,
            checks: broadcast::Sender::new(MOST_CHECKS),
            leased: Mutex::new(leased),
            ending: Mutex::default(),
            names,
            store,
        });
        for (group, row) in groups {
            let Some(row) = row else { continue };
            inner.finish(group, row)?;
        }
        let keeper = inner.spawn_keeper().map_err(StoreError::from)?;
        let machine = Self {
            threads: Mutex::new(vec![keeper]),
            inner,
        };
        let loader = machine.inner.spawn_loader().map_err(StoreError::from)?;
        machine.threads.lock().push(loader);
        Ok(Arc::new(machine))
    }

    /// The groups that have state here, damaged or not, by id. One that the log does not know was removed from the
    /// log just before a crash: call [`Self::remove_group`], or a new group of that id would take
    /// over old keys.
    pub fn groups(&self) -> Result<Vec<GroupId>, KvError> {
        let is_begun = |slot: &Slot| match &*slot.memory.read() {
            Memory::Loaded(group) => group.state.applied > Index::ZERO,
            Memory::Unknown | Memory::Broken => false,
        };
        let slots = self.inner.all_slots().into_iter();
        let begun = slots.filter(|(_, slot)| is_begun(slot)).map(|(id, _)| id);
        let mut groups: BTreeSet<GroupId> = begun.collect();
        let stored = self.inner.store.view().groups()?;
        groups.extend(stored.into_iter().map(|(group, _)| group));
        Ok(groups.into_iter().collect())
    }

    /// The last entry of the group that is applied; zero if none is, or while a snapshot is being
    /// taken over. Where a replay starts after.
    pub fn applied(&self, group: GroupId) -> Result<Index, KvError> {
        let slot = self.inner.slots.read().get(&group).map(Arc::clone);
        if let Some(slot) = slot
            && let Memory::Loaded(group) = &*slot.memory.read()
        {
            return Ok(group.state.applied);
        }
        let view = self.inner.store.view();
        match view.group(group)? {
            Some(GroupRow::Present(state)) => {
                check_settings(group, &view, state)?;
                Ok(state.applied)
            }
            None | Some(GroupRow::Restoring | GroupRow::Emptied) => Ok(Index::ZERO),
            Some(GroupRow::Removing) => Err(KvError::BeingRemoved(group)),
        }
    }
}

impl Drop for KvMachine {
    /// What the store lacks is in the log.
    fn drop(&mut self) {
        self.inner.queue.close();
        self.inner.wanted.close();
        self.inner.store.stop_waiting();
        for thread in self.threads.lock().drain(..) {
            if thread.join().is_err() {
                tracing::error!("a thread of the key-value machine panicked");
            }
        }
    }
}

impl Slot {
    /// The memory has changed.
    fn note(&self, memory: &Memory) {
        let (bytes, keys, is_open, is_corrupt) = match memory {
            Memory::Loaded(group) => {
                let is_open = !group.auth.is_enabled();
                let is_corrupt = group.corrupt.contains(&self.member);
                (group.bytes(), group.keys.count(), is_open, is_corrupt)
            }
            Memory::Unknown | Memory::Broken => (0, 0, false, false),
        };
        *self.token_key.lock() = match memory {
            Memory::Loaded(group) => group.auth.token_key(),
            Memory::Unknown | Memory::Broken => None,
        };
        let is_loaded = matches!(memory, Memory::Loaded(_));
        let has_values = matches!(memory, Memory::Loaded(group) if group.has_values());
        let is_uncompared = matches!(memory, Memory::Loaded(group) if group.is_uncompared());
        let has_alarm = matches!(memory, Memory::Loaded(group) if !group.corrupt.is_empty());
        let is_unverified = matches!(memory, Memory::Loaded(group) if group.is_unverified());
        self.is_unverified.store(is_unverified, Ordering::Relaxed);
        self.has_alarm.store(has_alarm, Ordering::Relaxed);
        self.is_uncompared.store(is_uncompared, Ordering::Relaxed);
        self.has_values.store(has_values, Ordering::Relaxed);
        self.is_loaded.store(is_loaded, Ordering::Relaxed);
        self.bytes.store(bytes, Ordering::Relaxed);
        self.keys.store(keys, Ordering::Relaxed);
        self.is_open.store(is_open, Ordering::Relaxed);
        self.is_corrupt.store(is_corrupt, Ordering::Relaxed);
    }
}

impl Inner {
    fn slot(&self, group: GroupId) -> Arc<Slot> {
        if let Some(slot) = self.slots.read().get(&group) {
            return Arc::clone(slot);
        }
        let mut slots = self.slots.write();
        let new = || {
            Arc::new(Slot {
                memory: RwLock::new(Memory::Unknown),
                late: Mutex::default(),
                is_loaded: AtomicBool::new(false),
                news: watch::Sender::new(0),
                bytes: AtomicU64::new(0),
                keys: AtomicU64::new(0),
                has_values: AtomicBool::new(false),
                is_open: AtomicBool::new(false),
                token_key: Mutex::default(),
                member: self.member,
                is_corrupt: AtomicBool::new(false),
                is_uncompared: AtomicBool::new(false),
                is_unverified: AtomicBool::new(false),
                has_alarm: AtomicBool::new(false),
            })
        };
        Arc::clone(slots.entry(group).or_insert_with(new))
    }

    /// All of them. Nobody waits for a group while the map is locked: whoever has the group may need another one.
    fn all_slots(&self) -> Vec<(GroupId, Arc<Slot>)> {
        let slots = self.slots.read();
        slots
            .iter()
            .map(|(&id, slot)| (id, Arc::clone(slot)))
            .collect()
    }

    /// Changes what is beside a group's state, if the group is in memory. Does not wait for one that is being built.
    fn with_loaded<T>(&self, id: GroupId, work: impl FnOnce(&mut Group) -> T) -> Option<T> {
        let slot = self.slots.read().get(&id).map(Arc::clone)?;
        if !slot.is_loaded.load(Ordering::Relaxed) {
            return None;
        }
        let mut memory = slot.memory.write();
        let done = match &mut *memory {
            Memory::Loaded(group) => Some(work(group)),
            Memory::Unknown | Memory::Broken => None,
        };
        slot.note(&memory);
        done
    }
}

/// Why there is nothing to look at, where a group has this row.
fn absent(group: GroupId, row: GroupRow) -> KvError {
    match row {
        GroupRow::Removing => KvError::BeingRemoved(group),
        GroupRow::Present(_) | GroupRow::Restoring | GroupRow::Emptied => {
            KvError::BeingRestored(group)
        }
    }
}

#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;
