//! `cluster restore`: all tenants of a bucket, into a new cluster.

use std::collections::BTreeSet;

use futures_util::{Stream, StreamExt, stream};
use multiraft_proto::cluster::GroupRecord;
use multiraft_server_client::cluster::Directory;
use multiraft_server_client::import::Importer;
use multiraft_server_client::import::takeover::{REVISION_GAP, Takeover, Target, usable_nodes};
use multiraft_server_client::text::ids_text;
use multiraft_server_client::{Error, Options};
use tokio::sync::Semaphore;

use super::former_ids;
use super::group_restore::{all_groups, directory_id, identity, send};
use super::source::{Choice, Fallback, Location, Source, TOGETHER};
use crate::plan::Point;
use crate::tenants::{is_backed_up, is_live, tenant_of};
use crate::time::Time;

pub const WHAT: &str = "cluster restore";
/// The groups under way. Most of them only wait for their voters.
const UNDER_WAY: usize = 3 * TOGETHER;

pub struct Request {
    /// Without a time, each tenant gets its newest point.
    pub at: Option<Time>,
    pub dry_run: bool,
    pub options: Options,
}

pub enum Outcome {
    Exists,
    Planned(Choice),
    /// The point, and the new group.
    Restored(Choice, Box<GroupRecord>),
}

pub struct Restore {
    request: Request,
    pub source: Source,
    pub wanted: Vec<GroupRecord>,
    /// The tenants that the cluster has.
    present: BTreeSet<(u64, u32)>,
    importers: Vec<Importer>,
    /// Held while a group has a scratch file.
    transfers: Semaphore,
}

/// Finds the tenants, and the nodes that import them.
pub async fn prepare(request: Request, location: Location) -> Result<Restore, Error> {
    let directory = Directory::connect(WHAT, &request.options).await?;
    let (own, at) = (directory_id(&directory), request.at);
    let source = Source::open(WHAT, location, Fallback::OtherThan(own)).await?;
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
        source.warn(&format!(
            "the groups {} are newer than the bucket's records, and are left out",
            ids_text(&unrecorded)
        ));
    }
    let mut importers = Vec::new();
    for node in usable_nodes(&directory) {
        match Importer::at(directory.client().via(node)).await {
            Ok(importer) => importers.push(importer),
            Err(failure) => source.warn(&format!("node {node} imports nothing: {failure}")),
        }
    }
    if importers.is_empty() {
        return Err(source.refusal("no active node is up: see `multiraft node list`".to_owned()));
    }
    let present = all_groups(&directory).await?;
    former_ids::warn_of_taken(&source, &directory, &present);
    if !request.dry_run {
        former_ids::skip(&source, &directory).await?;
    }
    let present = present.iter().map(|group| tenant_of(group, own)).collect();
    Ok(Restore {
        request,
        source,
        wanted,
        present,
        importers,
        transfers: Semaphore::new(TOGETHER),
    })
}

impl Restore {
    /// Restores the wanted tenants, and yields each when it is done.
    pub fn run(&self) -> impl Stream<Item = (&GroupRecord, Result<Outcome, Error>)> {
        stream::iter(self.wanted.iter().zip(self.importers.iter().cycle()))
            .map(move |(group, importer)| async move { (group, self.one(group, importer).await) })
            .buffer_unordered(UNDER_WAY)
    }

    async fn one(&self, group: &GroupRecord, importer: &Importer) -> Result<Outcome, Error> {
        let source = &self.source;
        if self.present.contains(&tenant_of(group, source.directory())) {
            return Ok(Outcome::Exists);
        }
        let permit = self.transfers.acquire().await;
        let point = (self.request.at.map_or(Point::Newest, Point::At), None);
        let mut choice = source.choose(source.tenants.lineage(group), point).await?;
        // Names and ports are those of the chosen time, when no two tenants shared one. Revocations are the newest.
        let mut wanted = GroupRecord {
            name: group.name.clone(),
            ..identity(source, group).await?
        };
        wanted.policy.get_or_insert_default().port = group.policy.unwrap_or_default().port;
        if self.request.dry_run {
            return Ok(Outcome::Planned(choice));
        }
        let snapshot = source.fetch(&mut choice).await?;
        let mut directory = Directory::connect(WHAT, &self.request.options).await?;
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
        changed.warnings.iter().for_each(|text| source.warn(text));
        let new = changed.groups.pop().unwrap_or_default();
        Ok(Outcome::Restored(choice, new.into()))
    }
}
