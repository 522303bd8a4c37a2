//! `backup forget`: the erasure of a purged tenant from the folder of one cluster.

use multiraft_proto::cluster::GroupRecord;
use multiraft_proto::cluster::group_record::State;
use multiraft_server_client::text::group_title;
use multiraft_server_client::{Error, GroupRef};

use super::source::{Source, with_progress};
use crate::archive::Archive;
use crate::tenants::{Tenants, tenant_of};
use crate::time::Time;

fn kept(lineage: &[GroupRecord]) -> Option<&GroupRecord> {
    lineage.iter().rfind(|group| group.state() != State::Purged)
}

/// The other clusters of the bucket that have had a tenant. A folder that this key file cannot read belongs to someone else.
fn others(own: &Archive, tenant: (u64, u32)) -> Result<Vec<Tenants>, crate::Error> {
    let mut found = Vec::new();
    for directory in own.bucket.directories()? {
        let bucket = own.bucket.clone();
        match Tenants::read(Archive { bucket, directory }) {
            Err(error) if error.lacks_records() => {}
            other => found.push(other?),
        }
    }
    found.retain(|it| it.archive.directory != own.directory && !it.of(tenant).is_empty());
    Ok(found)
}

/// Returns the number of erased objects.
///
/// The leader of a group that is not purged would upload it again. A former cluster never records the purge, so its folder is
/// erased when it has stopped, and a cluster that was restored from it shows the tenant as purged.
pub async fn forget(source: &Source, group: &GroupRef) -> Result<usize, Error> {
    let (lineage, own) = (source.lineage(group)?, source.directory());
    let tenant = tenant_of(&lineage[0], own);
    let others = source.work(move |it| others(&it.archive, tenant)).await?;
    if let Some(title) = kept(lineage).map(group_title) {
        let heartbeats = &source.tenants.heartbeats;
        let purged = others.iter().filter(|it| kept(it.of(tenant)).is_none());
        let successor = purged.map(|other| other.copies[0].name.time).max();
        let is_recent = |last| Some(last) > successor && !heartbeats.is_overdue(last, Time::now());
        if successor.is_none() || heartbeats.last().is_some_and(is_recent) {
            return Err(source.refusal(format!(
                "directory {own} does not show {title} as purged: run `multiraft group delete --now` and `multiraft backup now` \
                 in the cluster that serves it. A former cluster must have stopped some minutes ago"
            )));
        }
    }
    let ids: Vec<u32> = lineage.iter().map(|record| record.group_id).collect();
    let erasing = source.work(move |tenants| ids.iter().map(|id| tenants.archive.erase(*id)).sum());
    let count = with_progress(source.note, || "erasing".to_owned(), erasing).await?;
    for other in others {
        let id = other.archive.directory;
        if source.work(move |_| other.has_objects(tenant)).await? {
            source.warn(&format!(
                "directory {id} has backups of this tenant too: `multiraft backup forget --directory {id}` erases them"
            ));
        }
    }
    Ok(count)
}
