//! The steps by which an imported group gets a tenant: it is recorded, filled, given its voters, and put in place.

use multiraft_proto::admin::{ImportOptions, ImportResponse};
use multiraft_proto::cluster::node_record::Wish;
use multiraft_proto::cluster::node_state::Health;
use multiraft_proto::cluster::{
    Changed, DeleteGroupRequest, GroupRecord, ReplaceGroupRequest, RestoreGroupRequest,
};

use crate::cluster::{Directory, Progress};
use crate::text::{escape, group_title};
use crate::{Error, Warning};

/// The least distance from the tenant's last known revision. It covers the writes during the import, and those that a replica lacks.
pub const REVISION_GAP: u64 = 1_000_000_000;

/// The tenant that gets the import.
pub enum Target {
    /// The tenant of this group, which is replaced.
    Live(GroupRecord),
    /// A tenant without a live group, as this record describes it.
    Absent(GroupRecord),
}

pub struct Takeover {
    pub target: Target,
    pub is_forced: bool,
}

/// The nodes that can take a replica. A new leader of the directory has not heard from all nodes yet.
pub fn usable_nodes(directory: &Directory) -> Vec<u32> {
    let up = directory
        .survey
        .nodes
        .iter()
        .filter(|node| matches!(node.health(), Health::Up | Health::Unknown));
    up.flat_map(|node| &node.record)
        .filter(|record| record.wish() == Wish::Active)
        .map(|record| record.node_id)
        .collect()
}

impl Takeover {
    /// The options of an import that begins `bump_revision` above all that the tenant has had, and above `known`.
    pub async fn options(
        &self,
        directory: &Directory,
        bump_revision: u64,
        known: i64,
    ) -> Result<ImportOptions, Error> {
        let (group, highest) = match &self.target {
            Target::Live(group) => (group, self.highest_revision(directory, group).await?),
            Target::Absent(group) => (group, 0),
        };
        Ok(ImportOptions {
            name: group.name.clone(),
            bump_revision,
            least_revision: highest.max(group.first_revision).max(known),
        })
    }

    /// Takes all steps. `fill` imports the group with a given id at the node `importer`.
    pub async fn run<E: From<Error>, F: Future<Output = Result<ImportResponse, E>>>(
        &self,
        directory: &mut Directory,
        importer: u32,
        fill: impl FnOnce(u32) -> F,
        on_progress: impl FnMut(&Progress),
    ) -> Result<Changed, E> {
        let new = self
            .step(directory, importer, (0, 0))
            .await?
            .groups
            .pop()
            .unwrap_or_default();
        let filling = async {
            self.check_nodes(directory, new.voters)?;
            let response = fill(new.group_id).await?;
            directory.wait_for_voters(new.group_id, on_progress).await?;
            Ok(response.backup.map_or(0, |backup| backup.revision))
        };
        match Box::pin(filling).await {
            Ok(revision) => Ok(self.step(directory, 0, (new.group_id, revision)).await?),
            Err(failure) => {
                self.undo(directory, &new).await;
                Err(failure)
            }
        }
    }

    async fn step(
        &self,
        directory: &Directory,
        importer: u32,
        (import_id, first_revision): (u32, i64),
    ) -> Result<Changed, Error> {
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

    async fn undo(&self, directory: &Directory, new: &GroupRecord) {
        let leftover = DeleteGroupRequest {
            group: new.group_id.to_string(),
            is_immediate: true,
            is_forced: true,
        };
        let import = match directory.delete_group(leftover).await {
            Ok(_) => "the import is undone".to_owned(),
            Err(error) => format!("the next attempt deletes {}: {error}", group_title(new)),
        };
        let text = match &self.target {
            Target::Live(old) => format!("{} is unchanged, and {import}", group_title(old)),
            Target::Absent(_) => import,
        };
        warn(directory, &text);
    }

    /// An upload can take long, and is in vain if the planner then finds no nodes for the voters.
    fn check_nodes(&self, directory: &Directory, voters: u32) -> Result<(), Error> {
        let usable = usable_nodes(directory).len();
        if usable >= voters as usize {
            return Ok(());
        }
        let fewer = match &self.target {
            Target::Live(old) if !old.is_pinned => {
                ", or ask for fewer voters with `multiraft group set --voters`"
            }
            Target::Live(_) | Target::Absent(_) => "",
        };
        Err(directory.refused(format!(
            "the new group needs {voters} active nodes that are up, and `multiraft node list` shows {usable}: start, \
             activate or add nodes{fewer}"
        )))
    }

    /// The highest revision that a replica has.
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
                let message = format!("{cause}: start or upgrade its nodes, or add --force");
                return Err(directory.refused(message));
            }
            let advice = "the bump must exceed the number of writes since the snapshot";
            warn(directory, &format!("{cause}: {advice}"));
        }
        Ok(revision)
    }
}

fn warn(directory: &Directory, text: &str) {
    let line = format!("warning: {}", escape(text.as_bytes()));
    directory.options.warn(Warning::Import(line));
}
