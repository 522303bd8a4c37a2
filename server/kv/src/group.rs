//! All that a node knows in memory of one group, and how changes get into it.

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
use super::keys::{Dropped, Key, Keys};
use super::lease::Leases;
use super::machine::Activity;
use super::recent::Recent;
use super::rows::{GroupState, Revision, Summary, checksum};
use super::settings::Settings;
use super::store::Store;

mod load;
pub(crate) mod unstored;

/// Keys that one step of a sweep looks at: readers and the apply stage wait for it.
const STEP_KEYS: usize = 2_000;

/// Bytes of values that the indexes of all groups hold.
#[derive(Debug, Default)]
pub(crate) struct Cached(AtomicUsize);

impl Cached {
    pub fn bytes(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

/// What one group has of them.
#[derive(Debug)]
struct OwnCached {
    all: Arc<Cached>,
    bytes: usize,
}

impl OwnCached {
    fn add(&mut self, change: &Change) {
        self.bytes += change.bytes();
        self.all.0.fetch_add(change.bytes(), Ordering::Relaxed);
    }

    fn clear(&mut self) {
        let bytes = std::mem::take(&mut self.bytes);
        self.all.0.fetch_sub(bytes, Ordering::Relaxed);
    }

    fn subtract(&mut self, change: &Change) {
        self.bytes -= change.bytes();
        self.all.0.fetch_sub(change.bytes(), Ordering::Relaxed);
    }
}

impl Drop for OwnCached {
    fn drop(&mut self) {
        self.clear();
    }
}

/// A group in memory.
#[derive(Debug)]
pub(crate) struct Group {
    pub id: GroupId,
    /// Differs each time that it is built: what was read before is not mixed with what came after a restore.
    pub instance: u64,
    pub state: GroupState,
    pub keys: Keys,
    pub leases: Leases,
    /// Empty: it has none.
    pub name: String,
    pub auth: Auth,
    /// Members whose data is not that of the others.
    pub corrupt: BTreeSet<u64>,
    pub options: GroupOptions,
    pub recent: Recent,
    pub activity: Activity,
    /// What the next checkpoint has to store.
    pub unstored: Unstored,
    /// Leases, name, users and alarms as rows.
    pub settings: Settings,
    /// Changes that nobody can read any more. Each stays here until the store has deleted its row.
    pub dropped: Vec<Dropped>,
    /// The last key that the compaction under way has looked at; `None`: it is at its beginning.
    sweep: Option<Box<[u8]>>,
    /// The compaction with which that sweep began.
    sweeping: i64,
    /// Up to which revision the keys are compacted.
    swept: i64,
    /// The last key whose value was let go.
    evicted: Option<Box<[u8]>>,
    cached: OwnCached,
    /// The state at the last comparison with the other members; `None`: there was none since it was loaded.
    compared: Option<Version>,
}

/// Changes whenever the state does: the newest revision, the compacted one, and the sum of the settings.
type Version = (i64, i64, Sum);

impl Group {
    fn new(id: GroupId, state: GroupState, cached: Arc<Cached>) -> Self {
        static INSTANCES: AtomicU64 = AtomicU64::new(0);
        Self {
            id,
            instance: INSTANCES.fetch_add(1, Ordering::Relaxed),
            state,
            keys: Keys::default(),
            leases: Leases::default(),
            name: String::new(),
            auth: Auth::default(),
            corrupt: BTreeSet::new(),
            options: GroupOptions::default(),
            activity: Activity::default(),
            recent: Recent::starting_after(state.revision),
            unstored: Unstored::starting_after(state.applied),
            settings: Settings::default(),
            dropped: Vec::new(),
            sweep: None,
            sweeping: 0,
            swept: 0,
            evicted: None,
            cached: OwnCached {
                all: cached,
                bytes: 0,
            },
            compared: Some((state.revision, state.compacted, Sum::default())),
        }
    }

    /// A group that nothing was applied to.
    pub fn begin(id: GroupId, cached: &Arc<Cached>) -> Box<Self> {
        Box::new(Self::new(id, GroupState::EMPTY, Arc::clone(cached)))
    }

    /// Changes a key, or brings it into being: `write` tells what it is then, of what it is now, if it is there. `revision`
    /// is the newest one.
    pub fn record(
        &mut self,
        revision: Revision,
        name: &[u8],
        write: impl FnOnce(Option<&Key>) -> KeyValue,
    ) {
        let compacted = self.state.compacted;
        let mut made = None;
        let before = self.keys.record(name, |key| {
            let kv = write(key.filter(|key| key.is_live()));
            let previous = key.map_or_else(Revision::default, |key| key.previous(compacted));
            let change = made.insert(Change::new(revision, previous, &kv));
            let mut key = Key::new(revision, &kv, change.row().len(), checksum(change.row()));
            key.change = Some(Arc::clone(change)).filter(|change| !change.is_deletion());
            key
        });
        let change = made.expect("each record makes one");
        if change.is_deletion() {
            self.activity.deletions += 1;
        } else {
            self.activity.puts += 1;
            self.cached.add(&change);
        }
        if let Some(old) = before.as_ref().and_then(|key| key.change.as_ref()) {
            self.cached.subtract(old);
        }
        let (lease, before) = before.map_or((0, None), |key| (key.lease, key.change));
        if lease != change.kv.lease {
            self.leases.detach(lease, name);
            self.leases.attach(change.kv.lease, name);
        }
        self.recent.push(change, before);
    }

    /// A change, if it is in memory. `name` is its key.
    pub fn in_memory(&self, name: &[u8], revision: Revision) -> Option<&Arc<Change>> {
        self.in_memory_of(self.keys.get(name), revision)
    }

    /// The same of a key that was looked for already.
    pub fn in_memory_of<'a>(
        &'a self,
        key: Option<&'a Key>,
        revision: Revision,
    ) -> Option<&'a Arc<Change>> {
        let newest = key.and_then(|key| key.change.as_ref());
        let newest = newest.filter(|change| change.revision == revision);
        newest.or_else(|| self.recent.get(revision))
    }

