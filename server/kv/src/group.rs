//! The in-memory state of one group, and the operations that change it. Applying an entry changes a [`Group`], and reads and
//! watchers are served from it. The state machine keeps each group behind a lock.
//!
//! A *change* is one put or deletion of a key. Its revision's `main` part numbers the write request, and the `sub` part numbers the
//! changes within that request. A key's bytes are called its `name`, and its entry in the in-memory index of keys is a `Key`.
//!
//! A *checkpoint* writes changes to the on-disk store; until then they are *unstored*. The store has one *row* for each change. Its
//! rows for leases, users and other state are the *settings*. The *digest* is a checksum of the state: the sum of all rows' hashes.
//!
//! A compaction removes history in three stages:
//! 1. Applying the entry only raises the first readable revision, `state.compacted`.
//! 2. A background *sweep* moves the obsolete changes from the index to `obsolete_changes`, in short steps.
//! 3. A checkpoint deletes their rows.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use multiraft_engine::types::GroupId;
use multiraft_proto::etcdserverpb::ResponseHeader;
use multiraft_proto::kv_command::GroupOptions;
use multiraft_proto::mvccpb::KeyValue;

use self::unstored::Unstored;
use super::auth::Auth;
use super::change::Change;
use super::digest::{Digest, Sum};
use super::error::StoreError;
use super::keys::{Key, Keys, ObsoleteChange};
use super::lease::Leases;
use super::machine::Activity;
use super::recent::Recent;
use super::rows::{GroupState, Revision, Summary, checksum};
use super::settings::Settings;
use super::store::Store;

mod load;
pub(crate) mod unstored;

/// The number of keys in one step of a sweep or of a cache eviction. A step blocks the group's reads and writes, so it is short.
const STEP_KEYS: usize = 2_000;

/// The total bytes of the values that are cached in the indexes of all groups.
#[derive(Debug, Default)]
pub(crate) struct CachedBytes {
    bytes: AtomicUsize,
}

impl CachedBytes {
    pub fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }
}

/// One group's share of [`CachedBytes`]. Dropping the share subtracts it from the total.
#[derive(Debug)]
struct GroupCachedBytes {
    total: Arc<CachedBytes>,
    bytes: usize,
}

impl GroupCachedBytes {
    fn add(&mut self, change: &Change) {
        self.bytes += change.bytes();
        self.total
            .bytes
            .fetch_add(change.bytes(), Ordering::Relaxed);
    }

    fn clear(&mut self) {
        let bytes = std::mem::take(&mut self.bytes);
        self.total.bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    fn subtract(&mut self, change: &Change) {
        self.bytes -= change.bytes();
        self.total
            .bytes
            .fetch_sub(change.bytes(), Ordering::Relaxed);
    }
}

impl Drop for GroupCachedBytes {
    fn drop(&mut self) {
        self.clear();
    }
}

/// A group in memory.
#[derive(Debug)]
pub(crate) struct Group {
    pub id: GroupId,
    /// A unique id of this in-memory instance. A read in several steps uses it to detect that a restore has replaced the group.
    pub instance_id: u64,
    /// The applied index and its term, the newest revision, and the compacted revision.
    pub state: GroupState,
    /// The index of keys. It has no entries while the group is idle and unloaded.
    pub keys: Keys,
    pub leases: Leases,
    /// The group's name; empty if it has none.
    pub name: String,
    pub auth: Auth,
    /// The members that have the CORRUPT alarm.
    pub corrupt_members: BTreeSet<u64>,
    pub options: GroupOptions,
    /// The newest changes, including all unstored ones.
    pub recent: Recent,
    /// Counters for the metrics.
    pub activity: Activity,
    /// Tracks how far the store lags behind this in-memory state.
    pub unstored: Unstored,
    /// Leases, the name, users, roles, alarms and options, encoded as rows.
    pub settings: Settings,
    /// The changes that a sweep has removed from the index. Each stays here until the store has deleted its row.
    pub obsolete_changes: Vec<ObsoleteChange>,
    /// The last key that the current sweep has visited; `None` at the start of a sweep.
    sweep_cursor: Option<Box<[u8]>>,
    /// The compacted revision when the current sweep began.
    sweep_target: i64,
    /// The compacted revision of the last finished sweep.
    swept_revision: i64,
    /// The key after which the eviction of cached values continues.
    eviction_cursor: Option<Box<[u8]>>,
    /// The size of the values that this group's index caches.
    cached: GroupCachedBytes,
    /// The state at the last comparison of the members' checksums, which detects corruption. `None` if the state was loaded from the
    /// store or a snapshot, and has not been compared since then.
    compared_version: Option<Version>,
}

/// Identifies a state of a group, to detect whether it has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Version {
    revision: i64,
    compacted: i64,
    /// The checksum of the settings.
    settings: Sum,
}

