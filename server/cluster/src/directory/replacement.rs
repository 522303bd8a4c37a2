//! Restores a backup over a live group, by replacing that group with a new one that holds the imported data. The new group takes
//! over the *tenant*, which is the identity in the old group's client certificates, so that those certificates stay valid.
//!
//! The directory, which stores the records of all groups, carries out a replacement in these steps:
//!
//! 1. It records the new group, the *import*, under the name `restoring-ID`. The old group is the import's `predecessor`.
//! 2. One node, the *importer*, receives the data. Further nodes join until the import has a majority of its planned voters.
//! 3. The old group's record names the import as its `successor`. This *seals* the old group, which must refuse all clients.
//! 4. The old group commits a *fence*, which makes the seal take effect.
//! 5. One transaction, the *swap*, deletes the old group and gives its tenant to the import.
//!
//! A fence is an entry in a group's own log that makes a change of the group's record take effect, such as a seal or a new name.
//!
//! The client sends two requests: one for step 1, and one for step 3. A forced replacement (`Fencing::Forced`) skips steps 3 and 4:
//! its second request performs step 5 at once. A normal replacement (`Fencing::Logged`) waits for the fence.

use multiraft_proto::cluster::group_record::State;
use multiraft_proto::cluster::{GroupRecord, Policy, ReplaceGroupRequest, Sighting};
use multiraft_server_client::import::takeover::import_quorum;
use tonic::Status;

use super::Directory;
use super::fences::Fencing;
use super::groups::{allocate_group_id, to_tombstone};
use crate::record::{is_sealed, label};
use crate::{Change, is_live};

fn import_name(id: u32) -> String {
    format!("restoring-{id}")
}

/// Whether `group` is an import that waits to replace `old`. A renamed group no longer counts as an import, so an operator can keep
/// it as an ordinary group.
fn is_import_for(group: &GroupRecord, old: &GroupRecord) -> bool {
    group.predecessor == old.group_id && is_import(group)
}

/// Whether a group is an import: it receives or holds the data of a backup, and has not taken over its tenant yet.
///
/// A deleted group is no import, and neither is one that is itself being replaced. `is_sealed` is true in both cases.
pub fn is_import(group: &GroupRecord) -> bool {
    !is_sealed(group) && lacks_tenant(group)
}

/// Whether a group is an import, or was deleted as one. No client has ever been its tenant.
pub fn lacks_tenant(group: &GroupRecord) -> bool {
    group.predecessor != 0 && group.name == import_name(group.group_id)
}

/// Keeps a group that gets a new name from becoming an import again. Call it whenever an operator may have changed a name.
///
/// A former import still has its `predecessor`, so only its name distinguishes it from an import. If it returns to the name of its
/// import, it loses that field instead. A group that has not started keeps the field, because it still waits for its data.
pub(super) fn keep_ordinary(old: &GroupRecord, new: &mut GroupRecord) {
    if old.name != new.name && is_import(new) && new.state() != State::Creating {
        new.predecessor = 0;
    }
}

pub(super) fn refuse<T>(why: String) -> Result<T, Status> {
    Err(Status::failed_precondition(why))
}

/// Returns the record of `import` after it has taken over the tenant, name, credentials and settings of the record `source`.
pub(super) fn with_tenant_of(source: &GroupRecord, import: &GroupRecord) -> GroupRecord {
    GroupRecord {
        name: source.name.clone(),
        tenant_id: source.tenant_id,
        tenant_directory_id: source.tenant_directory_id,
        labels: source.labels.clone(),
        policy: source.policy,
        authorities: source.authorities.clone(),
        // `pending` asks a group to commit a fence. This fence makes the import's new name take effect.
        pending: Some(import.pending.clone().unwrap_or_default()),
        ..import.clone()
    }
}