    /// The change before this one of the same key, if it is in memory.
    pub fn before(&self, change: &Change) -> Option<&Arc<Change>> {
        let beside = self.recent.before(change.revision);
        beside.or_else(|| self.in_memory(&change.kv.key, change.previous))
    }

    /// A change of which the index says that it is there. May wait for the disk.
    pub fn fetch(
        &self,
        store: &Store,
        name: &[u8],
        revision: Revision,
    ) -> Result<Arc<Change>, StoreError> {
        match self.in_memory(name, revision) {
            Some(change) => Ok(Arc::clone(change)),
            None => store.fetch(self.id, revision),
        }
    }

    /// A reader has fetched the newest change of a key from the store: it stays in memory.
    pub fn cache(&mut self, change: &Arc<Change>) {
        let key = self.keys.get_mut(&change.kv.key);
        if let Some(key) = key.filter(|key| key.modified == change.revision && key.change.is_none())
        {
            self.cached.add(change);
            key.change = Some(Arc::clone(change));
        }
    }

    /// The first revision that the store lacks, there already or not.
    pub fn first_unstored(&self) -> Revision {
        let newest = Revision {
            main: self.state.revision + 1,
            sub: 0,
        };
        let mut unstored = self.recent.unstored();
        unstored.next().map_or(newest, |change| change.revision)
    }

    /// The digest of the rows that the store has once it has all that is new.
    pub fn digest(&self) -> Digest {
        Digest {
            changes: self.keys.sum(),
            settings: self.settings.sum(),
        }
    }

    /// The summary that the store has once it has all that is new.
    pub fn summary(&self) -> Summary {
        Summary {
            state: self.state,
            digest: self.digest(),
            changes: self.keys.changes(),
            bytes: self.keys.bytes(),
            swept: self.swept,
        }
    }

    /// The number that is equal on all members after the same entry, however far each has swept. During a sweep this
    /// looks at each key that the sweep has not passed.
    pub fn fingerprint(&self) -> u32 {
        self.swept_digest().fingerprint(self.state)
    }

    /// The digest that the group has once its sweep has ended.
    pub fn swept_digest(&self) -> Digest {
        let mut digest = self.digest();
        if self.is_unswept() {
            let compacted = self.state.compacted;
            let start = self.sweep.as_deref().filter(|_| self.sweeping == compacted);
            digest.changes = self.keys.sum_when_compacted(start, compacted);
        }
        digest
    }

    /// Whether the state has changed since it was last compared with the other members, or is unverified.
    pub fn is_uncompared(&self) -> bool {
        self.compared != Some(self.version())
    }

    /// Whether the state came from the store or a snapshot, and was not compared since.
    pub fn is_unverified(&self) -> bool {
        self.compared.is_none()
    }

    /// The members compare the state as it is now.
    pub fn mark_compared(&mut self) {
        self.compared = Some(self.version());
    }

    fn version(&self) -> Version {
        let state = self.state;
        (state.revision, state.compacted, self.settings.sum())
    }

    /// What counts for its quota: its history, leases, users and roles.
    pub fn bytes(&self) -> u64 {
        self.keys.bytes() + self.leases.bytes() + self.auth.bytes()
    }

    /// The header of an answer, without who answers.
    pub fn header(&self) -> ResponseHeader {
        header(self.state.revision, self.state.term.0)
    }

    /// Whether compaction has left something to do.
    pub fn is_unswept(&self) -> bool {
        self.swept != self.state.compacted
    }

    /// Whether all changes are dropped that a compaction at this revision made obsolete.
    pub fn is_swept_to(&self, compacted: i64) -> bool {
        self.swept >= compacted.min(self.state.compacted)
    }

    /// One step of the sweep.
    pub fn sweep(&mut self) {
        let (start, compacted) = (self.sweep.take(), self.state.compacted);
        if start.is_none() {
            self.sweeping = compacted;
        }
        self.unstored.record_edit();
        let dropped = &mut self.dropped;
        self.sweep = (self.keys).compact(start.as_deref(), STEP_KEYS, compacted, dropped);
        if self.sweep.is_none() {
            self.swept = self.sweeping;
        }
    }

    /// History begins later from now on. A sweep under way goes on, so frequent compactions cannot starve it.
    pub fn compact(&mut self, revision: i64) {
        self.state.compacted = revision;
    }

    /// Whether values of its keys are in memory.
    pub fn has_values(&self) -> bool {
        self.cached.bytes > 0
    }

    /// Lets go of the values of some keys, used or not: who is read again comes back. True: that was the last of them.
    pub fn evict(&mut self) -> bool {
        let start = self.evicted.take();
        let (last, values) = self.keys.take_changes(start.as_deref(), STEP_KEYS);
        for change in values {
            self.cached.subtract(&change);
        }
        self.evicted = last.filter(|_| self.has_values());
        self.evicted.is_none()
    }
}

/// The header of an answer, without who answers.
pub(crate) fn header(revision: i64, term: u64) -> ResponseHeader {
    ResponseHeader {
        revision,
        raft_term: term,
        ..ResponseHeader::default()
    }
}
