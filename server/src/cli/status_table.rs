//! Renders the status of nodes and groups as tables, for `node status`, `group status`, `group list` and `multiraft dev`.
//!
//! Despite its name, a `GroupStatus` describes one replica: it is the state of a group on the node that has reported it.

use std::collections::BTreeMap;

use comfy_table::Table;
use indicatif::HumanBytes;
use multiraft_proto::admin::follower_status::State;
use multiraft_proto::admin::group_status::Role;
use multiraft_proto::admin::{GroupStatus, LogStatus, NodeCondition, StatusResponse};
use multiraft_server_client::text::members_text;

use super::escape;
use super::table::{fitted, table};

pub(super) const NO_GROUPS: &str =
    "there are no groups here: start one with `multiraft group create`";
/// The columns of `group list` that a narrow terminal may hide, in that order. The leader is always shown, because a missing
/// leader reveals an outage.
pub(super) const OPTIONAL_LIST_COLUMNS: [&str; 3] = ["policy", "port", "members"];

/// Renders a table with a row for each node: its state, addresses, groups, connected peers and disk usage.
pub(crate) fn node_table(nodes: &[StatusResponse]) -> String {
    // `fitted` hides the optional columns in this order, until the table fits the terminal.
    let optional = [
        "data", "cluster", "log", "Raft", "version", "leads", "groups", "peers up", "free",
    ];
    fitted(node_rows(nodes), &optional)
}

fn node_rows(nodes: &[StatusResponse]) -> Table {
    let mut table = table(&[
        "node", "state", "version", "cluster", "API", "Raft", "data", "groups", "leads",
        "peers up", "log", "free",
    ]);
    for node in nodes {
        let led_groups = node
            .groups
            .iter()
            .filter(|group| group.role() == Role::Leader)
            .count();
        let connected = node.peers.iter().filter(|peer| peer.connected).count();
        table.add_row([
            node.node_id.to_string(),
            state_text(node.condition()).to_owned(),
            escape(node.version.as_bytes()),
            node.cluster_id.to_string(),
            escape(node.api_address.as_bytes()),
            escape(node.raft_address.as_bytes()),
            escape(node.data_dir.as_bytes()),
            node.groups.len().to_string(),
            led_groups.to_string(),
            format!("{connected} of {}", node.peers.len()),
            node.log.as_ref().map_or_else(String::new, log_space),
            node.log.as_ref().map_or_else(String::new, free_space),
        ]);
    }
    table
}

fn state_text(condition: NodeCondition) -> &'static str {
    match condition {
        NodeCondition::Serving => "serves",
        NodeCondition::DiskFull => "DISK FULL",
        NodeCondition::Failed => "FAILED, restart it",
        NodeCondition::Stuck => "STUCK, look at its disk",
    }
}

/// Returns the most up-to-date replica of each group, by group id.
pub(super) fn newest_replicas(nodes: &[StatusResponse]) -> BTreeMap<u32, &GroupStatus> {
    let mut newest: BTreeMap<u32, &GroupStatus> = BTreeMap::new();
    for replica in nodes.iter().flat_map(|node| &node.groups) {
        let newest_so_far = newest.entry(replica.group_id).or_insert(replica);
        // The highest term wins. The tie-breakers are, in order: a known leader, a known name, and the larger size.
        let rank = |replica: &GroupStatus| {
            (
                replica.term,
                replica.leader_id != 0,
                !replica.name.is_empty(),
                replica.size_bytes,
            )
        };
        if rank(replica) > rank(newest_so_far) {
            *newest_so_far = replica;
        }
    }
    newest
}

/// Renders the table of `group list`, with a row for each group: its name, members, leader, port and size.
pub(super) fn group_list_table(nodes: &[StatusResponse]) -> String {
    let newest = newest_replicas(nodes);
    if newest.is_empty() {
        return NO_GROUPS.to_owned();
    }
    let has_ports = newest.values().any(|replica| replica.port != 0);
    let header = ["group", "name", "members", "leader", "port"];
    // The last column of `header` is omitted if no group has a port.
    let columns = if has_ports { 5 } else { 4 };
    let mut table = table(&[&header[..columns], &["size", "quota"]].concat());
    for (id, replica) in newest {
        let port = Some(replica.port).filter(|port| *port != 0);
        let row = [
            id.to_string(),
            escape(replica.name.as_bytes()),
            members_text(&replica.members),
            leader_text(replica),
            port.map_or_default(|port| port.to_string()),
        ];
        table.add_row(row.into_iter().take(columns).chain(size_and_quota(replica)));
    }
    fitted(table, &OPTIONAL_LIST_COLUMNS)
}

