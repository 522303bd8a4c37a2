//! The verbs for the nodes of a directory.

use clap::{Args, value_parser};
use indicatif::HumanBytes;
use multiraft_proto::cluster::node_record::Wish;
use multiraft_proto::cluster::node_state::Health;
use multiraft_proto::cluster::{Changed, NodeState, SurveyResponse, UpdateNodeRequest};
use multiraft_server_client::cluster::Directory;
use multiraft_server_client::text::{groups, ids_text};

use super::output::{print_answer, print_note};
use super::placement_verbs::{WaitArgs, show_progress};
use super::record_text::{parse_millis, print_changed, print_warnings, time_text, wish_text};
use super::status_table::table;
use super::{ConnectionArgs, DecommissionArgs, Failure, escape, member_verbs};

/// The arguments of the verbs that change the wish for a node.
#[derive(Debug, Args)]
pub(crate) struct WishArgs {
    /// The id of the node.
    #[arg(value_name = "NODE", value_parser = value_parser!(u32).range(1..))]
    node: u32,
    #[command(flatten)]
    connection: ConnectionArgs,
}

/// The arguments of `multiraft node maintain`.
#[derive(Debug, Args)]
#[command(
    after_long_help = "The node gets no new replicas, and its replicas are not replaced while it is down. The maintenance \
    ends after its time, or with `node activate`.\n\n\
    Example:\n  multiraft node maintain 3 --for 2h"
)]
pub(crate) struct MaintainArgs {
    /// The length of the maintenance.
    #[arg(long = "for", value_name = "TIME", default_value = "1h", value_parser = parse_millis)]
    millis: u64,
    #[command(flatten)]
    node: WishArgs,
}

pub(super) async fn maintain(args: MaintainArgs) -> Result<(), Failure> {
    wish("node maintain", &args.node, Wish::Maintenance, args.millis).await
}

pub(super) async fn wish(
    what: &'static str,
    args: &WishArgs,
    wish: Wish,
    maintenance_millis: u64,
) -> Result<(), Failure> {
    let directory = Directory::connect(what, &args.connection.options()).await?;
    let request = UpdateNodeRequest {
        node_id: args.node,
        wish: wish.into(),
        maintenance_millis,
    };
    let changed = directory.update_node(request).await?;
    print_changed(what, args.connection.json, &changed, &wishes(&changed))
}

fn wishes(changed: &Changed) -> String {
    let lines = changed
        .nodes
        .iter()
        .map(|node| format!("node {} is {}", node.node_id, wish_text(node)));
    lines.collect::<Vec<_>>().join("\n")
}

pub(super) async fn decommission(args: DecommissionArgs, wait: WaitArgs) -> Result<(), Failure> {
    let (what, options) = ("node decommission", args.connection.options());
    let mut directory = if wait.no_wait {
        Directory::connect(what, &options).await?
    } else if let Some(directory) = Directory::find(what, &options).await? {
        directory
    } else {
        return member_verbs::decommission(args).await;
    };
    let records = directory
        .survey
        .nodes
        .iter()
        .filter_map(|node| node.record.clone());
    let retired = records.filter(|node| node.node_id == args.node && node.wish() == Wish::Retired);
    let mut changed = Changed {
        nodes: retired.collect(),
        ..Changed::default()
    };
    if changed.nodes.is_empty() {
        let request = UpdateNodeRequest {
            node_id: args.node,
            wish: Wish::Leaving.into(),
            maintenance_millis: 0,
        };
        changed = directory.update_node(request).await?;
        print_warnings(&changed.warnings);
        if !wait.no_wait {
            let progress = show_progress(format!("node {}", args.node));
            changed.nodes = vec![directory.wait_until_retired(args.node, progress).await?];
        }
    }
    print_answer(what, args.connection.json, &changed, &wishes(&changed))
}

pub(super) async fn list(connection: &ConnectionArgs) -> Result<(), Failure> {
    let survey = Directory::connect("node list", &connection.options())
        .await?
        .survey;
    let mut rows = table(&[
        "node", "zone", "health", "wish", "replicas", "leaders", "disk", "API", "Raft",
    ]);
    for node in &survey.nodes {
        rows.add_row(row(node));
    }
    if survey.leader == 0 {
        print_note(
            "warning: the directory has no leader. The list is this node's copy, without health or load. Groups keep serving, but \
             nothing is created or moved",
        );
    }
    print_warnings(&survey.conflicts);
    print_answer(
        "node list",
        connection.json,
        &survey,
        &format!("{rows}\n{}", summary(&survey)),
    )
}

fn row(node: &NodeState) -> [String; 9] {
    let record = node.record.clone().unwrap_or_default();
    let silence = time_text(node.silence_millis / 1000 * 1000);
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
        wish_text(&record),
        node.replicas.to_string(),
        node.leaders.to_string(),
        disk,
        escape(record.api_address.as_bytes()),
        escape(record.raft_address.as_bytes()),
    ]
}

fn summary(survey: &SurveyResponse) -> String {
    let voters = survey
        .directory
        .as_ref()
        .map(|group| ids_text(&group.nodes))
        .unwrap_or_default();
    let count = groups(survey.group_count as usize);
    if survey.leader == 0 {
        return format!("{count}. The directory is on the nodes {voters}, and has no leader.");
    }
    let planner = if survey.cluster.is_some_and(|cluster| cluster.is_paused) {
        "\nThe planner is paused: `multiraft cluster resume` starts it."
    } else if !survey.guarded_cells.is_empty() {
        "\nA mass failure has stopped the planner: start the silent nodes, or run `multiraft cluster confirm`."
    } else {
        ""
    };
    format!(
        "{count}, {} moving, {} blocked. The directory is on the nodes {voters}, and node {} leads it.{planner}",
        survey.move_count, survey.blocked_count, survey.leader
    )
}
