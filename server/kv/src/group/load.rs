//! Building a group's memory from its rows, and checking them against its digest.

use std::sync::Arc;

use multiraft_engine::types::GroupId;

use super::{Cached, Group, Loaded};
use crate::digest::{Digest, Sum};
use crate::error::StoreError;
use crate::keys::Key;
use crate::lease::clock::Clock;
use crate::rows::{
    FIRST_REVISION, GroupRow, GroupState, RowKind, Setting, checksum, without_group,
};
use crate::span::Span;
use crate::store::{Batch, Store, View, damaged_row};

impl Group {
    /// Builds a group from its rows, if they mean something. The caller keeps others from writing these rows meanwhile.
    ///
    /// Rows of a version without digests get their checksums and the digest here, once.
    pub fn load(
        id: GroupId,
        store: &Arc<Store>,
        cached: &Arc<Cached>,
    ) -> Result<Loaded, StoreError> {
        let view = store.view();
        let (state, stored) = match view.group(id)? {
            Some(GroupRow::Present(state)) => (state, view.digest(id, state)?),
            None => (GroupState::EMPTY, Some(Digest::default())),
            Some(row) => return Ok(Loaded::Absent(row)),
        };
        let mut group = Self::new(id, state, Arc::clone(cached));
        let mut upgrade = store.batch();
        group.load_changes(&view, store, &mut upgrade)?;
        group.load_settings(&view)?;
        group.leases.clock = Clock::load(view.checkpoint(id)?);
        match stored {
            Some(stored) if stored != group.digest() => {
                return Err(StoreError::Mismatch { group: id });
            }
            Some(_) => {}
            None => upgrade.put_state(id, state, group.digest()),
        }
        try_to_upgrade(store, upgrade);
        for (name, key) in group.keys.range(Span::From(b"")) {
            group.leases.attach(key.lease, name);
        }
        if state != GroupState::EMPTY {
            group.compared = None;
        }
        Ok(Loaded::Present(Box::new(group)))
    }

    fn load_changes<'a>(
        &mut self,
        view: &View,
        store: &'a Store,
        upgrade: &mut Batch<'a>,
    ) -> Result<(), StoreError> {
        let id = self.id;
        let mut last = FIRST_REVISION;
        for head in view.heads(id) {
            let (revision, head) = head?;
            if revision.main > self.state.revision || head.kv.mod_revision != revision.main {
                return Err(damaged_row(id, RowKind::Revision));
            }
            let sum = if let Some(sum) = head.checksum {
                sum
            } else {
                let change = view.expect_change(id, revision)?;
                if upgrade.is_full() {
                    try_to_upgrade(store, std::mem::replace(upgrade, store.batch()));
                }
                upgrade.put_head(id, &change);
                checksum(change.row())
            };
            let key = |_: Option<&Key>| Key::new(revision, &head.kv, head.bytes, sum);
            self.keys.record(&head.kv.key, key);
            last = revision.main;
        }
        // The only check for a group without a digest. 1. The database syncs its journal; 2. changes come, and the group's
        // row with them; 3. that row is written into a table; 4. the power fails, and the changes are lost with the journal.
        if !self.state.fits(last) {
            return Err(damaged_row(id, RowKind::Revision));
        }
        Ok(())
    }

    fn load_settings(&mut self, view: &View) -> Result<(), StoreError> {
        for row in view.rows(self.id, RowKind::Setting) {
            let (key, value) = row?;
            let key = without_group(&key);
            let setting = Setting::decode(key, &value);
            match setting.ok_or_else(|| damaged_row(self.id, RowKind::Setting))? {
                Setting::Lease {
                    id,
                    ttl,
                    renewed_by,
                } => self.leases.grant(id, ttl, renewed_by),
                Setting::Name(name) => self.name = name,
                Setting::Auth(row) => self.auth.load(row),
                Setting::Corrupt(member) => drop(self.corrupt.insert(member)),
            }
            self.settings.load(key, &value);
        }
        self.auth.refresh(|_| true);
        Ok(())
    }
}

/// Checks the settings of a group that is not loaded. Names and leases are looked up before any load.
pub(crate) fn check_settings(
    id: GroupId,
    view: &View,
    state: GroupState,
) -> Result<(), StoreError> {
    let Some(stored) = view.digest(id, state)? else {
        return Ok(());
    };
    let mut sum = Sum::default();
    for row in view.rows(id, RowKind::Setting) {
        let (key, value) = row?;
        sum += Sum::of_setting(without_group(&key), &value);
    }
    if sum != stored.settings {
        return Err(StoreError::Mismatch { group: id });
    }
    Ok(())
}

/// A group is served without this write too, as on a full disk: the next load tries again.
fn try_to_upgrade(store: &Store, upgrade: Batch<'_>) {
    if upgrade.is_empty() || store.lacks_room() {
        return;
    }
    if let Err(error) = upgrade.commit() {
        tracing::warn!(%error, "rows of an earlier version keep their format for now");
    }
}
