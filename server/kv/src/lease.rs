//! Leases: keys that are deleted together when their owner has not spoken for long enough.
//!
//! Granting, renewing and revoking go through the group's log, so that each replica knows all leases. The leader measures
//! their ages ([`clock`]), logs these for its successors ([`checkpoint`]), and proposes the end of those that have expired.
//!
//! The end of a lease names the newest renewal that the leader knew, and does nothing if there is a newer one. Else: 1. a
//! lease expires, and the leader proposes its end; 2. before that is applied, a renewal is; 3. the client was told that
//! its lease lives, and its keys are gone.

pub(crate) mod checkpoint;
pub(crate) mod clock;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use multiraft_engine::types::Index;

use self::clock::Clock;
use super::rows::{SETTING_BYTES, Setting};

/// The memory of a lease with its row, and that of an attached key beside its name.
const LEASE_BYTES: u64 = 320;
const ATTACHED_KEY_BYTES: u64 = 40;
/// The first node of a lease's set of keys.
const KEY_SET_BYTES: u64 = 192;
/// The smallest node has the spare memory to delete so many keys at once.
const FREELY_DELETED_KEYS: u64 = 1 << 16;
/// A deleted key takes this memory until its checkpoint, beside the copies of its name.
pub(crate) const DELETED_KEY_BYTES: u64 = 512;

/// A lease.
#[derive(Debug)]
pub(crate) struct Lease {
    /// For how many seconds it is granted.
    pub ttl: i64,
    /// The keys that live as long as it.
    pub keys: BTreeSet<Box<[u8]>>,
    /// Their bytes.
    pub key_bytes: u64,
    /// The entry of the group's log by which it was granted or renewed, the last time.
    pub renewed_by: Index,
    /// When this node applied that, or started later.
    renewed: Instant,
}

impl Lease {
    /// An estimate. It includes the deletion of a large lease's keys, because an expiry cannot be refused.
    fn memory_bytes(&self) -> u64 {
        let keys = self.keys.len() as u64;
        let set = keys.min(1) * KEY_SET_BYTES + keys * ATTACHED_KEY_BYTES + self.key_bytes;
        LEASE_BYTES + set + keys.saturating_sub(FREELY_DELETED_KEYS) * DELETED_KEY_BYTES
    }

    /// Its TTL.
    pub fn granted(&self) -> Duration {
        Duration::from_secs(self.ttl.unsigned_abs())
    }

    /// Its remaining time if the time without a leader counted too.
    pub fn remaining_without_pauses(&self) -> Duration {
        self.granted().saturating_sub(self.renewed.elapsed())
    }
}

/// The leases of a group.
#[derive(Debug, Default)]
pub(crate) struct Leases {
    all: BTreeMap<i64, Lease>,
    /// The sum over all leases.
    memory_bytes: u64,
    pub clock: Clock,
}

impl Leases {
    pub fn get(&self, id: i64) -> Option<&Lease> {
        self.all.get(&id)
    }

    /// A lower bound for the remaining time of a lease, if this node leads the current term.
    pub fn remaining(&self, lease: &Lease) -> Duration {
        let age = self.clock.age(lease, self.clock.term());
        lease.granted().saturating_sub(age)
    }

    /// What they take beside their keys, about.
    pub fn bytes(&self) -> u64 {
        SETTING_BYTES * self.all.len() as u64
    }

    /// Estimates the memory of the leases with their attached keys.
    pub fn memory_bytes(&self) -> u64 {
        self.memory_bytes
    }

    pub fn iter(&self) -> impl Iterator<Item = (i64, &Lease)> {
        self.all.iter().map(|(&id, lease)| (id, lease))
    }

    /// A lease begins, or is found in the store.
    pub fn grant(&mut self, id: i64, ttl: i64, renewed_by: Index) {
        let lease = Lease {
            ttl,
            keys: BTreeSet::new(),
            key_bytes: 0,
            renewed_by,
            renewed: Instant::now(),
        };
        self.memory_bytes += lease.memory_bytes();
        if let Some(replaced) = self.all.insert(id, lease) {
            self.memory_bytes -= replaced.memory_bytes();
        }
    }

    /// Its owner has spoken. Gives the time that it lives from now on; `None`: there is no such lease.
    pub fn renew(&mut self, id: i64, by: Index) -> Option<i64> {
        let lease = self.all.get_mut(&id)?;
        lease.renewed_by = by;
        lease.renewed = Instant::now();
        Some(lease.ttl)
    }

    /// What the store keeps of it.
    pub fn setting(&self, id: i64) -> Option<Setting> {
        let Lease {
            ttl, renewed_by, ..
        } = *self.all.get(&id)?;
        Some(Setting::Lease {
            id,
            ttl,
            renewed_by,
        })
    }

    /// Ends it; its keys are still there.
    pub fn revoke(&mut self, id: i64) -> Option<Lease> {
        let lease = self.all.remove(&id)?;
        self.memory_bytes -= lease.memory_bytes();
        Some(lease)
    }

    /// A key lives as long as this lease from now on; 0: as long as nobody deletes it.
    pub fn attach(&mut self, id: i64, key: &[u8]) {
        self.edit(id, |lease| {
            if lease.keys.insert(key.into()) {
                lease.key_bytes += key.len() as u64;
            }
        });
    }

    /// It does no longer.
    pub fn detach(&mut self, id: i64, key: &[u8]) {
        self.edit(id, |lease| {
            if lease.keys.remove(key) {
                lease.key_bytes -= key.len() as u64;
            }
        });
    }

    fn edit(&mut self, id: i64, edit: impl FnOnce(&mut Lease)) {
        if let Some(lease) = self.all.get_mut(&id) {
            self.memory_bytes -= lease.memory_bytes();
            edit(lease);
            self.memory_bytes += lease.memory_bytes();
        }
    }

    /// Forgets which keys the leases have, until the index is loaded again.
    pub fn detach_all(&mut self) {
        for lease in self.all.values_mut() {
            (lease.keys, lease.key_bytes) = (BTreeSet::new(), 0);
        }
        self.memory_bytes = self.all.values().map(Lease::memory_bytes).sum();
    }

    /// Nobody has spoken for so long.
    #[cfg(test)]
    pub fn pass(&mut self, time: Duration) {
        self.clock.pass(time);
        for lease in self.all.values_mut() {
            lease.renewed -= time;
        }
    }
}
