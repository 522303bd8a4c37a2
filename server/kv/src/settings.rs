//! The in-memory copy of a group's settings: its leases, users, roles, name, alarms and options, encoded as rows of the store.
//!
//! Applying a log entry changes these rows. A changed row is *unstored* until the next *checkpoint*, which writes the group's changes to
//! the on-disk store. Each change also updates the sum of the rows' hashes. That sum is a part of the group's *digest*, the checksum of
//! its whole state.

use std::collections::{BTreeMap, BTreeSet};

use super::digest::Sum;

/// Encoded rows by key.
pub(crate) type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

/// A group's settings rows, the sum of their hashes, and the keys of the unstored rows.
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

    /// Writes a row, or deletes it if `value` is `None`. All members must write the same value, because the digest covers it.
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

    /// Returns the key and value of each unstored row for a checkpoint, and marks the rows as stored. A value of `None` deletes its row.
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
