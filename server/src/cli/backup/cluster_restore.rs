//! `cluster restore`: all tenants of a bucket, into a new cluster.

use std::collections::BTreeSet;

use clap::Args;
use futures_util::{StreamExt, stream};
use multiraft_proto::cluster::GroupRecord;
use multiraft_server_backup::tenants::{is_backed_up, is_live, tenant_of};
use multiraft_server_backup::time::Time;
use multiraft_server_client::cluster::Directory;
use multiraft_server_client::import::Importer;
use multiraft_server_client::import::takeover::{REVISION_GAP, Takeover, Target, usable_nodes};
use multiraft_server_client::text::{groups, ids_text};
use serde_json::{Value, json};
use tokio::sync::Semaphore;

use super::args::{BucketArgs, PointArgs, parse_time};
use super::former_ids;
use super::group_restore::{all_groups, directory_id, identity, restored_json, send};
use super::source::{Fallback, Source, TOGETHER, print_either, with_progress};
use crate::cli::record_text::{group_title, print_warnings};
use crate::cli::{ConnectionArgs, Failure, print_note};

const WHAT: &str = "cluster restore";
/// The groups under way. Most of them only wait for their voters.
const UNDER_WAY: usize = 3 * TOGETHER;

#[derive(Debug, Args)]
#[command(
    after_long_help = "Found the new cluster first, with the CAs and the --cluster-id of the old one. Each tenant keeps its name, \
    certificates and settings, and gets a new group id. Tenants that the cluster has are skipped, so the subcommand is safe to \
    repeat.\n\n\
    Example:\n  multiraft cluster restore --config backup.toml"
)]
pub(crate) struct RestoreClusterArgs {
    /// The time of the tenants and their data: RFC 3339, or an age such as 15m.
    ///
    /// The default is the newest point of each tenant.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    at: Option<Time>,
    /// Show the point of each tenant, and change nothing.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    bucket: BucketArgs,
    #[command(flatten)]
    connection: ConnectionArgs,
}

struct Restore {
    args: RestoreClusterArgs,
    source: Source,
    /// The tenants that the cluster has.
    present: BTreeSet<(u64, u32)>,
    importers: Vec<Importer>,
    /// Held while a group has a scratch file.
    transfers: Semaphore,
}

pub(in crate::cli) async fn restore(args: RestoreClusterArgs) -> Result<(), Failure> {
    args.bucket.access()?;
    let directory = Directory::connect(WHAT, &args.connection.options()).await?;
    let (own, at) = (directory_id(&directory), args.at);
    let source = Source::open(WHAT, &args.bucket, Fallback::OtherThan(own)).await?;
    let wanted = source
        .work(move |tenants| tenants.live_at(at))
        .await?
        .ok_or_else(|| {
            source.refusal(format!(
                "the time is before the oldest records of the backup, from {}",
                source.tenants.copies[0].name.time
            ))
        })?;
    let recorded: BTreeSet<u32> = source
        .tenants
        .groups()
        .filter(|group| is_backed_up(group) || !is_live(group))
        .map(|group| group.group_id)
        .collect();
    let mut unrecorded = source.work(|tenants| tenants.archive.groups()).await?;
    unrecorded.retain(|group| !recorded.contains(group));
    if at.is_none() && !unrecorded.is_empty() {
        print_warnings(&[format!(
            "the groups {} are newer than the bucket's records, and are left out",
            ids_text(&unrecorded)
        )]);
    }
    let mut importers = Vec::new();
    for node in usable_nodes(&directory) {
        match Importer::at(directory.client().via(node)).await {
            Ok(importer) => importers.push(importer),
            Err(failure) => print_warnings(&[format!("node {node} imports nothing: {failure}")]),
        }
    }
    if importers.is_empty() {
        return Err(source.refusal("no active node is up: see `multiraft node list`".to_owned()));
    }
    let present = all_groups(&directory).await?;
    former_ids::warn_of_taken(&source, &directory, &present);
    if !args.dry_run {
        former_ids::skip(&source, &directory).await?;
    }
    let present = present.iter().map(|group| tenant_of(group, own)).collect();
    Restore {
        args,
        source,
        present,
        importers,
        transfers: Semaphore::new(TOGETHER),
    }
    .all(wanted)
    .await
}