impl Group {
    fn new(id: GroupId, state: GroupState, cached: Arc<CachedBytes>) -> Self {
        static INSTANCES: AtomicU64 = AtomicU64::new(0);
        Self {
            id,
            instance_id: INSTANCES.fetch_add(1, Ordering::Relaxed),
            state,
            keys: Keys::default(),
            leases: Leases::default(),
            name: String::new(),
            auth: Auth::default(),
            corrupt_members: BTreeSet::new(),
            options: GroupOptions::default(),
            activity: Activity::default(),
            recent: Recent::starting_after(state.revision),
            unstored: Unstored::starting_after(state.applied),
            settings: Settings::default(),
            obsolete_changes: Vec::new(),
            sweep_cursor: None,
            sweep_target: 0,
            swept_revision: 0,
            eviction_cursor: None,
            cached: GroupCachedBytes {
                total: cached,
                bytes: 0,
            },
            compared_version: Some(Version {
                revision: state.revision,
                compacted: state.compacted,
                settings: Sum::default(),
            }),
        }
    }

    /// Creates an empty group, to which no entry has been applied.
    pub fn empty(id: GroupId, cached: &Arc<CachedBytes>) -> Box<Self> {
        Box::new(Self::new(id, GroupState::EMPTY, Arc::clone(cached)))
    }

    /// Records a put or a deletion of the key `name`. `make_kv` gets the key's index entry if the key exists, and returns the key's
    /// new value and metadata. `revision` must be newer than all earlier changes.
    pub fn record(
        &mut self,
        revision: Revision,
        name: &[u8],
        make_kv: impl FnOnce(Option<&Key>) -> KeyValue,
    ) {
        let compacted = self.state.compacted;
        let mut new_change = None;
        // The closure gets the key's current index entry, and returns the entry that replaces it. A deleted key keeps its entry for
        // its history, but is not live.
        let old_key = self.keys.record(name, |key| {
            let kv = make_kv(key.filter(|key| key.is_live()));
            // Each change stores the revision of its key's previous change, or zero if there is none.
            let previous = key.map_or_else(Revision::default, |key| {
                key.predecessor_for_next_change(compacted)
            });
            let change = new_change.insert(Change::new(revision, previous, &kv));
            let mut new_key = Key::new(revision, &kv, change.row().len(), checksum(change.row()));
            // The index caches the value of a put.
            new_key.change = Some(Arc::clone(change)).filter(|change| !change.is_deletion());
            new_key
        });
        let change = new_change.expect("`Keys::record` has called the closure");
        if change.is_deletion() {
            self.activity.deletions += 1;
        } else {
            self.activity.puts += 1;
            self.cached.add(&change);
        }
        // Lease id 0 means no lease.
        let (old_lease, old_change) = old_key.map_or((0, None), |key| (key.lease, key.change));
        if let Some(old_change) = &old_change {
            self.cached.subtract(old_change);
        }
        if old_lease != change.kv.lease {
            self.leases.detach(old_lease, name);
            self.leases.attach(change.kv.lease, name);
        }
        self.recent.push(change, old_change);
    }

    /// Returns the change of the key `name` at this revision, if it is in memory.
    pub fn cached_change(&self, name: &[u8], revision: Revision) -> Option<&Arc<Change>> {
        self.cached_change_of(self.keys.get(name), revision)
    }

