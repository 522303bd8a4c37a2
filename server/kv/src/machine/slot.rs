//! A [`Slot`] holds one group's in-memory state behind a lock. The node's key-value state machine has one slot for each group.
//!
//! Applying entries or loading a group can hold that lock for a long time, while async request handlers and the background
//! scheduler must not wait. The slot therefore keeps copies of the facts that they need, mostly in atomics. A thread that changes
//! the state calls [`Slot::refresh_copies`] before it releases the lock.
//!
//! A *checkpoint* writes a group's in-memory changes to the on-disk store; until then they are *unstored*. A group's *index* is its
//! in-memory map from keys to revisions, which is loaded on demand. A *consistency check* compares the group's checksums among its
//! members. A member whose state differs gets etcd's CORRUPT alarm.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Instant;

use multiraft_proto::etcdserverpb::AlarmType;
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;

use super::load::Deferred;
use super::scans::Scans;
use crate::auth::TokenKey;
use crate::group::Group;

/// How much of a group's state is in memory.
pub(super) enum Memory {
    /// Nothing is in memory: the group is new, or the store has no usable checkpoint of it.
    Absent,
    /// Everything but the index of keys is in memory. Entries that need no keys can be applied.
    Idle(Box<Group>),
    /// The index is being loaded. Committed entries may be *deferred* (queued) until it is ready, so the state may be stale and must
    /// not be read.
    Loading(Box<Group>),
    /// The whole state is in memory, including the index.
    Loaded(Box<Group>),
    /// The state is being replaced or removed, or an entry was only partly applied.
    Discarded,
    /// A checkpoint or a merge of the store's files has found damage. The Raft engine then rebuilds the group's state.
    Damaged,
}

impl Memory {
    /// Returns the group, with or without its index, unless it is loading and may have deferred entries.
    pub fn up_to_date_group(&self) -> Option<&Group> {
        match self {
            Self::Idle(group) | Self::Loaded(group) => Some(group),
            Self::Absent | Self::Loading(_) | Self::Discarded | Self::Damaged => None,
        }
    }

    /// Returns the group, with or without its index. Its state is stale if deferred entries are still waiting.
    pub fn in_memory_group(&self) -> Option<&Group> {
        match self {
            Self::Idle(group) | Self::Loading(group) | Self::Loaded(group) => Some(group),
            Self::Absent | Self::Discarded | Self::Damaged => None,
        }
    }

    pub fn in_memory_group_mut(&mut self) -> Option<&mut Group> {
        match self {
            Self::Idle(group) | Self::Loading(group) | Self::Loaded(group) => Some(group),
            Self::Absent | Self::Discarded | Self::Damaged => None,
        }
    }

    /// Changes the variant and keeps the group, as in `transition(Memory::Loaded)`. Does nothing if there is no group.
    pub fn transition(&mut self, variant: fn(Box<Group>) -> Self) {
        *self = match std::mem::replace(self, Self::Absent) {
            Self::Idle(group) | Self::Loading(group) | Self::Loaded(group) => variant(group),
            other => other,
        };
    }
}

