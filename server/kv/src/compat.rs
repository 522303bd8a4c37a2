//! Keeps the public method names of earlier releases, so that other crates still compile. Each wrapper only forwards its call to a
//! method with a more descriptive name.
//!
//! A method whose name ends in `_now` never blocks. The parameter `needed` is the Raft log index that the group must have applied.

use std::sync::Arc;

use multiraft_engine::types::{GroupId, Index};
use multiraft_proto::etcdserverpb::{ResponseHeader, TxnRequest, TxnResponse};
use tokio::sync::watch;

use crate::auth::{Auth, AuthRefusal, Caller, Credentials};
use crate::change::Change;
use crate::compare::Comparisons;
use crate::error::{KvError, StoreError};
use crate::machine::{AppliedCheck, Changes, CompactedAt, KvMachine, Part, Reach};

impl KvMachine {
    /// Whether the last write to the store failed for lack of disk space. Applied changes stay in memory meanwhile.
    pub fn is_stopped(&self) -> bool {
        self.is_store_full()
    }

    /// Measures the free disk space, and probes a failing disk again. Call it a few times a second. It makes system calls.
    pub fn look_for_room(&self) {
        self.refresh_disk_state();
    }

    /// Subscribes to a group's newest revision. The value may be stale after the group's state is discarded. The channel closes
    /// when the group is removed from this node.
    pub fn news(&self, group: GroupId) -> watch::Receiver<i64> {
        self.subscribe_to_revisions(group)
    }

    /// Returns about `max_bytes` of the rest of a group's changes, for a watcher that has received all changes before revision `from`.
    ///
    /// Unlike [`Self::changes`], this method also returns changes that were compacted meanwhile, as long as they are in memory.
    pub fn rest(
        &self,
        id: GroupId,
        from: i64,
        max_bytes: usize,
    ) -> Result<Result<Changes, CompactedAt>, KvError> {
        self.changes_for_existing_watcher(id, from, max_bytes)
    }

    /// Works like [`Self::rest`], but never waits. `None` means that the caller must use [`Self::rest`] instead.
    pub fn rest_now(&self, id: GroupId, from: i64) -> Option<Result<Changes, CompactedAt>> {
        self.changes_for_existing_watcher_now(id, from)
    }

    /// Returns the key's state before a change, for a watcher's `prev_kv`. Returns `None` if the change creates the key, or the
    /// earlier state is compacted.
    pub fn before(&self, id: GroupId, change: &Change) -> Result<Option<Arc<Change>>, KvError> {
        self.previous_state(id, change)
    }

    /// Works like [`Self::before`], but never waits. The outer `None` means that the caller must use [`Self::before`] instead.
    pub fn before_now(&self, id: GroupId, change: &Change) -> Option<Option<Arc<Change>>> {
        self.previous_state_now(id, change)
    }

    /// Executes a read-only transaction without a log entry, after checking the sender's permissions. The group must have applied
    /// the entry `needed`.
    ///
    /// Returns `None` if the group was compacted, or replaced by a snapshot, during the read; the transaction must then go through
    /// the log. `should_continue` gets the bytes by which the response grows, and cancels the read by returning false.
    pub fn consult(
        &self,
        id: GroupId,
        needed: Index,
        credentials: &Credentials,
        txn: &TxnRequest,
        should_continue: &mut dyn FnMut(usize) -> bool,
    ) -> Result<Option<TxnResponse>, KvError> {
        self.read_only_txn(id, needed, credentials, txn, should_continue)
    }

    /// Returns the *reach* of a read-only transaction that [`Self::consult`] executes: the key ranges whose cost must be counted.
    /// Returns `None` if the transaction is cheap.
    ///
    /// The cost is only the number of keys visited. [`Self::reach`] is the counterpart for requests that go through the log.
    pub fn reach_of_consulted(&self, id: GroupId, txn: &TxnRequest) -> Option<Reach> {
        self.reach_of_read_only_txn(id, txn)
    }

    /// Returns each group's id, its size in bytes, and whether etcd's CORRUPT alarm is raised for this replica. Never waits.
    pub fn survey(&self) -> Vec<(GroupId, u64, bool)> {
        self.sizes_and_alarms()
    }

    /// Returns a key's create and mod revisions, or zeros if the key is absent or the group's keys are not in memory. Never waits:
    /// returns `None` while the group is being changed.
    pub fn key_now(&self, id: GroupId, key: &[u8]) -> Option<(i64, i64)> {
        self.key_revisions_now(id, key)
    }

    /// Whether a request appears to come from one of the group's users. This is an estimate that never blocks.
    pub fn seems_known(&self, group: GroupId, credentials: &Credentials) -> bool {
        self.seems_authenticated(group, credentials)
    }

    /// Whether a group's authentication is known to be disabled. Never waits.
    pub fn is_open(&self, group: GroupId) -> bool {
        self.is_auth_disabled(group)
    }

    /// Runs the query `ask` on a group's auth rules, and returns a response header with its result. The group must have applied
    /// the entry `needed`.
    pub fn ask_auth<T>(
        &self,
        group: GroupId,
        needed: Index,
        credentials: &Credentials,
        ask: impl FnOnce(&Auth, &Caller) -> Result<T, AuthRefusal>,
    ) -> Result<(ResponseHeader, T), KvError> {
        self.query_auth(group, needed, credentials, ask)
    }
}

impl Reach {
    /// Whether the request that this value describes can store more bytes than it carries. A put with `ignore_value` is an example.
    /// The amount then depends on the requests that are applied before this one.
    pub fn multiplies(&self) -> bool {
        self.amplifies_writes()
    }
}

impl Comparisons {
    /// Records an applied *check*: a log entry through which the members of a group compare hashes of their states. Returns the
    /// part of the history that this member must hash, unless its hash is already known.
    pub fn note(&mut self, applied: &AppliedCheck) -> Option<Part> {
        self.record_check(applied)
    }

    /// Records this member's hash for the group's latest comparison.
    pub fn found(&mut self, group: GroupId, own_hash: u32) {
        self.set_own_hash(group, own_hash);
    }
}

impl StoreError {
    /// Whether the failed call is worth retrying, because the store recovers by itself or soon reports a different error.
    pub fn passes(&self) -> bool {
        self.is_retryable()
    }
}
