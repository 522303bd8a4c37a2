//! `group import --replace`: a tenant gets the state of a snapshot, and keeps its name, credentials and settings.

use clap::Args;
use multiraft_proto::admin::ImportOptions;
use multiraft_proto::cluster::node_record::Wish;
use multiraft_proto::cluster::node_state::Health;
use multiraft_proto::cluster::{DeleteGroupRequest, GroupRecord, ReplaceGroupRequest};
use multiraft_server_client::GroupRef;
use multiraft_server_client::cluster::Directory;
use multiraft_server_client::groups::own_member;
use multiraft_server_service::config::values::parse_group;

use super::backup_verbs::{BumpArgs, upload};
use super::source::Source;
use crate::cli::progress::show_progress;
use crate::cli::record_text::{group_title, lines, print_changed, print_warnings, runs_on};
use crate::cli::{Failure, ImportArgs};

/// The least distance from the tenant's last known revision. It covers the writes during the import, and those that a replica lacks.
const REVISION_GAP: u64 = 1_000_000_000;

/// The flags of `group import` for a replacement.
#[derive(Debug, Default, Args)]
pub(crate) struct ReplaceArgs {
    /// Replace the data of the existing group GROUP.
    ///
    /// The tenant keeps its name, certificates, policy, labels and port. etcd's users, roles and `auth enable` come from the
    /// snapshot. The revision rises by at least a billion and is marked
    /// compacted. The old group serves until the new one has all its voters. The flag needs a directory and --confirm.
    #[arg(long, conflicts_with = "follow")]
    pub replace: bool,
    /// The group's name or id again, to confirm the loss of its present data.
    #[arg(long, value_name = "GROUP", requires = "replace", value_parser = parse_group)]
    confirm: Option<GroupRef>,
    /// Replace a group that has no quorum.
    ///
    /// Nodes that are cut off may serve the old group until they reach the cluster.
    #[arg(long, requires = "replace")]
    force: bool,
}

pub(super) async fn replace(
    args: ImportArgs,
    bump: BumpArgs,
    flags: ReplaceArgs,
) -> Result<(), Failure> {
    let group = &args.group;
    if flags.confirm.as_ref() != Some(group) {
        return Err(Failure::Usage {
            message: format!(
                "this replaces all data of group {group}: say so with --confirm {group}"
            ),
        });
    }
    let (bump_revision, source) = (bump.amount()?.max(REVISION_GAP), Source::new(&args.source)?);
    let mut directory = Directory::connect("import", &args.connection.options()).await?;
    let (old, _) = directory.group(group).await?;
    let options = ImportOptions {
        name: old.name.clone(),
        bump_revision,
        least_revision: highest_revision(&directory, &old, &flags).await?,
    };
    let client = directory.client().clone().for_work();
    let request = ReplaceGroupRequest {
        group_id: old.group_id,
        is_forced: flags.force,
        ..ReplaceGroupRequest::default()
    };
    let importer = own_member(&client, None).await?.node_id;
    let mut prepared = directory
        .replace_group(ReplaceGroupRequest {
            importer,
            ..request
        })
        .await?;
    let new = prepared.groups.pop().unwrap_or_default();
    let successor = new.group_id;
    let filling = async {
        check_nodes(&directory, &old, new.voters)?;
        let response = upload(&client, successor, options, &args, &source).await?;
        directory
            .wait_for_voters(successor, show_progress(group_title(&new)))
            .await?;
        Ok(response.backup.map_or(0, |backup| backup.revision))
    };
    let first_revision = match filling.await {
        Ok(revision) => revision,
        Err(failure) => {
            let leftover = DeleteGroupRequest {
                group: successor.to_string(),
                is_immediate: true,
                is_forced: true,
            };
            let import = match directory.delete_group(leftover).await {
                Ok(_) => "the import is undone".to_owned(),
                Err(error) => format!("the next attempt deletes {}: {error}", group_title(&new)),
            };
            print_warnings(&[format!("{} is unchanged, and {import}", group_title(&old))]);
            return Err(failure);
        }
    };
    let changed = directory
        .replace_group(ReplaceGroupRequest {
            successor,
            first_revision,
            ..request
        })
        .await?;
    let text = format!(
        "{}\nIt has replaced group {}, at revision {first_revision}. etcd's users and `auth enable` are those of the snapshot",
        lines(&changed.groups, runs_on),
        old.group_id
    );
    print_changed("import", args.connection.json, &changed, &text)
}

/// An upload can take long, and is in vain if the planner then finds no nodes for the voters.
fn check_nodes(directory: &Directory, old: &GroupRecord, voters: u32) -> Result<(), Failure> {
    let usable = directory.survey.nodes.iter().filter(|node| {
        // A new leader of the directory has not heard from all nodes yet.
        matches!(node.health(), Health::Up | Health::Unknown)
            && node
                .record
                .as_ref()
                .is_some_and(|record| record.wish() == Wish::Active)
    });
    let usable = usable.count();
    if usable >= voters as usize {
        return Ok(());
    }
    let fewer = if old.is_pinned {
        ""
    } else {
        ", or ask for fewer voters with `multiraft group set --voters`"
    };
    Err(Failure::Refused {
        what: "import",
        message: format!(
            "the new group needs {voters} active nodes that are up, and `multiraft node list` shows {usable}: start, \
             activate or add nodes{fewer}"
        ),
    })
}

/// The highest revision that a replica has, or with which the group began.
async fn highest_revision(
    directory: &Directory,
    group: &GroupRecord,
    flags: &ReplaceArgs,
) -> Result<i64, Failure> {
    let statuses = directory.statuses(&[group.group_id.into()]).await?;
    let replicas = statuses.iter().flat_map(|status| &status.groups);
    let revision = replicas.map(|replica| replica.revision).max().unwrap_or(0);
    if revision == 0 {
        let cause = format!("no replica of {} tells its revision", group_title(group));
        if !flags.force {
            let message = format!("{cause}: start or upgrade its nodes, or add --force");
            return Err(Failure::Refused {
                what: "import",
                message,
            });
        }
        print_warnings(&[format!(
            "{cause}: the bump must exceed the number of writes since the snapshot"
        )]);
    }
    Ok(revision.max(group.first_revision))
}