/// One group's state and locks. Most atomic fields are copies from `memory`, for callers that must not wait for its lock.
pub(super) struct Slot {
    pub memory: RwLock<Memory>,
    /// The entries that wait for the index to be loaded. A thread that needs both locks must lock `memory` first.
    pub deferred: Mutex<Deferred>,
    /// Held during a checkpoint, and while the in-memory state is being discarded. Lock this before `memory`.
    pub checkpoint_lock: Mutex<()>,
    /// The newest revision, for watchers. A thread that borrows the value must not wait for the lock of `memory` meanwhile.
    pub newest_revision: watch::Sender<i64>,
    /// Cached reads of the stored history, for lagging watchers.
    pub scans: Scans,
    /// Whether the index is in memory.
    pub is_loaded: AtomicBool,
    /// Whether the index was needed since the last round of the background scheduler, which unloads unused indexes.
    pub is_used: AtomicBool,
    /// The time of the last scheduler round that found the index used.
    pub last_used: Mutex<Instant>,
    /// The number of requests in flight that need the index. Each of them *pins* the index, which keeps it from being unloaded.
    pub pins: AtomicUsize,
    /// When the index was unloaded. The next load clears this.
    pub unloaded_at: Mutex<Option<Instant>>,
    /// Whether the index was needed again just after it was last unloaded. Such an index is not evicted to make room for another.
    pub is_thrashing: AtomicBool,
    /// The earliest time at which failed background work on the group is retried.
    pub paused_until: Mutex<Instant>,
    /// The size of the group's data, as its quota counts it.
    pub bytes: AtomicU64,
    /// An upper bound for the number of the group's keys.
    pub keys: AtomicU64,
    /// The memory of the group's unstored changes.
    pub unstored_bytes: AtomicUsize,
    /// The memory that unloading the index would free: that of the index, and of the stored changes that are cached for watchers.
    pub index_bytes: AtomicUsize,
    /// The group's current *footprint*: the memory of its leases, and of its index if that is in memory.
    pub resident_bytes: AtomicU64,
    /// The footprint with the index loaded. The value is kept after the index is unloaded, so it predicts the next load.
    pub loaded_bytes: AtomicU64,
    /// Whether the index is being built. `resident_bytes` is then the size of the part that is built so far.
    pub is_building_index: AtomicBool,
    /// Whether the group has cached values that can be evicted.
    pub has_cached_values: AtomicBool,
    /// Whether authentication is known to be disabled.
    pub is_auth_disabled: AtomicBool,
    /// The key that signs the group's tokens, if authentication is enabled.
    pub token_key: Mutex<Option<TokenKey>>,
    /// Whether the state has changed since the last consistency check, or has had no check yet.
    pub needs_comparison: AtomicBool,
    /// Whether the state has had no consistency check since it was read from the store or a snapshot. This implies `needs_comparison`.
    pub is_unverified: AtomicBool,
    /// Whether this member has the CORRUPT alarm.
    pub is_corrupt: AtomicBool,
    /// Whether any member of the group, including this one, has the CORRUPT alarm.
    pub has_alarm: AtomicBool,
    /// Whether a client has raised an alarm through etcd's `Alarm` call. Such an alarm blocks the group's puts.
    pub has_client_alarm: AtomicBool,
    own_member_id: u64,
    /// The sum of `unstored_bytes` over all slots.
    all_unstored_bytes: Arc<AtomicUsize>,
}

impl Slot {
    pub fn new(own_member_id: u64, all_unstored_bytes: Arc<AtomicUsize>) -> Self {
        Self {
            memory: RwLock::new(Memory::Absent),
            deferred: Mutex::default(),
            checkpoint_lock: Mutex::default(),
            newest_revision: watch::Sender::new(0),
            scans: Scans::default(),
            is_loaded: AtomicBool::new(false),
            is_used: AtomicBool::new(false),
            last_used: Mutex::new(Instant::now()),
            pins: AtomicUsize::new(0),
            unloaded_at: Mutex::default(),
            is_thrashing: AtomicBool::new(false),
            paused_until: Mutex::new(Instant::now()),
            bytes: AtomicU64::new(0),
            keys: AtomicU64::new(0),
            unstored_bytes: AtomicUsize::new(0),
            index_bytes: AtomicUsize::new(0),
            resident_bytes: AtomicU64::new(0),
            loaded_bytes: AtomicU64::new(0),
            is_building_index: AtomicBool::new(false),
            has_cached_values: AtomicBool::new(false),
            is_auth_disabled: AtomicBool::new(false),
            token_key: Mutex::default(),
            needs_comparison: AtomicBool::new(false),
            is_unverified: AtomicBool::new(false),
            is_corrupt: AtomicBool::new(false),
            has_alarm: AtomicBool::new(false),
            has_client_alarm: AtomicBool::new(false),
            own_member_id,
            all_unstored_bytes,
        }
    }

    /// Marks the index as used, which keeps it in memory for a while.
    pub fn mark_index_used(&self) {
        if !self.is_used.load(Ordering::SeqCst) {
            self.is_used.store(true, Ordering::SeqCst);
        }
    }

