//! The verbs that show nodes and groups.

use multiraft_proto::admin::StatusResponse;
use multiraft_server_client::{Client, GroupRef};

use super::output::{json_line, print_line};
use super::status_table::{group_table, list_table, node_table};
use super::{ConnectionArgs, Failure, GroupListArgs, GroupStatusArgs, NodeStatusArgs};

pub(super) async fn nodes(args: NodeStatusArgs) -> Result<(), Failure> {
    show(&args.connection, &[], node_table).await
}

pub(super) async fn groups(args: GroupStatusArgs) -> Result<(), Failure> {
    show(&args.connection, &args.groups, group_table).await
}

pub(super) async fn list(args: GroupListArgs) -> Result<(), Failure> {
    show(&args.connection, &[], list_table).await
}

/// Asks every endpoint, and shows what answered even if some did not.
async fn show(
    args: &ConnectionArgs,
    groups: &[GroupRef],
    table: fn(&[StatusResponse]) -> String,
) -> Result<(), Failure> {
    show_as(args, groups, |status| status, table).await
}

/// The same, with each response passed through `select` first.
pub(super) async fn show_as(
    args: &ConnectionArgs,
    groups: &[GroupRef],
    select: fn(StatusResponse) -> StatusResponse,
    table: fn(&[StatusResponse]) -> String,
) -> Result<(), Failure> {
    let mut answers = Vec::new();
    let mut failed: Option<Failure> = None;
    for endpoint in &args.endpoint {
        let asked = async {
            Client::connect(endpoint, &args.options())
                .await?
                .status(groups)
                .await
        };
        match asked.await {
            Ok(answer) => answers.push(select(answer)),
            Err(failure) => {
                if let Some(earlier) = failed.replace(failure.into()) {
                    earlier.report();
                }
            }
        }
    }
    if args.json {
        for answer in &answers {
            print_line(&json_line("status", answer)?)?;
        }
    } else if !answers.is_empty() {
        print_line(&table(&answers))?;
    }
    failed.map_or(Ok(()), Err)
}
