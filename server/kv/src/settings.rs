//! A group's rows of `settings` in memory: leases, users, roles, the name and alarms, in their stored form.

use std::collections::{BTreeMap, BTreeSet};

use super::digest::Sum;

/// Rows by key, without the group.
pub(crate) type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

/// See the module's documentation.
#[derive(Debug, Default)]
pub(crate) struct Settings {
    rows: Rows,
    /// Keys whose rows the store lacks, or has yet to delete.
    unstored: BTreeSet<Vec<u8>>,
    sum: Sum,
}

impl Settings {
    pub fn rows(&self) -> &Rows {
        &self.rows
    }

    /// The part of the digest that covers these rows.
    pub fn sum(&self) -> Sum {
        self.sum
    }

    /// Adds a row that the store has.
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

    /// The rows to write to the store; `None` deletes a row.
    pub fn take_unstored(&mut self) -> Vec<(Vec<u8>, Option<Vec<u8>>)> {
        let with_value = |key: Vec<u8>| {
            let value = self.rows.get(&key).cloned();
            (key, value)
        };
        let keys = std::mem::take(&mut self.unstored);
        keys.into_iter().map(with_value).collect()
    }

    /// The store has refused these rows: the next batch has them again.
    pub fn mark_unstored(&mut self, keys: impl IntoIterator<Item = Vec<u8>>) {
        self.unstored.extend(keys);
    }
}
