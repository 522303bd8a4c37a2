//! [`Claim`], disk space that is set aside for one writer.
//!
//! Several writers share one volume. If each only checked the free space before it started, they could overfill the volume together.
//! A writer therefore first claims its bytes from the [`Account`], which tracks the volume's free space:
//!
//! 1. It gets a claim from the account, and calls [`Claim::extend`] if it needs more space.
//! 2. It calls [`Claim::on_written`] as it writes, and [`Claim::on_finished`] when its file is complete.
//! 3. It drops the claim, which releases whatever is still claimed.
//!
//! A *loan* is a claim that the account can *recall* (revoke) when space is short. Loans are used for snapshot files, and the file of
//! a recalled loan must be deleted.
//!
//! The account's *ledger* holds the volume's free bytes, and one record for each claim. `Account::measure` refreshes the free bytes
//! from the file system.

use std::sync::Arc;

use super::{Account, NoRoom, Priority};

/// Disk space that is set aside until this value is dropped. The claim of a snapshot file lives as long as that file.
#[must_use]
#[derive(Debug)]
pub struct Claim {
    account: Arc<Account>,
    /// The key of this claim's record in the ledger. That record counts the unwritten and the written bytes.
    id: u64,
}

impl Claim {
    pub(super) fn new(account: &Arc<Account>, id: u64) -> Self {
        let account = Arc::clone(account);
        Self { account, id }
    }

    /// Claims `bytes` more, or fails if too little space would remain. A lower `priority` must leave more space for other work.
    /// Queries the file system, and may block.
    pub fn extend(&self, priority: Priority, bytes: u64) -> Result<(), NoRoom> {
        self.account.measure();
        let mut ledger = self.account.ledger.lock();
        let available = self.account.claimable_bytes(&ledger, priority);
        ledger.check_fits(bytes, available)?;
        ledger
            .claims
            .update(self.id, |record| record.unwritten_bytes += bytes);
        Ok(())
    }

    /// Records that `bytes` were written. They now count as used space, even before the volume is measured again.
    pub fn on_written(&self, bytes: u64) {
        let mut ledger = self.account.ledger.lock();
        ledger.volume.free_bytes = ledger.volume.free_bytes.saturating_sub(bytes);
        ledger.claims.update(self.id, |record| {
            record.unwritten_bytes = record.unwritten_bytes.saturating_sub(bytes);
            record.written_bytes += bytes;
        });
    }

    /// Records that the file is complete, and releases the claimed bytes that were not written.
    ///
    /// One exception is the loan for a snapshot that was received from a peer. Installing that snapshot will enlarge the state machine's
    /// own files by `growth_bytes`, so that many bytes stay claimed.
    pub fn on_finished(&self) {
        self.account.ledger.lock().claims.update(self.id, |record| {
            record.unwritten_bytes = record.loan.map_or(0, |loan| loan.growth_bytes);
            record.is_finished = true;
        });
    }

    /// Fails if this claim is a loan that has been recalled. Queries the file system, and may block.
    pub fn check_recall(&self) -> Result<(), NoRoom> {
        self.account.measure();
        let ledger = self.account.ledger.lock();
        let record = ledger.claims.get(self.id);
        if self.account.is_claim_recalled(&ledger, record) {
            return Err(NoRoom {
                needed_bytes: record.bytes(),
                available_bytes: 0,
            });
        }
        Ok(())
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let mut ledger = self.account.ledger.lock();
        let record = ledger.claims.remove(self.id);
        if let Some(loan) = record.loan {
            ledger.remove_dropped_loan(loan.group);
        }
    }
}
