//! Runs the subcommands that list nodes and take them out of service.
//!
//! The directory (the cluster's metadata group) stores a mode for each node, which the API calls `Wish`. The modes are active,
//! maintenance, leaving and retired. The directory's planner moves all replicas off a leaving node. That node is then retired,
//! which removes it from the cluster for good.

use indicatif::HumanBytes;
use multiraft_proto::admin::{DrainRequest, RemoveMemberResponse};
use multiraft_proto::cluster::node_record::Wish;
use multiraft_proto::cluster::node_state::Health;
use multiraft_proto::cluster::{Changed, NodeState, SurveyResponse, UpdateNodeRequest};
use multiraft_server_client::cluster::Directory;
use multiraft_server_client::text::{groups, nodes_phrase};
use multiraft_server_client::{Survey as EndpointSurvey, groups};

use super::node_args::{Decommission, NodeModeArgs};
use crate::cli::group::member_commands::membership_text;
use crate::cli::output::{print_line, print_note, print_response};
use crate::cli::progress::show_progress;
use crate::cli::record_text::{duration_text, mode_text, print_changed, print_warnings};
use crate::cli::table::{fitted, table};
use crate::cli::{ConnectionArgs, DrainArgs, Failure, consent, escape};

/// Sets a node's mode. Retiring a node prints its risks first, and asks an interactive user to confirm them.
///
/// `what` names the command in messages. `maintenance_millis` is the length of a maintenance, and 0 for the other modes.
pub(super) async fn set_mode(
    what: &'static str,
    args: &NodeModeArgs,
    mode: Wish,
    maintenance_millis: u64,
) -> Result<(), Failure> {
    let directory = Directory::connect(what, &args.connection.options()).await?;
    if mode == Wish::Retired {
        let risks = consent::retirement_risks(&directory, &[args.node()]).await?;
        consent::ask(what, &risks)?;
    }
    let request = UpdateNodeRequest {
        node_id: args.node(),
        wish: mode.into(),
        maintenance_millis,
    };
    let changed = directory.update_node(request).await?;
    print_changed(what, args.connection.json, &changed, &mode_lines(&changed))
}

fn mode_lines(changed: &Changed) -> String {
    let lines = changed
        .nodes
        .iter()
        .map(|node| format!("node {} is {}", node.node_id, mode_text(node)));
    lines.collect::<Vec<_>>().join("\n")
}

/// Marks a node as leaving. Without `--no-wait`, waits until its replicas have moved and it is retired.
pub(super) async fn decommission(
    Decommission { node: args, wait }: Decommission,
) -> Result<(), Failure> {
    let (what, options) = ("node decommission", args.connection.options());
    // `--no-wait` needs a directory, so `connect` fails if the cluster has none.
    let mut directory = if wait.no_wait {
        Directory::connect(what, &options).await?
    } else if let Some(directory) = Directory::find(what, &options).await? {
        directory
    } else {
        // The cluster has no directory.
        return remove_from_groups(args.node(), &args.connection).await;
    };
    let records = directory.nodes().cloned();
    let retired_record =
        records.filter(|node| node.node_id == args.node() && node.wish() == Wish::Retired);
    // A node that is retired already needs no change, and its present record is printed as the result.
    let mut changed = Changed {
        nodes: retired_record.collect(),
        ..Changed::default()
    };
    let is_retired = !changed.nodes.is_empty();
    if !is_retired {
        // An interactive user must confirm if the node's groups would be spread over fewer failure zones.
        consent::ask(
            what,
            &consent::zone_loss_risks(&directory, args.node()).await?,
        )?;
        let request = UpdateNodeRequest {
            node_id: args.node(),
            wish: Wish::Leaving.into(),
            maintenance_millis: 0,
        };
        changed = directory.update_node(request).await?;
        print_warnings(&changed.warnings);
    }
    if !wait.no_wait {
        let progress = show_progress(format!("node {}", args.node()));
        changed.nodes = vec![directory.wait_until_retired(args.node(), progress).await?];
    }
    print_response(what, args.connection.json, &changed, &mode_lines(&changed))
}

/// Runs `node decommission` in a cluster without a directory: removes the node from each of its groups, without a replacement.
async fn remove_from_groups(node: u32, connection: &ConnectionArgs) -> Result<(), Failure> {
    let mut output_error = None; // a closed pipe does not stop the removals
    let on_removed = |group_id: u32, response: RemoveMemberResponse| {
        let text = membership_text(&group_id.into(), &response.members);
        let printed = print_response("decommission", connection.json, &response, &text);
        output_error = output_error.take().or(printed.err());
    };
    let options_without_warnings = connection.options().quiet();
    // The statuses of the endpoints and their peers show which groups would lose fault tolerance. This first pass prints no
    // warnings, because `groups::decommission` asks the same nodes again.
    if let Ok(mut responses) = EndpointSurvey::of(&options_without_warnings).await {
        groups::ask_peers(&mut responses, node, &options_without_warnings).await;
        let replicas = responses.statuses.iter().flat_map(|status| &status.groups);
        let risks = replicas.filter_map(|group| consent::voter_loss_risk(group, node));
        consent::ask("decommission", &risks.collect())?;
    }
    let outcome = groups::decommission(node, &connection.options(), on_removed).await?;
    if !connection.json {
        let text = format!("node {node} was taken out of {}", groups(outcome.removed));
        output_error = output_error.or(print_line(&text).err());
    }
    outcome.check_complete()?;
    output_error.map_or(Ok(()), Err)
}

