//! Leases: keys that are deleted together when their owner has not spoken for long enough.
//!
//! Granting, renewing and revoking go through the group's log, so that each replica knows all leases, and when each was
//! renewed last, by its own clock. Whoever leads proposes the end of those that have expired. So a change of leader
//! neither prolongs a lease nor cuts it short. A node that starts again takes each lease for renewed right then, for no
//! clock has gone on meanwhile that can be relied on: where it leads, leases live up to their whole time longer.
//!
//! The end of a lease names the newest renewal that the leader knew, and does nothing if there is a newer one. Else: 1. a
//! lease expires, and the leader proposes its end; 2. before that is applied, a renewal is; 3. the client was told that
//! its lease lives, and its keys are gone.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use multiraft_engine::types::Index;

use super::rows::{SETTING_BYTES, Setting};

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
    /// How long it lives if its owner speaks no more.
    pub fn remaining(&self) -> Duration {
        let ttl = Duration::from_secs(self.ttl.unsigned_abs());
        ttl.saturating_sub(self.renewed.elapsed())
    }
}

/// The leases of a group.
#[derive(Debug, Default)]
pub(crate) struct Leases(BTreeMap<i64, Lease>);

impl Leases {
    pub fn get(&self, id: i64) -> Option<&Lease> {
        self.0.get(&id)
    }

    /// What they take beside their keys, about.
    pub fn bytes(&self) -> u64 {
        SETTING_BYTES * self.0.len() as u64
    }

    pub fn iter(&self) -> impl Iterator<Item = (i64, &Lease)> {
        self.0.iter().map(|(&id, lease)| (id, lease))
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
        self.0.insert(id, lease);
    }

    /// Its owner has spoken. Gives the time that it lives from now on; `None`: there is no such lease.
    pub fn renew(&mut self, id: i64, by: Index) -> Option<i64> {
        let lease = self.0.get_mut(&id)?;
        lease.renewed_by = by;
        lease.renewed = Instant::now();
        Some(lease.ttl)
    }

    /// What the store keeps of it.
    pub fn setting(&self, id: i64) -> Option<Setting> {
        let Lease {
            ttl, renewed_by, ..
        } = *self.0.get(&id)?;
        Some(Setting::Lease {
            id,
            ttl,
            renewed_by,
        })
    }

    /// Ends it; its keys are still there.
    pub fn revoke(&mut self, id: i64) -> Option<Lease> {
        self.0.remove(&id)
    }

    /// A key lives as long as this lease from now on; 0: as long as nobody deletes it.
    pub fn attach(&mut self, id: i64, key: &[u8]) {
        if let Some(lease) = self.0.get_mut(&id)
            && lease.keys.insert(key.into())
        {
            lease.key_bytes += key.len() as u64;
        }
    }

    /// It does no longer.
    pub fn detach(&mut self, id: i64, key: &[u8]) {
        if let Some(lease) = self.0.get_mut(&id)
            && lease.keys.remove(key)
        {
            lease.key_bytes -= key.len() as u64;
        }
    }

    /// Nobody has spoken for so long.
    #[cfg(test)]
    pub fn pass(&mut self, time: Duration) {
        for lease in self.0.values_mut() {
            lease.renewed -= time;
        }
    }
}
