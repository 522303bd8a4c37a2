//! Formats the lines of `top` that come from the directory (the cluster's metadata group): zones, moves and blocked groups.
//!
//! The directory's planner moves replicas between nodes. The survey is the directory's report of the cluster's state. `Wish` is the
//! API's name for a node's mode: active, maintenance, leaving or retired (permanently removed).

use std::collections::BTreeMap;

use multiraft_proto::cluster::SurveyResponse;
use multiraft_proto::cluster::node_record::Wish;
use multiraft_proto::console::{Health, Node};

use super::{escaped, group_name, node_header, node_line, paint};
use crate::cli::record_text::{move_progress_text, move_text};

/// Upper bound for the listed moves, and separately for the listed blocked groups.
const MAX_LISTED: usize = 6;

/// Returns a line with the directory's leader, followed by the nodes grouped by zone.
///
/// Each line combines two sources. The survey has the node's zone, health and mode, and `overview_nodes` has its load and sizes.
pub(super) fn nodes(survey: &SurveyResponse, overview_nodes: &[Node], width: usize) -> Vec<String> {
    let format_columns = |health: &str, mode: &str| format!("{health:<9}{mode:<13}");
    let mut lines_by_zone = BTreeMap::<&str, Vec<String>>::new();
    for state in &survey.nodes {
        let Some(record) = state.record.as_ref().filter(|r| r.wish() != Wish::Retired) else {
            continue;
        };
        let directory_columns =
            format_columns(state.health().as_str_name(), record.wish().as_str_name());
        let node = overview_nodes
            .iter()
            .find(|node| node.node_id == record.node_id);
        let line = node.map(|node| node_line(node, &directory_columns.to_lowercase(), width));
        lines_by_zone.entry(&record.zone).or_default().extend(line);
    }
    let mut lines = vec![
        leader_line(survey),
        node_header(&format_columns("HEALTH", "MODE"), width),
    ];
    for (zone, node_lines) in lines_by_zone {
        lines.push(match zone {
            "" => "without a zone".to_owned(),
            zone => format!("zone {}", escaped(zone)),
        });
        lines.extend(node_lines);
    }
    lines
}

/// Returns the line with the directory's leader and the state of the planner. The `Health` values only select colours.
fn leader_line(survey: &SurveyResponse) -> String {
    if survey.leader == 0 {
        return paint(Health::NoLeader, "DIRECTORY without a leader");
    }
    // A cell is a set of nodes that share groups. `guarded_cells` lists the cells in which a mass failure has stopped the planner.
    let planner = if !survey.guarded_cells.is_empty() {
        paint(Health::NoLeader, "stopped by a mass failure")
    } else if survey.cluster.is_some_and(|cluster| cluster.is_paused) {
        paint(Health::Degraded, "paused")
    } else {
        "running".to_owned()
    };
    format!("DIRECTORY led by node {}, planner {planner}", survey.leader)
}

/// Returns the lines for the first few replica moves, and for the first few blocked groups, which need a move but get none.
pub(super) fn moves(survey: &SurveyResponse) -> Vec<String> {
    let row = |id, name, replica_move, state: String| {
        format!(
            "  {}  {}  {state}",
            group_name(id, name),
            move_text(replica_move)
        )
    };
    let (moves, blocked) = (survey.moves.iter(), survey.blocked.iter());
    let moves = moves.map(|it| row(it.group_id, &it.name, it.r#move, move_progress_text(it)));
    let blocked = blocked.map(|it| row(it.group_id, &it.name, it.r#move, escaped(&it.obstacle)));
    let mut lines = section("MOVING", survey.move_count, moves);
    lines.extend(section("BLOCKED", survey.blocked_count, blocked));
    lines
}

/// Returns a heading with the total `count`, and the first rows. Returns nothing if `count` is 0.
fn section(title: &str, count: u32, rows: impl Iterator<Item = String>) -> Vec<String> {
    if count == 0 {
        return Vec::new();
    }
    let hint = if count as usize > MAX_LISTED {
        ", `multiraft cluster plan` lists more"
    } else {
        ""
    };
    let header = [String::new(), format!("{count} {title}{hint}")];
    header.into_iter().chain(rows.take(MAX_LISTED)).collect()
}

#[cfg(test)]
mod tests {
    use multiraft_proto::cluster::{NodeRecord, NodeState};

    use super::*;

    #[test]
    fn the_lines_of_nodes_fit_the_terminal() {
        let state = NodeState {
            record: Some(NodeRecord::default()),
            ..NodeState::default()
        };
        let survey = SurveyResponse {
            nodes: vec![state],
            ..SurveyResponse::default()
        };
        let all = [Node {
            certificate_days: Some(3650),
            ..Node::default()
        }];
        for width in 80..=100 {
            let lines = nodes(&survey, &all, width);
            assert!(lines.iter().all(|line| line.len() <= width), "{lines:?}");
            // The header has room for the memory column only at the largest of these widths.
            assert_eq!(lines[1].contains("MEMORY"), width == 100);
        }
    }
}