    /// Works like [`Self::cached_change`], for a key that the caller has already looked up.
    pub fn cached_change_of<'a>(
        &'a self,
        key: Option<&'a Key>,
        revision: Revision,
    ) -> Option<&'a Arc<Change>> {
        let newest = key.and_then(|key| key.change.as_ref());
        let newest = newest.filter(|change| change.revision == revision);
        newest.or_else(|| self.recent.get(revision))
    }

    /// Returns the previous change of the same key, if it is in memory.
    pub fn previous_change(&self, change: &Change) -> Option<&Arc<Change>> {
        let in_recent = self.recent.previous(change.revision);
        in_recent.or_else(|| self.cached_change(&change.kv.key, change.previous))
    }

    /// Returns a change that the index lists, from memory or else from the store. May wait for the disk.
    pub fn fetch(
        &self,
        store: &Store,
        name: &[u8],
        revision: Revision,
    ) -> Result<Arc<Change>, StoreError> {
        match self.cached_change(name, revision) {
            Some(change) => Ok(Arc::clone(change)),
            None => store.fetch(self.id, revision),
        }
    }

    /// Caches a change that a reader has fetched from the store, if it is still the newest change of its key.
    pub fn cache(&mut self, change: &Arc<Change>) {
        let key = self.keys.get_mut(&change.kv.key);
        if let Some(key) = key.filter(|key| key.modified == change.revision && key.change.is_none())
        {
            self.cached.add(change);
            key.change = Some(Arc::clone(change));
        }
    }

    /// Returns the revision of the oldest unstored change, or the next revision if all changes are stored.
    pub fn first_unstored(&self) -> Revision {
        let next_revision = Revision {
            main: self.state.revision + 1,
            sub: 0,
        };
        let mut unstored = self.recent.unstored();
        unstored
            .next()
            .map_or(next_revision, |change| change.revision)
    }

    /// Returns the digest that the stored rows will have after the next checkpoint.
    pub fn digest(&self) -> Digest {
        Digest {
            changes: self.keys.sum(),
            settings: self.settings.sum(),
        }
    }

    /// Returns the summary row that the next checkpoint will store: the group's applied index, revisions, checksums and totals.
    pub fn summary(&self) -> Summary {
        Summary {
            state: self.state,
            digest: self.digest(),
            changes: self.keys.changes(),
            bytes: self.keys.bytes(),
            swept_revision: self.swept_revision,
        }
    }

    /// Returns the hash by which members compare their states: a hash of `Self::swept_digest` and the revisions.
    ///
    /// The hash is equal on all members after the same entry, whatever the progress of their sweeps. During a sweep, the call is slow:
    /// it visits every key that the sweep has not reached.
    pub fn fingerprint(&self) -> u32 {
        self.swept_digest().fingerprint(self.state)
    }

    /// Returns the digest that the group will have once its sweep has ended.
    pub fn swept_digest(&self) -> Digest {
        let mut digest = self.digest();
        if self.has_unfinished_sweep() {
            // A sweep that began before the latest compaction must visit all keys again, so its cursor does not apply.
            let compacted = self.state.compacted;
            let start = self
                .sweep_cursor
                .as_deref()
                .filter(|_| self.sweep_target == compacted);
            digest.changes = self.keys.sum_when_compacted(start, compacted);
        }
        digest
    }

    /// Whether the members need to compare their checksums: the state has changed since the last comparison, or is unverified.
    pub fn needs_comparison(&self) -> bool {
        self.compared_version != Some(self.version())
    }

    /// Whether the state was loaded from the store or a snapshot, and has not been compared with the other members since then.
    pub fn is_unverified(&self) -> bool {
        self.compared_version.is_none()
    }

    /// Records that the members are comparing the current state.
    pub fn mark_compared(&mut self) {
        self.compared_version = Some(self.version());
    }

    fn version(&self) -> Version {
        Version {
            revision: self.state.revision,
            compacted: self.state.compacted,
            settings: self.settings.sum(),
        }
    }

    /// Returns the bytes that count towards the group's quota: its history, leases, users and roles.
    pub fn bytes(&self) -> u64 {
        self.keys.bytes() + self.leases.bytes() + self.auth.bytes()
    }

    /// Returns a response header without the cluster and member ids.
    pub fn header(&self) -> ResponseHeader {
        header(self.state.revision, self.state.term.0)
    }

    /// Whether the sweep of the latest compaction is unfinished.
    pub fn has_unfinished_sweep(&self) -> bool {
        self.swept_revision != self.state.compacted
    }

    /// Whether the sweep has dropped all changes that a compaction at this revision made obsolete.
    pub fn is_swept_to(&self, compacted: i64) -> bool {
        self.swept_revision >= compacted.min(self.state.compacted)
    }

    /// Runs one step of the sweep.
    pub fn sweep(&mut self) {
        let (start, compacted) = (self.sweep_cursor.take(), self.state.compacted);
        if start.is_none() {
            self.sweep_target = compacted;
        }
        // The group is marked as modified, so that a checkpoint stores the step's result.
        self.unstored.record_edit();
        let obsolete_changes = &mut self.obsolete_changes;
        self.sweep_cursor =
            self.keys
                .compact(start.as_deref(), STEP_KEYS, compacted, obsolete_changes);
        if self.sweep_cursor.is_none() {
            self.swept_revision = self.sweep_target;
        }
    }

    /// Sets the first readable revision. A sweep in progress continues at its cursor, so that it ends even if compactions are frequent.
    /// A second sweep then follows for the new revision.
    pub fn compact(&mut self, revision: i64) {
        self.state.compacted = revision;
    }

    /// Whether the index has cached values.
    pub fn has_cached_values(&self) -> bool {
        self.cached.bytes > 0
    }

    /// Evicts the cached values of the next few keys, whether recently used or not; a later read caches them again. Returns true
    /// if the eviction has reached the last key, or if no cached value is left.
    pub fn evict_values(&mut self) -> bool {
        let start = self.eviction_cursor.take();
        let (last_key, values) = self.keys.take_changes(start.as_deref(), STEP_KEYS);
        for change in values {
            self.cached.subtract(&change);
        }
        self.eviction_cursor = last_key.filter(|_| self.has_cached_values());
        self.eviction_cursor.is_none()
    }
}

/// Returns a response header without the cluster and member ids.
pub(crate) fn header(revision: i64, term: u64) -> ResponseHeader {
    ResponseHeader {
        revision,
        raft_term: term,
        ..ResponseHeader::default()
    }
}
