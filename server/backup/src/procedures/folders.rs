//! Chooses the cluster whose backup a command reads, if several clusters may share the bucket. `Source::open` is the caller.
//!
//! Each cluster has a folder, which is named after the id of the cluster's directory (its metadata group).

use std::collections::BTreeSet;
use std::sync::Arc;

use multiraft_server_client::text::groups;

use crate::Error;
use crate::archive::Archive;
use crate::bucket::Bucket;
use crate::tenants::{Tenants, is_served};
use crate::time::Time;

/// How the cluster is chosen if the command has no `--directory`.
#[derive(Clone, Copy)]
pub enum Fallback {
    /// The only cluster in the bucket.
    TheOnlyOne,
    /// The cluster with this directory id, if the bucket has it.
    Prefer(u64),
    /// The only cluster apart from the one with this directory id.
    OtherThan(u64),
}

/// Returns the directory id of the chosen cluster. If the choice is ambiguous, the error lists the candidates.
pub(super) fn choose(bucket: &Arc<Bucket>, fallback: Fallback) -> Result<u64, String> {
    let mut ids = bucket.directories().map_err(|error| error.to_string())?;
    match fallback {
        Fallback::Prefer(own) if ids.contains(&own) => return Ok(own),
        Fallback::OtherThan(own) if ids == [own] => {
            return Err("the bucket has only this cluster's own backup: `multiraft group restore` restores one of its tenants".to_owned());
        }
        Fallback::OtherThan(own) => ids.retain(|id| *id != own),
        Fallback::Prefer(_) | Fallback::TheOnlyOne => {}
    }
    let candidate_line = |&directory: &u64| {
        let bucket = Arc::clone(bucket);
        let text = describe(Archive { bucket, directory }).unwrap_or_else(|it| it.to_string());
        format!("\n  {directory}: {text}")
    };
    match ids[..] {
        [] => {
            Err("the bucket has no backup: compare --backup-url with that of the nodes".to_owned())
        }
        [only] => Ok(only),
        _ => Err(format!(
            "the bucket has several clusters: choose one with --directory{}",
            ids.iter().map(candidate_line).collect::<String>()
        )),
    }
}

/// Describes a cluster's backup by its number of tenants, its newest write, and the clusters that its tenants were restored from.
fn describe(archive: Archive) -> Result<String, Error> {
    // A tenant is one user's database. `is_served` selects the one group that currently holds each tenant.
    let tenants = Tenants::read(archive)?;
    let live: Vec<_> = tenants.groups().filter(|it| is_served(it)).collect();
    let mut newest = Time::default();
    for group in live.iter().map(|group| group.group_id) {
        // A claim is a node's report on one group's backup. If the group has no claim, its newest object ("piece") gives the time.
        let written = match tenants.heartbeats.claims.get(&group) {
            Some(claim) => Some(Time(claim.written_millis)),
            None => tenants.archive.pieces(group)?.pop().map(|it| it.name.time),
        };
        newest = newest.max(written.unwrap_or_default());
    }
    let mut parts = vec![groups(live.len())];
    parts.extend((newest != Time::default()).then(|| format!("last written at {newest}")));
    // `tenant_directory_id` is the cluster that a tenant was restored from, or 0 if it was created in this one.
    let origins: BTreeSet<u64> = live.iter().map(|it| it.tenant_directory_id).collect();
    let origins = origins.into_iter().filter(|origin| *origin != 0);
    parts.extend(origins.map(|origin| format!("restored with tenants of {origin}")));
    Ok(parts.join(", "))
}
