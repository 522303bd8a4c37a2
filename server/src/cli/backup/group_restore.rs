//! `group restore`: one point of one tenant, as a clone or in the tenant's place.
//!
//! The command reads and checks the whole point before it changes anything in the cluster.

use std::io::{self, BufWriter, Write};
use std::time::Duration;

use clap::{ArgGroup, Args};
use multiraft_proto::admin::ImportOptions;
use multiraft_proto::cluster::{GroupRecord, ListGroupsRequest, Policy};
use multiraft_server_backup::restore::Snapshot;
use multiraft_server_backup::tenants::{is_live, tenant_of};
use multiraft_server_client::GroupRef;
use multiraft_server_client::cluster::Directory;
use multiraft_server_client::import::takeover::{REVISION_GAP, Takeover, Target};
use multiraft_server_client::import::{Importer, Parts, data_part};
use multiraft_server_service::config::values::parse_group;
use serde_json::Value;

use super::args::{BucketArgs, PointArgs};
use super::former_ids;
use super::now_verb::Uploads;
use super::source::{Choice, Fallback, Source, blocking, print_either, with_progress};
use crate::cli::parsers::check_confirmed;
use crate::cli::record_text::{group_title, print_warnings, runs_on};
use crate::cli::{ConnectionArgs, Failure, print_note};

const WHAT: &str = "restore";
/// How long the command waits for the tenant's last writes to reach the bucket.
const UPLOAD_PATIENCE: Duration = Duration::from_secs(20);
const PART_BYTES: usize = 256 << 10;

#[derive(Debug, Args)]
#[command(
    group = ArgGroup::new("target").required(true).args(["clone", "replace"]),
    after_long_help = "Examples:\n  \
        multiraft group restore orders --at 15m --replace --confirm orders --config backup.toml\n  \
        multiraft group restore orders --revision 4711 --as orders-copy --config backup.toml"
)]
pub(crate) struct RestoreArgs {
    /// The group's name or id, which stands for all groups that its tenant has had.
    #[arg(value_parser = parse_group)]
    group: GroupRef,
    #[command(flatten)]
    point: PointArgs,
    /// Restore into a new tenant with this name.
    ///
    /// The clone has the revision and the limits of its source, but not its labels, port or certificates.
    #[arg(long = "as", value_name = "NAME", value_parser = parse_name)]
    clone: Option<String>,
    /// Replace the tenant's data, or bring back a deleted tenant.
    ///
    /// The tenant keeps its name, certificates, policy, labels and port. etcd's users and `auth enable` go back too. The revision
    /// rises by a billion and is marked compacted.
    #[arg(long)]
    replace: bool,
    /// The group's name or id again, to confirm the replacement.
    #[arg(long, value_name = "GROUP", conflicts_with = "clone", value_parser = parse_group)]
    confirm: Option<GroupRef>,
    /// Replace a group that has no quorum, or whose last writes do not reach the bucket.
    ///
    /// Nodes that are cut off may serve the old group until they reach the cluster.
    #[arg(long, conflicts_with = "clone")]
    force: bool,
    #[command(flatten)]
    bucket: BucketArgs,
    #[command(flatten)]
    connection: ConnectionArgs,
}

fn parse_name(text: &str) -> Result<String, String> {
    match parse_group(text)? {
        GroupRef::Name(name) => Ok(name),
        GroupRef::Id(_) => Err("give a name: the directory chooses the id".to_owned()),
    }
}

pub(super) fn directory_id(directory: &Directory) -> u64 {
    directory.survey.cluster.unwrap_or_default().directory_id
}

/// The live and the deleted groups of the cluster.
pub(super) async fn all_groups(directory: &Directory) -> Result<Vec<GroupRecord>, Failure> {
    Ok(directory
        .list(ListGroupsRequest {
            groups: Vec::new(),
            with_deleted: true,
        })
        .await?
        .groups)
}

/// `backup now` for these groups. Returns their highest revision.
async fn upload(directory: &Directory, groups: &[GroupRecord]) -> Result<i64, String> {
    let uploads = Uploads::new(directory);
    let running = with_progress(
        || "waiting for the last writes to reach the bucket".to_owned(),
        uploads.run(groups),
    );
    let records = tokio::time::timeout(UPLOAD_PATIENCE, running).await;
    let highest = groups.iter().try_fold(0, |highest: i64, group| {
        uploads.outcome(group).map(|revision| highest.max(revision))
    })?;
    records.map_err(|_| "the directory's leader has not answered")??;
    Ok(highest)
}

