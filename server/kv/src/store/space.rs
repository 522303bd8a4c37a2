//! Reserves disk space for the store's writes, and retries work that fails for lack of space or file descriptors.
//!
//! The store shares its disk with the Raft log. An [`Account`] tracks the free space, and a [`Claim`] on it keeps bytes reserved
//! until the claim is dropped.
//!
//! Each kind of work has a `Priority`, and each priority has a *floor*: the free space that such work must leave. Work of a lower
//! priority has a higher floor, so it is refused first as the disk fills.
//!
//! The store has two kinds of writes:
//! - A *checkpoint* writes a group's in-memory changes. While the disk is full, those changes pile up in memory. Once they reach
//!   their memory limit, no further entries are applied until space is free.
//! - A *rewrite* merges files or copies their live rows. It needs space before it frees any, so all rewrites together may use only
//!   [`Account::room_to_rewrite`] bytes, and some may have to wait.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use multiraft_engine::space::{Account, Claim, Priority, RESERVE_BYTES};
use parking_lot::{Condvar, Mutex};

use crate::disk_space::volume;
use crate::error::{StoreError, io_cause, is_transient};

/// The space that a write needs beyond its rows: table indexes, manifests and directories.
const OVERHEAD_BYTES: u64 = 1 << 20;
/// The number of inodes for a group's first checkpoint, with a margin.
const CHECKPOINT_INODES: u64 = 16;
/// The time between two attempts after a full disk or another transient error.
const RETRY_PERIOD: Duration = Duration::from_millis(200);

/// The store's disk space reservations, and the state of its retries.
pub(crate) struct Space {
    dir: PathBuf,
    /// Whether the last checkpoint has failed for lack of space. `measure` clears the flag once space is free.
    is_full: AtomicBool,
    pub account: Arc<Account>,
    /// Whether the node is stopping, which ends all retries.
    is_stopping: AtomicBool,
    /// Held while a rewrite waits for its reservation, so that small rewrites cannot starve a large one.
    rewrite_queue: Mutex<()>,
    /// The total of all current [`RewriteReservation`]s.
    rewrite_bytes: Mutex<u64>,
    /// Signalled when a rewrite's reservation is dropped.
    rewrite_ended: Condvar,
}

/// The disk space of one rewrite: a claim that also counts towards the limit for all rewrites. Dropping it releases the space.
#[must_use]
pub(super) struct RewriteReservation<'a> {
    space: &'a Space,
    bytes: u64,
    _claim: Claim,
}

impl Drop for RewriteReservation<'_> {
    fn drop(&mut self) {
        *self.space.rewrite_bytes.lock() -= self.bytes;
        self.space.rewrite_ended.notify_one();
    }
}

impl Space {
    pub(super) fn new(dir: &Path) -> Self {
        let path = dir.to_owned();
        Self {
            dir: dir.to_owned(),
            is_full: AtomicBool::new(false),
            account: Account::new(RESERVE_BYTES, move || volume(&path)),
            is_stopping: AtomicBool::new(false),
            rewrite_queue: Mutex::default(),
            rewrite_bytes: Mutex::default(),
            rewrite_ended: Condvar::new(),
        }
    }

    /// Measures the free bytes of the file system.
    pub fn free_bytes(&self) -> u64 {
        self.account.measure().free_bytes
    }

    /// Reserves the space for a write of this size. Fails if it would fill the disk, which the log shares.
    pub fn reserve_for_write(&self, bytes: u64) -> Result<Claim, StoreError> {
        let bytes = bytes.saturating_add(OVERHEAD_BYTES);
        // This write stores the changes of entries that the log has already accepted. It has the highest priority, whose floor is zero.
        let claim = self.account.claim(Priority::Accepted, bytes);
        claim.map_err(|_| StoreError::Full)
    }

    /// Checks that [`Self::reserve_for_write`] would succeed, but keeps nothing reserved. That suffices for a write that already has a
    /// [`RewriteReservation`], or that runs while nothing else writes.
    pub fn check_free(&self, bytes: u64) -> Result<(), StoreError> {
        self.reserve_for_write(bytes).map(drop)
    }

