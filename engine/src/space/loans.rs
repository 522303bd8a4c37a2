//! Grants disk space for temporary snapshot files.
//!
//! A writer asks the volume's [`Account`] for space before it writes, and gets a [`Claim`]. The claim for a snapshot file is a
//! *loan*, because the account can take the space back. When the volume fills up, the account *recalls* the loan, and the file must
//! be deleted. The account's `Ledger` holds all claims, and the last measurement of the volume's free space.
//!
//! Lent bytes count as free space when the node decides whether to accept clients' writes (puts) and log entries. Otherwise:
//!
//! 1. A peer that has lost its disk needs a snapshot of each group.
//! 2. The files use up the leader's free space.
//! 3. The leader refuses puts, transfers its leaderships and deletes the files.
//! 4. The next leader does the same.
//!
//! # Granting
//!
//! Each [`Priority`] of work must leave some space free, which is its *floor*. The floor for log entries is called the *reserve*, and
//! is usually 256 MiB. All sizes below assume that reserve, and scale with it.
//!
//! A loan is *small* up to 8 MiB (1/32 of the reserve), and *large* above that. The fuller the volume, the fewer loans are granted:
//!
//! | Free space that would remain | Loans that are granted |
//! |---|---|
//! | At least 352 MiB, the floor of [`Priority::Optional`] | All loans |
//! | At least 128 MiB, half of the reserve | Small loans up to 8 MiB in total, and one large loan for a [`Purpose::Transfer`] |
//! | At least 32 MiB, the floor of [`Priority::Freeing`] | Small loans up to 8 MiB in total |
//!
//! The last two rows reach into the reserve. Without them, a replica could never be copied off a full volume.
//!
//! The table does not apply to a [`Purpose::NewFallback`]. Such a loan must always leave 576 MiB, the floor of [`Priority::Spare`].
//!
//! # Recalling
//!
//! Large loans are recalled when free space falls below 96 MiB (3/8 of the reserve). Small loans are recalled too if they add up to
//! more than 16 MiB, which is possible if they were granted while space was ample.

use std::sync::Arc;

use super::ledger::ClaimRecord;
use super::{Account, Claim, Ledger, NoRoom, Priority};
use crate::types::GroupId;

/// The reason for writing a snapshot file on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// A peer or an operator needs the file temporarily.
    Transfer,
    /// A group's only voter keeps the file to recover from corruption. The file also frees space, because the voter can then compact
    /// its log and delete its previous file.
    Fallback,
    /// Like `Fallback`, but the voter has no usable file at present, because its log is already compacted beyond its newest snapshot.
    /// The new file then frees no space, so it is written only while space is ample.
    NewFallback,
}

/// The additional data of a claim that is a loan.
#[derive(Debug, Clone, Copy)]
pub(super) struct Loan {
    pub group: GroupId,
    /// Whether the loan exceeded 1/32 of the reserve when it was granted.
    pub was_granted_as_large: bool,
    /// The bytes by which the state machine's store grows when it installs the snapshot. Zero for a file that this node creates.
    pub growth_bytes: u64,
}

/// Returns the bytes that count as free for puts and log entries.
///
/// Lent bytes count as free, because a recall can free them. The recall starts below 96 MiB (3/8 of the reserve). If free space still
/// falls below 64 MiB (1/4 of the reserve), the recall has failed, and lent bytes no longer count as free.
pub(super) fn free_bytes_with_loans(free_bytes: u64, lent_bytes: u64, reserve_bytes: u64) -> u64 {
    if free_bytes < reserve_bytes / 4 {
        return free_bytes;
    }
    free_bytes.saturating_add(lent_bytes)
}

impl Account {
    /// Grants a loan for a snapshot file that this node will write later, based on the last measurement of free space. The file's
    /// writer gets the loan from [`Self::take_granted_loan`].
    pub fn grant_loan(
        self: &Arc<Self>,
        group: GroupId,
        purpose: Purpose,
        bytes: u64,
    ) -> Result<Arc<Claim>, NoRoom> {
        let mut ledger = self.ledger.lock();
        let available = self.lendable_bytes(&ledger, purpose);
        ledger.check_fits(bytes, available)?;
        let claim = Arc::new(self.open_loan(&mut ledger, group, bytes, 0));
        ledger.unstarted_loans.insert(group, Arc::downgrade(&claim));
        Ok(claim)
    }

    /// Takes the loan that [`Self::grant_loan`] has granted for this group's next file. Returns `None` if there is none,
    /// or if the caller of `grant_loan` has dropped it.
    pub fn take_granted_loan(&self, group: GroupId) -> Option<Arc<Claim>> {
        let loan = self.ledger.lock().unstarted_loans.remove(&group);
        loan?.upgrade()
    }

    /// Measures the volume, and grants a loan for a snapshot file of `bytes` that this node receives from a peer. The loan includes
    /// `growth_bytes`, by which the state machine's store grows when it installs the file. That growth is permanent, so it must fit
    /// above the floor of `priority`.
    pub fn receive(
        self: &Arc<Self>,
        group: GroupId,
        bytes: u64,
        growth_bytes: u64,
        priority: Priority,
    ) -> Result<Claim, NoRoom> {
        self.measure();
        let mut ledger = self.ledger.lock();
        let available = self.claimable_bytes(&ledger, priority);
        ledger.check_fits(growth_bytes, available)?;
        let available = self.lendable_bytes(&ledger, Purpose::Transfer);
        ledger.check_fits(bytes.saturating_add(growth_bytes), available)?;
        Ok(self.open_loan(&mut ledger, group, bytes, growth_bytes))
    }

