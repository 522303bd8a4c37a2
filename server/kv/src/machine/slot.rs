//! One group's memory behind its lock, and what can be asked of the group without that lock.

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

pub(super) enum Memory {
    /// Nothing is known: the group is new, or its tree has no usable checkpoint.
    Unknown,
    /// Everything but the index of keys. Entries that need no keys are applied to it.
    Idle(Box<Group>),
    /// As [`Self::Idle`], but entries may wait for the index, so nothing may be read from it.
    Loading(Box<Group>),
    Loaded(Box<Group>),
    /// The state is being replaced or removed, or an entry has left it half done.
    Broken,
    /// A checkpoint or a merge has met damage: the engine replaces the group's state.
    Damaged,
}

impl Memory {
    /// The group with all its entries applied, with or without its index.
    pub fn current(&self) -> Option<&Group> {
        match self {
            Self::Idle(group) | Self::Loaded(group) => Some(group),
            Self::Unknown | Self::Loading(_) | Self::Broken | Self::Damaged => None,
        }
    }

    /// The group as far as it is applied.
    pub fn known(&self) -> Option<&Group> {
        match self {
            Self::Idle(group) | Self::Loading(group) | Self::Loaded(group) => Some(group),
            Self::Unknown | Self::Broken | Self::Damaged => None,
        }
    }

    pub fn known_mut(&mut self) -> Option<&mut Group> {
        match self {
            Self::Idle(group) | Self::Loading(group) | Self::Loaded(group) => Some(group),
            Self::Unknown | Self::Broken | Self::Damaged => None,
        }
    }

    /// Moves a known group to another variant.
    pub fn transition(&mut self, variant: fn(Box<Group>) -> Self) {
        *self = match std::mem::replace(self, Self::Unknown) {
            Self::Idle(group) | Self::Loading(group) | Self::Loaded(group) => variant(group),
            other => other,
        };
    }
}

/// The atomic fields are copies from the memory, for callers that must not wait for an entry that is being applied.
pub(super) struct Slot {
    pub memory: RwLock<Memory>,
    /// Locked after the memory, or without it.
    pub deferred: Mutex<Deferred>,
    /// Held for a checkpoint, and to discard the memory. Locked before the memory.
    pub storing: Mutex<()>,
    /// The newest revision, for watchers. Whoever borrows it does not wait for the memory meanwhile.
    pub newest_revision: watch::Sender<i64>,
    pub scans: Scans,
    /// Whether the index is in memory.
    pub is_loaded: AtomicBool,
    /// Whether the index was needed since the keeper's last round.
    pub is_used: AtomicBool,
    /// The keeper's last round that found it used.
    pub last_used: Mutex<Instant>,
    /// The requests in flight that need the index.
    pub pins: AtomicUsize,
    /// When the index was unloaded, until it is wanted again.
    pub unloaded_at: Mutex<Option<Instant>>,
    /// Whether the index was wanted again just after its last unloading.
    pub is_busy: AtomicBool,
    /// Background work on the group has failed, and is not tried again before this time.
    pub paused_until: Mutex<Instant>,
    /// The bytes that count for its quota.
    pub bytes: AtomicU64,
    /// At least the number of its keys.
    pub keys: AtomicU64,
    pub unstored_bytes: AtomicUsize,
    pub index_bytes: AtomicUsize,
    /// The fields of its [`super::Footprint`].
    pub resident_bytes: AtomicU64,
    pub loaded_bytes: AtomicU64,
    /// Whether `resident_bytes` is that of an unfinished index.
    pub is_building: AtomicBool,
    /// Whether it has values in memory that can be evicted.
    pub has_values: AtomicBool,
    /// Whether it is known not to ask for users.
    pub is_auth_disabled: AtomicBool,
    /// The key of its tokens, if it asks for users.
    pub token_key: Mutex<Option<TokenKey>>,
    /// Whether this member's data is known to be wrong.
    pub is_corrupt: AtomicBool,
    /// Whether it has changed since it was last compared with the other members.
    pub is_uncompared: AtomicBool,
    /// Whether it was not compared since it came from the store.
    pub is_unverified: AtomicBool,
    /// Whether any member has the alarm CORRUPT.
    pub has_alarm: AtomicBool,
    /// Whether an alarm of a client stops its puts.
    pub has_client_alarm: AtomicBool,
    /// The member that this node is.
    member: u64,
    all_unstored_bytes: Arc<AtomicUsize>,
}

