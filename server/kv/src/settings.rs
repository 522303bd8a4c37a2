//! The in-memory copy of a group's `settings` rows, in their stored form: leases, users, roles, the name, alarms and options.
//!
//! A *checkpoint* writes a group's in-memory changes to the on-disk store; until then they are *unstored*. The *digest* is a
//! checksum of a group's state: a sum of the hashes of its rows.

use std::collections::{BTreeMap, BTreeSet};

use super::digest::Sum;

/// Encoded rows by key.
pub(crate) type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

/// A group's settings rows, with their digest sum and the changes that await a checkpoint.
#[derive(Debug, Default)]
pub(crate) struct Settings {
    rows: Rows,
    /// The keys of the rows that the store has yet to write or delete.
    unstored: BTreeSet<Vec<u8>>,
    sum: Sum,
}

impl Settings {
    pub fn rows(&self) -> &Rows {
        &self.rows
    }

    /// Returns the part of the digest that covers these rows.
    pub fn sum(&self) -> Sum {
        self.sum
    }

    /// Adds a row that was read from the store.
    pub fn load(&mut self, key: &[u8], value: &[u8]) {
        self.sum += Sum::of_setting(key, value);
        self.rows.insert(key.to_vec(), value.to_vec());
    }

    /// Writes a row, or deletes it. The value must be the same on all members.
    pub fn put(&mut self, key: Vec<u8>, value: Option<Vec<u8>>) {
        let old = match value {
            Some(value) => {
                self.sum += Sum::of_setting(&key, &value);
                self.rows.insert(key.clone(), value)
            }
            None => self.rows.remove(&key),
        };
        if let Some(old) = old {
            self.sum -= Sum::of_setting(&key, &old);
        }
        self.unstored.insert(key);
    }

    /// Takes the rows that the next checkpoint must write. A value of `None` deletes its row.
    pub fn take_unstored(&mut self) -> Vec<(Vec<u8>, Option<Vec<u8>>)> {
        let with_value = |key: Vec<u8>| {
            let value = self.rows.get(&key).cloned();
            (key, value)
        };
        let keys = std::mem::take(&mut self.unstored);
        keys.into_iter().map(with_value).collect()
    }

    /// Marks rows as unstored again after a failed write, so that the next checkpoint includes them.
    pub fn mark_unstored(&mut self, keys: impl IntoIterator<Item = Vec<u8>>) {
        self.unstored.extend(keys);
    }
}
