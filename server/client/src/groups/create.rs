//! Creates a Raft group by bootstrapping it (starting it with its initial members) on each of its nodes.
//!
//! A repeated command may find that the group exists already. The command then starts only the missing replicas. It is refused if
//! the group has committed entries and a majority of its voters would start empty. Such a majority could elect its own leader, and
//! overwrite those entries.
//!
//! A `Target` is a connection to one of the group's nodes, with that node's status. In the API, a `Member` is a voter with data, a
//! `Witness` is a voter without data, and an `Observer` is a learner.

use std::collections::BTreeSet;

use multiraft_proto::admin::GroupStatus;
use multiraft_proto::node::member_config::Role;
use multiraft_proto::node::{BootstrapRequest, GroupConfig, MemberConfig};
use tonic::Code;

use super::delete::roll_back;
use super::members::own_member;
use super::names::{find_named, name_group, name_taken_error, random_unused_id};
use super::target::{Target, target};
use crate::cluster::{Directory, enrol_together, reach};
use crate::{Error, GroupRef, Options, Warning};

/// The maximum number of members that are chosen automatically. More members slow down each write without making it safer in
/// practice, so the operator must list them explicitly.
const MAX_MEMBERS: usize = 7;

/// Creates a group, or finds that it exists with the same members. Returns its id and members.
///
/// If `members` is empty, the voters are chosen from the nodes at the endpoints and their peers. A non-empty `nodes` restricts
/// that choice to the listed node ids.
pub async fn create(
    group_ref: &GroupRef,
    members: &[MemberConfig],
    nodes: &[u32],
    options: &Options,
) -> Result<GroupConfig, Error> {
    // Every endpoint must respond, because the operator has chosen each of them.
    let mut targets = Vec::new();
    for endpoint in &options.endpoints {
        targets.push(target(endpoint, options).await?);
    }
    // The replica of a group that already has the requested name, on any node.
    let existing = match group_ref {
        GroupRef::Id(_) => None,
        GroupRef::Name(name) => {
            let statuses: Vec<_> = targets.iter().map(|target| &target.status).collect();
            find_named(name, &statuses, options).await?
        }
    };
    // Committed entries are looked for twice, because `choose_members` changes `targets`. This first check covers the nodes that it may
    // drop, and the second check covers the nodes that it adds.
    let had_committed_entries = match group_ref {
        GroupRef::Id(group) => any_target_has_committed_entries(&targets, group.0),
        GroupRef::Name(_) => has_committed_entries(existing.as_ref()),
    };
    let members = if members.is_empty() {
        choose_members(&mut targets, nodes, options).await?
    } else {
        members.to_vec()
    };
    let is_name_free = existing.is_none();
    let group_id = match group_ref {
        GroupRef::Id(group) => group.0,
        GroupRef::Name(name) => id_for_name(name, existing, &targets, &members)?,
    };
    let group = GroupConfig { group_id, members };
    if had_committed_entries || any_target_has_committed_entries(&targets, group_id) {
        check_no_empty_majority(&targets, &group)?;
    }
    enrol(&targets, &group, options).await?;
    match group_ref {
        GroupRef::Name(name) if is_name_free => {
            start_named_group(&mut targets, &group, name, options).await?;
        }
        // The id was given, or belongs to an existing group. A repeated call therefore uses the same id, and a failure needs no rollback.
        GroupRef::Id(_) | GroupRef::Name(_) => {
            for target in &targets {
                bootstrap(target, &group).await?;
            }
        }
    }
    Ok(group)
}

/// Starts a group on each endpoint in turn, and calls `on_started` with that endpoint.
pub async fn bootstrap_each<E: From<Error>>(
    group: &GroupConfig,
    options: &Options,
    on_started: impl Fn(&str) -> Result<(), E>,
) -> Result<(), E> {
    // If an endpoint fails, the group is still started on the endpoints before it.
    let (mut targets, mut outcome) = (Vec::new(), Ok(()));
    for endpoint in &options.endpoints {
        match target(endpoint, options).await {
            Ok(target) => targets.push(target),
            Err(failure) => {
                outcome = Err(failure.into());
                break;
            }
        }
    }
    if any_target_has_committed_entries(&targets, group.group_id) {
        check_no_empty_majority(&targets, group)?;
    }
    enrol(&targets, group, options).await?;
    for (target, endpoint) in targets.iter().zip(&options.endpoints) {
        bootstrap(target, group).await?;
        on_started(endpoint)?;
    }
    outcome
}

/// If one of the nodes is registered in a cluster's directory (its metadata group), registers the other members there too. A
/// registered node would otherwise refuse them as peers.
async fn enrol(targets: &[Target], group: &GroupConfig, options: &Options) -> Result<(), Error> {
    let nodes: Vec<_> = targets.iter().map(|target| &target.client).collect();
    enrol_together("create", &nodes, &group.members, options).await
}

fn any_target_has_committed_entries(targets: &[Target], group_id: u32) -> bool {
    targets
        .iter()
        .any(|target| has_committed_entries(target.replica(group_id)))
}

/// Fails if a majority of the voters would start empty. The caller runs this check only for a group with committed entries.
fn check_no_empty_majority(targets: &[Target], group: &GroupConfig) -> Result<(), Error> {
    if !bootstraps_empty_majority(targets, group) {
        return Ok(());
    }
    Err(Error::Refused {
        what: "create",
        message: format!(
            "group {} has data already, and most of these voters have none: they would begin it anew and lose \
             that data. If their disks are lost, see `multiraft group recover-quorum --help`",
            group.group_id
        ),
    })
}

fn has_committed_entries(replica: Option<&GroupStatus>) -> bool {
    replica.is_some_and(|replica| replica.commit_index > 0)
}

