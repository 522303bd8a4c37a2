//! Runs `group transfer`, `group snapshot` and `group compact-log`, the maintenance subcommands that leave the membership unchanged.

use multiraft_proto::admin::{CompactLogRequest, MakeSnapshotRequest, TransferLeadershipRequest};
use multiraft_server_client::Client;

use crate::cli::output::{print_note, print_response};
use crate::cli::{Failure, ReplicaArgs, TransferArgs};

pub(super) async fn transfer(args: TransferArgs) -> Result<(), Failure> {
    let (client, group_id) =
        Client::connect_to_replica(&args.connection.options(), &args.group).await?;
    let mut admin = client.admin();
    let request = client.request(TransferLeadershipRequest {
        group_id,
        node_id: args.to,
    });
    let response = admin.transfer_leadership(request);
    // `Client::answer` waits for the response, at most until the timeout.
    let response = client.answer("transfer", response).await?;
    let text = format!(
        "node {} leads group {} in term {}",
        args.to, args.group, response.term
    );
    print_response("transfer", args.connection.json, &response, &text)
}

/// Connects to the selected node, and returns the client and the group's id.
///
/// If `--node` is absent and the endpoint has no replica, the directory (the cluster's metadata group) is asked for a node that has
/// one. `what` names the subcommand in error messages.
async fn connect_to_replica(
    what: &'static str,
    args: &ReplicaArgs,
) -> Result<(Client, u32), Failure> {
    let client = args.node.connect(what).await?;
    if args.node.id.is_none()
        && let Ok((replica_client, group_id)) = client.find_replica(&args.group).await
    {
        // `routed_to` is set if the endpoint forwards the calls to another node.
        if let Some(node) = replica_client.routed_to() {
            print_note(&format!(
                "note: the endpoint has no replica of group {}, so node {node} is used",
                args.group
            ));
        }
        return Ok((replica_client, group_id));
    }
    let group_id = client.group_id(&args.group).await?;
    Ok((client, group_id))
}

pub(super) async fn snapshot(args: ReplicaArgs) -> Result<(), Failure> {
    let (client, group_id) = connect_to_replica("snapshot", &args).await?;
    let request = client.request(MakeSnapshotRequest { group_id });
    let response = client
        .answer("snapshot", client.admin().make_snapshot(request))
        .await?;
    let text = format!(
        "the snapshot of group {} covers entry {}",
        args.group, response.index
    );
    print_response("snapshot", args.node.connection.json, &response, &text)
}

pub(super) async fn compact_log(args: ReplicaArgs) -> Result<(), Failure> {
    let (client, group_id) = connect_to_replica("compact-log", &args).await?;
    let request = client.request(CompactLogRequest { group_id });
    let response = client
        .answer("compact-log", client.admin().compact_log(request))
        .await?;
    let text = format!(
        "the log of group {} begins with entry {}",
        args.group, response.first_index
    );
    print_response("compact-log", args.node.connection.json, &response, &text)
}