    /// Reserves `bytes` for a rewrite. Waits until all running rewrites and this one fit into [`Account::room_to_rewrite`].
    ///
    /// A rewrite that is larger than that limit waits until no other rewrite runs, and must then work in smaller steps.
    pub(super) fn reserve_for_rewrite(&self, bytes: u64) -> RewriteReservation<'_> {
        let _queue = self.rewrite_queue.lock();
        let mut reserved = self.rewrite_bytes.lock();
        while *reserved > 0 && *reserved + bytes > self.account.room_to_rewrite() {
            self.rewrite_ended.wait(&mut reserved);
        }
        *reserved += bytes;
        RewriteReservation {
            space: self,
            bytes,
            // The claim needs no check of the free space, because it is limited to `room_to_rewrite`.
            _claim: self
                .account
                .claim_unchecked(bytes.min(self.account.room_to_rewrite())),
        }
    }

    #[cfg(test)]
    pub(super) fn has_waiting_rewrite(&self) -> bool {
        self.rewrite_queue.is_locked()
    }

    /// Fails if the free space is below half of the floor of ordinary log entries. The account calls that floor the *reserve*.
    pub fn check_reserve(&self) -> Result<(), StoreError> {
        self.check_free(self.account.floor(Priority::Entries) / 2)
    }

    /// Records the outcome of a checkpoint. `is_full` says whether the checkpoint has failed for lack of space.
    pub fn record_checkpoint_outcome(&self, is_full: bool) {
        let was_full = self.is_full.swap(is_full, Ordering::Relaxed);
        if is_full && !was_full {
            let free_mib = self.free_bytes() >> 20;
            tracing::error!(dir = %self.dir.display(), free_mib, "the key-value store waits for room");
        }
    }

    /// Refreshes the account's view of the free space, and clears `is_full` if checkpoints can be written again.
    ///
    /// `unstored_bytes` is the size of the applied changes that wait for a checkpoint.
    pub fn measure(&self, unstored_bytes: u64) {
        self.account.set_unstored(unstored_bytes);
        self.account.measure();
        // The disk counts as full until it accepts at least the log entries that may free space, such as deletions.
        if self.is_full() && self.account.admits(Priority::Freeing) && !self.lacks_inodes() {
            self.is_full.store(false, Ordering::Relaxed);
        }
    }

    /// Whether too few inodes are free for a checkpoint. A file system without a fixed number of inodes reports a total of zero.
    fn lacks_inodes(&self) -> bool {
        rustix::fs::statvfs(&self.dir)
            .is_ok_and(|disk| disk.f_files > 0 && disk.f_favail < CHECKPOINT_INODES)
    }

    /// Whether a checkpoint has failed for lack of space, and the disk has not recovered since.
    pub fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Relaxed)
    }

    /// Whether there is enough free space for work of this priority.
    pub fn admits(&self, priority: Priority) -> bool {
        !self.is_full() && self.account.admits(priority)
    }

    /// Retries a write while the disk is full or the error is transient, until the node stops.
    pub fn retry_while_full(
        &self,
        mut write: impl FnMut() -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        loop {
            match self.retry_transient(&mut write) {
                Err(StoreError::Full) if self.sleep_before_retry() => {}
                done => return done,
            }
        }
    }

    /// Retries a call while it lacks file descriptors, memory or a working device, until the node stops.
    pub fn retry_transient<T, E: std::error::Error + 'static>(
        &self,
        mut call: impl FnMut() -> Result<T, E>,
    ) -> Result<T, E> {
        let mut is_logged = false;
        loop {
            match call() {
                Err(error) if is_transient(&error) && self.sleep_before_retry() => {
                    if !std::mem::replace(&mut is_logged, true) {
                        tracing::warn!(%error, "the key-value store waits for file descriptors, memory or its disk");
                    }
                }
                done => return done,
            }
        }
    }

    /// Sleeps for [`RETRY_PERIOD`], and returns whether the caller should retry. A stopping node returns false without sleeping.
    pub fn sleep_before_retry(&self) -> bool {
        let is_running = !self.is_stopping();
        if is_running {
            thread::sleep(RETRY_PERIOD);
        }
        is_running
    }

    /// Marks the node as stopping. This ends all retries, and all work that can be left to the next start.
    pub fn stop_waiting(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    pub fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Relaxed)
    }
}

impl From<lsm_tree::Error> for StoreError {
    fn from(error: lsm_tree::Error) -> Self {
        if is_out_of_space(&error) {
            Self::Full
        } else {
            Self::Storage(error)
        }
    }
}

fn is_out_of_space(error: &lsm_tree::Error) -> bool {
    let kind = io_cause(error).map(io::Error::kind);
    matches!(
        kind,
        Some(ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
    )
}