/// Renders the table of `group status`, with a row for each replica, sorted by group and then by node.
pub(super) fn replica_table(nodes: &[StatusResponse]) -> String {
    if nodes.iter().all(|node| node.groups.is_empty()) {
        return NO_GROUPS.to_owned();
    }
    let optional = [
        "snapshot",
        "log size",
        "log",
        "applied",
        "members",
        "term",
        "committed",
        "leader",
        "quota",
    ];
    fitted(replica_rows(nodes), &optional)
}

fn replica_rows(nodes: &[StatusResponse]) -> Table {
    let mut table = table(&[
        "group",
        "name",
        "node",
        "role",
        "leader",
        "term",
        "committed",
        "applied",
        "behind",
        "log",
        "log size",
        "snapshot",
        "members",
        "size",
        "quota",
    ]);
    let mut replicas: Vec<(u32, &GroupStatus)> = nodes
        .iter()
        .flat_map(|node| node.groups.iter().map(|replica| (node.node_id, replica)))
        .collect();
    replicas.sort_by_key(|(node, replica)| (replica.group_id, *node));
    for (node, replica) in replicas {
        let [size, quota] = size_and_quota(replica);
        table.add_row([
            replica.group_id.to_string(),
            escape(replica.name.as_bytes()),
            node.to_string(),
            role_text(replica),
            leader_text(replica),
            replica.term.to_string(),
            replica.commit_index.to_string(),
            replica.applied_index.to_string(),
            behind_text(replica),
            log_text(replica),
            HumanBytes(replica.log_bytes).to_string(),
            number_or_none(replica.snapshot_index),
            members_text(&replica.members),
            size,
            quota,
        ]);
    }
    table
}

/// Renders the table of `multiraft dev`, with a row for each group from 1 to `groups`: its members, leader, term and commit index.
pub(crate) fn summary_table(nodes: &[StatusResponse], groups: u32) -> String {
    let mut table = table(&["group", "members", "leader", "term", "committed"]);
    for id in 1..=groups {
        let replicas = nodes.iter().flat_map(|node| &node.groups);
        let replicas: Vec<_> = replicas.filter(|replica| replica.group_id == id).collect();
        let Some(newest) = replicas.iter().max_by_key(|replica| replica.term) else {
            continue;
        };
        let committed = replicas.iter().map(|replica| replica.commit_index).max();
        table.add_row([
            id.to_string(),
            members_text(&newest.members),
            leader_text(newest),
            newest.term.to_string(),
            committed.unwrap_or_default().to_string(),
        ]);
    }
    table.to_string()
}

/// Returns the cells for the size and the quota. Both are empty for a witness (a member without data), which reports neither.
pub(super) fn size_and_quota(replica: &GroupStatus) -> [String; 2] {
    let size = replica
        .size_bytes
        .map(|bytes| HumanBytes(bytes).to_string());
    let quota = replica.quota_bytes.map(|bytes| match bytes {
        0 => "none".to_owned(),
        bytes => HumanBytes(bytes).to_string(),
    });
    [size, quota].map(Option::unwrap_or_default)
}

pub(super) fn leader_text(replica: &GroupStatus) -> String {
    number_or_none(replica.leader_id.into())
}

fn number_or_none(number: u64) -> String {
    match number {
        0 => "none".to_owned(),
        number => number.to_string(),
    }
}

/// Returns the name of the replica's role. A role that this program does not know is shown as its number.
pub(super) fn role_text(replica: &GroupStatus) -> String {
    match Role::try_from(replica.role) {
        Ok(role) => role.as_str_name().to_ascii_lowercase().replace('_', "-"),
        Err(_) => replica.role.to_string(),
    }
}

/// Formats the size of the log that all groups of the node share: the bytes that are still needed ("live"), and the size of its
/// files. Also names the group that "pins" the oldest file, whose entries keep that file from being deleted.
fn log_space(log: &LogStatus) -> String {
    let (live, file) = (HumanBytes(log.live_bytes), HumanBytes(log.file_bytes));
    let pin = match log.pinned_by {
        0 => String::new(),
        group => format!(
            ", pinned by group {group}: {}",
            HumanBytes(log.pinned_bytes)
        ),
    };
    format!("{live} of {file}{pin}")
}

/// Formats the free disk space. `has_room` is false if too little is free for new writes.
fn free_space(log: &LogStatus) -> String {
    let free = HumanBytes(log.free_bytes);
    if log.has_room {
        free.to_string()
    } else {
        format!("{free}, FULL")
    }
}

