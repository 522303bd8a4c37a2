//! Claims on disk space. A writer claims bytes before it writes them, so that concurrent writers cannot overfill the volume.
//!
//! The volume's [`Account`] grants the claims, and records them in its *ledger*. The claim of a snapshot file is revocable, and
//! is called a *loan*. The account *recalls* (revokes) a loan when space is short, and the file must then be deleted.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::loans::Loan;
use super::{Account, NoRoom, Priority};

/// Disk space that is set aside until this value is dropped. The claim of a snapshot file lives as long as that file.
#[must_use]
#[derive(Debug)]
pub struct Claim {
    account: Arc<Account>,
    id: u64,
}

impl Claim {
    pub(super) fn new(account: &Arc<Account>, id: u64) -> Self {
        let account = Arc::clone(account);
        Self { account, id }
    }

    /// Measures the volume, and adds `bytes` to the claim. Fails if too little space is available at this priority.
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

    /// Records that `bytes` were written. They count as used instead of claimed.
    pub fn on_written(&self, bytes: u64) {
        let mut ledger = self.account.ledger.lock();
        ledger.volume.free_bytes = ledger.volume.free_bytes.saturating_sub(bytes);
        ledger.claims.update(self.id, |record| {
            record.unwritten_bytes = record.unwritten_bytes.saturating_sub(bytes);
            record.written_bytes += bytes;
        });
    }

    /// Records that the file is complete, and releases the unused part of the claim. A loan keeps the bytes by which the state
    /// machine's store grows when it installs the snapshot.
    pub fn on_finished(&self) {
        self.account.ledger.lock().claims.update(self.id, |record| {
            record.unwritten_bytes = record.loan.map_or(0, |loan| loan.growth_bytes);
            record.is_finished = true;
        });
    }

    /// Measures the volume, and fails if this claim is a loan that has been recalled because space is short.
    pub fn check_recall(&self) -> Result<(), NoRoom> {
        self.account.measure();
        let ledger = self.account.ledger.lock();
        let record = &ledger.claims.records[&self.id];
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
        // The ledger keeps a weak pointer to each loan whose file is not started yet. Remove the group's pointer if it is dead.
        if let Some(loan) = ledger.claims.close(self.id).loan
            && (ledger.unstarted_loans.get(&loan.group)).is_some_and(|it| it.strong_count() == 0)
        {
            ledger.unstarted_loans.remove(&loan.group);
        }
    }
}

/// The ledger's record of one claim.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ClaimRecord {
    pub unwritten_bytes: u64,
    pub written_bytes: u64,
    /// Whether the file is complete.
    pub is_finished: bool,
    /// The loan's details, if the claim is a loan.
    pub loan: Option<Loan>,
}

impl ClaimRecord {
    pub fn bytes(&self) -> u64 {
        self.unwritten_bytes + self.written_bytes
    }
}

/// Sums over all claims.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Totals {
    pub unwritten_bytes: u64,
    /// The written bytes of loans.
    pub lent_bytes: u64,
    /// The number of large loans. A loan is large if it exceeded 1/32 of the volume's reserve of free space when it was granted.
    pub large_loans: u64,
    /// The total size of the other loans.
    pub small_loan_bytes: u64,
}

impl Totals {
    /// Adds an entry to the totals or subtracts it. `apply` is the addition or the subtraction.
    fn update_with(&mut self, record: &ClaimRecord, apply: fn(u64, u64) -> u64) {
        self.unwritten_bytes = apply(self.unwritten_bytes, record.unwritten_bytes);
        let Some(loan) = record.loan else {
            return;
        };
        self.lent_bytes = apply(self.lent_bytes, record.written_bytes);
        if loan.is_large {
            self.large_loans = apply(self.large_loans, 1);
        } else {
            self.small_loan_bytes = apply(self.small_loan_bytes, record.bytes());
        }
    }
}

/// The open claims.
#[derive(Default)]
pub(super) struct ClaimTable {
    records: BTreeMap<u64, ClaimRecord>,
    totals: Totals,
    last_id: u64,
}

impl ClaimTable {
    pub fn totals(&self) -> Totals {
        self.totals
    }

    pub fn iter(&self) -> impl Iterator<Item = (u64, &ClaimRecord)> {
        self.records.iter().map(|(id, record)| (*id, record))
    }

    /// Records a new claim, and returns its id.
    pub fn open(&mut self, unwritten_bytes: u64, loan: Option<Loan>) -> u64 {
        let record = ClaimRecord {
            unwritten_bytes,
            loan,
            ..ClaimRecord::default()
        };
        self.last_id += 1;
        self.totals.update_with(&record, u64::wrapping_add);
        self.records.insert(self.last_id, record);
        self.last_id
    }

    pub fn update(&mut self, id: u64, update: impl FnOnce(&mut ClaimRecord)) {
        let record = self.records.get_mut(&id).expect("its claim is open");
        self.totals.update_with(record, u64::wrapping_sub);
        update(record);
        self.totals.update_with(record, u64::wrapping_add);
    }

    fn close(&mut self, id: u64) -> ClaimRecord {
        let record = self.records.remove(&id).expect("its claim is open");
        self.totals.update_with(&record, u64::wrapping_sub);
        record
    }
}