    /// Releases the bytes that were claimed for growth, after the store has installed a group's file. The next measurement includes
    /// that growth.
    pub fn on_installed(&self, group: GroupId) {
        self.update_finished_loans(group, |record| record.unwritten_bytes = 0);
    }

    /// Turns the loans for a group's complete files into ordinary used space, so that a replica can keep the files that it needs.
    ///
    /// The files then stop counting as free space. If the group's large files exceed the space that is left for puts, the call changes
    /// nothing and returns false. The caller must then delete those files.
    pub fn end_loans(&self, group: GroupId) -> bool {
        let ledger = self.ledger.lock();
        let large_loans =
            loans_of(&ledger, group).filter(|(_, record)| self.is_large(record.bytes()));
        let bytes = large_loans
            .map(|(_, record)| record.written_bytes)
            .sum::<u64>();
        drop(ledger);
        let fits = bytes <= self.room(Priority::Puts);
        if fits {
            // The default record has no loan and no bytes. The file then shows only in the measurements of the volume.
            self.update_finished_loans(group, |record| *record = ClaimRecord::default());
        }
        fits
    }

    /// Whether a loan of this group is recalled. Its file must then be deleted, even if it is in use.
    pub fn is_recalled(&self, group: GroupId) -> bool {
        let ledger = self.ledger.lock();
        self.is_below_recall_threshold(&ledger)
            && loans_of(&ledger, group).any(|(_, record)| self.is_claim_recalled(&ledger, record))
    }

    /// Whether this claim is a loan that is recalled. The module's documentation has the rule.
    pub(super) fn is_claim_recalled(&self, ledger: &Ledger, record: &ClaimRecord) -> bool {
        // The small loans are excessive if they add up to more than 16 MiB. The code tests whether half of their sum exceeds 8 MiB.
        let are_small_loans_excessive = self.is_large(ledger.claims.totals().small_loan_bytes / 2);
        let is_recallable = self.is_large(record.bytes()) || are_small_loans_excessive;
        record.loan.is_some() && is_recallable && self.is_below_recall_threshold(ledger)
    }

    /// Whether free space is below 3/8 of the reserve.
    fn is_below_recall_threshold(&self, ledger: &Ledger) -> bool {
        ledger.projected_free_bytes() < self.reserve() / 8 * 3
    }

    /// Returns the reserve in bytes.
    fn reserve(&self) -> u64 {
        self.floor(Priority::Entries)
    }

    fn max_small_loan_bytes(&self) -> u64 {
        self.reserve() / 32
    }

    fn is_large(&self, bytes: u64) -> bool {
        bytes > self.max_small_loan_bytes()
    }

    /// Returns the size of the largest loan that can be granted now. The table in the module's documentation has the rules.
    fn lendable_bytes(&self, ledger: &Ledger, purpose: Purpose) -> u64 {
        let totals = ledger.claims.totals();
        let bytes_above = |floor| ledger.unclaimed_bytes().saturating_sub(floor);
        let small_loan_quota_left = self
            .max_small_loan_bytes()
            .saturating_sub(totals.small_loan_bytes);
        let lendable_as_small_loan =
            small_loan_quota_left.min(bytes_above(self.floor(Priority::Freeing)));
        let half_reserve = self.reserve() / 2;
        match purpose {
            Purpose::NewFallback => bytes_above(self.floor(Priority::Spare)),
            // The table's second row applies only if no large loan exists yet, and the small ones add up to at most 8 MiB.
            Purpose::Transfer
                if totals.large_loans == 0 && !self.is_large(totals.small_loan_bytes) =>
            {
                bytes_above(half_reserve).max(lendable_as_small_loan)
            }
            Purpose::Transfer | Purpose::Fallback => {
                bytes_above(self.floor(Priority::Optional)).max(lendable_as_small_loan)
            }
        }
    }

    fn open_loan(
        self: &Arc<Self>,
        ledger: &mut Ledger,
        group: GroupId,
        file_bytes: u64,
        growth_bytes: u64,
    ) -> Claim {
        let bytes = file_bytes + growth_bytes;
        let loan = Loan {
            group,
            was_granted_as_large: self.is_large(bytes),
            growth_bytes,
        };
        Claim::new(self, ledger.claims.insert(bytes, Some(loan)))
    }

    /// Calls `update` on each of a group's loans whose file is complete.
    fn update_finished_loans(&self, group: GroupId, update: impl Fn(&mut ClaimRecord)) {
        let mut ledger = self.ledger.lock();
        let finished = loans_of(&ledger, group).filter(|(_, record)| record.is_finished);
        let ids: Vec<u64> = finished.map(|(id, _)| id).collect();
        for id in ids {
            ledger.claims.update(id, &update);
        }
    }
}

fn loans_of(ledger: &Ledger, group: GroupId) -> impl Iterator<Item = (u64, &ClaimRecord)> {
    let all = ledger.claims.iter();
    all.filter(move |(_, record)| record.loan.is_some_and(|loan| loan.group == group))
}