    /// Sets `last_used` to `now` if [`Self::mark_index_used`] was called since the previous update. Returns `last_used`.
    pub fn update_last_used(&self, now: Instant) -> Instant {
        let mut last_used = self.last_used.lock();
        if self.is_used.swap(false, Ordering::SeqCst) {
            *last_used = now;
        }
        *last_used
    }

    /// Updates the fields that are copies from `memory`. The caller holds the write lock of `memory`.
    pub fn refresh_copies(&self, memory: &Memory) {
        let group = memory.in_memory_group();
        let group_with_index = group.filter(|_| matches!(memory, Memory::Loaded(_)));
        let copy_flag = |flag: &AtomicBool, predicate: &dyn Fn(&Group) -> bool| {
            flag.store(group.is_some_and(predicate), Ordering::Relaxed);
        };
        copy_flag(&self.is_unverified, &Group::is_unverified);
        copy_flag(&self.needs_comparison, &Group::needs_comparison);
        copy_flag(&self.has_cached_values, &Group::has_cached_values);
        copy_flag(&self.has_alarm, &|group| !group.corrupt_members.is_empty());
        copy_flag(&self.has_client_alarm, &|group| {
            let mut alarms = group.options.alarms.iter();
            alarms.any(|alarm| alarm.alarm() != AlarmType::None)
        });
        copy_flag(&self.is_corrupt, &|group| {
            group.corrupt_members.contains(&self.own_member_id)
        });
        // The flag is false while the group is loading, because a deferred entry may enable authentication.
        let is_auth_disabled = memory
            .up_to_date_group()
            .is_some_and(|group| !group.auth.is_enabled());
        self.is_auth_disabled
            .store(is_auth_disabled, Ordering::Relaxed);
        *self.token_key.lock() = group.and_then(|group| group.auth.token_key());
        self.is_loaded
            .store(group_with_index.is_some(), Ordering::Release);
        self.bytes
            .store(group.map_or(0, Group::bytes), Ordering::Relaxed);
        // Without the index, the number of retained changes serves as the upper bound for the number of keys.
        let changes = group.map_or(0, |group| group.keys.changes());
        let keys = group_with_index.map_or(changes, |group| group.keys.count());
        self.keys.store(keys, Ordering::Relaxed);
        let index_bytes = group_with_index.map_or(0, |group| {
            group.keys.memory_bytes() + group.recent.stored_bytes()
        });
        self.index_bytes.store(index_bytes, Ordering::Relaxed);
        self.refresh_footprint(memory);
        let unstored = group.map_or(0, |group| group.recent.unstored_bytes());
        let old_unstored = self.unstored_bytes.swap(unstored, Ordering::Relaxed);
        // If the amount has fallen, the wrapping difference makes this addition a subtraction.
        self.all_unstored_bytes
            .fetch_add(unstored.wrapping_sub(old_unstored), Ordering::Relaxed);
    }

    /// Updates both footprints, `resident_bytes` and `loaded_bytes`.
    fn refresh_footprint(&self, memory: &Memory) {
        let lease_bytes = memory
            .in_memory_group()
            .map_or(0, |group| group.leases.memory_bytes());
        let (resident, loaded) = match memory {
            Memory::Loaded(group) => {
                let bytes = lease_bytes + group.keys.memory_bytes() as u64;
                (bytes, bytes)
            }
            Memory::Idle(_) | Memory::Loading(_) => (
                lease_bytes,
                lease_bytes.max(self.loaded_bytes.load(Ordering::Relaxed)),
            ),
            Memory::Absent | Memory::Discarded | Memory::Damaged => (0, 0),
        };
        self.is_building_index.store(false, Ordering::Relaxed);
        self.resident_bytes.store(resident, Ordering::Relaxed);
        self.loaded_bytes.store(loaded, Ordering::Relaxed);
    }

    /// Runs `work` under the write lock, to change caches or bookkeeping. `work` must not change the group's replicated state. Returns
    /// `None` if the group is not in memory.
    pub fn with_group_mut<T>(&self, work: impl FnOnce(&mut Group) -> T) -> Option<T> {
        let mut memory = self.memory.write();
        let result = memory.in_memory_group_mut().map(work);
        self.refresh_copies(&memory);
        result
    }
}