/// Whether bootstrapping the `targets` would give the group a majority of voters with empty logs, which can elect a leader by
/// themselves. A witness, which votes but stores no data, counts as a voter.
fn bootstraps_empty_majority(targets: &[Target], group: &GroupConfig) -> bool {
    let voters = group
        .members
        .iter()
        .filter(|member| member.role() != Role::Observer);
    let has_empty_log = |member: &&MemberConfig| {
        let target = targets
            .iter()
            .find(|target| target.status.node_id == member.node_id);
        target.is_some_and(|target| {
            target
                .replica(group.group_id)
                .is_none_or(|replica| replica.last_index == 0)
        })
    };
    // If every target has a replica already, bootstrapping starts no new replica, and is harmless.
    let starts_new_replica = targets
        .iter()
        .any(|target| target.replica(group.group_id).is_none());
    starts_new_replica && 2 * voters.clone().filter(has_empty_log).count() > voters.count()
}

/// Asks one node to start its replica of the group.
async fn bootstrap(target: &Target, group: &GroupConfig) -> Result<(), Error> {
    let mut node = target.client.node();
    let request = target.client.request(BootstrapRequest {
        group: Some(group.clone()),
    });
    let response = target.client.answer("create", node.bootstrap(request));
    response.await?;
    Ok(())
}

/// Starts a group that has a new random id, and names it. A failed start is rolled back, because a repeated call would choose another
/// id and leave this group behind.
async fn start_named_group(
    targets: &mut [Target],
    group: &GroupConfig,
    name: &str,
    options: &Options,
) -> Result<(), Error> {
    // The first target must be a voter that stores data, because the requests that name the group or roll it back go to that target.
    let is_voter_with_data = |target: &Target| {
        group
            .members
            .iter()
            .any(|member| member.node_id == target.status.node_id && member.role() == Role::Member)
    };
    targets.sort_by_key(|target| !is_voter_with_data(target));
    for (started_count, target) in targets.iter().enumerate() {
        if let Err(refusal) = bootstrap(target, group).await {
            return Err(roll_back(&targets[..started_count], group, refusal, options).await);
        }
    }
    // `name_group` takes the old name, which is empty here, and then the new one.
    let Err(refusal) = name_group(&targets[0].client, group.group_id, "", name).await else {
        return Ok(());
    };
    // Another group already has the name.
    if refusal.code() == Some(Code::AlreadyExists) {
        return Err(roll_back(targets, group, refusal, options).await);
    }
    // The outcome of the naming request is unknown. The group is kept, because it may still get its name, and clients would then use it.
    options.warn(Warning::Failed(refusal));
    let id = group.group_id;
    Err(Error::Incomplete {
        what: "create",
        left: format!(
            "group {id} runs, perhaps without its name: `multiraft group rename {id} {name}` gives it the name"
        ),
    })
}

/// Chooses the members from the endpoints and their peers. A non-empty `nodes` restricts the choice to those node ids.
///
/// Afterwards, `targets` holds exactly the chosen nodes.
async fn choose_members(
    targets: &mut Vec<Target>,
    nodes: &[u32],
    options: &Options,
) -> Result<Vec<MemberConfig>, Error> {
    let refused = |message| Error::Refused {
        what: "create",
        message,
    };
    let mut connected_ids: BTreeSet<u32> = targets.iter().map(|t| t.status.node_id).collect();
    let is_wanted = |node: u32| nodes.is_empty() || nodes.contains(&node);
    // The cluster's directory lists all nodes, and forwards calls to them. Without a directory, the endpoints' own peers are used.
    let directory = Directory::if_any("create", options).await;
    let peers = targets
        .iter()
        .flat_map(|target| target.status.peers.clone());
    for peer in directory
        .as_ref()
        .map_or_else(|| peers.collect(), Directory::peers)
    {
        // An automatic choice (with an empty `nodes`) skips the nodes that the directory knows to be down.
        let is_skipped = nodes.is_empty() && directory.is_some() && !peer.connected;
        let is_chosen = is_wanted(peer.node_id) && !is_skipped;
        if is_chosen && !peer.api_address.is_empty() && connected_ids.insert(peer.node_id) {
            let client = reach(directory.as_ref(), &peer, options).await?;
            targets.push(Target::of(client).await?);
        }
    }
    targets.retain(|target| is_wanted(target.status.node_id));
    if let Some(missing) = nodes.iter().find(|node| !connected_ids.contains(node)) {
        return Err(refused(format!(
            "where node {missing} is reached is not known here: name its API address with --endpoint too"
        )));
    }
    if targets.len() > MAX_MEMBERS && nodes.is_empty() {
        return Err(refused(format!(
            "there are {} nodes: choose those that are to have the group with --nodes, three or five of them",
            targets.len()
        )));
    }
    let mut members = Vec::new();
    for target in targets {
        // `own_member` builds the node's membership entry from its status.
        members.push(own_member(&target.client, None).await?);
    }
    Ok(members)
}

/// Returns the id for the group with this name: a new one, or that of the `existing` group if it has the same members.
fn id_for_name(
    name: &str,
    existing: Option<GroupStatus>,
    targets: &[Target],
    members: &[MemberConfig],
) -> Result<u32, Error> {
    let node_ids = |members: &[MemberConfig]| -> BTreeSet<u32> {
        members.iter().map(|member| member.node_id).collect()
    };
    match existing {
        // An earlier call has already created this group.
        Some(group) if node_ids(&group.members) == node_ids(members) => Ok(group.group_id),
        Some(group) => Err(name_taken_error(name, &group.members)),
        None => Ok(random_unused_id(
            targets.iter().map(|target| &target.status),
        )),
    }
}
