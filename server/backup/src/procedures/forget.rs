//! `backup forget`: the erasure of a purged tenant from the folder of one cluster.

use multiraft_proto::cluster::GroupRecord;
use multiraft_proto::cluster::group_record::State;
use multiraft_server_client::text::group_title;
use multiraft_server_client::{Error, GroupRef};

use super::source::{Source, with_progress};
use crate::archive::Archive;
use crate::tenants::{Tenants, tenant_of};
use crate::time::Time;

/// A tenant in the folder of another cluster.
struct Elsewhere {
    directory: u64,
    /// The time of its oldest records.
    began: Time,
    is_purged: bool,
    has_objects: bool,
}

fn kept(lineage: &[GroupRecord]) -> Option<&GroupRecord> {
    lineage.iter().rfind(|group| group.state() != State::Purged)
}

/// A folder whose records this key file cannot read belongs to someone else.
fn elsewhere(own: &Archive, tenant: (u64, u32)) -> Result<Vec<Elsewhere>, crate::Error> {
    let mut found = Vec::new();
    for directory in own.bucket.directories()? {
        let archive = Archive {
            directory,
            ..own.clone()
        };
        let other = match Tenants::read(archive) {
            Err(error) if error.lacks_records() => continue,
            other => other?,
        };
        if let Some(lineage) = other.of(tenant).filter(|_| directory != own.directory) {
            found.push(Elsewhere {
                directory,
                began: other.copies[0].name.time,
                is_purged: kept(lineage).is_none(),
                has_objects: other.has_objects(lineage)?,
            });
        }
    }
    Ok(found)
}

/// Returns the number of erased objects.
///
/// The leader of a group that is not purged would upload it again. A former cluster never records the purge, so its folder is
/// erased when it has stopped, and a cluster that was restored from it shows the tenant as purged.
pub async fn forget(source: &Source, group: &GroupRef) -> Result<usize, Error> {
    let (lineage, own) = (source.lineage(group)?, source.directory());
    let tenant = tenant_of(&lineage[0], own);
    let others = source.work(move |tenants| elsewhere(&tenants.archive, tenant));
    let others = others.await?;
    if let Some(kept) = kept(lineage) {
        let (title, heartbeats) = (group_title(kept), &source.tenants.heartbeats);
        let purged = others.iter().filter(|other| other.is_purged);
        let successor = purged.map(|other| other.began).max();
        let is_recent = |last| Some(last) > successor && !heartbeats.is_overdue(last, Time::now());
        let running = heartbeats.last().filter(|last| is_recent(*last));
        let advice = match (successor.is_some(), running) {
            (true, None) => None,
            (true, Some(last)) => Some(format!(
                "its cluster was running at {last}, so try again some minutes after it has stopped"
            )),
            (false, _) => Some(
                "`multiraft group delete --now` purges it in the cluster that serves it, and `multiraft backup now` records that"
                    .to_owned(),
            ),
        };
        if let Some(advice) = advice {
            let text = format!("directory {own} does not show {title} as purged: {advice}");
            return Err(source.refusal(text));
        }
    }
    let ids: Vec<u32> = lineage.iter().map(|record| record.group_id).collect();
    let erasing = source.work(move |tenants| ids.iter().map(|id| tenants.archive.erase(*id)).sum());
    let count = with_progress(source.note, || "erasing".to_owned(), erasing).await?;
    for Elsewhere { directory, .. } in others.iter().filter(|other| other.has_objects) {
        source.warn(&format!(
            "directory {directory} has backups of this tenant too: `multiraft backup forget --directory {directory}` erases them"
        ));
    }
    Ok(count)
}
