//! Runs `node status` and `group status`.

use multiraft_proto::admin::StatusResponse;
use multiraft_server_client::cluster::Directory;
use multiraft_server_client::{Client, Error, GroupRef};

use super::output::{json_line, print_line, print_message};
use super::status_table::{node_table, replica_table};
use super::{ConnectionArgs, Failure, GroupStatusArgs, NodeStatusArgs};

/// Shows the nodes with the given ids. Without ids, it shows the nodes that `--endpoint` names.
pub(super) async fn nodes(args: NodeStatusArgs) -> Result<(), Failure> {
    let ids = [args.nodes, args.ids].concat();
    if ids.is_empty() {
        return show_endpoints(&args.connection, &[], node_table).await;
    }
    let options = args.connection.options();
    let fetch_status = async |id: &u32| {
        Client::connect_to("status", Some(*id), &options)
            .await?
            .status(&[])
            .await
    };
    fetch_and_print(&args.connection, &ids, fetch_status, node_table).await
}

/// Shows the groups' replicas on all nodes that the directory (the cluster's metadata group) lists.
///
/// The fallback is to show only the replicas on the endpoints. It applies without a directory, and if the query through the
/// directory fails or returns no status.
pub(super) async fn groups(args: GroupStatusArgs) -> Result<(), Failure> {
    if let Some(directory) = Directory::if_any("status", &args.connection.options()).await
        && let Ok(statuses) = directory.statuses(&args.groups).await
        && !statuses.is_empty()
    {
        return print_statuses(&args.connection, &statuses, replica_table);
    }
    show_endpoints(&args.connection, &args.groups, replica_table).await
}

/// Requests the status of every endpoint, and prints the responses. Fails afterwards if any request has failed.
///
/// An empty `groups` selects all groups.
pub(super) async fn show_endpoints(
    args: &ConnectionArgs,
    groups: &[GroupRef],
    render_table: fn(&[StatusResponse]) -> String,
) -> Result<(), Failure> {
    let fetch_status = async |endpoint: &String| {
        let client = Client::connect(endpoint, &args.options()).await?;
        client.status(groups).await
    };
    fetch_and_print(args, &args.endpoint, fetch_status, render_table).await
}

/// Fetches and prints the status of each node. `N` is a node id or an endpoint.
///
/// The last failure is returned, so that it sets the exit code and the caller reports it. Earlier failures are reported here.
async fn fetch_and_print<N>(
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
    print_statuses(args, &responses, render_table)?;
    last_failure.map_or(Ok(()), Err)
}

fn print_statuses(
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
