//! Reserves disk space for snapshot files.
//!
//! An [`Account`] tracks the free space of a volume, and a [`Claim`] is a reservation in it. A *loan* is a claim that the account
//! can *recall* (revoke) when the disk runs low. The file must then be deleted.
//!
//! The *store* is the state machine's own durable copy of its state. Snapshot files get loans only if there is a store. Without
//! one, a file may be the only durable copy of the state.
//!
//! The engine usually obtains the loan for this node's own snapshot in advance, so the account hands a loan over in two steps:
//!
//! 1. `grant_loan` creates the loan, and records it as the group's *pending* loan.
//! 2. `take_granted_loan` returns the pending loan to the file's writer, and clears that record.

use std::sync::Arc;

use multiraft_engine::space::{Account, Claim, NoRoom, Priority, Purpose};
use multiraft_engine::types::GroupId;

use crate::disk::Disk;

/// Returns the size in bytes of a group's state in the store.
type StateBytes = Box<dyn Fn(GroupId) -> u64 + Send + Sync>;

/// Creates the claims for the files of one snapshot directory.
pub(super) struct SpaceClaims {
    account: Arc<Account>,
    /// `Some` exactly if the state machine has a store, which then shares `account`.
    state_bytes: Option<StateBytes>,
}

impl SpaceClaims {
    /// Creates a separate account for the volume of `disk`. Received files must leave the account's *reserve* free, which is
    /// `reserve_bytes`, or less on a small volume.
    pub fn without_store(disk: Arc<dyn Disk>, reserve_bytes: u64) -> Self {
        Self {
            account: Account::new(reserve_bytes, move || disk.volume()),
            state_bytes: None,
        }
    }

    /// Uses the store's account, so that the snapshot files get loans.
    pub fn with_store(account: Arc<Account>, state_bytes: StateBytes) -> Self {
        let state_bytes = Some(state_bytes);
        Self {
            account,
            state_bytes,
        }
    }

    /// Returns the account if it is shared with a store.
    pub fn shared_account(&self) -> Option<Arc<Account>> {
        self.state_bytes.as_ref().map(|_| Arc::clone(&self.account))
    }

    /// Claims space for a snapshot that this node writes.
    pub fn claim_own(&self, group: GroupId) -> Result<Arc<Claim>, NoRoom> {
        let Some(state_bytes) = &self.state_bytes else {
            // The file's size is not known in advance, so no bytes are reserved and the claim cannot be refused.
            return Ok(Arc::new(self.account.claim_unchecked(0)));
        };
        if let Some(pending_loan) = self.account.take_granted_loan(group) {
            return Ok(pending_loan);
        }
        // An operator's snapshot or an import has no pending loan, so both steps happen here.
        self.account.measure(); // `grant_loan` relies on the last measurement
        // `Transfer` covers a file for an operator as well as one for a peer. The other purposes are for the file that a group's
        // only voter keeps for recovery.
        let loan = (self.account).grant_loan(group, Purpose::Transfer, state_bytes(group))?;
        // The second step only has to clear the record, so that the group's next file cannot get the same loan. Its result is
        // another reference to `loan`, and is not needed.
        self.account.take_granted_loan(group);
        Ok(loan)
    }

    /// Claims space for a file of `bytes` from a peer. A claim's priority determines how much space it must leave free: a higher
    /// priority may use more of a nearly full disk.
    pub fn claim_received(&self, group: GroupId, bytes: u64) -> Result<Arc<Claim>, NoRoom> {
        let Some(state_bytes) = &self.state_bytes else {
            // The file must leave the reserve free (see `without_store`), and `Entries` is the priority with exactly that limit.
            return self.account.claim(Priority::Entries, bytes).map(Arc::new);
        };
        // The priority applies to the store's growth, which is permanent. That growth normally has the same limit as clients' writes
        // (`Puts`). A group that cannot commit without this node may also use the reserve, as work that frees space does (`Freeing`).
        let priority = if self.account.is_needed_by(group) {
            Priority::Freeing
        } else {
            Priority::Puts
        };
        // The store grows by this much when it installs the file.
        let growth_bytes = bytes.saturating_sub(state_bytes(group));
        let claim = self.account.receive(group, bytes, growth_bytes, priority);
        claim.map(Arc::new)
    }
}
