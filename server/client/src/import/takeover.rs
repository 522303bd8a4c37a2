//! Imports a snapshot as a new group that takes over a tenant, when a backup is restored or a group is replaced. A *tenant* is the
//! identity in a group's client certificates, so the tenant's clients reach the new group with the certificates that they have.
//!
//! `Takeover::run` has three steps:
//! 1. It records the new group in the *directory*, the Raft group that stores the records of a cluster's nodes and groups.
//! 2. It uploads the data to one node, the *importer*, and waits until at least a quorum of the voters has the data.
//! 3. It gives the new group the tenant's name and credentials.
//!
//! In a group's record, `voters` is the wanted number of voters, and `nodes` lists the current ones.

use multiraft_proto::admin::{ImportOptions, ImportResponse};
use multiraft_proto::cluster::group_record::State;
use multiraft_proto::cluster::node_record::Wish;
use multiraft_proto::cluster::node_state::Health;
use multiraft_proto::cluster::{
    Changed, DeleteGroupRequest, GroupRecord, ReplaceGroupRequest, RestoreGroupRequest,
};
use multiraft_proto::etcdserverpb::AuthStatusRequest;

use crate::cluster::{Directory, Progress};
use crate::text::{escape, group_title};
use crate::{Error, Warning};

/// The minimum gap between the tenant's last known key-value revision and the imported group's first one, so that no revision is used
/// twice. The gap allows for writes during the import, and for writes that the queried replicas have not applied yet.
pub const REVISION_GAP: u64 = 1_000_000_000;
/// How often the live group is asked whether its users have changed. One election must not undo a long import.
const USER_CHECKS: usize = 3;

/// The tenant that gets the imported group.
pub enum Target {
    /// The tenant of this live group, which the import replaces.
    Live(GroupRecord),
    /// A tenant without a live group. The record has the name and settings that the new group gets.
    Absent(GroupRecord),
}

/// An import that takes over a tenant.
pub struct Takeover {
    pub target: Target,
    /// Whether the import continues even if the old group cannot report its revision, or cannot commit the log entry that marks it
    /// as replaced.
    pub is_forced: bool,
    /// Whether the new group gets the snapshot's users, roles and authentication switch, and not those of the live group.
    pub restores_users: bool,
}

/// Returns the nodes that can take a replica: they are active, are up, and have free space or an unknown capacity (0). An unknown
/// health counts as up, because a new leader of the directory has not heard from all nodes yet.
pub fn usable_nodes(directory: &Directory) -> Vec<u32> {
    // `survey` is the cluster's status as last fetched. A node's `wish` is the state that the operator has requested for it.
    let healthy = directory
        .survey
        .nodes
        .iter()
        .filter(|node| matches!(node.health(), Health::Up | Health::Unknown))
        .filter(|node| node.capacity_bytes == 0 || node.used_bytes < node.capacity_bytes);
    healthy
        .flat_map(|node| &node.record)
        .filter(|record| record.wish() == Wish::Active)
        .map(|record| record.node_id)
        .collect()
}

/// Returns the number of voters that an imported group needs before it serves. This is a majority of `voters`, or of the active
/// nodes if there are fewer of those.
pub fn import_quorum(voters: u32, active_nodes: usize) -> usize {
    active_nodes.min(voters as usize) / 2 + 1
}

/// One of the import's two requests to the directory.
#[derive(Clone, Copy)]
enum Step {
    /// Creates the record of the new group, whose data the node `importer` will receive.
    Record { importer: u32 },
    /// Assigns the filled group to the tenant.
    Assign { group_id: u32, first_revision: i64 },
}

