//! Reserves disk space for snapshot files.
//!
//! An [`Account`] tracks the free space of a volume, and a [`Claim`] is a reservation in it. The kind of claim depends on whether the
//! state machine has a *store*, which is its own durable copy of its state:
//!
//! - With a store, a snapshot file is expendable, and its claim is a *loan*. The account can revoke a loan when the disk runs low,
//!   and the file must then be deleted.
//! - Without a store, a snapshot file may be the only durable copy of the state, so its claim cannot be revoked.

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
    /// Creates a separate account for the volume of `disk`. `reserve_bytes` is the account's *reserve*: the space that ordinary work,
    /// such as receiving a file, must leave free. The account uses a smaller reserve on a small volume.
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
    ///
    /// With a store, the engine usually reserves the space before it starts the snapshot (`grant_loan`). The account records that loan
    /// as *pending* until this method takes it (`take_granted_loan`). If no loan is pending, this method reserves the space itself.
    pub fn claim_own(&self, group: GroupId) -> Result<Arc<Claim>, NoRoom> {
        let Some(state_bytes) = &self.state_bytes else {
            // The file's size is not known in advance, so no bytes are reserved and the claim cannot be refused.
            return Ok(Arc::new(self.account.claim_unchecked(0)));
        };
        if let Some(pending_loan) = self.account.take_granted_loan(group) {
            return Ok(pending_loan);
        }
        // An operator's snapshot or an import has no pending loan.
        self.account.measure(); // `grant_loan` relies on the last measurement
        // `Transfer` is the purpose of any file that a peer or an operator needs temporarily.
        let loan = (self.account).grant_loan(group, Purpose::Transfer, state_bytes(group))?;
        // `grant_loan` has also recorded the loan as pending. That record is cleared, or the group's next file would get the same loan.
        self.account.take_granted_loan(group);
        Ok(loan)
    }

    /// Claims space for a file of `bytes` from a peer. A claim's priority determines how much space it must leave free: a higher
    /// priority may use more of a nearly full disk.
    pub fn claim_received(&self, group: GroupId, bytes: u64) -> Result<Arc<Claim>, NoRoom> {
        let Some(state_bytes) = &self.state_bytes else {
            // The file must leave the whole reserve free. `Entries`, the priority of ordinary log entries, has exactly that limit.
            return self.account.claim(Priority::Entries, bytes).map(Arc::new);
        };
        // The claim covers the file, which is temporary, and `growth_bytes`, by which the store grows permanently when it installs the
        // file. The priority limits only that growth.
        let priority = if self.account.is_needed_by(group) {
            Priority::Freeing // the group cannot commit without this node, so the growth may use most of the reserve
        } else {
            Priority::Puts // the growth must leave as much space free as a client's write
        };
        let growth_bytes = bytes.saturating_sub(state_bytes(group));
        let claim = self.account.receive(group, bytes, growth_bytes, priority);
        claim.map(Arc::new)
    }
}
