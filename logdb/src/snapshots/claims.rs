//! Claims (reserves) disk space for snapshot files. Each file has a [`Claim`] on the [`Account`] that tracks the free space.

use std::sync::Arc;

use multiraft_engine::space::{Account, Claim, NoRoom, Priority, Purpose};
use multiraft_engine::types::GroupId;

use crate::disk::Disk;

/// Returns the size in bytes of a group's state in the state machine's durable store.
type StateBytes = Box<dyn Fn(GroupId) -> u64 + Send + Sync>;

/// Creates the claims for the files of one snapshot directory.
pub(super) struct SpaceClaims {
    account: Arc<Account>,
    /// Set if the state machine has a durable store, which shares the account. The account can then take back a file's space when
    /// the disk runs low. Without a store it cannot, because a file may be the only durable copy of the state.
    store: Option<StateBytes>,
}

impl SpaceClaims {
    pub fn without_store(disk: Arc<dyn Disk>, reserve_bytes: u64) -> Self {
        Self {
            account: Account::new(reserve_bytes, move || disk.volume()),
            store: None,
        }
    }

    pub fn with_store(account: Arc<Account>, state_bytes: StateBytes) -> Self {
        let store = Some(state_bytes);
        Self { account, store }
    }

    pub fn shared_account(&self) -> Option<Arc<Account>> {
        self.store.as_ref().map(|_| Arc::clone(&self.account))
    }

    /// Claims space for a snapshot that this node writes.
    pub fn claim_own(&self, group: GroupId) -> Result<Arc<Claim>, NoRoom> {
        let Some(state_bytes) = &self.store else {
            // The size is not known in advance, so the claim starts empty.
            return Ok(Arc::new(self.account.claim_unchecked(0)));
        };
        // The engine has usually made ("booked") the claim in advance. It has not for an operator's snapshot or an import.
        if let Some(claim) = self.account.take_granted_loan(group) {
            return Ok(claim);
        }
        self.account.measure();
        let claim = (self.account).grant_loan(group, Purpose::Transfer, state_bytes(group))?;
        // `grant_loan` has listed the claim for a later writer. This call removes it from that list, because it is used now.
        self.account.take_granted_loan(group);
        Ok(claim)
    }

    /// Claims space for a file of `bytes` from a peer.
    pub fn claim_received(&self, group: GroupId, bytes: u64) -> Result<Arc<Claim>, NoRoom> {
        let Some(state_bytes) = &self.store else {
            return self.account.claim(Priority::Entries, bytes).map(Arc::new);
        };
        // A higher priority may use more of a nearly full disk. A group that cannot commit without this node gets the higher one
        // (`Freeing`). Any other group gets that of clients' writes (`Puts`).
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
