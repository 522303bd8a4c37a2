//! The bookkeeping of an [`Account`](super::Account), which tracks a volume's free space and decides whether a write fits.
//!
//! The [`Ledger`] holds the last measurement of the volume, and a record of each [`Claim`]: space that a writer has set aside. It
//! also keeps running totals of the claims, so that a decision does not have to scan them.
//!
//! A *loan* is the claim for a snapshot file. The account can revoke a loan when space is short ([`super::loans`]).
//!
//! The volume's *reserve* is an amount of free space that ordinary log entries must leave for more important writes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use super::loans::Loan;
use super::{Claim, NoRoom, Volume};
use crate::types::GroupId;

/// The account's mutable state.
pub(super) struct Ledger {
    /// The last measurement, less the bytes that claims have written since.
    pub volume: Volume,
    /// The bytes of applied entries that the state machine has yet to write to its files.
    pub unstored_bytes: u64,
    pub claims: ClaimTable,
    /// The loans that were granted for files whose writing has not started. The file's writer looks its loan up here.
    pub unstarted_loans: BTreeMap<GroupId, Weak<Claim>>,
    /// The groups that cannot commit without this node. Their log entries may use the reserve.
    pub dependent_groups: Arc<BTreeSet<GroupId>>,
    /// The number of claims that were refused.
    pub refusals: u64,
}

impl Ledger {
    /// The bytes that will be free when the state machine has written all applied entries.
    pub fn projected_free_bytes(&self) -> u64 {
        self.volume.free_bytes.saturating_sub(self.unstored_bytes)
    }

    /// The projected free bytes that no claim has set aside.
    pub fn unclaimed_bytes(&self) -> u64 {
        let claimed = self.claims.totals().unwritten_bytes;
        self.projected_free_bytes().saturating_sub(claimed)
    }

    /// Removes the group's entry from `unstarted_loans` if that loan has been dropped. A newer loan of the group stays.
    pub fn remove_dropped_loan(&mut self, group: GroupId) {
        let loan = self.unstarted_loans.get(&group);
        if loan.is_some_and(|loan| loan.strong_count() == 0) {
            self.unstarted_loans.remove(&group);
        }
    }

    /// Fails, and counts a refusal, if more bytes are needed than are available.
    pub fn check_fits(&mut self, needed_bytes: u64, available_bytes: u64) -> Result<(), NoRoom> {
        if needed_bytes <= available_bytes {
            return Ok(());
        }
        self.refusals += 1;
        Err(NoRoom {
            needed_bytes,
            available_bytes,
        })
    }
}

/// The ledger's record of one claim.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ClaimRecord {
    /// The bytes that are claimed, but not written yet.
    pub unwritten_bytes: u64,
    pub written_bytes: u64,
    /// Whether the file is complete.
    pub is_finished: bool,
    /// Set if the claim is a loan.
    pub loan: Option<Loan>,
}

impl ClaimRecord {
    /// The claim's total size, written or not.
    pub fn bytes(&self) -> u64 {
        self.unwritten_bytes + self.written_bytes
    }
}

/// Sums over all claims.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Totals {
    /// The bytes of all claims that are not written yet.
    pub unwritten_bytes: u64,
    /// The bytes that loans have written. Revoking the loans would free them.
    pub lent_bytes: u64,
    /// The number of large loans. A loan is *large* if it exceeded 1/32 of the reserve when it was granted, and *small* otherwise.
    /// When space is short, the account limits the number of large loans, and the total size of small ones.
    pub large_loans: u64,
    /// The total size of the small loans.
    pub small_loan_bytes: u64,
}

impl Totals {
    fn add(&mut self, record: &ClaimRecord) {
        self.combine(record, u64::wrapping_add);
    }

    fn subtract(&mut self, record: &ClaimRecord) {
        self.combine(record, u64::wrapping_sub);
    }

    /// Sets each total to `operation(total, share)`, where `share` is what this claim contributes to that total.
    fn combine(&mut self, record: &ClaimRecord, operation: fn(u64, u64) -> u64) {
        self.unwritten_bytes = operation(self.unwritten_bytes, record.unwritten_bytes);
        let Some(loan) = record.loan else {
            return;
        };
        self.lent_bytes = operation(self.lent_bytes, record.written_bytes);
        if loan.was_granted_as_large {
            self.large_loans = operation(self.large_loans, 1);
        } else {
            self.small_loan_bytes = operation(self.small_loan_bytes, record.bytes());
        }
    }
}

/// The records of all existing claims, by id.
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

    pub fn get(&self, id: u64) -> &ClaimRecord {
        &self.records[&id]
    }

    pub fn iter(&self) -> impl Iterator<Item = (u64, &ClaimRecord)> {
        self.records.iter().map(|(id, record)| (*id, record))
    }

    /// Records a new claim, and returns its id.
    pub fn insert(&mut self, unwritten_bytes: u64, loan: Option<Loan>) -> u64 {
        let record = ClaimRecord {
            unwritten_bytes,
            loan,
            ..ClaimRecord::default()
        };
        self.last_id += 1;
        self.totals.add(&record);
        self.records.insert(self.last_id, record);
        self.last_id
    }

    /// Modifies a claim's record, and keeps the totals up to date.
    pub fn update(&mut self, id: u64, update: impl FnOnce(&mut ClaimRecord)) {
        let record = self.records.get_mut(&id).expect("its claim is open");
        self.totals.subtract(record);
        update(record);
        self.totals.add(record);
    }

    pub fn remove(&mut self, id: u64) -> ClaimRecord {
        let record = self.records.remove(&id).expect("its claim is open");
        self.totals.subtract(&record);
        record
    }
}
