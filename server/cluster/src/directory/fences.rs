//! Prevents two groups from serving clients under the same name or port.
//!
//! The directory (the cluster's metadata group) keeps a record of each group, with its name. A node's copy of the records may be
//! stale, so a changed record alone does not stop a group from serving under its former name.
//!
//! The group therefore commits the change to its own log, in an entry that is called a *fence*. After that entry, the group refuses
//! calls under its former name. Until the fence is committed, the record lists the fence as `pending`, and the directory gives the name
//! to no other group. The same holds for a port.
//!
//! The fence of a group that is deleted, or that a restored group replaces, also *seals* it: the group then refuses all clients.
//!
//! ```text
//! delete, rename, replace ─▶ the record reserves the name ─▶ the group's leader commits and reports a fence ─▶ the name is free
//! ```

use multiraft_proto::cluster::GroupRecord;
use tonic::Status;

use super::Directory;
use super::groups::to_tombstone;
use crate::record::{is_sealed, label, port};
use crate::{Change, is_live, list, members};

/// Whether a change of a group's record waits for the group's fence.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fencing {
    /// The change is complete only when the group has committed its fence to its log.
    Logged,
    /// The change is complete at once (`--force`). A member that has not received the new record may keep serving.
    Forced,
}

impl Fencing {
    pub fn from_force_flag(is_forced: bool) -> Self {
        if is_forced {
            Self::Forced
        } else {
            Self::Logged
        }
    }
}

/// Clears the record's pending fence.
///
/// A deletion can ask that a purge (the final removal of the group's data) follows its fence at once. The record then becomes a
/// tombstone, which marks the group as purged.
pub(super) fn without_pending_fence(mut group: GroupRecord) -> GroupRecord {
    match group.pending.take() {
        Some(pending) if pending.purges => to_tombstone(group),
        Some(_) | None => group,
    }
}

/// Gives the record `new` a pending fence if its port differs from that in `old`, and reserves the former port until then.
///
/// The change needs no quorum. A group that cannot log it only keeps its former port from other groups.
pub(super) fn fence_port_change(old: &GroupRecord, new: &mut GroupRecord) {
    if port(old) == port(new) {
        return;
    }
    let reserved = &mut new.pending.get_or_insert_default().ports;
    let former = port(old).map(u32::from);
    reserved.extend(former.filter(|former| !reserved.contains(former)));
}

impl Directory {
    /// Returns the change from `old` to `new`.
    ///
    /// The new record gets a pending fence if the group is renamed, deleted, undeleted or sealed, or if an earlier fence is still
    /// pending. It gets none if the change is forced.
    pub(super) fn change_with_fence(
        &self,
        old: &GroupRecord,
        mut new: GroupRecord,
        fencing: Fencing,
    ) -> Result<Change, Status> {
        let changes_name_or_seal = (&old.name, is_live(old), is_sealed(old))
            != (&new.name, is_live(&new), is_sealed(&new));
        let needs_fence = changes_name_or_seal || old.pending.is_some();
        if !needs_fence {
            return Ok(Change::of_group(old, without_pending_fence(new)));
        }
        if fencing == Fencing::Forced {
            let mut change = Change::of_group(old, without_pending_fence(new));
            change.response.warnings.extend(self.unfenced_warning(old));
            return Ok(change);
        }
        let pending = new.pending.get_or_insert_default();
        // A group that is live (not deleted) needs a quorum to commit the fence. Its former name stays reserved until then.
        if changes_name_or_seal && is_live(old) {
            self.check_quorum(old)?;
            if !old.name.is_empty() && !pending.names.contains(&old.name) {
                pending.names.push(old.name.clone());
            }
        }
        Ok(Change::of_group(old, new))
    }

    fn down_nodes(&self, nodes: impl Iterator<Item = u32>) -> Vec<u32> {
        nodes.filter(|node| !self.is_up(*node)).collect()
    }

    /// Fails if the group clearly has no quorum to commit a fence.
    ///
    /// The record's `nodes` are the voters with data. Its `other_members` are learners and witnesses (voters without data). The record
    /// does not tell those two apart, so all `other_members` are assumed to vote and to be up.
    pub(super) fn check_quorum(&self, group: &GroupRecord) -> Result<(), Status> {
        let down_nodes = self.down_nodes(group.nodes.iter().copied());
        if 2 * down_nodes.len() < group.nodes.len() + group.other_members.len() {
            return Ok(());
        }
        Err(Status::failed_precondition(format!(
            "nothing was changed: group {} has no quorum to log this, because its nodes {} are down: start them, or add --force",
            label(group),
            list(&down_nodes)
        )))
    }

    /// Returns the warning for a forced change, if some members are down and may therefore keep serving.
    pub(super) fn unfenced_warning(&self, group: &GroupRecord) -> Option<String> {
        let down_nodes = self.down_nodes(members(group));
        (!down_nodes.is_empty()).then(|| {
            format!(
                "group {} has not logged the change: the nodes {} may serve it as before until they reach the cluster",
                group.group_id,
                list(&down_nodes)
            )
        })
    }
}
