//! Runs `node continue-without`, which ends the doubt of the replicas that wait for absent nodes (`docs/internals/doubt.md`).

use std::collections::BTreeSet;

use clap::{Args, value_parser};
use multiraft_proto::admin::{ContinueWithoutRequest, ContinueWithoutResponse};
use multiraft_server_client::Survey;
use multiraft_server_client::groups::ask_peers;
use multiraft_server_client::text::{groups, nodes_phrase};

use crate::cli::output::print_response;
use crate::cli::{ConnectionArgs, Failure, consent};

const WHAT: &str = "node continue-without";

/// The arguments of `multiraft node continue-without`.
#[derive(Debug, Args)]
#[command(
    after_long_help = "A group needs all its voters when it is first founded, and after damage to the log of a replica. `top` \
    names the nodes that such a group waits for. If you can start them, do that instead.\n\n\
    A write is lost if a running node has forgotten it, and only the absent nodes still hold it. The absent nodes stay \
    members. Groups that do not wait for them are not changed.\n\n\
    The subcommand calls the endpoints and their peers. A --token is sent only to the endpoints, so list all running \
    nodes when you use one.\n\n\
    Example:\n  multiraft node continue-without 3 --endpoint a:8080,b:8080"
)]
pub(crate) struct ContinueWithout {
    /// The ids of the absent nodes, instead of --node.
    #[arg(value_name = "NODE", value_delimiter = ',', value_parser = value_parser!(u32).range(1..))]
    nodes: Vec<u32>,
    /// The ids of the absent nodes, separated by commas.
    #[arg(long = "node", value_name = "NODE", required_unless_present = "nodes", value_delimiter = ',', value_parser = value_parser!(u32).range(1..))]
    ids: Vec<u32>,
    #[command(flatten)]
    connection: ConnectionArgs,
}

pub(super) async fn continue_without(args: ContinueWithout) -> Result<(), Failure> {
    let node_ids = [args.nodes, args.ids].concat();
    let (options, absent) = (args.connection.options(), nodes_phrase(&node_ids));
    let mut survey = Survey::of(&options).await?;
    ask_peers(&mut survey, node_ids[0], &options).await;
    let risk = format!("a group that continues loses the writes that remain only on {absent}");
    consent::ask(WHAT, &[risk].into())?;
    let mut continued = BTreeSet::new();
    for client in &survey.clients {
        let request = client.request(ContinueWithoutRequest {
            node_ids: node_ids.clone(),
            group_ids: Vec::new(),
        });
        let mut admin = client.admin();
        let call = admin.continue_without(request);
        continued.extend(client.answer(WHAT, call).await?.group_ids);
    }
    let text = format!("continued {} without {absent}", groups(continued.len()));
    let group_ids = continued.into_iter().collect();
    let response = ContinueWithoutResponse { group_ids };
    print_response(WHAT, args.connection.json, &response, &text)
}