impl Slot {
    pub fn new(member: u64, all_unstored_bytes: Arc<AtomicUsize>) -> Self {
        Self {
            memory: RwLock::new(Memory::Unknown),
            deferred: Mutex::default(),
            storing: Mutex::default(),
            newest_revision: watch::Sender::new(0),
            scans: Scans::default(),
            is_loaded: AtomicBool::new(false),
            is_used: AtomicBool::new(false),
            last_used: Mutex::new(Instant::now()),
            pins: AtomicUsize::new(0),
            unloaded_at: Mutex::default(),
            is_busy: AtomicBool::new(false),
            paused_until: Mutex::new(Instant::now()),
            bytes: AtomicU64::new(0),
            keys: AtomicU64::new(0),
            unstored_bytes: AtomicUsize::new(0),
            index_bytes: AtomicUsize::new(0),
            resident_bytes: AtomicU64::new(0),
            loaded_bytes: AtomicU64::new(0),
            is_building: AtomicBool::new(false),
            has_values: AtomicBool::new(false),
            is_auth_disabled: AtomicBool::new(false),
            token_key: Mutex::default(),
            is_corrupt: AtomicBool::new(false),
            is_uncompared: AtomicBool::new(false),
            is_unverified: AtomicBool::new(false),
            has_alarm: AtomicBool::new(false),
            has_client_alarm: AtomicBool::new(false),
            member,
            all_unstored_bytes,
        }
    }

    /// Keeps the index in memory for a while.
    pub fn touch(&self) {
        if !self.is_used.load(Ordering::SeqCst) {
            self.is_used.store(true, Ordering::SeqCst);
        }
    }

    /// Clears the mark of [`Self::touch`], and gives the time of the last use.
    pub fn take_use(&self, now: Instant) -> Instant {
        let mut last_used = self.last_used.lock();
        if self.is_used.swap(false, Ordering::SeqCst) {
            *last_used = now;
        }
        *last_used
    }

    /// Updates the copies. The caller holds the write lock.
    pub fn publish(&self, memory: &Memory) {
        let group = memory.known();
        let loaded = group.filter(|_| matches!(memory, Memory::Loaded(_)));
        let set = |flag: &AtomicBool, predicate: &dyn Fn(&Group) -> bool| {
            flag.store(group.is_some_and(predicate), Ordering::Relaxed);
        };
        set(&self.is_unverified, &Group::is_unverified);
        set(&self.is_uncompared, &Group::is_uncompared);
        set(&self.has_values, &Group::has_values);
        set(&self.has_alarm, &|group| !group.corrupt.is_empty());
        set(&self.has_client_alarm, &|group| {
            let mut alarms = group.options.alarms.iter();
            alarms.any(|alarm| alarm.alarm() != AlarmType::None)
        });
        set(&self.is_corrupt, &|group| {
            group.corrupt.contains(&self.member)
        });
        // A late entry may enable authentication.
        let is_auth_disabled = memory
            .current()
            .is_some_and(|group| !group.auth.is_enabled());
        self.is_auth_disabled
            .store(is_auth_disabled, Ordering::Relaxed);
        *self.token_key.lock() = group.and_then(|group| group.auth.token_key());
        self.is_loaded.store(loaded.is_some(), Ordering::Release);
        (self.bytes).store(group.map_or(0, Group::bytes), Ordering::Relaxed);
        let changes = group.map_or(0, |group| group.keys.changes());
        let keys = loaded.map_or(changes, |group| group.keys.count());
        self.keys.store(keys, Ordering::Relaxed);
        let index = loaded.map_or(0, |group| {
            group.keys.memory_bytes() + group.recent.stored_bytes()
        });
        self.index_bytes.store(index, Ordering::Relaxed);
        self.publish_footprint(memory);
        let unstored = group.map_or(0, |group| group.recent.unstored_bytes());
        let before = self.unstored_bytes.swap(unstored, Ordering::Relaxed);
        (self.all_unstored_bytes).fetch_add(unstored.wrapping_sub(before), Ordering::Relaxed);
    }

    fn publish_footprint(&self, memory: &Memory) {
        let leases = memory
            .known()
            .map_or(0, |group| group.leases.memory_bytes());
        let (resident, loaded) = match memory {
            Memory::Loaded(group) => {
                let bytes = leases + group.keys.memory_bytes() as u64;
                (bytes, bytes)
            }
            Memory::Idle(_) | Memory::Loading(_) => (
                leases,
                leases.max(self.loaded_bytes.load(Ordering::Relaxed)),
            ),
            Memory::Unknown | Memory::Broken | Memory::Damaged => (0, 0),
        };
        self.is_building.store(false, Ordering::Relaxed);
        self.resident_bytes.store(resident, Ordering::Relaxed);
        self.loaded_bytes.store(loaded, Ordering::Relaxed);
    }

    /// Changes what is beside the group's replicated state.
    pub fn edit<T>(&self, work: impl FnOnce(&mut Group) -> T) -> Option<T> {
        let mut memory = self.memory.write();
        let done = memory.known_mut().map(work);
        self.publish(&memory);
        done
    }
}
