//! Runs `backup list`, which shows the ranges of revisions that can be restored, and the gaps between them.
//!
//! The output has one entry for each *timeline* of each group. A timeline is a branch of the group's history. A new one starts when a
//! group is forced to recover from a lost quorum, or when the nodes' volumes are rolled back.
//!
//! The *directory* is the cluster's metadata group. Its id identifies the cluster in the bucket.

use std::io::{IsTerminal, stdout};

use clap::Args;
use futures_util::{StreamExt, stream};
use indicatif::HumanBytes;
use multiraft_proto::cluster::GroupRecord;
use multiraft_server_backup::name::Listed;
use multiraft_server_backup::plan::{Range, lines, ranges};
use multiraft_server_backup::procedures::source::{Fallback, MAX_CONCURRENT_GROUPS, Source};
use multiraft_server_backup::tenants::is_live;
use multiraft_server_client::GroupRef;
use multiraft_server_service::config::values::parse_group;
use serde_json::{Value, json};

use super::args::BucketArgs;
use super::print_json_or_text;
use crate::cli::record_text::group_title;
use crate::cli::{Failure, print_line, print_note};

#[derive(Debug, Args)]
pub(crate) struct ListArgs {
    /// A group's name or id, which also selects the groups that it has replaced; the default is all groups.
    #[arg(value_parser = parse_group)]
    group: Option<GroupRef>,
    /// Output as JSON, one object for each group and timeline.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    bucket: BucketArgs,
}

pub(super) async fn list(args: ListArgs) -> Result<(), Failure> {
    // `TheOnlyOne`: unless `--directory` selects a cluster, the bucket must hold the backups of exactly one.
    let source =
        &Source::open("backup list", args.bucket.location()?, Fallback::TheOnlyOne).await?;
    // A restore replaces a group with a new one. `lineage` returns the whole sequence of such groups.
    // `source.tenants` holds the directory's records of all groups, as read from the bucket.
    let mut groups: Vec<GroupRecord> = match &args.group {
        Some(group) => source.lineage(group)?.to_vec(),
        None => source.tenants.groups().cloned().collect(),
    };
    // `work` runs the closure on a thread that may block.
    let ids_in_bucket = source.work(|tenants| tenants.archive.groups()).await?;
    // A deleted (not "live") group is listed only if the bucket still has its folder.
    groups.retain(|group| is_live(group) || ids_in_bucket.binary_search(&group.group_id).is_ok());
    if !args.json {
        print_line(&format!("directory {}", source.directory()))?;
    }
    // `pieces` lists a group's objects in the bucket.
    let listings = stream::iter(groups).map(|group| async move {
        let id = group.group_id;
        (
            group,
            source.work(move |tenants| tenants.archive.pieces(id)).await,
        )
    });
    let mut listings = listings.buffered(MAX_CONCURRENT_GROUPS);
    while let Some((group, objects)) = listings.next().await {
        let objects = objects?;
        if objects.is_empty() {
            print_note(&format!("{} has no backup", group_title(&group)));
        }
        // `lines` splits the objects by timeline.
        for timeline_objects in lines(&objects) {
            let (json, text) = describe(source, &group, timeline_objects);
            print_json_or_text(args.json, &json, &text)?;
        }
    }
    Ok(())
}

/// Describes one timeline of a group, as JSON and as text. `timeline_objects` must not be empty.
fn describe(source: &Source, group: &GroupRecord, timeline_objects: &[Listed]) -> (Value, String) {
    let directory_id = source.directory();
    // A group is "dropped" if a rollback has returned the directory to a state without the group's record.
    let is_dropped = source.tenants.is_dropped(group);
    // An object's name holds its timeline and its revision.
    let newest = timeline_objects[timeline_objects.len() - 1].name;
    let timeline = newest.timeline.number;
    let ranges = ranges(timeline_objects);
    let bytes: u64 = timeline_objects.iter().map(|object| object.bytes).sum();
    // The successor is the id of the group that has replaced this one, or 0.
    let state = match group.successor {
        _ if is_live(group) => "",
        _ if is_dropped => ", dropped by a rollback",
        0 => ", deleted",
        _ => ", replaced",
    };
    let mut text = vec![format!(
        "{}{state}, timeline {timeline}: {}, objects: {}",
        group_title(group),
        HumanBytes(bytes),
        timeline_objects.len()
    )];
    // On a terminal, each end of a range gets its own line, because both together exceed 80 columns.
    let separator = if stdout().is_terminal() {
        "\n    "
    } else {
        " "
    };
    let (mut restorable, mut gaps) = (Vec::new(), Vec::new());
    for (index, Range { first, last }) in ranges.iter().enumerate() {
        text.push(format!("  from {first}{separator}to {last}"));
        restorable.push(json!({
            "firstRevision": first.revision, "firstTime": first.time.to_string(),
            "lastRevision": last.revision, "lastTime": last.time.to_string(),
        }));
        // A gap extends from the end of this range to the next range, or else to the newest object. It cannot be restored.
        let from = last.revision + 1;
        let next_range = ranges.get(index + 1);
        let to = next_range.map_or(newest.revision, |next| next.first.revision - 1);
        if from <= to {
            text.push(format!("  gap: the revisions {from} to {to}"));
            gaps.push(json!({"firstRevision": from, "lastRevision": to}));
        }
    }
    let json = json!({
        "directoryId": directory_id.to_string(), "groupId": group.group_id, "name": group.name, "tenantId": group.tenant_id,
        "isLive": is_live(group), "timeline": timeline, "objects": timeline_objects.len(), "bytes": bytes,
        "ranges": restorable, "gaps": gaps,
        "isDropped": is_dropped,
    });
    (json, text.join("\n"))
}
