//! Runs `backup now`, which makes the nodes upload all acknowledged writes to the bucket, and waits for the uploads.
//!
//! The records of the directory (the cluster's metadata group) are uploaded too.

use clap::Args;
use multiraft_proto::cluster::ListGroupsRequest;
use multiraft_server_backup::procedures::source::with_progress;
use multiraft_server_backup::procedures::uploads::{Uploads, WHAT};
use multiraft_server_backup::tenants::is_backed_up;
use multiraft_server_client::GroupRef;
use multiraft_server_client::cluster::Directory;
use multiraft_server_client::text::groups;
use multiraft_server_service::config::values::parse_group;
use serde_json::json;

use super::print_json_or_text;
use crate::cli::record_text::group_title;
use crate::cli::{ConnectionArgs, Failure, print_note};

#[derive(Debug, Args)]
pub(crate) struct NowArgs {
    /// The names or ids of groups; the default is all groups.
    #[arg(value_name = "GROUP", value_parser = parse_group)]
    groups: Vec<GroupRef>,
    /// Upload a full copy of each group, so that its newest state can be restored without earlier objects or keys.
    ///
    /// Large groups may need a longer --timeout.
    #[arg(long)]
    base: bool,
    #[command(flatten)]
    connection: ConnectionArgs,
}

pub(super) async fn now(args: NowArgs) -> Result<(), Failure> {
    let directory = Directory::connect(WHAT, &args.connection.options()).await?;
    let request = ListGroupsRequest {
        groups: args.groups.iter().map(ToString::to_string).collect(),
        ..ListGroupsRequest::default()
    };
    let mut selected = directory.list(request).await?.groups;
    // The backup omits groups whose data is erased (purged), and groups that are still being created or restored. Such a group is an
    // error if the user has named it, and is otherwise skipped.
    if let Some(group) = selected
        .iter()
        .find(|group| !args.groups.is_empty() && !is_backed_up(group))
    {
        return Err(Failure::Refused {
            what: WHAT,
            message: format!("{} is purged, or serves no tenant yet", group_title(group)),
        });
    }
    selected.retain(is_backed_up);
    let uploads = Uploads::new(&directory, args.base);
    // `groups` formats a count of groups as text.
    let progress = || format!("waiting for {}", groups(uploads.pending(&selected).len()));
    // `run` returns the outcome for the directory's records. The groups' outcomes are read from `uploads` below.
    let records_upload = with_progress(print_note, progress, uploads.run(&selected)).await;
    let mut failed_count = 0;
    for group in &selected {
        match uploads.outcome(group) {
            Ok(revision) => print_json_or_text(
                args.connection.json,
                &json!({"groupId": group.group_id, "name": group.name, "revision": revision}),
                &format!(
                    "{} is in the bucket up to revision {revision}",
                    group_title(group)
                ),
            )?,
            Err(cause) => {
                failed_count += 1;
                print_note(&format!("{}: {cause}", group_title(group)));
            }
        }
    }
    // `left` describes the work that remains undone.
    let left = match (records_upload, failed_count) {
        (Ok(_), 0) => return Ok(()),
        (Err(cause), 0) => format!("the bucket may lack the directory's records: {cause}"),
        (_, failed_count) => format!("the bucket may lack writes of {}", groups(failed_count)),
    };
    Err(Failure::Incomplete { what: WHAT, left })
}
