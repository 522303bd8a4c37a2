//! Warns before a subcommand reduces a group's redundancy or destroys its quorum, and asks for confirmation on a terminal.
//!
//! Each `*_risks` function returns the warnings for one kind of change, and [`ask`] prints them. Most of these functions read the
//! directory, the metadata group that lists all nodes and groups. A zone is a failure domain, such as a rack. A retired node is
//! permanently removed from the cluster.

use std::collections::BTreeSet;
use std::io::{IsTerminal, stderr, stdin};

use multiraft_proto::admin::GroupStatus;
use multiraft_proto::cluster::ListGroupsRequest;
use multiraft_proto::cluster::node_record::Wish;
use multiraft_proto::node::member_config::Role;
use multiraft_server_client::cluster::Directory;
use multiraft_server_client::text::{group_label, groups};
use multiraft_server_client::{Client, GroupRef};

use super::{Failure, print_note};

/// Prints the risks as warnings. If there are any, and the program runs on a terminal, fails unless the user confirms.
pub(super) fn ask(what: &'static str, risks: &BTreeSet<String>) -> Result<(), Failure> {
    warn(risks);
    if risks.is_empty() || !stdin().is_terminal() || !stderr().is_terminal() {
        return Ok(());
    }
    print_note("Continue? [y/N]");
    let response = stdin().lines().next().and_then(Result::ok);
    if response.is_some_and(|line| matches!(line.to_lowercase().trim(), "y" | "yes")) {
        return Ok(());
    }
    let message = "nothing was changed".to_owned();
    Err(Failure::Refused { what, message })
}

pub(super) fn warn(risks: &BTreeSet<String>) {
    for risk in risks {
        print_note(&format!("warning: {risk}"));
    }
}

/// Whether going from `before` to `after` voters or zones reduces fault tolerance.
///
/// Four voters tolerate no more failures than three, and six no more than five, so such a step is not a risk. Any reduction to
/// fewer than three is a risk.
fn reduces_fault_tolerance(before: usize, after: usize) -> bool {
    after < before && (after < 3 || after.div_ceil(2) < before.div_ceil(2))
}

/// Returns a risk if the change reduces fault tolerance. `unit` is "voters" or "zones".
fn reduction_risk(group: &str, unit: &str, before: usize, after: usize) -> Option<String> {
    reduces_fault_tolerance(before, after)
        .then(|| format!("group {group} goes from {before} {unit} to {after}"))
}

fn count_zones(directory: &Directory, ids: &[u32]) -> usize {
    let nodes = directory.nodes().filter(|node| ids.contains(&node.node_id));
    nodes.map(|node| &node.zone).collect::<BTreeSet<_>>().len()
}

/// Returns the risk of a change to a group's voters: that of fewer voters, or else that of fewer zones.
///
/// `destination` lists the voters' new nodes. It is empty if the cluster chooses the nodes, and the zones are then not checked.
pub(super) async fn placement_risks(
    directory: &Directory,
    group: &GroupRef,
    new_voter_count: usize,
    destination: &[u32],
) -> Result<BTreeSet<String>, Failure> {
    let (record, _cluster_id) = directory.group(group).await?;
    let name = group.to_string();
    let zones = |ids| count_zones(directory, ids);
    let zone_risk = reduction_risk(&name, "zones", zones(&record.nodes), zones(destination));
    let zone_risk = zone_risk.filter(|_| !destination.is_empty());
    let voter_risk = reduction_risk(&name, "voters", record.voters as usize, new_voter_count);
    Ok(voter_risk.or(zone_risk).into_iter().collect())
}

/// Returns a risk if any group on `node` would tolerate fewer zone failures once that node is removed.
pub(super) async fn zone_loss_risks(
    directory: &Directory,
    node: u32,
) -> Result<BTreeSet<String>, Failure> {
    let peers = directory.peers();
    let is_up = |id| peers.iter().any(|it| it.node_id == id && it.connected);
    // Counts the zones that could hold replicas of a group with these members once `node` is gone.
    let remaining_zones = |members: &[u32]| {
        // `Wish` is the mode that the operator has set. A node that is down or in maintenance keeps its replicas, but gets no more.
        let eligible_nodes = directory.nodes().filter(|it| match it.wish() {
            Wish::Active => members.contains(&it.node_id) || is_up(it.node_id),
            Wish::Maintenance => members.contains(&it.node_id),
            _ => false,
        });
        let ids: Vec<_> = eligible_nodes
            .map(|it| it.node_id)
            .filter(|&id| id != node)
            .collect();
        count_zones(directory, &ids)
    };
    let mut weakened = directory.list(ListGroupsRequest::default()).await?.groups;
    weakened.retain(|group| {
        group.nodes.contains(&node)
            && reduces_fault_tolerance(
                count_zones(directory, &group.nodes),
                remaining_zones(&group.nodes),
            )
    });
    let Some(fewest_zones) = weakened
        .iter()
        .map(|group| remaining_zones(&group.nodes))
        .min()
    else {
        return Ok(BTreeSet::new());
    };
    Ok([format!(
        "without node {node}, the number of zones falls to {fewest_zones} for {}: first add a node in its zone, or bring one back",
        groups(weakened.len())
    )]
    .into())
}

/// Returns a risk if the group tolerates fewer failures once `node` is not a voter. Removing the last voter yields no risk.
pub(super) fn voter_loss_risk(group: &GroupStatus, node: u32) -> Option<String> {
    let name = group_label(group.group_id, &group.name);
    // The API calls a learner `Observer`. Every other role votes.
    let voters = (group.members.iter()).filter(|it| it.role() != Role::Observer);
    let remaining = voters.clone().filter(|it| it.node_id != node).count();
    reduction_risk(&name, "voters", voters.count(), remaining).filter(|_| remaining > 0)
}

/// Returns the risk of removing or demoting `node`. Unlike [`voter_loss_risk`], this function fetches the group's members itself.
/// `node` defaults to the node that `client` is connected to.
///
/// An unknown group yields no risk, because the membership change itself reports that error.
pub(super) async fn removal_risks(
    client: &Client,
    group_id: u32,
    node: Option<u32>,
) -> BTreeSet<String> {
    let status = client.status(&[group_id.into()]).await.unwrap_or_default();
    let risk = |group| voter_loss_risk(group, node.unwrap_or(status.node_id));
    status.groups.iter().filter_map(risk).collect()
}

/// Returns a risk for each group that has a member on `retiring_nodes`, and has no quorum without them. Nodes that are down or
/// already retired do not count towards the quorum.
pub(super) async fn retirement_risks(
    directory: &Directory,
    retiring_nodes: &[u32],
) -> Result<BTreeSet<String>, Failure> {
    let mut remaining_nodes = directory.peers();
    remaining_nodes.retain(|peer| peer.connected && !retiring_nodes.contains(&peer.node_id));
    let mut groups = directory.list(ListGroupsRequest::default()).await?.groups;
    groups.retain(|group| {
        let remaining_members =
            (remaining_nodes.iter()).filter(|it| group.nodes.contains(&it.node_id));
        retiring_nodes.iter().any(|it| group.nodes.contains(it))
            && 2 * remaining_members.count() <= group.nodes.len()
    });
    let names = groups.iter().map(|it| group_label(it.group_id, &it.name));
    let risk = |name| format!("group {name} has no quorum on the remaining nodes");
    Ok(names.map(risk).collect())
}
