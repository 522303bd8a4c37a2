//! Runs `cluster init`, `adopt`, `set`, `pause`, `resume` and `confirm`.
//!
//! These subcommands create or configure the *directory*, the Raft group that holds the cluster's metadata. Its *planner* moves
//! replicas. `init` and `adopt` also *enrol* nodes: they register running nodes and their groups in the directory. Both calls
//! return an `AdoptResponse`, which describes the enrolment.

use std::path::Path;
use std::time::Duration;

use multiraft_proto::cluster::{AdoptRequest, AdoptResponse, InitRequest, UpdateClusterRequest};
use multiraft_server_client::cluster::{self, Directory};
use multiraft_server_client::text::{groups, nodes_phrase};
use multiraft_server_service::node::founding_order;

use super::Settings;
use crate::cli::output::{print_note, print_response};
use crate::cli::record_text::{duration_text, print_changed, print_warnings};
use crate::cli::{ConnectionArgs, Failure, escape};

/// The default timeout of `cluster init --waiting-seat`, which creates the cluster through a node on this host. The timeout is long,
/// because the other nodes may still be starting, and their host names may not resolve yet.
const WAITING_SEAT_TIMEOUT: Duration = Duration::from_secs(120);

/// Creates the cluster's directory through the endpoints, or through a local node if `waiting_node_dir` is given.
///
/// `waiting_node_dir` is the data folder of a node that was started with `serve --wait-for-cluster`.
pub(super) async fn init(
    request: InitRequest,
    waiting_node_dir: Option<&Path>,
    connection: &ConnectionArgs,
) -> Result<(), Failure> {
    let enrolment = match waiting_node_dir {
        // `order` writes the request as a file into the data folder, and waits until the node has executed the request.
        Some(dir) => founding_order::order(
            dir,
            &request,
            connection.timeout.unwrap_or(WAITING_SEAT_TIMEOUT),
            |reason| print_note(&format!("waiting: {}", escape(reason.as_bytes()))),
        )
        .await
        .map_err(|error| Failure::node("cluster init", error))?,
        None => cluster::init(request.clone(), &connection.options()).await?,
    };
    // A setting of 0 means that its flag was not given. `was_done` means that all nodes were already enrolled.
    let has_settings = request.dead_after_millis != 0 || request.default_voters != 0;
    if enrolment.was_done && has_settings {
        print_note(
            "note: the directory exists, and keeps its settings: `multiraft cluster set` changes them",
        );
    }
    print_enrolment("cluster init", request.is_dry_run, &enrolment, connection)
}

/// Enrols further running nodes, with their groups, in an existing directory.
pub(super) async fn adopt(
    request: AdoptRequest,
    connection: &ConnectionArgs,
) -> Result<(), Failure> {
    let directory = Directory::connect("cluster adopt", &connection.options()).await?;
    let enrolment = directory.adopt(request.clone()).await?;
    print_enrolment("cluster adopt", request.is_dry_run, &enrolment, connection)
}

/// Prints which nodes were enrolled, or would be. Fails if the response lists obstacles, which are problems that prevent the
/// enrolment.
fn print_enrolment(
    what: &'static str,
    is_dry_run: bool,
    enrolment: &AdoptResponse,
    connection: &ConnectionArgs,
) -> Result<(), Failure> {
    let node_ids: Vec<u32> = enrolment.nodes.iter().map(|node| node.node_id).collect();
    let is_or_are = if node_ids.len() == 1 { "is" } else { "are" };
    let (nodes, group_count_text) = (nodes_phrase(&node_ids), groups(enrolment.groups as usize));
    let text = match (enrolment.was_done, is_dry_run) {
        // All nodes were already enrolled. The message lists no nodes or groups, because the response to a repeated request omits
        // the endpoint's node and the enrolled groups.
        (true, _) => "the nodes are enrolled already".to_owned(),
        (false, true) => format!("{nodes} would be enrolled, with {group_count_text}"),
        (false, false) => format!("{nodes} {is_or_are} enrolled, with {group_count_text}"),
    };
    // A conflict is a name or a port that several groups have.
    print_warnings(&enrolment.conflicts);
    print_response(what, connection.json, enrolment, &text)?;
    if enrolment.obstacles.is_empty() {
        return Ok(());
    }
    let obstacles: Vec<String> = enrolment
        .obstacles
        .iter()
        .map(|obstacle| escape(obstacle.as_bytes()))
        .collect();
    Err(Failure::Refused {
        what,
        message: format!("these obstacles prevent it:\n  {}", obstacles.join("\n  ")),
    })
}

/// Runs `cluster set`. A setting whose flag is absent is sent as 0, which leaves that setting unchanged.
pub(super) async fn set(settings: &Settings, connection: &ConnectionArgs) -> Result<(), Failure> {
    let request = UpdateClusterRequest {
        dead_after_millis: settings.dead_after.unwrap_or_default(),
        default_voters: settings.voters.unwrap_or_default(),
        ..UpdateClusterRequest::default()
    };
    if request == UpdateClusterRequest::default() {
        return Err(Failure::usage(
            "nothing to set: give --dead-after or --voters",
        ));
    }
    update_settings("cluster set", request, connection).await
}

/// Sends a change of the cluster's settings, and prints the resulting settings.
pub(super) async fn update_settings(
    what: &'static str,
    request: UpdateClusterRequest,
    connection: &ConnectionArgs,
) -> Result<(), Failure> {
    let directory = Directory::connect(what, &connection.options()).await?;
    let changed = directory.update_cluster(request).await?;
    let cluster = changed.cluster.unwrap_or_default();
    let text = format!(
        "the planner {}; a node is dead after {}; voters of a new group: {}",
        if cluster.is_paused {
            "is paused"
        } else {
            "runs"
        },
        duration_text(cluster.dead_after_millis),
        cluster.default_voters
    );
    print_changed(what, connection.json, &changed, &text)
}

/// Confirms that the silent nodes, which have stopped reporting, have failed. The planner may then replace their replicas.
pub(super) async fn confirm(connection: &ConnectionArgs) -> Result<(), Failure> {
    let directory = Directory::connect("cluster confirm", &connection.options()).await?;
    let request = UpdateClusterRequest {
        confirms_failures: true,
        ..UpdateClusterRequest::default()
    };
    let changed = directory.update_cluster(request).await?;
    let nodes: Vec<u32> = changed.nodes.iter().map(|node| node.node_id).collect();
    let text = match &*nodes {
        [] => "no silent node needs a confirmation".to_owned(),
        nodes => format!(
            "the failure of {} is confirmed: the replicas there are replaced after --dead-after",
            nodes_phrase(nodes)
        ),
    };
    print_changed("cluster confirm", connection.json, &changed, &text)
}
