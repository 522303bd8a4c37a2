//! Tracks the free space of a disk volume, so that less important writes are refused before the disk is full.
//!
//! The log, the state machine, and the writers of snapshots, imports and exports all ask one [`Account`] whether a write fits. Each
//! write has a [`Priority`], and must leave that priority's *floor*: the free bytes that are kept for more important writes.
//!
//! The floor of ordinary log entries is the *reserve*, and all other floors are proportional to it. With a reserve of 256 MiB:
//!
//! | Priority | Writes | Refused below |
//! |---|---|---|
//! | `Spare` | Empty or unused files | 576 MiB |
//! | `Optional` | Data that the node can do without, such as entries kept for a lagging peer | 352 MiB |
//! | `Puts` | New data, such as clients' writes of keys (*puts*) | 320 MiB |
//! | `SharedEntries` | The log entries of a group that can commit without this node | 288 MiB |
//! | `Entries` | Ordinary log entries | 256 MiB |
//! | `Freeing` | Entries that may free space, such as deletions, in a group that needs this node to commit | 32 MiB |
//! | `Control` | The entries of the cluster's metadata group | 16 MiB |
//! | `Accepted` | Writes for entries that the log has accepted already | 0 |
//!
//! The account has no clock, and does I/O only through the function that it is given for measuring the volume.
//! `docs/operations/resources.md` explains the sizes of the floors.

mod claim;
mod ledger;
mod loans;
mod priority;
mod slots;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

pub use self::claim::Claim;
use self::ledger::{ClaimTable, Ledger};
pub use self::loans::Purpose;
pub use self::priority::{Priority, RESERVE_BYTES, Volume};
pub use self::slots::{Slot, Slots};
use crate::types::GroupId;

/// The error of a claim for which the volume lacks free space.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "no room on the disk: {} MiB are needed, and {} MiB are free above the reserve",
    .needed_bytes.div_ceil(1 << 20),
    .available_bytes >> 20
)]
pub struct NoRoom {
    /// The size of the refused claim.
    pub needed_bytes: u64,
    /// The most that the writer could have claimed.
    pub available_bytes: u64,
}

impl From<NoRoom> for io::Error {
    fn from(error: NoRoom) -> Self {
        Self::new(io::ErrorKind::StorageFull, error)
    }
}

/// The free space of one volume, and the claims on it.
///
/// A writer sets its bytes aside with a [`Claim`], so that two writers do not count on the same free space.
///
/// The claim for a snapshot file is a *loan*: the account can demand the file's deletion when space is short (`space/loans.rs`).
/// The bytes written to such files are *lent*. They count as free for puts and log entries, so that a temporary file does not block
/// those writes.
///
/// The free space is computed in four ways, and a write's priority selects one (`free_bytes_for`). The example assumes:
///
/// - The file system reports 1000 MiB as free.
/// - The state machine has applied 100 MiB of entries that it has yet to write to its files.
/// - A snapshot file has claimed 80 MiB, and had written 30 MiB of them before the file system's report.
///
/// | Free space | Definition | Example | Applies to |
/// |---|---|---|---|
/// | Measured | The file system's last report, minus later writes under claims | 1000 MiB | `Control`, `Accepted` |
/// | Projected | Measured, minus the bytes that the state machine has yet to write | 900 MiB | `Freeing` |
/// | With loans | Projected, plus the lent bytes | 930 MiB | `Puts`, `SharedEntries`, `Entries` |
/// | Unclaimed | Projected, minus the bytes that are claimed but not written yet | 850 MiB | `Spare`, `Optional` |
pub struct Account {
    /// Measures the volume.
    probe: Box<dyn Fn() -> io::Result<Volume> + Send + Sync>,
    /// The size of the reserve on a large volume.
    unscaled_reserve_bytes: u64,
    /// The last measurement and the claims. It is never locked during I/O.
    ledger: Mutex<Ledger>,
    /// The reserve in force, which is scaled down on a small volume. It is atomic, like `free_bytes_with_loans`, so that client requests
    /// need no lock.
    reserve_bytes: AtomicU64,
    /// The free bytes available to puts and log entries, as of the last measurement. Loans count as free.
    free_bytes_with_loans: AtomicU64,
}

