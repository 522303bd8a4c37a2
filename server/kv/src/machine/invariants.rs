//! Checks the invariants of the key-value state machine, for tests. The check visits all keys in memory.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;

use super::KvMachine;
use super::slot::Memory;
use crate::digest::Sum;
use crate::group::Group;
use crate::rows::Setting;
use crate::span::Span;

impl KvMachine {
    /// Panics if a group's index of keys, leases, other stored rows or totals contradict each other. Other threads may keep working
    /// meanwhile.
    pub fn check_invariants(&self) {
        // A slot holds one group's in-memory state and its locks.
        for (_, slot) in self.inner.all_slots() {
            let memory = slot.memory.read();
            let Some(group) = memory.in_memory_group() else {
                continue;
            };
            assert!(group.state.compacted <= group.state.revision);
            // A sweep deletes the history that a compaction has made obsolete.
            assert!(group.summary().swept_revision <= group.state.compacted);
            // The slot has atomic copies of the group's sizes.
            assert_eq!(slot.bytes.load(Relaxed), group.bytes(), "the quota's copy");
            // Changes are "unstored" until a checkpoint writes them to disk.
            let unstored_bytes = group.recent.unstored_bytes();
            assert_eq!(slot.unstored_bytes.load(Relaxed), unstored_bytes);
            assert!(
                unstored_bytes == 0 || group.unstored.has_edits(),
                "no checkpoint is due"
            );
            check_settings(group);
            check_leases(group);
            if matches!(*memory, Memory::Loaded(_)) {
                group
                    .keys
                    .check_invariants(group.state.revision, group.summary().swept_revision);
            } else {
                assert_eq!(
                    (group.keys.count(), unstored_bytes),
                    (0, 0),
                    "an unloaded group"
                );
            }
        }
    }
}

/// Checks that a restart would load the same settings from the rows, and would compute the same checksum of them.
///
/// Settings are all data other than keys: leases, users, roles, the name, alarms and options.
fn check_settings(group: &Group) {
    let (mut sum, mut lease_count) = (Sum::default(), 0);
    let (mut name, mut corrupt_members) = (String::new(), BTreeSet::new());
    for (key, value) in group.settings.rows() {
        sum += Sum::of_setting(key, value);
        match Setting::decode(key, value).expect("a valid row") {
            Setting::Lease {
                id,
                ttl,
                renewal_index,
            } => {
                let lease = group.leases.get(id).expect("the row's lease");
                assert_eq!((lease.ttl, lease.renewal_index), (ttl, renewal_index));
                lease_count += 1;
            }
            Setting::Name(stored) => name = stored,
            Setting::Corrupt(member) => corrupt_members.extend([member]),
            Setting::Options(options) => assert_eq!(options, group.options),
            Setting::Auth(_) => {} // only the sum covers users and roles
        }
    }
    assert_eq!(
        (&name, &corrupt_members),
        (&group.name, &group.corrupt_members)
    );
    assert_eq!(lease_count, group.leases.iter().count());
    assert_eq!(sum, group.settings.sum());
}

/// Checks that each lease lists exactly the keys that refer to it.
fn check_leases(group: &Group) {
    for (id, lease) in group.leases.iter() {
        let keys = group.keys.range(Span::From(b""));
        let attached_keys = keys.filter_map(|(name, key)| (key.lease == id).then_some(name));
        assert!(
            attached_keys.eq(lease.keys.iter().map(|name| &**name)),
            "lease {id}"
        );
        let bytes = lease.keys.iter().map(|name| name.len() as u64);
        assert_eq!(bytes.sum::<u64>(), lease.key_bytes, "lease {id}");
    }
}
