//! The child process: replicas that apply the log as the engine would, with readers beside them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, panic, process, thread};

use bytes::Bytes;
use multiraft_engine::state_machine::StateMachine;
use multiraft_engine::types::{GroupId, Index};
use multiraft_kv::{KvConfig, KvError, KvMachine, Refusal};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};

use crate::check::{In, Subject};
use crate::model::{self, CHURN, Group, TERM};

pub const REPLICAS: usize = 2;
/// The line that a replica prints for each entry.
pub const PROGRESS: &str = "applied";
/// The exit code with which a damaged store asks for a restart.
pub const RESTART: i32 = 75;
/// Between two reads, which leaves the applies most of the processor.
const READ_PAUSE: Duration = Duration::from_millis(20);
/// Between two looks for new tables: far shorter than a large batch.
const TABLE_POLL: Duration = Duration::from_millis(1);

/// A group's entries between two checks of the invariants. A check after each would take most of the test's time.
const CHECK_INTERVAL: u64 = 64;
/// Rounds of refills after the last entry: each group may be damaged, and more than once.
const MOST_REFILLS: usize = 20;

pub fn store_of(dir: &Path, replica: usize) -> PathBuf {
    dir.join(format!("kv-{replica}"))
}

/// This file exists once the parent has damaged a store.
pub fn damage_mark(store: &Path) -> PathBuf {
    store.with_extension("flipped")
}

/// What the replicas share.
struct Cluster {
    groups: BTreeMap<GroupId, Group>,
    /// The last snapshot that any replica has written of each group.
    snapshots: Mutex<BTreeMap<GroupId, (Index, Bytes)>>,
    /// Hashes by group, revision and compacted revision.
    hashes: Mutex<BTreeMap<(GroupId, i64, i64), u32>>,
}

struct Replica<'a> {
    cluster: &'a Cluster,
    dir: PathBuf,
    machine: Arc<KvMachine>,
    /// Groups in which a reader has met damage.
    reported: Mutex<BTreeSet<GroupId>>,
    is_done: AtomicBool,
}

pub fn run(dir: &Path, seed: u64) {
    let show = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        show(panic);
        if !multiraft_kv::is_contained() {
            process::exit(1); // as a node does, whichever thread it is
        }
    }));
    let cluster = &Cluster {
        groups: model::generate(seed),
        snapshots: Mutex::default(),
        hashes: Mutex::default(),
    };
    thread::scope(|scope| {
        for at in 0..REPLICAS {
            scope.spawn(move || {
                Replica::open(cluster, store_of(dir, at)).run(seed << 8 | at as u64);
            });
        }
    });
}

impl<'a> Replica<'a> {
    fn open(cluster: &'a Cluster, dir: PathBuf) -> Self {
        let config = KvConfig {
            cache_bytes: 1 << 20,
            ..KvConfig::default()
        };
        let machine = KvMachine::open(&dir, config).unwrap();
        Self {
            cluster,
            dir,
            machine,
            reported: Mutex::default(),
            is_done: AtomicBool::new(false),
        }
    }

    fn run(&self, seed: u64) {
        let random = |thread: u64| StdRng::seed_from_u64(seed << 8 | thread);
        let goes_on = || {
            thread::sleep(READ_PAUSE);
            !self.is_done.load(Ordering::Relaxed)
        };
        thread::scope(|scope| {
            scope.spawn(|| {
                let mut random = random(1);
                while goes_on() {
                    self.read_anything(&mut random);
                }
            });
            scope.spawn(|| self.follow_tables(&mut random(4)));
            self.apply_all(&mut random(2));
            self.is_done.store(true, Ordering::Relaxed);
        });
        let mut random = random(3);
        for _ in 0..MOST_REFILLS {
            if self.is_complete() {
                return;
            }
            self.apply_all(&mut random);
        }
        panic!("the replica does not recover");
    }

    /// Begins a snapshot whenever a checkpoint or a merge has changed a tree.
    fn follow_tables(&self, random: &mut StdRng) {
        let manifests = || {
            let trees = fs::read_dir(self.dir.join("groups")).into_iter().flatten();
            let current = |tree: fs::DirEntry| fs::read(tree.path().join("current")).ok();
            trees.flatten().map(current).collect::<Vec<_>>()
        };
        let mut known = manifests();
        thread::scope(|scope| {
            while !self.is_done.load(Ordering::Relaxed) {
                thread::sleep(TABLE_POLL);
                if std::mem::replace(&mut known, manifests()) != known {
                    // The table counts a moment after its manifest appears.
                    let delay = Duration::from_millis(random.random_range(1..12));
                    scope.spawn(move || {
                        thread::sleep(delay);
                        self.note(CHURN, self.snapshot(CHURN))
                    });
                }
            }
        });
    }

