//! Leases: sets of keys that are deleted together when their owner does not renew the lease within its TTL.
//!
//! Grants, renewals and revocations go through the group's log, so every replica knows all leases. A lease's *age* is the time
//! since its last renewal, without the periods in which the group had no leader. The leader measures the ages ([`clock`]), writes
//! them to the log for later leaders ([`checkpoint`]), and proposes the expiry of overdue leases.
//!
//! An expiry entry names the newest renewal that the leader knew, and does nothing if a newer renewal has been applied. Without
//! this rule:
//! 1. A lease is overdue, and the leader proposes its expiry.
//! 2. A renewal is applied before that entry, so the client is told that its lease is alive.
//! 3. The expiry is applied, and deletes the lease's keys.

pub(crate) mod checkpoint;
pub(crate) mod clock;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use multiraft_engine::types::Index;

use self::clock::Clock;
use super::rows::{SETTING_BYTES, Setting};

/// The memory of a lease and its stored row, in bytes.
const LEASE_BYTES: u64 = 320;
/// The memory of an attached key, apart from its name.
const ATTACHED_KEY_BYTES: u64 = 40;
/// The memory of the first B-tree node of a lease's key set, in bytes.
const KEY_SET_BYTES: u64 = 192;
/// The number of keys whose deletion fits into the spare memory of even the smallest server. A lease's memory estimate includes the
/// cost of deleting a key only for the keys beyond this number.
const FREELY_DELETED_KEYS: u64 = 1 << 16;
/// The memory that a deleted key takes until its deletion is stored, apart from the copies of its name.
pub(crate) const DELETED_KEY_BYTES: u64 = 512;

/// A lease.
#[derive(Debug)]
pub(crate) struct Lease {
    /// The granted TTL, in seconds.
    pub ttl: i64,
    /// The keys that are attached to the lease.
    pub keys: BTreeSet<Box<[u8]>>,
    /// The total length of those keys, in bytes.
    pub key_bytes: u64,
    /// The index of the log entry that last granted or renewed the lease.
    pub renewal_index: Index,
    /// When this node applied that entry, or loaded the lease from the store.
    renewed_at: Instant,
}

impl Lease {
    /// Estimates the lease's memory. For a large lease this includes the memory that deleting its keys will take, because the
    /// node cannot refuse an expiry when memory is short.
    fn memory_bytes(&self) -> u64 {
        let keys = self.keys.len() as u64;
        // An empty set allocates no B-tree node.
        let key_set_bytes =
            keys.min(1) * KEY_SET_BYTES + keys * ATTACHED_KEY_BYTES + self.key_bytes;
        let deletion_bytes = keys.saturating_sub(FREELY_DELETED_KEYS) * DELETED_KEY_BYTES;
        LEASE_BYTES + key_set_bytes + deletion_bytes
    }

    pub fn ttl_duration(&self) -> Duration {
        Duration::from_secs(self.ttl.unsigned_abs())
    }
}

/// The leases of a group.
#[derive(Debug, Default)]
pub(crate) struct Leases {
    all: BTreeMap<i64, Lease>,
    /// The estimated memory of all leases, in bytes.
    memory_bytes: u64,
    /// Measures the ages of the leases.
    pub clock: Clock,
}

impl Leases {
    pub fn get(&self, id: i64) -> Option<&Lease> {
        self.all.get(&id)
    }

    /// Returns a lower bound for the remaining time of a lease. The bound is valid only if this node leads the current term.
    pub fn remaining(&self, lease: &Lease) -> Duration {
        // A lease ages on this node only during its *tenure*, the continuous period in which it has led the group. `Leases` does not
        // know when that period began. The earliest possible start is assumed, which gives the highest age.
        let age = self.clock.age(lease, self.clock.longest_tenure());
        lease.ttl_duration().saturating_sub(age)
    }

    /// Returns the approximate stored size of the leases without their keys, in bytes.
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

    /// Adds a lease that was just granted, or loaded from the store.
    pub fn grant(&mut self, id: i64, ttl: i64, renewal_index: Index) {
        let lease = Lease {
            ttl,
            keys: BTreeSet::new(),
            key_bytes: 0,
            renewal_index,
            renewed_at: Instant::now(),
        };
        self.memory_bytes += lease.memory_bytes();
        if let Some(replaced) = self.all.insert(id, lease) {
            self.memory_bytes -= replaced.memory_bytes();
        }
    }

    /// Renews a lease. Returns the TTL, or `None` if there is no such lease.
    pub fn renew(&mut self, id: i64, renewal_index: Index) -> Option<i64> {
        let lease = self.all.get_mut(&id)?;
        lease.renewal_index = renewal_index;
        lease.renewed_at = Instant::now();
        Some(lease.ttl)
    }

    /// Returns the row that stores a lease. The store keeps everything but keys and their values in rows of the type `Setting`.
    pub fn setting(&self, id: i64) -> Option<Setting> {
        let Lease {
            ttl, renewal_index, ..
        } = *self.all.get(&id)?;
        Some(Setting::Lease {
            id,
            ttl,
            renewal_index,
        })
    }

    /// Removes a lease. The caller deletes its keys.
    pub fn revoke(&mut self, id: i64) -> Option<Lease> {
        let lease = self.all.remove(&id)?;
        self.memory_bytes -= lease.memory_bytes();
        Some(lease)
    }

    /// Attaches a key to a lease. The id 0 means no lease, and has no effect.
    pub fn attach(&mut self, id: i64, key: &[u8]) {
        self.edit(id, |lease| {
            if lease.keys.insert(key.into()) {
                lease.key_bytes += key.len() as u64;
            }
        });
    }

    /// Detaches a key from a lease.
    pub fn detach(&mut self, id: i64, key: &[u8]) {
        self.edit(id, |lease| {
            if lease.keys.remove(key) {
                lease.key_bytes -= key.len() as u64;
            }
        });
    }

    /// Changes a lease, if it exists, and keeps the memory estimate up to date.
    fn edit(&mut self, id: i64, edit: impl FnOnce(&mut Lease)) {
        if let Some(lease) = self.all.get_mut(&id) {
            self.memory_bytes -= lease.memory_bytes();
            edit(lease);
            self.memory_bytes += lease.memory_bytes();
        }
    }

    /// Detaches all keys from all leases. Loading the group's in-memory index of keys attaches them again.
    pub fn detach_all(&mut self) {
        for lease in self.all.values_mut() {
            (lease.keys, lease.key_bytes) = (BTreeSet::new(), 0);
        }
        self.memory_bytes = self.all.values().map(Lease::memory_bytes).sum();
    }

    /// Simulates the passing of time without renewals.
    #[cfg(test)]
    pub fn advance_time(&mut self, time: Duration) {
        self.clock.advance_time(time);
        for lease in self.all.values_mut() {
            lease.renewed_at -= time;
        }
    }
}
