//! The directory's part in restoring a backup for a tenant that has no live (not deleted) group.
//!
//! The directory is the Raft group that stores a record of each group. A tenant is the identity in a group's client certificates.
//! A restore takes two steps, each of which is one request:
//! 1. The first records an *import*: a new group that receives the data, and serves no client yet.
//! 2. The second gives the import to the tenant.
//!
//! Both requests carry `wanted`, the group record that the tenant should have in the end. Its ids tell three kinds of tenant apart:
//!
//! | Tenant | `tenant_id` | `tenant_directory_id` |
//! |---|---|---|
//! | A tenant of this directory, whose group was deleted | its id | 0, which stands for this directory |
//! | A tenant of another cluster | its id | the id of that cluster's directory |
//! | A new tenant with a copy of the data (a *clone*) | 0 | 0 |
//!
//! `replacement.rs` handles a tenant that has a live group.

use multiraft_proto::cluster::group_record::State;
use multiraft_proto::cluster::{GroupRecord, RestoreGroupRequest};
use tonic::Status;

use super::authorities::update_authorities;
use super::replacement::{is_import, refuse, with_tenant_of};
use super::{Directory, voters_or_default};
use crate::internal::tenant_of;
use crate::record::label;
use crate::{Change, is_live};

/// The `predecessor` of an import that replaces no group. That field otherwise holds the id of the replaced group, or 0 for a group
/// that was not imported.
const NO_PREDECESSOR: u32 = u32::MAX;
/// The label by which a repeated command finds the import of its earlier attempt.
const RESTORE_LABEL: &str = "restoring";

/// Returns the label value that identifies a restore: the tenant, or the name of a clone.
fn restore_label_value(wanted: &GroupRecord) -> String {
    match wanted.tenant_id {
        0 => wanted.name.clone(),
        tenant => format!("{}/{tenant}", wanted.tenant_directory_id),
    }
}

/// Whether `group` is an import that was recorded for this restore, and does not serve the tenant yet.
fn is_import_for(group: &GroupRecord, wanted: &GroupRecord) -> bool {
    group.predecessor == NO_PREDECESSOR
        && is_import(group)
        && group.labels.get(RESTORE_LABEL) == Some(&restore_label_value(wanted))
}

impl Directory {
    /// Performs one of the two steps of a restore. A request with an importer (the node that receives the data) creates the
    /// import's record. A request with an import's id gives that group to the tenant.
    pub(crate) fn restore_group(&self, request: &RestoreGroupRequest) -> Result<Change, Status> {
        let mut wanted = GroupRecord {
            group_id: 0,
            state: State::Active.into(),
            ..request.wanted.clone().unwrap_or_default()
        };
        // The request may name this directory by its real id. The record must have 0 instead.
        if wanted.tenant_id == 0 || wanted.tenant_directory_id == self.cluster().directory_id {
            wanted.tenant_directory_id = 0;
        }
        let import = self.catalog.group(request.import_id);
        // A repeated request finds that its group already serves the tenant, and changes nothing. `first_revision` is the key-value
        // revision at which the restored group starts.
        let is_done = |group: &&GroupRecord| {
            let was_restored = is_live(group) && group.predecessor == NO_PREDECESSOR;
            was_restored
                && group.name == wanted.name
                && group.first_revision == request.first_revision
        };
        if let Some(done) = import.filter(is_done) {
            return Ok(Change::of_group(done, done.clone()));
        }
        let former = self.former_group(&wanted)?;
        if let Some(former) = former {
            Self::keep_revocations(&mut wanted, former)?;
        }
        let warning = self
            .clear_port_if_taken(&mut wanted)
            .map(|cause| format!("the group has no port, because {}", cause.message()));
        self.validate_group(None, &wanted)?;
        // An importer of 0 means that the request names none.
        match (request.importer, import) {
            // The first step.
            (importer @ 1.., None) => self.prepare_restore(&wanted, importer),
            // The second step.
            (0, Some(import)) if is_import_for(import, &wanted) => {
                self.check_import_quorum(import)?;
                // A clone gets a new tenant, whose id equals its group id.
                if wanted.tenant_id == 0 {
                    wanted.tenant_id = import.group_id;
                }
                let new = GroupRecord {
                    first_revision: request.first_revision,
                    ..with_tenant_of(&wanted, import)
                };
                let mut change = Change::of_group(import, new);
                // The tenant's deleted group, if there is one, gets a reference to the new group.
                change.groups.extend(former.map(|former| GroupRecord {
                    successor: import.group_id,
                    ..former.clone()
                }));
                change.response.warnings.extend(warning);
                Ok(change)
            }
            (0, Some(import)) => refuse(format!(
                "group {} is no import for this tenant: another command may have superseded it",
                import.group_id
            )),
            (0, None) | (1.., Some(_)) => Err(Status::invalid_argument(
                "name either an importer or an import",
            )),
        }
    }

