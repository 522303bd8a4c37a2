//! Runs `cluster plan`, which shows the replica moves that are in progress, planned or blocked.
//!
//! The moves come from the planner, which is part of the directory (the cluster's metadata group).

use clap::{Args, value_parser};
use indicatif::HumanBytes;
use multiraft_proto::cluster::{Blocked, MoveState, PlanRequest, PlanResponse};
use multiraft_server_client::cluster::Directory;
use multiraft_server_client::text::group_label;

use crate::cli::output::print_response;
use crate::cli::record_text::{move_progress_text, move_text};
use crate::cli::table::{fitted, table};
use crate::cli::{ConnectionArgs, Failure, escape};

/// The arguments of `multiraft cluster plan`.
#[derive(Debug, Args)]
#[command(
    after_long_help = "The output has the moves under way, the moves that are planned after them, and the groups \
    that will still be blocked afterwards. The subcommand changes nothing.\n\n\
    Examples:\n  multiraft cluster plan\n  multiraft cluster plan --without-node 4,5\n  multiraft cluster plan --without-zone b"
)]
pub(crate) struct PlanArgs {
    /// The ids of nodes that the plan assumes to be dead, separated by commas.
    #[arg(long, value_name = "NODE", value_delimiter = ',', value_parser = value_parser!(u32).range(1..))]
    without_node: Vec<u32>,
    /// The zones whose nodes the plan assumes to be dead, separated by commas.
    #[arg(long, value_name = "ZONE", value_delimiter = ',')]
    without_zone: Vec<String>,
    #[command(flatten)]
    connection: ConnectionArgs,
}

pub(super) async fn plan(args: PlanArgs) -> Result<(), Failure> {
    let what = "cluster plan";
    let directory = Directory::connect(what, &args.connection.options()).await?;
    let unknown_node = args
        .without_node
        .iter()
        .find(|id| directory.nodes().all(|node| node.node_id != **id));
    let unknown_zone = args
        .without_zone
        .iter()
        .find(|zone| directory.nodes().all(|node| node.zone != **zone));
    let unknown = unknown_node
        .map(|id| format!("node {id}"))
        .or(unknown_zone.map(|zone| format!("zone {zone}")));
    if let Some(unknown) = unknown {
        let message = format!(
            "the cluster has no {unknown}: `multiraft node list` shows its nodes and zones"
        );
        return Err(Failure::Refused { what, message });
    }
    let assumed_dead = directory.nodes().filter(|node| {
        args.without_node.contains(&node.node_id) || args.without_zone.contains(&node.zone)
    });
    let without_nodes = assumed_dead.map(|node| node.node_id).collect();
    let plan = directory.plan(PlanRequest { without_nodes }).await?;
    print_response(what, args.connection.json, &plan, &plan_text(&plan))
}

/// Renders the plan as a table. Its `moves` are in progress, and its `steps` are the moves that will follow.
fn plan_text(plan: &PlanResponse) -> String {
    let PlanResponse {
        moves,
        steps,
        blocked,
    } = plan;
    if moves.is_empty() && steps.is_empty() && blocked.is_empty() {
        return "The cluster is at rest: no group needs a move.".to_owned();
    }
    let row = |replica_move: &MoveState, state: String| {
        [
            group_label(replica_move.group_id, &replica_move.name),
            move_text(replica_move.r#move),
            HumanBytes(replica_move.bytes).to_string(),
            state,
        ]
    };
    let mut rows = table(&["group", "move", "size", "state"]);
    rows.add_rows(
        moves
            .iter()
            .map(|replica_move| row(replica_move, move_progress_text(replica_move))),
    );
    rows.add_rows(
        steps
            .iter()
            .map(|replica_move| row(replica_move, "planned".to_owned())),
    );
    rows.add_rows(blocked.iter().map(blocked_row));
    // `fitted` renders the table for the terminal's width, and hides the column `size` if necessary.
    let rows = fitted(rows, &["size"]);
    format!(
        "{rows}\n{} under way, {} planned, {} blocked.",
        moves.len(),
        steps.len(),
        blocked.len()
    )
}

/// Returns the row of a group that needs a move but gets none, with the reason (the obstacle). The size column stays empty.
fn blocked_row(group: &Blocked) -> [String; 4] {
    let state = format!("blocked: {}", escape(group.obstacle.as_bytes()));
    [
        group_label(group.group_id, &group.name),
        move_text(group.r#move),
        String::new(),
        state,
    ]
}