pub(in crate::cli) async fn restore(args: RestoreArgs) -> Result<(), Failure> {
    if args.clone.is_none() {
        check_confirmed(&args.group, args.confirm.as_ref())?;
    }
    args.bucket.access()?;
    let mut directory = Directory::connect(WHAT, &args.connection.options()).await?;
    let (own, present) = (directory_id(&directory), all_groups(&directory).await?);
    let named = present.iter().filter(|group| match &args.group {
        GroupRef::Name(name) => group.name == *name,
        GroupRef::Id(id) => group.group_id == id.0,
    });
    let named = named
        .max_by_key(|group| (is_live(group), group.purge_at_millis))
        .cloned();
    let uploaded = upload(&directory, named.as_slice()).await;
    let source = Source::open(WHAT, &args.bucket, Fallback::Prefer(own)).await?;
    let lineage = source.lineage(&args.group)?;
    let tenant = tenant_of(&lineage[0], source.directory());
    // Old records, or those of another cluster, may have given the name to someone else.
    let is_foreign_clone = source.directory() != own && args.clone.is_some();
    if let Some(other) =
        named.filter(|group| is_live(group) && tenant_of(group, own) != tenant && !is_foreign_clone)
    {
        return Err(source.refusal(format!(
            "{} is not the tenant that the backup knows as {}",
            group_title(&other),
            args.group
        )));
    }
    let mut choice = source.choose(lineage, args.point).await?;
    let live = present
        .iter()
        .find(|group| is_live(group) && tenant_of(group, own) == tenant);
    let target = target(&args, &source, &lineage[0], live).await?;
    if source.directory() == own {
        check_uploaded(&args, &target, uploaded, choice.highest)?;
    }
    let snapshot = with_progress(|| source.progress(), source.fetch(&mut choice)).await?;
    former_ids::warn_of_taken(&source, &directory, &present);
    former_ids::skip(&source, &directory).await?;
    print_note(&format!("restoring {}", choice.text()));
    let takeover = Takeover {
        target,
        is_forced: args.force,
    };
    let options = if let Some(name) = args.clone {
        ImportOptions {
            name,
            ..ImportOptions::default()
        }
    } else {
        let former = present
            .iter()
            .filter(|group| tenant_of(group, own) == tenant);
        let known = former
            .map(|group| group.first_revision)
            .fold(choice.highest, i64::max);
        takeover.options(&directory, REVISION_GAP, known).await?
    };
    let importer = Importer::at(directory.client().clone()).await?;
    let fill = |id| importer.import(id, options, |to| send(snapshot, to));
    let running = takeover.run(&mut directory, importer.node(), fill, |_| {});
    let mut changed =
        with_progress(|| "copying the group to its nodes".to_owned(), running).await?;
    let new = changed.groups.pop().unwrap_or_default();
    // The old group's last writes make the restore undoable, and the new group's base ends the old one's time.
    if args.replace {
        let groups = match takeover.target {
            Target::Live(old) if !args.force => vec![new.clone(), old],
            Target::Live(_) | Target::Absent(_) => vec![new.clone()],
        };
        let late = upload(&directory, &groups).await.err();
        changed.warnings.extend(
            late.map(|cause| format!("the bucket does not have the replacement yet: {cause}")),
        );
    }
    print_warnings(&changed.warnings);
    let text = format!(
        "{}\nIt has {}, and goes on from revision {}",
        runs_on(&new),
        choice.text(),
        new.first_revision
    );
    print_either(args.connection.json, &restored_json(&choice, &new), &text)
}

/// A replacement drops the writes that the bucket lacks, and no later restore can bring them back.
fn check_uploaded(
    args: &RestoreArgs,
    target: &Target,
    uploaded: Result<i64, String>,
    stored: i64,
) -> Result<(), Failure> {
    let cause = match uploaded {
        Ok(revision) if revision <= stored => return Ok(()),
        Ok(revision) => {
            format!("the group's leader has uploaded revision {revision} to another bucket")
        }
        Err(cause) => cause,
    };
    let doubt = format!(
        "the bucket may lack the last writes of group {} ({cause})",
        args.group
    );
    if matches!(target, Target::Live(_)) && !args.force {
        return Err(Failure::Refused {
            what: WHAT,
            message: format!("{doubt}: add --force to give them up"),
        });
    }
    print_warnings(&[doubt]);
    Ok(())
}

async fn target(
    args: &RestoreArgs,
    source: &Source,
    group: &GroupRecord,
    live: Option<&GroupRecord>,
) -> Result<Target, Failure> {
    let (Some(name), group) = (&args.clone, group.clone()) else {
        return Ok(match live {
            Some(live) => Target::Live(live.clone()),
            None => Target::Absent(identity(source, group).await?),
        });
    };
    let settings = source
        .work(move |tenants| tenants.settings(&group))
        .await?
        .unwrap_or_default();
    let Policy {
        quota_bytes,
        rate,
        retention,
        ..
    } = settings.policy.unwrap_or_default();
    Ok(Target::Absent(GroupRecord {
        name: name.clone(),
        policy: Some(Policy {
            quota_bytes,
            rate,
            retention,
            ..Policy::default()
        }),
        ..GroupRecord::default()
    }))
}

/// The record with which a tenant comes back.
pub(super) async fn identity(source: &Source, group: &GroupRecord) -> Result<GroupRecord, Failure> {
    let (tenant_directory_id, _) = tenant_of(group, source.directory());
    let (title, group) = (group_title(group), group.clone());
    let settings = source.work(move |tenants| tenants.settings(&group)).await?;
    let unknown = || {
        source.refusal(format!("the bucket does not say which certificates of {title} are revoked: restore it with --as"))
    };
    Ok(GroupRecord {
        tenant_directory_id,
        ..settings.ok_or_else(unknown)?
    })
}

pub(super) fn restored_json(choice: &Choice, new: &GroupRecord) -> Value {
    let mut json = choice.json();
    json["name"] = new.name.clone().into();
    json["newGroupId"] = new.group_id.into();
    json["newRevision"] = new.first_revision.into();
    json
}

/// Sends a snapshot, until it ends or the node has responded.
pub(super) async fn send(snapshot: Snapshot, to: Parts) -> Result<(), Failure> {
    blocking(WHAT, move || {
        match snapshot.write_to(&mut BufWriter::with_capacity(PART_BYTES, Sending(to))) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
            written => written,
        }
    })
    .await
}

struct Sending(Parts);

impl Write for Sending {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let data = &bytes[..bytes.len().min(PART_BYTES)];
        let sent = self.0.blocking_send(data_part(data.to_vec()));
        sent.map(|()| data.len())
            .map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
