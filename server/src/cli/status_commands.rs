//! Runs `node status` and `group status`.

use multiraft_proto::admin::StatusResponse;
use multiraft_server_client::cluster::Directory;
use multiraft_server_client::{Client, Error, GroupRef};

use super::output::{json_line, print_line, print_message};
use super::status_table::{group_table, node_table};
use super::{ConnectionArgs, Failure, GroupStatusArgs, NodeStatusArgs};

/// Shows the nodes with these ids. If `ids` is empty, shows the nodes that `--endpoint` names.
pub(super) async fn nodes(args: NodeStatusArgs, ids: &[u32]) -> Result<(), Failure> {
    if ids.is_empty() {
        return show(&args.connection, &[], node_table).await;
    }
    let options = args.connection.options();
    let fetch_status = async |id: &u32| {
        Client::connect_to("status", Some(*id), &options)
            .await?
            .status(&[])
            .await
    };
    show_each(&args.connection, ids, fetch_status, node_table).await
}

/// Shows the groups' replicas on all nodes that the cluster's metadata group (the `Directory`) lists. Shows only the replicas on
/// the endpoints if the cluster has no metadata group, or if the query through that group fails or returns no status.
pub(super) async fn groups(args: GroupStatusArgs) -> Result<(), Failure> {
    if let Some(directory) = Directory::if_any("status", &args.connection.options()).await
        && let Ok(statuses) = directory.statuses(&args.groups).await
        && !statuses.is_empty()
    {
        return print(&args.connection, &statuses, group_table);
    }
    show(&args.connection, &args.groups, group_table).await
}

/// Requests the status of every endpoint, and prints the responses. Fails afterwards if any request has failed.
pub(super) async fn show(
    args: &ConnectionArgs,
    groups: &[GroupRef],
    render_table: fn(&[StatusResponse]) -> String,
) -> Result<(), Failure> {
    show_adjusted(args, groups, |status| status, render_table).await
}

/// Works like [`show`], and passes each response through `adjust_status` before printing it.
pub(super) async fn show_adjusted(
    args: &ConnectionArgs,
    groups: &[GroupRef],
    adjust_status: fn(StatusResponse) -> StatusResponse,
    render_table: fn(&[StatusResponse]) -> String,
) -> Result<(), Failure> {
    let fetch_status = async |endpoint: &String| {
        let client = Client::connect(endpoint, &args.options()).await?;
        client.status(groups).await.map(adjust_status)
    };
    show_each(args, &args.endpoint, fetch_status, render_table).await
}

/// Fetches and prints the status of each node. The last failure is returned, and earlier ones are printed here.
async fn show_each<N>(
    args: &ConnectionArgs,
    nodes: &[N],
    fetch_status: impl AsyncFn(&N) -> Result<StatusResponse, Error>,
    render_table: fn(&[StatusResponse]) -> String,
) -> Result<(), Failure> {
    let mut responses = Vec::new();
    let mut last_failure: Option<Failure> = None;
    for node in nodes {
        match fetch_status(node).await {
            Ok(response) => responses.push(response),
            Err(failure) => {
                if let Some(earlier) = last_failure.replace(failure.into()) {
                    earlier.report();
                }
            }
        }
    }
    print(args, &responses, render_table)?;
    last_failure.map_or(Ok(()), Err)
}

fn print(
    args: &ConnectionArgs,
    responses: &[StatusResponse],
    render_table: fn(&[StatusResponse]) -> String,
) -> Result<(), Failure> {
    if args.json {
        for response in responses {
            print_line(&json_line("status", response)?)?;
        }
    } else if !responses.is_empty() {
        print_message(&render_table(responses))?;
    }
    Ok(())
}