impl Takeover {
    /// Fails early, before any change, if the directory would refuse the import. `cluster_groups` has the records of all groups.
    pub fn check(
        &self,
        directory: &Directory,
        cluster_groups: &[GroupRecord],
    ) -> Result<(), Error> {
        let (Target::Live(group) | Target::Absent(group)) = &self.target;
        let has_same_name = |other: &&GroupRecord| {
            matches!(other.state(), State::Creating | State::Active) && other.name == group.name
        };
        let needs_free_name = matches!(self.target, Target::Absent(_)) && !group.name.is_empty();
        if let Some(name_owner) = cluster_groups
            .iter()
            .find(has_same_name)
            .filter(|_| needs_free_name)
        {
            let (name, id) = (escape(group.name.as_bytes()), name_owner.group_id);
            return Err(directory.refused(format!("the name {name} is taken by group {id}")));
        }
        let default_voters = directory.survey.cluster.unwrap_or_default().default_voters;
        // The cluster chooses the members of a managed group, and the operator chooses those of a pinned group.
        let is_managed = group.voters != 0 && !group.is_pinned;
        check_nodes(
            directory,
            if is_managed {
                group.voters
            } else {
                default_voters
            },
        )
    }

    /// Returns the options for the import. The new group's first revision is `bump_revision` plus the highest of these revisions:
    /// - the snapshot's revision;
    /// - the current revision of the live group, if there is one;
    /// - the `first_revision` in the tenant's record, which an earlier import has set;
    /// - `known_revision`, which the caller knows the tenant to have reached, for example from a backup.
    pub async fn options(
        &self,
        directory: &Directory,
        bump_revision: u64,
        known_revision: i64,
    ) -> Result<ImportOptions, Error> {
        let (group, live_revision) = match &self.target {
            Target::Live(group) => (group, self.highest_revision(directory, group).await?),
            Target::Absent(group) => (group, 0),
        };
        // The node raises the snapshot's revision to at least `least_revision`, and then adds `bump_revision`.
        Ok(ImportOptions {
            name: group.name.clone(),
            bump_revision,
            least_revision: live_revision.max(group.first_revision).max(known_revision),
            restores_users: self.restores_users,
        })
    }

    /// Runs the whole import. `fill` uploads the data to the node `importer`, as the group with the given id.
    pub async fn run<E: From<Error>, F: Future<Output = Result<ImportResponse, E>>>(
        &self,
        directory: &mut Directory,
        importer: u32,
        fill: impl FnOnce(u32) -> F,
        on_progress: impl FnMut(&Progress),
    ) -> Result<Changed, E> {
        // Step 1: record the new group in the directory.
        let new_group = self
            .send_step(directory, Step::Record { importer })
            .await?
            .groups
            .pop()
            .unwrap_or_default();
        // Step 2: upload the data, and wait until the group has enough voters.
        let filling = async {
            check_nodes(directory, new_group.voters)?;
            let response = tokio::select! {
                response = fill(new_group.group_id) => response?,
                failure = directory.wait_for_failure(importer) => return Err(failure.into()),
            };
            directory
                .wait_for_voters(new_group.group_id, on_progress)
                .await?;
            self.check_users_unchanged(directory, &response).await?;
            Ok(response)
        };
        let response = match Box::pin(filling).await {
            Ok(filled) => filled,
            Err(failure) => {
                self.undo(directory, &new_group).await;
                return Err(failure);
            }
        };
        // Step 3: assign the group to the tenant.
        let assignment = Step::Assign {
            group_id: new_group.group_id,
            first_revision: response.backup.as_ref().map_or(0, |backup| backup.revision),
        };
        let mut changed = self.send_step(directory, assignment).await?;
        for group in changed
            .groups
            .iter()
            .filter(|group| group.group_id == new_group.group_id)
        {
            let (title, count, voters) = (group_title(group), group.nodes.len(), group.voters);
            let has_other_users = response.replaced_users.is_some() && !response.keeps_users;
            changed.warnings.extend(has_other_users.then(|| format!(
                "{title} has the users of the backup, which has authentication enabled while the replaced group had not"
            )));
            // `is_full` means that the imported data already fills the group's storage quota.
            changed.warnings.extend(response.is_full.then(|| format!(
                "{title} is at its quota, and refuses puts: delete keys and compact, or use `multiraft group set --quota`"
            )));
            changed.warnings.extend((count < voters as usize).then(|| format!(
                "{title} has {count} of its {voters} voters: `multiraft cluster plan` shows what the others wait for"
            )));
        }
        Ok(changed)
    }

