//! Runs `kv txn`: sends the transaction, and prints which branch ran and its results.

use multiraft_proto::etcdserverpb::kv_client::KvClient;
use multiraft_proto::etcdserverpb::response_op::Response;
use multiraft_proto::etcdserverpb::{ResponseOp, TxnRequest};

use super::kv_commands::{connect, key_and_value};
use crate::cli::output::print_data;
use crate::cli::{Failure, TxnArgs};

pub(super) async fn txn(args: TxnArgs) -> Result<(), Failure> {
    let mut client = connect(&args.keys).await?;
    let request = TxnRequest {
        compare: args.compares,
        success: args.success,
        failure: args.failure,
    };
    let response = client.write("txn", request, KvClient::txn).await?;
    let branch = if response.succeeded { "then" } else { "else" };
    let revision = response.header.map_or(0, |header| header.revision);
    let mut text = vec![format!("{branch}, revision {revision}")];
    text.extend(response.responses.iter().flat_map(result_lines));
    print_data(
        "txn",
        args.keys.connection.json,
        &response,
        &text.join("\n"),
    )
}

/// Returns the output lines for the result of one request in the transaction.
fn result_lines(response: &ResponseOp) -> Vec<String> {
    match &response.response {
        Some(Response::ResponseRange(range)) => range.kvs.iter().map(key_and_value).collect(),
        Some(Response::ResponseDeleteRange(deletion)) => {
            vec![format!("deleted {}", deletion.deleted)]
        }
        Some(Response::ResponsePut(_)) => vec!["OK".to_owned()],
        Some(Response::ResponseTxn(_)) | None => Vec::new(),
    }
}