    /// Carries over the credential revocations from the tenant's former record. Credentials may have been revoked after the backup
    /// was taken, and a restore must not make them valid again.
    fn keep_revocations(wanted: &mut GroupRecord, former: &GroupRecord) -> Result<(), Status> {
        if former.state() == State::Deleted {
            // A deleted group keeps its data until it is *purged*. Until then, its record has the whole policy (the tenant's settings)
            // and the tenant's certificate authorities (CAs).
            wanted.policy = former.policy;
            wanted.authorities.clone_from(&former.authorities);
        } else if let Some(former_policy) = former.policy {
            // The former group is purged. Its record keeps only the generation numbers of the newest and the
            // oldest valid credentials. Each rotation of the credentials starts a new generation.
            let policy = wanted.policy.get_or_insert_default();
            policy.credential_generation = policy
                .credential_generation
                .max(former_policy.credential_generation);
            policy.oldest_credential_generation = policy
                .oldest_credential_generation
                .max(former_policy.oldest_credential_generation);
            // This removes the CAs that the merged policy revokes.
            update_authorities(wanted, None)?;
        }
        Ok(())
    }

    /// Returns the last group that the tenant had in this directory. Fails if that group may still accept writes.
    fn former_group(&self, wanted: &GroupRecord) -> Result<Option<&GroupRecord>, Status> {
        if wanted.tenant_id == 0 {
            return Ok(None);
        }
        // `tenant_of` returns the ids of the directory and the tenant. Both calls use 0 for this directory.
        let former = self
            .catalog
            .groups()
            .filter(|group| tenant_of(group, 0) == tenant_of(wanted, 0))
            .last();
        match former {
            Some(group) if is_live(group) => Err(Status::already_exists(format!(
                "the tenant has group {} already",
                label(group)
            ))),
            // `pending` stays set until the group's own log has recorded the deletion.
            Some(group) if group.pending.is_some() => Err(Status::failed_precondition(format!(
                "group {} has not logged its deletion: start its nodes, or repeat the deletion with --force",
                group.group_id
            ))),
            // The request names a tenant of this directory, but no group has had that tenant id yet. A later group could get
            // the id, and would then accept this tenant's certificates.
            None if wanted.tenant_directory_id == 0 => Err(Status::not_found(format!(
                "this directory never had tenant {}",
                wanted.tenant_id
            ))),
            former => Ok(former),
        }
    }

    /// Performs the first step: it records a new import on the node `importer`.
    fn prepare_restore(&self, wanted: &GroupRecord, importer: u32) -> Result<Change, Status> {
        let voters = voters_or_default(self.managed_voters(wanted), self.cluster().default_voters)?;
        let import = GroupRecord {
            voters,
            policy: wanted.policy,
            labels: [(RESTORE_LABEL.to_owned(), restore_label_value(wanted))].into(),
            predecessor: NO_PREDECESSOR,
            ..GroupRecord::default()
        };
        self.record_import(import, importer, |group| is_import_for(group, wanted))
    }
}