impl Directory {
    /// Handles one of the two requests of a replacement. A request with an importer creates the import's record. A request with a
    /// successor seals the old group. An id of 0 means that the field is not set.
    pub(crate) fn replace_group(&self, request: &ReplaceGroupRequest) -> Result<Change, Status> {
        let old = self.find_ordinary_group(&request.group_id.to_string())?;
        let fencing = Fencing::from_force_flag(request.is_forced);
        let is_repeated = request.successor != 0 && old.successor == request.successor;
        // The first arms refuse or skip a request of either kind. The last two arms carry it out.
        match (request.importer, request.successor) {
            (0, 0) | (1.., 1..) => Err(Status::invalid_argument(
                "name either an importer or a successor",
            )),
            // The request repeats a replacement that is complete, so it succeeds without a change.
            _ if !is_live(old) && is_repeated => Ok(Change::of_group(old, old.clone())),
            _ if !is_live(old) => refuse(format!(
                "group {} was deleted or replaced meanwhile",
                old.group_id
            )),
            _ if old.state() == State::Creating => {
                refuse(format!("group {} has not started yet", label(old)))
            }
            // Another replacement has already sealed the group. Only a forced request may supersede that replacement.
            _ if old.successor != 0 && !is_repeated && fencing == Fencing::Logged => {
                refuse(format!(
                    "group {} is being replaced by group {}, and has not logged that yet: start its nodes, or add --force",
                    label(old),
                    old.successor
                ))
            }
            (0, _) => self.seal_for_successor(old, request, fencing),
            (importer, 0) => self.prepare_import(old, importer, fencing),
        }
    }

    /// Fails unless the import is active and has a majority of its planned voters. The planner, which places replicas, adds the other
    /// voters later.
    pub(super) fn check_import_quorum(&self, import: &GroupRecord) -> Result<(), Status> {
        let needed = import_quorum(import.voters, self.active_nodes().count());
        if import.state() != State::Active || import.nodes.len() < needed {
            return refuse(format!(
                "group {} does not have {needed} voters yet",
                import.group_id
            ));
        }
        Ok(())
    }

    /// Creates the record of an import for `old`. Unless the replacement is forced, `old` needs a quorum to commit its fence later.
    fn prepare_import(
        &self,
        old: &GroupRecord,
        importer: u32,
        fencing: Fencing,
    ) -> Result<Change, Status> {
        if fencing == Fencing::Logged {
            self.check_quorum(old)?;
        }
        let import = GroupRecord {
            voters: self.managed_voters(old),
            policy: old.policy,
            predecessor: old.group_id,
            ..GroupRecord::default()
        };
        self.record_import(import, importer, |group| is_import_for(group, old))
    }

    /// Creates the record of an import with its id, temporary name and first node. `is_leftover` selects the imports of earlier
    /// attempts. Their data is purged, and only a minimal record (a tombstone) of each remains.
    pub(super) fn record_import(
        &self,
        import: GroupRecord,
        importer: u32,
        is_leftover: impl Fn(&GroupRecord) -> bool,
    ) -> Result<Change, Status> {
        let is_active = self.active_nodes().any(|node| node.node_id == importer);
        if !is_active || !self.is_up(importer) {
            return refuse(format!(
                "node {importer} takes no new group: name an active, healthy node in --endpoint"
            ));
        }
        let mut cluster = self.cluster();
        let mut id = allocate_group_id(&mut cluster)?;
        // An operator may have given the import's name to an ordinary group.
        while self.is_name_reserved(&import_name(id)) {
            id = allocate_group_id(&mut cluster)?;
        }
        let new = GroupRecord {
            group_id: id,
            tenant_id: id,
            name: import_name(id),
            state: State::Creating.into(),
            nodes: vec![importer],
            // Port 0 means none. The tenant's port stays with the old group until the swap.
            policy: import.policy.map(|policy| Policy { port: 0, ..policy }),
            ..import
        };
        self.validate_group(None, &new)?;
        let mut change = Change::of_group(&GroupRecord::default(), new);
        change.cluster = Some(cluster);
        let leftovers = self.catalog.groups().filter(|group| is_leftover(group));
        change.groups.extend(leftovers.cloned().map(to_tombstone));
        Ok(change)
    }

