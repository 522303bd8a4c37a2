//! Builds a group's in-memory state from its rows in the store, and verifies them against the stored checksums.
//!
//! Loading has two steps:
//! 1. [`Group::open`] reads the *summary* row (applied index, revisions, checksums and totals) and the *settings* rows (leases,
//!    users, roles, the name, alarms and options). These stay in memory.
//! 2. [`Group::load_keys`] builds the index of keys. The index is loaded for a group in use, and unloaded when the group is idle.

use std::sync::Arc;

use multiraft_engine::types::GroupId;

use super::{CachedBytes, Group};
use crate::error::StoreError;
use crate::keys::{Key, Keys};
use crate::lease::clock::Clock;
use crate::recent::Recent;
use crate::rows::head::Head;
use crate::rows::{Revision, RowKind, Setting};
use crate::span::Span;
use crate::store::{View, damaged_row};

/// A load reserves memory each time the index has grown by this many bytes. An index below this size needs no reservation.
const RESERVATION_STEP_BYTES: usize = 1 << 20;

impl Group {
    /// Reads a stored group without its index. Returns `None` if the store has no checkpoint (saved state) of the group.
    pub fn open(
        id: GroupId,
        view: &View,
        cached: &Arc<CachedBytes>,
    ) -> Result<Option<Box<Self>>, StoreError> {
        let Some(summary) = view.summary()? else {
            return Ok(None);
        };
        let mut group = Box::new(Self::new(id, summary.state, Arc::clone(cached)));
        // `swept_revision` is the last compacted revision whose obsolete changes are all deleted.
        (group.keys, group.swept_revision) = (Keys::unloaded(summary), summary.swept_revision);
        group.load_settings(view)?;
        // The digest is a checksum of the group's whole state.
        if group.digest() != summary.digest {
            return Err(StoreError::Mismatch { group: id });
        }
        group.leases.clock = Clock::load(view.lease_checkpoint()?);
        // The state has not been compared with the other replicas since it was opened.
        group.compared_version = None;
        Ok(Some(group))
    }

    fn load_settings(&mut self, view: &View) -> Result<(), StoreError> {
        for row in view.settings() {
            let (key, value) = row?;
            let setting = Setting::decode(&key, &value);
            match setting.ok_or_else(|| damaged_row(self.id, RowKind::Setting))? {
                Setting::Lease {
                    id,
                    ttl,
                    renewal_index,
                } => self.leases.grant(id, ttl, renewal_index),
                Setting::Name(name) => self.name = name,
                Setting::Auth(row) => self.auth.load(row),
                Setting::Corrupt(member) => drop(self.corrupt_members.insert(member)),
                Setting::Options(options) => self.options = options,
            }
            // `settings` tracks the encoded rows, for their checksum.
            self.settings.load(&key, &value);
        }
        // Computes the permitted key ranges of all users from their roles.
        self.auth.refresh(|_| true);
        Ok(())
    }

    /// Builds the index of a group that has none. An error changes nothing.
    ///
    /// `reserve_memory` is called with the bytes that the group takes so far, and may abort the load.
    pub fn load_keys(
        &mut self,
        view: &View,
        reserve_memory: impl Fn(u64) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let damaged = || damaged_row(self.id, RowKind::Revision);
        let (mut keys, mut last_revision) = (Keys::default(), None);
        let mut next_reservation_at = RESERVATION_STEP_BYTES;
        // A long change is stored as two rows: a *head* with the key and its metadata, and the value. The index needs no values, so
        // only the heads and the short changes are read.
        for row in view.heads(Revision::default()) {
            let (revision, row) = row?;
            let head = Head::decode(&row).ok_or_else(damaged)?;
            let checksum = head.checksum.ok_or_else(damaged)?;
            // A change must not be newer than the group, must be stored under its own revision, and must follow its predecessor.
            if revision.main > self.state.revision
                || head.kv.mod_revision != revision.main
                || head.previous >= revision
            {
                return Err(damaged());
            }
            let make_entry = |_: Option<&Key>| Key::new(revision, &head.kv, head.bytes, checksum);
            keys.record(&head.kv.key, make_entry);
            last_revision = Some(revision);
            if keys.memory_bytes() > next_reservation_at {
                reserve_memory(keys.memory_bytes() as u64 + self.leases.memory_bytes())?;
                next_reservation_at = keys.memory_bytes() + RESERVATION_STEP_BYTES;
            }
        }
        if !self.state.matches_last_change(last_revision) {
            return Err(damaged());
        }
        // `sum` is the checksum of all changes. `self.keys` is still the unloaded placeholder, whose checksum is from the summary row.
        if keys.sum() != self.keys.sum() {
            return Err(StoreError::Mismatch { group: self.id });
        }
        for (name, key) in keys.range(Span::From(b"")) {
            self.leases.attach(key.lease, name);
        }
        self.keys = keys;
        Ok(())
    }

    /// Takes the index and the cached values out of a group whose changes are all stored. They are returned so that the caller can
    /// free them after it has released the group's lock.
    #[must_use]
    pub fn unload_keys(&mut self) -> impl Sized + use<> {
        let unloaded = Keys::unloaded(self.summary());
        self.leases.detach_all();
        self.cached.clear();
        self.eviction_cursor = None;
        let recent = std::mem::replace(
            &mut self.recent,
            Recent::starting_after(self.state.revision),
        );
        (std::mem::replace(&mut self.keys, unloaded), recent)
    }
}