impl Account {
    /// Creates an account. `reserve_bytes` is the reserve of a large volume, usually [`RESERVE_BYTES`]. `probe` queries the
    /// file system.
    pub fn new(
        reserve_bytes: u64,
        probe: impl Fn() -> io::Result<Volume> + Send + Sync + 'static,
    ) -> Arc<Self> {
        let account = Self {
            probe: Box::new(probe),
            unscaled_reserve_bytes: reserve_bytes,
            ledger: Mutex::new(Ledger {
                volume: Volume::UNLIMITED,
                unstored_bytes: 0,
                claims: ClaimTable::default(),
                unstarted_loans: BTreeMap::new(),
                dependent_groups: Arc::default(),
                refusals: 0,
            }),
            reserve_bytes: AtomicU64::new(0),
            free_bytes_with_loans: AtomicU64::new(u64::MAX),
        };
        account.measure();
        Arc::new(account)
    }

    /// Creates an account whose measurements always return `volume`.
    pub fn fixed(volume: Volume) -> Arc<Self> {
        Self::new(RESERVE_BYTES, move || Ok(volume))
    }

    /// Queries the file system, and may block. If the query fails, the previous measurement stays in force.
    pub fn measure(&self) -> Volume {
        let lent_before = self.ledger.lock().claims.totals().lent_bytes;
        let measured = (self.probe)();
        let mut ledger = self.ledger.lock();
        if let Ok(volume) = measured {
            ledger.volume = volume;
        }
        // The reserve never shrinks. A volume in a shared pool reports a smaller size as its neighbours fill that pool.
        let reserve = ledger.volume.scale(self.unscaled_reserve_bytes);
        let reserve = reserve.max(self.reserve_bytes.load(Ordering::Relaxed));
        // The lent bytes are the larger of the totals before and after the probe. The later total alone could miss a file:
        // 1. The probe counts a loan's file as used space.
        // 2. The file is deleted, which removes its loan from the total.
        // 3. The file's bytes count neither as free nor as lent.
        let lent = ledger.claims.totals().lent_bytes.max(lent_before);
        let free_bytes_with_loans =
            loans::free_bytes_with_loans(ledger.projected_free_bytes(), lent, reserve);
        self.reserve_bytes.store(reserve, Ordering::Relaxed);
        self.free_bytes_with_loans
            .store(free_bytes_with_loans, Ordering::Relaxed);
        ledger.volume
    }

    /// The last measurement.
    pub fn volume(&self) -> Volume {
        self.ledger.lock().volume
    }

    /// Sets the size of the entries that the state machine has applied, but not yet written to its files. These bytes reduce the
    /// projected free space. For puts and ordinary log entries, that takes effect at the next measurement.
    pub fn set_unstored(&self, bytes: u64) {
        self.ledger.lock().unstored_bytes = bytes;
    }

    /// Sets the groups that cannot commit without this node, because too few of their other voters have free disk space.
    /// Their entries may use the reserve, with [`Priority::Freeing`].
    pub fn set_dependent_groups(&self, groups: Arc<BTreeSet<GroupId>>) {
        self.ledger.lock().dependent_groups = groups;
    }

    /// Whether the group cannot commit without this node, as set by [`Self::set_dependent_groups`].
    pub fn is_needed_by(&self, group: GroupId) -> bool {
        self.ledger.lock().dependent_groups.contains(&group)
    }

    /// The free bytes that work of this priority must leave.
    pub fn floor(&self, priority: Priority) -> u64 {
        priority.floor(self.reserve_bytes.load(Ordering::Relaxed))
    }

    /// Whether work of this priority is allowed at all: by the last measurement, the free space is not below its floor.
    pub fn admits(&self, priority: Priority) -> bool {
        self.fits(priority, 0)
    }

