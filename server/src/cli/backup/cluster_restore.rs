//! Runs `cluster restore`, which restores all groups of a continuous backup into a new cluster.
//!
//! The backup includes the old cluster's *directory*, the metadata group that lists all groups. A *purged* group, whose data was erased
//! after its deletion, is skipped.
//!
//! The help text speaks of *tenants*. A tenant is the set of clients of one group, and owns its name, certificates and settings.

use clap::Args;
use futures_util::StreamExt;
use multiraft_server_backup::procedures::cluster_restore::{Outcome, Request, WHAT, prepare};
use multiraft_server_backup::time::Time;
use multiraft_server_client::text::{group_title, groups};
use serde_json::json;

use super::args::{BucketArgs, parse_time};
use super::group_restore::restored_json;
use super::{point_json, print_json_or_text};
use crate::cli::{ConnectionArgs, Failure, print_note};

#[derive(Debug, Args)]
#[command(
    after_long_help = "Create the new cluster first, with the CAs and the --cluster-id of the old one. Each tenant keeps its name, \
    certificates and settings, and gets a new group id. Tenants that already exist are skipped, so the subcommand is safe to \
    repeat.\n\n\
    Example:\n  multiraft cluster restore --config backup.toml"
)]
pub(crate) struct RestoreClusterArgs {
    /// The time at which the list of tenants and their data are read: RFC 3339, or an age such as 15m.
    ///
    /// The default is the newest state of each tenant.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    at: Option<Time>,
    /// Read and check the backup of each tenant, show what would be restored, and change nothing.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    bucket: BucketArgs,
    #[command(flatten)]
    connection: ConnectionArgs,
}

pub(in crate::cli) async fn restore(args: RestoreClusterArgs) -> Result<(), Failure> {
    let request = Request {
        at: args.at,
        dry_run: args.dry_run,
        options: args.connection.options(),
    };
    let restore = prepare(request, args.bucket.location()?).await?;
    let (total, mut finished_count, mut failures) = (restore.wanted.len(), 0, Vec::new());
    let (source, mut outcomes) = (&restore.source, restore.run());
    let directory_id = source.directory();
    // A running cluster writes heartbeat objects to the bucket, so the newest heartbeat shows when the old cluster last ran.
    let last_heartbeat = source.tenants.heartbeats.last();
    let last_heartbeat =
        last_heartbeat.map_or(String::new(), |it| format!(", and was last alive at {it}"));
    print_note(&format!(
        "directory {directory_id} has {}{last_heartbeat}",
        groups(total)
    ));
    // `reading` awaits the next group's outcome, and meanwhile prints the number of bytes read.
    while let Some((group, outcome)) = source.reading(outcomes.next()).await {
        let title = group_title(group);
        // `choice` describes the revision and time that were selected for the group.
        let (outcome_name, mut json, text) = match outcome {
            Ok(Outcome::Exists) => (
                "exists",
                json!({"groupId": group.group_id}),
                "is in the cluster already".to_owned(),
            ),
            Ok(Outcome::Erased) => (
                "purged",
                json!({"groupId": group.group_id}),
                "was purged, and is left out".to_owned(),
            ),
            Ok(Outcome::Planned(choice)) => (
                "planned",
                point_json(&choice),
                format!("would get {}", choice.text()),
            ),
            Ok(Outcome::Restored(choice, new_group)) => (
                "restored",
                restored_json(&choice, &new_group),
                format!(
                    "has the id {} now, with {}, and goes on from revision {}",
                    new_group.group_id, choice.plan.moment, new_group.first_revision
                ),
            ),
            Err(error) => {
                let failure = Failure::from(error);
                failures.push(format!("{title}: {failure}"));
                let json = json!({"groupId": group.group_id, "error": failure.to_string()});
                ("failed", json, format!("has failed: {failure}"))
            }
        };
        (json["outcome"], json["name"]) = (outcome_name.into(), group.name.clone().into());
        finished_count += 1;
        let text = format!("{finished_count}/{total} {title} {text}");
        print_json_or_text(args.connection.json, &json, &text)?;
    }
    if failures.is_empty() {
        return Ok(());
    }
    let (failed_groups, failures) = (groups(failures.len()), failures.join("\n  "));
    Err(Failure::Incomplete {
        what: WHAT,
        left: format!("{failed_groups} failed:\n  {failures}"),
    })
}
