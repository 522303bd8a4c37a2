//! Reserves disk space for snapshot files. Each file holds a [`Claim`] on the [`Account`] that tracks the volume's free space.

use std::sync::Arc;

use multiraft_engine::space::{Account, Claim, NoRoom, Priority, Purpose};
use multiraft_engine::types::GroupId;

use crate::disk::Disk;

/// Returns the size in bytes of a group's state in the state machine's durable store.
type StateBytes = Box<dyn Fn(GroupId) -> u64 + Send + Sync>;

/// The source of the space reservations for one snapshot directory.
pub(super) struct SpaceClaims {
    account: Arc<Account>,
    /// Set if a durable store shares the account. The files are then *loans*: the account can recall their space when
    /// it runs low. Without a store, a file may be the only durable copy of the state.
    store: Option<StateBytes>,
}

impl SpaceClaims {
    pub fn alone(disk: Arc<dyn Disk>, reserve_bytes: u64) -> Self {
        Self {
            account: Account::new(reserve_bytes, move || disk.volume()),
            store: None,
        }
    }

    pub fn beside_store(account: Arc<Account>, state_bytes: StateBytes) -> Self {
        let store = Some(state_bytes);
        Self { account, store }
    }

    pub fn shared_account(&self) -> Option<Arc<Account>> {
        self.store.as_ref().map(|_| Arc::clone(&self.account))
    }

    /// Reserves space for a local snapshot. The engine has usually booked it already, but not for an operator's
    /// snapshot or an import.
    pub fn claim_own(&self, group: GroupId) -> Result<Arc<Claim>, NoRoom> {
        let Some(state_bytes) = &self.store else {
            return Ok(Arc::new(self.account.hold(0)));
        };
        if let Some(claim) = self.account.take_booked(group) {
            return Ok(claim);
        }
        self.account.measure();
        let claim = (self.account).book(group, Purpose::Transfer, state_bytes(group))?;
        self.account.take_booked(group);
        Ok(claim)
    }

    /// Reserves space for a file of `bytes` from a peer.
    pub fn claim_received(&self, group: GroupId, bytes: u64) -> Result<Arc<Claim>, NoRoom> {
        let Some(state_bytes) = &self.store else {
            return self.account.claim(Priority::Entries, bytes).map(Arc::new);
        };
        let priority = if self.account.is_needed_by(group) {
            Priority::Freeing
        } else {
            Priority::Puts
        };
        let growth_bytes = bytes.saturating_sub(state_bytes(group));
        let claim = self.account.receive(group, bytes, growth_bytes, priority);
        claim.map(Arc::new)
    }
}