    /// Whether a write of `bytes` still leaves the floor of this priority free.
    pub fn fits(&self, priority: Priority, bytes: u64) -> bool {
        self.free_bytes_for(priority) >= self.floor(priority).saturating_add(bytes)
    }

    /// Returns the free bytes above the floor of this priority, by the last measurement.
    pub fn room(&self, priority: Priority) -> u64 {
        self.free_bytes_for(priority)
            .saturating_sub(self.floor(priority))
    }

    /// Returns the bytes that count as free for a write of this priority that has no claim.
    fn free_bytes_for(&self, priority: Priority) -> u64 {
        match priority {
            Priority::Accepted | Priority::Control => self.volume().free_bytes,
            Priority::Freeing => self.ledger.lock().projected_free_bytes(),
            Priority::Entries | Priority::SharedEntries | Priority::Puts => {
                self.free_bytes_with_loans.load(Ordering::Relaxed)
            }
            Priority::Optional | Priority::Spare => self.ledger.lock().unclaimed_bytes(),
        }
    }

    /// Measures the volume, and claims `bytes` in addition to the existing claims.
    pub fn claim(self: &Arc<Self>, priority: Priority, bytes: u64) -> Result<Claim, NoRoom> {
        // The claim starts empty, and `extend` checks the free space.
        let claim = self.claim_unchecked(0);
        claim.extend(priority, bytes)?;
        Ok(claim)
    }

    /// Claims bytes without checking that they are free, for a writer that limits itself by [`Self::room_to_rewrite`].
    pub fn claim_unchecked(self: &Arc<Self>, bytes: u64) -> Claim {
        let id = self.ledger.lock().claims.insert(bytes, None);
        Claim::new(self, id)
    }

    /// Returns the size of the largest new claim of this priority. The free bytes are those of [`Self::free_bytes_for`], with two
    /// stricter rules:
    /// - For `Entries`, `SharedEntries` and `Puts`, the unwritten bytes of existing claims are subtracted.
    /// - For `Puts`, lent bytes do not count as free.
    fn claimable_bytes(&self, ledger: &Ledger, priority: Priority) -> u64 {
        let free_bytes = match priority {
            Priority::Accepted | Priority::Control => ledger.volume.free_bytes,
            Priority::Freeing => ledger.projected_free_bytes(),
            Priority::Entries | Priority::SharedEntries => {
                let free_bytes_with_loans = self.free_bytes_with_loans.load(Ordering::Relaxed);
                free_bytes_with_loans.saturating_sub(ledger.claims.totals().unwritten_bytes)
            }
            Priority::Puts | Priority::Optional | Priority::Spare => ledger.unclaimed_bytes(),
        };
        free_bytes.saturating_sub(self.floor(priority))
    }

    /// Returns the bytes that the state machine may write while it compacts its files, before it deletes the old ones.
    ///
    /// The limit is the larger of two amounts:
    /// - Half of the free space above the floor of puts.
    /// - A third of the free space, capped at the floor of [`Priority::Freeing`]. This minimum lets a nearly full volume still compact.
    pub fn room_to_rewrite(&self) -> u64 {
        let free = self.measure().free_bytes;
        let above_puts_floor = free.saturating_sub(self.floor(Priority::Puts));
        let minimum = (free / 3).min(self.floor(Priority::Freeing));
        (above_puts_floor / 2).max(minimum)
    }

    /// Whether the caller should delete its spare files, such as unused log segments. It should if free space is low, or if a
    /// claim was refused since its previous call.
    ///
    /// `refusals_seen` is a counter that the caller keeps between calls. Each call sets it to the account's count of refused claims.
    pub fn should_free_space(&self, refusals_seen: &mut u64) -> bool {
        let refusals = self.ledger.lock().refusals;
        let has_new_refusals = refusals != *refusals_seen;
        *refusals_seen = refusals;
        has_new_refusals || !self.admits(Priority::Spare)
    }
}

impl std::fmt::Debug for Account {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_tuple("Account").field(&self.volume()).finish()
    }
}
