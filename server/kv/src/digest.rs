//! The *digest* is a checksum of a group's state, which detects damaged rows and replicas that have diverged. It consists of two
//! sums of row hashes: one over the changes of keys, and one over the *settings* (all other state, such as leases and users).
//!
//! A *row* is one record of the on-disk store. A sum does not depend on the order of the rows or on the store's layout, and a write
//! updates it by adding one row's hash. The sums are verified at these points:
//!
//! | Event | The sums are checked against |
//! |---|---|
//! | A group is loaded, also after a snapshot was installed | the sums stored in the same batch as its last rows |
//! | A snapshot or an export is written | the sums in memory; the stream's own checksum then protects the data |
//! | A log entry tells the members to compare their states | the [`Digest::fingerprint`] of the other members |
//!
//! The hash functions must never change: the sums are stored, also in the objects of backups.

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::rows::{GroupState, Revision};

/// The two sums of a group's state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Digest {
    /// The sum over the changes of keys.
    pub changes: Sum,
    /// The sum over leases, users, roles, the name, alarms and options.
    pub settings: Sum,
}

impl Digest {
    /// Returns the hash that members compare to detect divergence. `self.changes` must exclude the changes that a compaction has
    /// made obsolete, because members remove those at different times.
    pub fn fingerprint(self, state: GroupState) -> u32 {
        let parts = [
            self.changes.0.to_le_bytes(),
            self.settings.0.to_le_bytes(),
            state.revision.to_le_bytes(),
            state.compacted.to_le_bytes(),
        ];
        crc32fast::hash(parts.as_flattened())
    }
}

/// A sum of row hashes, modulo 2^64.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Sum(pub u64);

impl Sum {
    /// Returns the hash of a change whose row has this [`checksum`](crate::rows::checksum).
    pub fn of_change(revision: Revision, checksum: u32) -> Self {
        // As in etcd, `main` numbers a write request, and `sub` numbers the changes within that request.
        let sub_and_checksum = u64::from(revision.sub) << 32 | u64::from(checksum);
        let parts = [revision.main.to_le_bytes(), sub_and_checksum.to_le_bytes()];
        Self(xxh3_64(parts.as_flattened()))
    }

    /// Returns the hash of one row of the settings.
    pub fn of_setting(key: &[u8], value: &[u8]) -> Self {
        Self(xxh3_64_with_seed(value, xxh3_64(key)))
    }
}

impl std::ops::AddAssign for Sum {
    fn add_assign(&mut self, term: Self) {
        self.0 = self.0.wrapping_add(term.0);
    }
}

impl std::ops::SubAssign for Sum {
    fn sub_assign(&mut self, term: Self) {
        self.0 = self.0.wrapping_sub(term.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rows::checksum;

    /// A different result would make every stored group look damaged.
    #[test]
    fn the_hash_functions_never_change() {
        let digest = Digest {
            changes: Sum::of_change(Revision { main: 7, sub: 3 }, checksum(b"row")),
            settings: Sum::of_setting(b"key", b"value"),
        };
        let found = (digest.changes.0, digest.settings.0);
        assert_eq!(
            found,
            (5_233_211_330_487_552_385, 12_799_176_785_381_101_966)
        );
        assert_eq!(digest.fingerprint(GroupState::EMPTY), 1_749_187_140);
    }
}