impl Restore {
    async fn all(&self, wanted: Vec<GroupRecord>) -> Result<(), Failure> {
        let (count, mut done, mut failures) = (wanted.len(), 0, Vec::new());
        print_note(&format!(
            "directory {} has {}",
            self.source.directory(),
            groups(count)
        ));
        let outcomes = stream::iter(wanted)
            .enumerate()
            .map(|(at, group)| async move {
                (
                    self.one(&group, &self.importers[at % self.importers.len()])
                        .await,
                    group,
                )
            });
        let mut outcomes = outcomes.buffer_unordered(UNDER_WAY);
        while let Some((outcome, group)) =
            with_progress(|| self.source.progress(), outcomes.next()).await
        {
            let title = group_title(&group);
            let (outcome, mut json, text) = outcome.unwrap_or_else(|failure| {
                failures.push(format!("{title}: {failure}"));
                (
                    "failed",
                    json!({"groupId": group.group_id, "error": failure.to_string()}),
                    format!("has failed: {failure}"),
                )
            });
            (json["outcome"], json["name"]) = (outcome.into(), group.name.into());
            done += 1;
            print_either(
                self.args.connection.json,
                &json,
                &format!("{done}/{count} {title} {text}"),
            )?;
        }
        if failures.is_empty() {
            return Ok(());
        }
        Err(Failure::Incomplete {
            what: WHAT,
            left: format!(
                "{} failed:\n  {}",
                groups(failures.len()),
                failures.join("\n  ")
            ),
        })
    }

    /// Returns the outcome's name, its JSON and its text.
    async fn one(
        &self,
        group: &GroupRecord,
        importer: &Importer,
    ) -> Result<(&'static str, Value, String), Failure> {
        let source = &self.source;
        if self.present.contains(&tenant_of(group, source.directory())) {
            return Ok((
                "exists",
                json!({"groupId": group.group_id}),
                "is in the cluster already".to_owned(),
            ));
        }
        let permit = self.transfers.acquire().await;
        let point = PointArgs {
            at: self.args.at,
            ..PointArgs::default()
        };
        let mut choice = source.choose(source.tenants.lineage(group), point).await?;
        // Names and ports are those of the chosen time, when no two tenants shared one. Revocations are the newest.
        let mut wanted = GroupRecord {
            name: group.name.clone(),
            ..identity(source, group).await?
        };
        wanted.policy.get_or_insert_default().port = group.policy.unwrap_or_default().port;
        if self.args.dry_run {
            return Ok((
                "planned",
                choice.json(),
                format!("would get {}", choice.text()),
            ));
        }
        let snapshot = source.fetch(&mut choice).await?;
        let mut directory = Directory::connect(WHAT, &self.args.connection.options()).await?;
        let takeover = Takeover {
            target: Target::Absent(wanted),
            is_forced: false,
        };
        let options = takeover
            .options(&directory, REVISION_GAP, choice.highest)
            .await?;
        let fill = |id| async move {
            let _permit = permit;
            importer.import(id, options, |to| send(snapshot, to)).await
        };
        let mut changed = takeover
            .run(&mut directory, importer.node(), fill, |_| {})
            .await?;
        print_warnings(&changed.warnings);
        let new = changed.groups.pop().unwrap_or_default();
        Ok((
            "restored",
            restored_json(&choice, &new),
            format!(
                "has the id {} now, with {}, and goes on from revision {}",
                new.group_id, choice.plan.moment, new.first_revision
            ),
        ))
    }
}