    /// Applies the entries of all groups in their common order.
    fn apply_all(&self, random: &mut StdRng) {
        let groups = &self.cluster.groups;
        let mut applied: BTreeMap<GroupId, Index> = BTreeMap::new();
        for &id in groups.keys() {
            let found = self.note(id, self.machine.applied(id));
            applied.insert(id, found.unwrap_or_default());
        }
        loop {
            for id in std::mem::take(&mut *self.reported.lock()) {
                applied.insert(id, self.refill(id, random.random_bool(0.5)));
            }
            let next =
                |(id, index): (&GroupId, &Index)| Some((groups[id].next_position(*index)?, *id));
            let Some((_, id)) = applied.iter().filter_map(next).min() else {
                return;
            };
            let index = applied[&id].next();
            match self.machine.apply(&[(id, groups[&id].entry(index))]) {
                Ok(mut outcomes) => match outcomes.remove(0) {
                    Ok(outcome) => assert!(outcome.result.is_ok(), "{outcome:?}"),
                    Err(error) => self.report(id, &error),
                },
                Err(error) => self.restart(&error),
            }
            if index.0.is_multiple_of(CHECK_INTERVAL) {
                self.machine.check_invariants();
            }
            applied.insert(id, index);
            println!("{PROGRESS}");
            if random.random_ratio(1, 150) && self.cluster.snapshots.lock().contains_key(&id) {
                applied.insert(id, self.refill(id, true));
            }
        }
    }

    /// Replaces a group's state by a snapshot, or deletes it so that the log fills it. Gives its applied index.
    fn refill(&self, id: GroupId, from_snapshot: bool) -> Index {
        let snapshot = self.cluster.snapshots.lock().get(&id).cloned();
        let Some((index, bytes)) = snapshot.filter(|_| from_snapshot) else {
            let removed = StateMachine::remove(&*self.machine, id);
            removed.unwrap_or_else(|error| self.restart(&error));
            return Index::ZERO;
        };
        let restored = StateMachine::restore(&*self.machine, id, index, TERM, &mut In(&bytes));
        restored.unwrap_or_else(|error| self.restart(&error));
        index
    }

    fn read_anything(&self, random: &mut StdRng) {
        let id = *self.cluster.groups.keys().choose(random).unwrap();
        let subject = self.subject(id);
        let Some(newest) = self.note(id, self.machine.revision(id)) else {
            return;
        };
        let recent = (newest - random.random_range(0..50)).max(1);
        let result = match random.random_range(0..9) {
            0 => subject.range(0),
            1 => subject.range(recent),
            2 | 3 => subject.history(recent),
            4 => self.snapshot(id),
            5 => subject.export(),
            6 => self.hash(id, recent),
            7 => self.machine.defragment(id),
            _ => StateMachine::flush(&*self.machine),
        };
        self.note(id, result);
    }

    /// Whether each group has applied its whole log, and each kind of read agrees.
    fn is_complete(&self) -> bool {
        let is_complete = |(&id, model): (&GroupId, &Group)| {
            let subject = self.subject(id);
            let all = || {
                StateMachine::flush(&*self.machine)?;
                subject.range(0)?;
                subject.history(model.now().compacted)?;
                subject.export()?;
                self.hash(id, 0)?;
                Ok(subject.snapshot()?.0)
            };
            let applied = self.note(id, all());
            applied.is_some_and(|applied| model.next_position(applied).is_none())
        };
        self.cluster.groups.iter().all(is_complete) && self.reported.lock().is_empty()
    }

    fn snapshot(&self, id: GroupId) -> Result<(), KvError> {
        let (index, bytes) = self.subject(id).snapshot()?;
        if index > Index::ZERO {
            self.cluster.snapshots.lock().insert(id, (index, bytes));
        }
        Ok(())
    }

    fn hash(&self, id: GroupId, revision: i64) -> Result<(), KvError> {
        let hash = self.machine.hash(id, revision)?;
        let mut hashes = self.cluster.hashes.lock();
        let known = hashes.entry((id, hash.revision, hash.compacted));
        assert_eq!(*known.or_insert(hash.hash), hash.hash, "group {id}");
        Ok(())
    }

    fn subject(&self, id: GroupId) -> Subject<'_> {
        Subject {
            machine: &self.machine,
            id,
            model: &self.cluster.groups[&id],
        }
    }

    /// Handles a refusal as a node does.
    fn note<T>(&self, id: GroupId, result: Result<T, KvError>) -> Option<T> {
        match &result {
            Ok(_)
            | Err(
                KvError::Refused(Refusal::Compacted | Refusal::FutureRevision)
                | KvError::BeingRestored(_)
                | KvError::BeingRemoved(_),
            ) => {}
            Err(error) if error.is_damage() => self.report(id, error),
            Err(KvError::Store(error)) if error.is_retryable() => self.expect_damage(error),
            Err(error) => self.restart(error),
        }
        result.ok()
    }

    fn report(&self, id: GroupId, error: &dyn Display) {
        self.expect_damage(error);
        self.reported.lock().insert(id);
    }

    fn restart(&self, error: &dyn Display) -> ! {
        self.expect_damage(error);
        process::exit(RESTART);
    }

    fn expect_damage(&self, error: &dyn Display) {
        assert!(
            damage_mark(&self.dir).exists(),
            "a sound store fails: {error}"
        );
    }
}
