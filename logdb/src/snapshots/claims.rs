//! Reserves disk space for snapshot files.
//!
//! An [`Account`] tracks the free space of a volume, and a [`Claim`] is a reservation in it. A *loan* is a claim that the account
//! can take back when the disk runs low. The file must then be deleted.
//!
//! The *store* is the state machine's own durable copy of its state. Snapshot files get loans only if there is a store. Without
//! one, a file may be the only durable copy of the state.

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
    /// Creates a separate account for the volume of `disk`. Received files must leave `reserve_bytes` free, or less on a small volume.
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
            // The size is not known in advance, so the claim starts empty.
            return Ok(Arc::new(self.account.claim_unchecked(0)));
        };
        // The engine usually calls `grant_loan` before it starts a snapshot, and the account keeps that loan until it is taken here.
        if let Some(claim) = self.account.take_granted_loan(group) {
            return Ok(claim);
        }
        // An operator's snapshot or an import has no loan yet.
        self.account.measure();
        let claim = (self.account).grant_loan(group, Purpose::Transfer, state_bytes(group))?;
        // The account keeps the new loan too. It is taken at once, so that the group's next file cannot get the same loan.
        self.account.take_granted_loan(group);
        Ok(claim)
    }

    /// Claims space for a file of `bytes` from a peer.
    pub fn claim_received(&self, group: GroupId, bytes: u64) -> Result<Arc<Claim>, NoRoom> {
        let Some(state_bytes) = &self.state_bytes else {
            return self.account.claim(Priority::Entries, bytes).map(Arc::new);
        };
        // A higher priority may use more of a nearly full disk. A group that cannot commit without this node gets the high priority
        // of work that frees space (`Freeing`). Any other group gets the priority of clients' writes (`Puts`).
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