/// Formats the column "behind": the replica's failure if any, its unapplied entries, and for a leader its lagging followers.
fn behind_text(replica: &GroupStatus) -> String {
    let failure = (!replica.failure.is_empty()).then(|| escape(replica.failure.as_bytes()));
    let unapplied = replica.commit_index.saturating_sub(replica.applied_index);
    let apply_lag = (unapplied > 0).then(|| format!("{unapplied} to apply"));
    let followers = replica.followers.iter().filter_map(|follower| {
        let node = follower.node_id;
        match follower.state() {
            State::Snapshot => Some(format!("{node}: snapshot")),
            _ if follower.lag > 0 => Some(format!("{node}: {}", follower.lag)),
            State::Unknown | State::Probe | State::Replicate => None,
        }
    });
    let parts: Vec<String> = failure
        .into_iter()
        .chain(apply_lag)
        .chain(followers)
        .collect();
    parts.join(", ")
}

/// Formats the range of indexes in the replica's log.
fn log_text(replica: &GroupStatus) -> String {
    if replica.last_index < replica.first_index {
        return "empty".to_owned();
    }
    format!("{} to {}", replica.first_index, replica.last_index)
}

#[cfg(test)]
mod tests {
    use multiraft_proto::admin::{FollowerStatus, PeerStatus};
    use multiraft_proto::node::MemberConfig;
    use multiraft_proto::node::member_config::Role as MemberRole;

    use super::*;

    fn member(node_id: u32, role: MemberRole) -> MemberConfig {
        MemberConfig {
            node_id,
            host: "h".to_owned(),
            port: 1,
            role: role.into(),
        }
    }

    fn follower(node_id: u32, state: State, lag: u64) -> FollowerStatus {
        FollowerStatus {
            node_id,
            lag,
            state: state.into(),
            ..FollowerStatus::default()
        }
    }

    fn status(node_id: u32, role: Role) -> StatusResponse {
        let members = vec![
            member(1, MemberRole::Member),
            member(2, MemberRole::Witness),
        ];
        let group = |group_id| GroupStatus {
            group_id,
            role: role.into(),
            term: 4,
            leader_id: 1,
            commit_index: 7,
            applied_index: 5,
            first_index: 1,
            last_index: 9,
            log_bytes: 1024,
            size_bytes: Some(3 << 20),
            quota_bytes: Some(0),
            followers: vec![
                follower(2, State::Replicate, 4),
                follower(3, State::Snapshot, 9),
                follower(4, State::Probe, 0),
            ],
            members: members.clone(),
            ..GroupStatus::default()
        };
        let peers = vec![PeerStatus {
            node_id: 3,
            connected: true,
            ..PeerStatus::default()
        }];
        let groups = vec![group(7), group(8)];
        let log = LogStatus {
            file_bytes: 64 << 20,
            live_bytes: 12 << 20,
            pinned_by: 7,
            pinned_bytes: 3 << 10,
            free_bytes: 2 << 30,
            has_room: false,
            ..LogStatus::default()
        };
        StatusResponse {
            node_id,
            groups,
            peers,
            log: Some(log),
            ..StatusResponse::default()
        }
    }

    /// Returns the cells of the rows below the header. Each row starts and ends with an empty cell, from the table's border.
    fn cells(mut table: Table) -> Vec<Vec<String>> {
        let table = table.force_no_tty().to_string();
        let rows = table.lines().filter(|line| line.starts_with('│')).skip(1);
        rows.map(|row| {
            row.split(['│', '┆'])
                .map(|cell| cell.trim().to_owned())
                .collect()
        })
        .collect()
    }

    #[test]
    fn replica_rows_are_sorted_by_group_and_node() {
        let rows = cells(replica_rows(&[
            status(2, Role::Witness),
            status(1, Role::Leader),
        ]));
        let ids: Vec<_> = rows
            .iter()
            .map(|row| (row[1].as_str(), row[3].as_str()))
            .collect();
        assert_eq!(ids, [("7", "1"), ("7", "2"), ("8", "1"), ("8", "2")]);
        assert_eq!(
            rows[0][4..],
            [
                "leader",
                "1",
                "4",
                "7",
                "5",
                "2 to apply, 2: 4, 3: snapshot",
                "1 to 9",
                "1.00 KiB",
                "none",
                "1 2:witness",
                "3.00 MiB",
                "none",
                ""
            ]
            .map(str::to_owned)
        );
        assert_eq!(rows[1][4], "witness");
    }

    #[test]
    fn node_rows_show_state_group_counts_and_disk_usage() {
        let rows = cells(node_rows(&[
            status(1, Role::Leader),
            status(2, Role::Follower),
        ]));
        assert_eq!(rows[0][2], "serves");
        assert_eq!(rows[0][8..11], ["2", "2", "1 of 1"].map(str::to_owned));
        assert_eq!(rows[1][8..11], ["2", "0", "1 of 1"].map(str::to_owned));
        assert_eq!(
            rows[0][11..13],
            [
                "12.00 MiB of 64.00 MiB, pinned by group 7: 3.00 KiB",
                "2.00 GiB, FULL"
            ]
            .map(str::to_owned)
        );
    }
}