    fn is_name_reserved(&self, name: &str) -> bool {
        !self.catalog.named(name).is_empty() || self.catalog.former_name_holder(name).is_some()
    }

    /// Seals `old` in favour of the import that the request names. A forced request swaps the two groups at once.
    fn seal_for_successor(
        &self,
        old: &GroupRecord,
        request: &ReplaceGroupRequest,
        fencing: Fencing,
    ) -> Result<Change, Status> {
        let id = request.successor;
        let Some(import) = self
            .catalog
            .group(id)
            .filter(|import| is_import_for(import, old))
        else {
            return refuse(format!(
                "group {id} is no import for group {}: another command may have superseded it",
                label(old)
            ));
        };
        self.check_import_quorum(import)?;
        let import = GroupRecord {
            // The key-value revision with which the import takes over.
            first_revision: request.first_revision,
            ..import.clone()
        };
        if fencing == Fencing::Forced {
            let mut change = self.swap_groups(old, &import);
            // Members of `old` that are down have not seen the swap, and may keep serving.
            change.response.warnings.extend(self.unfenced_warning(old));
            return Ok(change);
        }
        let sealed = GroupRecord {
            successor: id,
            ..old.clone()
        };
        let mut change = self.change_with_fence(old, sealed, fencing)?;
        change.groups.push(import);
        Ok(change)
    }

    /// Completes one replacement whose old group has committed its fence (step 5). The periodic tick of the directory's leader calls
    /// this. The swap is returned as a `Change` of its own, so that both records are written in one transaction.
    pub(super) fn finish_sealed_replacement(&mut self) -> Option<Change> {
        // A sighting is a report from a group's leader, and `is_fenced` says that the group has committed its fence. `is_credible`
        // rejects an outdated report, such as one from a leader that an operator has excluded from the group after a loss of quorum.
        let group_with_committed_fence = |sighting: &Sighting| {
            let old = self.catalog.group(sighting.group_id)?;
            let is_being_replaced = old.successor != 0 && is_live(old);
            (is_being_replaced && sighting.is_fenced && self.is_credible(old, sighting))
                .then_some(old)
        };
        let old = self
            .sightings
            .values()
            .find_map(group_with_committed_fence)?
            .clone();
        self.sightings.remove(&old.group_id);
        let successor = self.catalog.group(old.successor);
        if let Some(import) = successor.filter(|group| is_import_for(group, &old)) {
            return Some(self.swap_groups(&old, import));
        }
        // The import was deleted or renamed meanwhile, so the old group serves again.
        let unsealed = GroupRecord {
            successor: 0,
            ..old.clone()
        };
        Some(Change::of_group(&old, unsealed))
    }

    /// Deletes `old` and gives its tenant to `import`. The tenant's settings are copied only now, so credentials that were revoked
    /// during the import stay revoked.
    fn swap_groups(&self, old: &GroupRecord, import: &GroupRecord) -> Change {
        assert!(
            is_live(old) && import.tenant_id == import.group_id,
            "a tenant has one group, and a group one tenant"
        );
        let replaced = GroupRecord {
            successor: import.group_id,
            pending: None,
            ..self.marked_as_deleted(old)
        };
        let mut change = Change::of_group(old, replaced);
        change.groups.push(GroupRecord {
            // `voters` is the planned number of voters. A pinned group has its members chosen by hand instead, so its import keeps
            // the number that `prepare_import` derived.
            voters: if old.is_pinned {
                import.voters
            } else {
                old.voters
            },
            // The nodes to which the operator has asked to move the group.
            destination: old.destination.clone(),
            ..with_tenant_of(old, import)
        });
        change
    }
}
