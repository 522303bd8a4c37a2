//! Writes a group's data for the continuous backup, in the stream format of `snapshot`.
//!
//! The backup starts with a *base*, a full copy of all changes that the group retains. It continues with *slices*, each of which
//! has the revisions after a given one. Each stream also has all of the group's settings (leases, users, roles, the name,
//! alarms and options). The streams come from a [`Cut`], a point-in-time view of the group, so the group can keep applying entries
//! meanwhile.

use std::io::{self, Write};
use std::sync::Arc;

use crate::change::Change;
use crate::digest::Sum;
use crate::error::StoreError;
use crate::group::Group;
use crate::rows::{GroupState, Revision, RowKind, Setting, checksum, revision_key};
use crate::settings::Rows;
use crate::snapshot::{GroupView, Writer};
use crate::store::Store;

/// Identifies a group's state by its revision and a checksum of its settings. It differs after each change of a key or a setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Version {
    revision: i64,
    /// The checksum of all settings.
    settings: Sum,
}

impl Version {
    pub(crate) fn of(group: &Group) -> Self {
        Self {
            revision: group.state.revision,
            settings: group.settings.sum(),
        }
    }
}

/// The streams that a [`Cut`] is taken for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Streams {
    /// Only a slice. The on-disk store is opened only if some of the slice's changes are not in memory.
    Slice,
    /// A slice and a base that end at the same entry.
    SliceAndBase,
}

/// A point-in-time view of a group between two entries, from which the streams are written. Later compactions do not affect it.
pub struct Cut {
    /// The group's revision and the checksum of its settings, at the time of the cut.
    pub version: Version,
    /// A checksum of the group's changes: the sum of their hashes. It is `None` while a compaction is still removing changes.
    pub digest: Option<u64>,
    state: GroupState,
    settings: Rows,
    /// The revision after which the slice starts; see [`Self::after`].
    slice_after: Option<i64>,
    /// The changes of the slice, if all are in memory.
    changes_in_memory: Option<Vec<Arc<Change>>>,
    /// The view of the store, if a stream needs it.
    view: Option<GroupView>,
}

impl Cut {
    /// Takes a cut of a group. The slice will have the revisions above `after`, if that is given. The caller holds the group's lock.
    pub(crate) fn new(
        group: &Group,
        store: &Store,
        after: Option<i64>,
        streams: Streams,
    ) -> Result<Self, StoreError> {
        let changes_in_memory = after.and_then(|after| {
            let changes = group.recent.since(after.saturating_add(1))?;
            Some(changes.cloned().collect::<Vec<_>>())
        });
        let is_in_memory = changes_in_memory.is_some();
        // The slice's changes must still exist: either in memory, or in the store. The store has them if the slice's first revision
        // (`after + 1`) is at least the compacted revision.
        let slice_after = after.filter(|after| is_in_memory || *after >= group.state.compacted - 1);
        let needs_view =
            streams == Streams::SliceAndBase || (slice_after.is_some() && !is_in_memory);
        let view = needs_view.then(|| store.view(group.id)).transpose()?;
        Ok(Self {
            version: Version::of(group),
            // A sweep is the background pass that removes the changes that a compaction has made obsolete.
            digest: (!group.has_unfinished_sweep()).then(|| group.keys.sum().0),
            state: group.state,
            settings: group.settings.rows().clone(),
            slice_after,
            changes_in_memory,
            view: view.map(|view| GroupView::new(view, group)),
        })
    }

    /// Returns the newest revision, and the index of the last applied entry.
    pub fn end(&self) -> (i64, u64) {
        (self.state.revision, self.state.applied.0)
    }

    /// Returns the term of the last applied entry.
    pub fn term(&self) -> u64 {
        self.state.term.0
    }

    /// Returns the first revision that a base can restore, or zero if the group was never compacted.
    pub fn compacted(&self) -> i64 {
        self.state.compacted
    }

    /// Returns a checksum of only the settings that a restore brings back: the leases' ids and TTLs, the users, the roles, and the state
    /// of authentication. The backup compares it with that of its last upload. Unlike `version`, it ignores the renewal of a lease.
    pub fn settings_sum(&self) -> u64 {
        let mut sum = Sum::default();
        for (key, value) in &self.settings {
            match Setting::decode(key, value) {
                Some(Setting::Lease { ttl, .. }) => sum += Sum::of_setting(key, &ttl.to_le_bytes()),
                Some(Setting::Auth(_)) => sum += Sum::of_setting(key, value),
                Some(Setting::Name(_) | Setting::Corrupt(_) | Setting::Options(_)) | None => {}
            }
        }
        sum.0
    }

    /// Returns the revision after which the slice starts. `None` means that no slice was requested, or that a compaction has
    /// dropped some of its changes.
    pub fn after(&self) -> Option<i64> {
        self.slice_after
    }

    /// Writes the slice. [`Self::after`] must be `Some`.
    pub fn write_slice(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut out = Writer::begin(out, self.state)?;
        self.each_change(|change| {
            out.put(
                RowKind::Revision,
                &revision_key(change.revision),
                change.row(),
            )
        })?;
        out.end_with(&self.settings)
    }

    /// Whether the group's history continues the backed-up history, whose digest is `earlier_digest`. In that case, adding the hashes
    /// of the slice's changes to `earlier_digest` gives this cut's digest. The group must not have been compacted between the two.
    pub fn follows_digest(&self, earlier_digest: u64) -> io::Result<bool> {
        let mut sum = Sum(earlier_digest);
        self.each_change(|change| {
            sum += Sum::of_change(change.revision, checksum(change.row()));
            Ok(())
        })?;
        Ok(self.digest == Some(sum.0))
    }

    /// Passes the changes of the slice to `visit`, in order.
    pub(super) fn each_change(
        &self,
        mut visit: impl FnMut(&Change) -> io::Result<()>,
    ) -> io::Result<()> {
        let first_revision = self.slice_after.expect("the cut has a slice") + 1;
        match &self.changes_in_memory {
            Some(changes) => changes.iter().try_for_each(|change| visit(change)),
            None => self
                .view()
                .changes(Revision {
                    main: first_revision,
                    sub: 0,
                })
                .try_for_each(|change| visit(&*change?)),
        }
    }

    /// Writes the base. The cut must have been taken for [`Streams::SliceAndBase`].
    pub fn write_base(&self, out: &mut dyn Write) -> io::Result<()> {
        self.view().write(out)
    }

    fn view(&self) -> &GroupView {
        self.view
            .as_ref()
            .expect("the cut was taken for this stream")
    }
}
