//! Formats the records that the directory (the cluster's metadata group) keeps of groups, nodes and replica moves.
//!
//! The subcommands that show or change those records share these functions.

use std::time::{Duration, SystemTime};

use indicatif::HumanBytes;
use multiraft_proto::cluster::node_record::Wish;
use multiraft_proto::cluster::policy::Retention;
use multiraft_proto::cluster::{Changed, GroupRecord, Move, MoveState, NodeRecord};
pub(super) use multiraft_server_client::text::group_title;
use multiraft_server_client::text::nodes_phrase;
use multiraft_server_service::config::values::parse_duration;

use super::output::{print_note, print_response};
use super::{Failure, escape};

/// Prints the outcome of a change. Its warnings go to standard error. `what` names the command.
pub(super) fn print_changed(
    what: &'static str,
    json: bool,
    changed: &Changed,
    text: &str,
) -> Result<(), Failure> {
    print_warnings(&changed.warnings);
    print_response(what, json, changed, text)
}

pub(super) fn print_warnings(warnings: &[String]) {
    for warning in warnings {
        print_note(&format!("warning: {}", escape(warning.as_bytes())));
    }
}

/// Formats each group with `line`, and joins the results with newlines.
pub(super) fn line_per_group(
    groups: &[GroupRecord],
    line: impl Fn(&GroupRecord) -> String,
) -> String {
    groups.iter().map(line).collect::<Vec<_>>().join("\n")
}

/// Formats the nodes on which a group runs.
pub(super) fn placement_text(group: &GroupRecord) -> String {
    format!(
        "{} runs on {}",
        group_title(group),
        nodes_phrase(&group.nodes)
    )
}

/// Returns a text for each limit and label that is set in the group's own record. The group's dedicated port is not included.
pub(super) fn setting_texts(group: &GroupRecord) -> Vec<String> {
    let policy = group.policy.unwrap_or_default();
    let quota = policy.quota_bytes.map(|bytes| match bytes {
        0 => "no quota".to_owned(),
        bytes => format!("quota {}", HumanBytes(bytes)),
    });
    let rate = policy.rate.map(|rate| match rate {
        0 => "no rate limit".to_owned(),
        rate => format!("rate {rate}/s"),
    });
    let retention = policy.retention.map(|retention| match retention {
        Retention::RetentionMillis(0) | Retention::RetentionRevisions(0) => {
            "all history".to_owned()
        }
        Retention::RetentionMillis(millis) => format!("retention {}", duration_text(millis)),
        Retention::RetentionRevisions(count) => format!("retention {count} revisions"),
    });
    let labels = group
        .labels
        .iter()
        .map(|(key, value)| escape(format!("{key}={value}").as_bytes()));
    let mut labels: Vec<String> = labels.collect();
    labels.sort();
    [quota, rate, retention]
        .into_iter()
        .flatten()
        .chain(labels)
        .collect()
}

/// Formats a node's mode, which the API calls `Wish`.
pub(super) fn mode_text(node: &NodeRecord) -> String {
    match node.wish() {
        Wish::Active => "active".to_owned(),
        Wish::Maintenance => format!(
            "in maintenance for {}",
            time_until(node.maintenance_end_millis)
        ),
        Wish::Leaving => "leaving".to_owned(),
        Wish::Retired => "retired".to_owned(),
    }
}

/// Formats a replica move with its source node, destination node and reason, as in `3 to 4 (heal)`.
///
/// Node id 0 means none. A move without a source only adds a replica, and a move without a destination only removes one. With
/// neither, the group needs a further voter and no node is chosen for it.
pub(super) fn move_text(replica_move: Option<Move>) -> String {
    let replica_move = replica_move.unwrap_or_default();
    let nodes = match (replica_move.from, replica_move.to) {
        (0, 0) => "a further voter".to_owned(),
        (0, to) => format!("onto {to}"),
        (from, 0) => format!("off {from}"),
        (from, to) => format!("{from} to {to}"),
    };
    let undone = if replica_move.is_undone {
        ", being undone"
    } else {
        ""
    };
    format!(
        "{nodes} ({}{undone})",
        replica_move.reason().as_str_name().to_ascii_lowercase()
    )
}

/// Formats how far a replica move has got, and what it is waiting for.
pub(super) fn move_progress_text(replica_move: &MoveState) -> String {
    match &*replica_move.waits_for {
        "" => format!("{} %", replica_move.percent),
        cause => format!(
            "{} %, waiting: {}",
            replica_move.percent,
            escape(cause.as_bytes())
        ),
    }
}

/// Parses a duration, and returns it in milliseconds. The duration must be at least 1 ms.
pub(super) fn parse_millis(text: &str) -> Result<u64, String> {
    let millis = u64::try_from(parse_duration(text)?.as_millis()).unwrap_or(u64::MAX);
    Some(millis)
        .filter(|millis| *millis > 0)
        .ok_or("must be at least 1ms".to_owned())
}

/// Formats a duration in the syntax of flags, as in `1h30m`.
pub(super) fn duration_text(millis: u64) -> String {
    if millis == 0 {
        return "0s".to_owned();
    }
    let mut remaining_millis = millis;
    let parts = [("h", 3_600_000), ("m", 60_000), ("s", 1000), ("ms", 1)].map(|(unit, size)| {
        let count = remaining_millis / size;
        remaining_millis %= size;
        (count > 0).then(|| format!("{count}{unit}"))
    });
    parts.into_iter().flatten().collect()
}

/// Formats the time that remains until a Unix time in milliseconds.
///
/// The result is rounded up to whole seconds. From 59 minutes on, it is rounded up to whole minutes.
pub(super) fn time_until(end_millis: u64) -> String {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let seconds = Duration::from_millis(end_millis)
        .saturating_sub(now)
        .as_secs()
        + 1;
    let rounded_seconds = if seconds < 59 * 60 {
        seconds
    } else {
        seconds.next_multiple_of(60)
    };
    duration_text(1000 * rounded_seconds)
}

/// Formats a list of nodes, as in `node 1, node 2`.
pub(super) fn nodes_text(nodes: &[u32]) -> String {
    if nodes.is_empty() {
        return "nobody".to_owned();
    }
    let nodes: Vec<String> = nodes.iter().map(|node| format!("node {node}")).collect();
    nodes.join(", ")
}
