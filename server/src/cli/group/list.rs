//! Runs `group list`, which lists all groups in the directory (the cluster's metadata group).
//!
//! In a cluster without a directory, the subcommand lists the groups that run on the nodes in `--endpoint`.

use std::collections::BTreeMap;

use clap::Args;
use multiraft_proto::admin::{GroupStatus, StatusResponse};
use multiraft_proto::cluster::group_record::State;
use multiraft_proto::cluster::{GroupRecord, ListGroupsRequest, ListGroupsResponse};
use multiraft_server_client::cluster::Directory;
use multiraft_server_client::text::{ids_text, members_text};
use serde_json::Value;

use crate::cli::output::{json_line, print_line, print_message, print_note};
use crate::cli::record_text::{move_text, setting_texts, time_until};
use crate::cli::status_table::{
    NO_GROUPS, OPTIONAL_LIST_COLUMNS, group_list_table, leader_text, newest_replicas,
    size_and_quota,
};
use crate::cli::table::{fitted, table};
use crate::cli::{ConnectionArgs, Failure, escape, status_commands};

/// A group's record in the directory, and the status of its most up-to-date replica if any has responded.
type Row<'a> = (GroupRecord, Option<&'a GroupStatus>);

/// The arguments of `multiraft group list`.
#[derive(Debug, Args)]
#[command(
    after_long_help = "An enrolled endpoint lists all groups of its cluster, with their states and policies. Without a \
    directory, the list has the groups of the endpoints.\n\n\
    Example:\n  multiraft group list --endpoint a:8080,b:8080,c:8080"
)]
pub(crate) struct ListArgs {
    /// Include the deleted groups whose data is still kept.
    #[arg(long)]
    deleted: bool,
    /// How to reach the nodes whose groups are listed.
    #[command(flatten)]
    connection: ConnectionArgs,
}

pub(super) async fn list(args: ListArgs) -> Result<(), Failure> {
    let options = args.connection.options();
    // `--deleted` needs a directory, so a failure to reach it is then an error.
    let directory = if args.deleted {
        Directory::connect("list", &options).await?
    } else if let Some(directory) = Directory::if_any("list", &options).await {
        directory
    } else {
        return status_commands::show_endpoints(&args.connection, &[], group_list_table).await;
    };
    let request = ListGroupsRequest {
        groups: Vec::new(),
        with_deleted: args.deleted,
        with_purged: false,
    };
    let mut listing = directory.list(request).await?;
    let statuses = directory.statuses(&[]).await?;
    // The survey is the directory's report of the cluster's state. Node id 0 means that there is no leader.
    if directory.survey.leader == 0 {
        print_note("warning: the directory has no leader, so its records may be out of date");
    }
    let mut replicas = newest_replicas(&statuses);
    let with_replica = |record: GroupRecord| {
        let replica = replicas.remove(&record.group_id);
        (record, replica)
    };
    let rows: Vec<Row> = listing.groups.drain(..).map(with_replica).collect();
    if args.connection.json {
        let endpoint_status = directory.client().status(&[]).await?;
        return print_line(&json_output(endpoint_status, &listing, &rows)?.to_string());
    }
    print_message(&table_text(&rows))
}

fn table_text(rows: &[Row]) -> String {
    if rows.is_empty() {
        return NO_GROUPS.to_owned();
    }
    let mut table = table(&[
        "group", "name", "members", "leader", "port", "state", "policy", "size", "quota",
    ]);
    for (record, replica) in rows {
        // A group can have a dedicated client port. The record's port takes precedence over the one that a replica reports. 0 means none.
        let port = record.policy.map_or(0, |policy| policy.port);
        let port = [port, replica.map_or(0, |replica| replica.port)]
            .into_iter()
            .find(|port| *port != 0);
        let [size, quota] = replica.map_or_default(size_and_quota);
        table.add_row([
            record.group_id.to_string(),
            escape(record.name.as_bytes()),
            replica.map_or_else(
                || ids_text(&record.nodes),
                |replica| members_text(&replica.members),
            ),
            replica.map_or("unknown".to_owned(), leader_text),
            port.map_or_default(|port| port.to_string()),
            state_text(record),
            setting_texts(record).join(", "),
            size,
            quota,
        ]);
    }
    // If the table is too wide for the terminal, its optional columns are hidden.
    fitted(table, &OPTIONAL_LIST_COLUMNS)
}

/// Formats the group's state. A "pinned" group is never moved automatically. A "purged" group is deleted, and its data is erased.
fn state_text(record: &GroupRecord) -> String {
    match record.state() {
        State::Creating => "creating".to_owned(),
        State::Active if record.r#move.is_some() => format!("moving {}", move_text(record.r#move)),
        State::Active if record.is_pinned => "pinned".to_owned(),
        State::Active => "active".to_owned(),
        State::Deleted => format!("deleted, kept for {}", time_until(record.purge_at_millis)),
        State::Purged => "purged".to_owned(),
    }
}

/// Builds the JSON output, which has the same shape as in a cluster without a directory: that of the connected node's status.
///
/// The fields of `listing` are added to that status, and its list of groups is replaced by one object for each row. Such an object
/// has the fields of the group's record and of a replica's status. The replica is the connected node's own, if it has one.
/// Otherwise it is the row's replica, reduced to the fields that apply to the whole group.
fn json_output(
    mut endpoint_status: StatusResponse,
    listing: &ListGroupsResponse,
    rows: &[Row],
) -> Result<Value, Failure> {
    let endpoint_replicas = std::mem::take(&mut endpoint_status.groups).into_iter();
    let mut endpoint_replicas: BTreeMap<u32, GroupStatus> = endpoint_replicas
        .map(|replica| (replica.group_id, replica))
        .collect();
    let mut groups = Vec::new();
    for (record, replica) in rows {
        let group_wide_status = replica.map(|replica| GroupStatus {
            term: replica.term,
            leader_id: replica.leader_id,
            commit_index: replica.commit_index,
            members: replica.members.clone(),
            port: replica.port,
            size_bytes: replica.size_bytes,
            quota_bytes: replica.quota_bytes,
            ..GroupStatus::default()
        });
        let status = endpoint_replicas
            .remove(&record.group_id)
            .or(group_wide_status)
            .unwrap_or_default();
        groups.push(merged(&[
            json_line("list", &status)?,
            json_line("list", record)?,
        ]));
    }
    let mut output = merged(&[
        json_line("list", &endpoint_status)?,
        json_line("list", listing)?,
    ]);
    output["groups"] = groups.into();
    Ok(output)
}

/// Merges two serialized JSON objects into one. If both have a field, the second object's value is kept.
fn merged(objects: &[String; 2]) -> Value {
    let fields = objects.iter().flat_map(|object| {
        serde_json::from_str::<serde_json::Map<_, _>>(object).expect("a message is an object")
    });
    Value::Object(fields.collect())
}