/// Transfers all leaderships away from a node. Fails if the node still leads a group, so that a script does not go on to stop it.
pub(super) async fn drain(mut args: DrainArgs) -> Result<(), Failure> {
    args.node.id = args.positional.or_flag(args.node.id);
    let client = args.node.connect("drain").await?;
    let mut admin = client.admin();
    let response = admin.drain(client.request(DrainRequest {}));
    // `Client::answer` waits for the response, at most until the timeout.
    let response = client.answer("drain", response).await?;
    // `kept` lists the groups whose leadership could not be transferred.
    let still_led = response.kept.iter();
    let still_led =
        still_led.map(|group| format!("\nstill leads group {}: {}", group.group_id, group.reason));
    let still_led: String = still_led.collect();
    let text = format!("handed over {}{still_led}", groups(response.moved as usize));
    print_response("drain", args.node.connection.json, &response, &text)?;
    match response.kept.len() {
        0 => Ok(()),
        count => Err(Failure::Incomplete {
            what: "drain",
            left: format!("the node still leads {}", groups(count)),
        }),
    }
}

/// Runs `node list`, which prints the directory's report of the cluster's state (its `survey`) as a table of nodes.
pub(super) async fn list(connection: &ConnectionArgs) -> Result<(), Failure> {
    let survey = Directory::connect("node list", &connection.options())
        .await?
        .survey;
    let mut rows = table(&[
        "node", "zone", "health", "mode", "replicas", "leaders", "disk", "API", "Raft",
    ]);
    for node in &survey.nodes {
        rows.add_row(row(node));
    }
    // Leader id 0 means that the directory has no leader.
    if survey.leader == 0 {
        print_note(
            "warning: the directory has no leader. The list is this node's copy, without health or load. Groups keep serving, but \
             nothing is created or moved",
        );
    }
    print_warnings(&survey.conflicts);
    // If the table is too wide for the terminal, these columns are hidden in this order.
    let rows = fitted(rows, &["Raft", "leaders", "disk", "zone", "replicas"]);
    print_response(
        "node list",
        connection.json,
        &survey,
        &format!("{rows}\n{}", summary(&survey)),
    )
}

fn row(node: &NodeState) -> [String; 9] {
    let record = node.record.clone().unwrap_or_default();
    // The time since the node's last report to the directory, rounded down to whole seconds.
    let silence = duration_text(node.silence_millis / 1000 * 1000);
    let health = match node.health() {
        _ if record.wish() == Wish::Retired => String::new(),
        Health::Unknown => "unknown".to_owned(),
        Health::Up => "up".to_owned(),
        Health::Silent => format!("silent for {silence}"),
        Health::Dead => format!("dead, silent for {silence}"),
    };
    let disk = match node.capacity_bytes {
        0 => String::new(),
        capacity => format!(
            "{} of {}",
            HumanBytes(node.used_bytes),
            HumanBytes(capacity)
        ),
    };
    [
        record.node_id.to_string(),
        escape(record.zone.as_bytes()),
        health,
        mode_text(&record),
        node.replicas.to_string(),
        node.leaders.to_string(),
        disk,
        escape(record.api_address.as_bytes()),
        escape(record.raft_address.as_bytes()),
    ]
}

/// Returns the text below the table of nodes.
fn summary(survey: &SurveyResponse) -> String {
    let voters = survey
        .directory
        .as_ref()
        .map(|group| nodes_phrase(&group.nodes));
    let voters = voters.as_deref().unwrap_or("unknown nodes");
    let count = groups(survey.group_count as usize);
    if survey.leader == 0 {
        return format!("{count}. The directory is on {voters}, and has no leader.");
    }
    // `guarded_cells` lists the sets of nodes in which so many have failed that the planner has stopped moving replicas.
    let planner = if survey.cluster.is_some_and(|cluster| cluster.is_paused) {
        "\nThe planner is paused: `multiraft cluster resume` starts it."
    } else if !survey.guarded_cells.is_empty() {
        "\nA mass failure has stopped the planner: start the silent nodes, or run `multiraft cluster confirm`."
    } else {
        ""
    };
    format!(
        "{count}, {} moving, {} blocked. The directory is on {voters}, and node {} leads it.{planner}",
        survey.move_count, survey.blocked_count, survey.leader
    )
}