    /// Fails if the live group's users have changed since the importing node read them. The replacement would undo that change,
    /// which may be `auth enable`. A forced replacement cannot check this, because it needs no quorum.
    async fn check_users_unchanged(
        &self,
        directory: &Directory,
        response: &ImportResponse,
    ) -> Result<(), Error> {
        let (Target::Live(old), Some(read), false) =
            (&self.target, &response.replaced_users, self.is_forced)
        else {
            return Ok(());
        };
        let (client, mut attempts) = (directory.client().clone().for_work(), 1);
        let current = loop {
            let request = client.group_request(&old.group_id.into(), AuthStatusRequest {});
            let mut auth = client.auth();
            match client
                .answer(directory.what, auth.auth_status(request))
                .await
            {
                Err(error) if error.is_node_specific() && attempts < USER_CHECKS => attempts += 1,
                outcome => break outcome?,
            }
        };
        if (current.enabled, current.auth_revision) == (read.enabled, read.auth_revision) {
            return Ok(());
        }
        Err(directory.refused(format!(
            "the users of {} have changed during the import: repeat the command",
            group_title(old)
        )))
    }

    /// Sends one of the import's two requests to the directory.
    async fn send_step(&self, directory: &Directory, step: Step) -> Result<Changed, Error> {
        // Both steps use the same message type. The fields of the other step are 0.
        let (importer, import_id, first_revision) = match step {
            Step::Record { importer } => (importer, 0, 0),
            Step::Assign {
                group_id,
                first_revision,
            } => (0, group_id, first_revision),
        };
        Ok(match &self.target {
            Target::Live(old) => {
                let request = ReplaceGroupRequest {
                    group_id: old.group_id,
                    importer,
                    successor: import_id,
                    first_revision,
                    is_forced: self.is_forced,
                };
                directory.replace_group(request).await?
            }
            Target::Absent(wanted) => {
                let request = RestoreGroupRequest {
                    wanted: Some(wanted.clone()),
                    importer,
                    import_id,
                    first_revision,
                };
                directory.restore_group(request).await?
            }
        })
    }

    /// Deletes the group of a failed import, and reports the outcome as a warning.
    async fn undo(&self, directory: &Directory, new: &GroupRecord) {
        let deletion = DeleteGroupRequest {
            group: new.group_id.to_string(),
            is_immediate: true,
            is_forced: true,
        };
        let outcome = match directory.delete_group(deletion).await {
            Ok(_) => "the import is undone".to_owned(),
            Err(error) => format!("the next attempt deletes {}: {error}", group_title(new)),
        };
        let text = match &self.target {
            Target::Live(old) => format!("{} is unchanged, and {outcome}", group_title(old)),
            Target::Absent(_) => outcome,
        };
        warn(directory, &text);
    }

    /// Returns the highest revision of any replica of the group.
    async fn highest_revision(
        &self,
        directory: &Directory,
        group: &GroupRecord,
    ) -> Result<i64, Error> {
        let statuses = directory.statuses(&[group.group_id.into()]).await?;
        let replicas = statuses.iter().flat_map(|status| &status.groups);
        let revision = replicas.map(|replica| replica.revision).max().unwrap_or(0);
        if revision == 0 {
            let cause = format!("no replica of {} tells its revision", group_title(group));
            if !self.is_forced {
                let message = format!("{cause}: start its nodes, or add --force");
                return Err(directory.refused(message));
            }
            let advice = "the bump must exceed the number of writes since the snapshot";
            warn(directory, &format!("{cause}: {advice}"));
        }
        Ok(revision)
    }
}

/// Fails unless enough nodes are usable for a quorum. This is checked first, because a long upload would otherwise be wasted.
fn check_nodes(directory: &Directory, voters: u32) -> Result<(), Error> {
    let (needed, usable) = (
        directory.import_quorum(voters),
        usable_nodes(directory).len(),
    );
    if usable >= needed {
        return Ok(());
    }
    Err(directory.refused(format!(
        "the new group needs {needed} active nodes that are up, and `multiraft node list` shows {usable} with free \
         disk space: start, activate or add nodes"
    )))
}

fn warn(directory: &Directory, text: &str) {
    let line = format!("warning: {}", escape(text.as_bytes()));
    directory.options.warn(Warning::Import(line));
}
