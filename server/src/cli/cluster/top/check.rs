//! Runs `cluster status --check`, which prints one screen of `top` and fails if any group cannot accept writes or has lost a replica.

use multiraft_proto::console::Health;
use multiraft_server_client::Options;
use multiraft_server_client::text::groups;
use multiraft_server_service::api::console::merge::unpack;

use super::{View, fetch_view, print_once};
use crate::cli::{ConnectionArgs, Failure};

pub(crate) async fn check(connection: &ConnectionArgs) -> Result<(), Failure> {
    let view = most_complete_view(connection.options()).await?;
    // An output error is returned only if there is no outage. Otherwise a closed pipe, whose exit code is 0, would hide the outage.
    let printed = print_once(&view, connection);
    let what = "cluster status";
    if let Some(message) = describe_outage(&view) {
        return Err(Failure::Refused { what, message });
    }
    // Without the survey, the directory may have no leader.
    view.survey_failure
        .map_or(printed, |failure| Err(failure.into()))
}

/// Returns the first view (the data for one screen) that is *conclusive*: its endpoint reaches a majority of the nodes, and its survey
/// has not failed. If no view is conclusive, the result comes from the endpoint that reaches the most nodes.
///
/// The first endpoint alone is not enough: a partitioned node would report an outage of groups that the other endpoints still serve.
async fn most_complete_view(mut options: Options) -> Result<View, Failure> {
    // `silence` is the reason why a node does not respond. It is empty if the node responds.
    let responding_nodes = |view: &View| {
        view.overview
            .nodes
            .iter()
            .filter(|node| node.silence.is_empty())
            .count()
    };
    let is_conclusive = |view: &View| {
        2 * responding_nodes(view) > view.overview.nodes.len() && view.survey_failure.is_none()
    };
    let mut best_view = fetch_view(&options).await?;
    for endpoint in std::mem::take(&mut options.endpoints).into_iter().skip(1) {
        if is_conclusive(&best_view) {
            break;
        }
        options.endpoints = vec![endpoint];
        if let Ok(view) = fetch_view(&options).await
            && (is_conclusive(&view) || responding_nodes(&view) > responding_nodes(&best_view))
        {
            best_view = view;
        }
    }
    Ok(best_view)
}

/// Returns a message if a group cannot accept writes, if a running node has lost a replica, or if the directory (the cluster's metadata
/// group) has no leader.
fn describe_outage(view: &View) -> Option<String> {
    let (overview, survey) = (&view.overview, &view.survey);
    // `unpack` decodes each group's id and health.
    let states = overview.groups.iter().flat_map(unpack);
    let leaderless = states.filter(|(_, health)| *health == Health::NoLeader);
    // `stopped_groups` counts the groups that have a leader but reject writes, for example at their quota.
    let unwritable_count = leaderless.count() + overview.stopped_groups as usize;
    if unwritable_count > 0 {
        return Some(format!("{} cannot take writes", groups(unwritable_count)));
    }
    if let Some(node) = overview.nodes.iter().find(|it| it.missing_replicas > 0) {
        let (id, count) = (node.node_id, node.missing_replicas as usize);
        return Some(format!("node {id} lacks its replica of {}", groups(count)));
    }
    // `survey` is the state of the directory, if the cluster has one. Leader id 0 means that there is no leader.
    let is_directory_leaderless = survey.as_ref().is_some_and(|survey| survey.leader == 0);
    is_directory_leaderless.then(|| "the directory has no leader".to_owned())
}
