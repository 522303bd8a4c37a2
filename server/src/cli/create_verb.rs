//! `group create`, `rename` and `delete`.

use std::collections::BTreeSet;
use std::io::{self, Write};

use multiraft_proto::admin::{GroupStatus, NameGroupRequest, NameGroupResponse, StatusResponse};
use multiraft_proto::node::member_config::Role;
use multiraft_proto::node::{BootstrapRequest, BootstrapResponse, GroupConfig, MemberConfig};
use tonic::Code;

use self::ending::take_back;
use super::client::Client;
use super::member_verbs::{Asked, all_statuses};
use super::new_member::own_member;
use super::output::print_answer;
use super::status_table::members_text;
use super::{ConnectionArgs, CreateArgs, Failure, RenameArgs};
use crate::etcd::route::Named;

mod ending;

pub(super) use ending::delete;

/// Groups with a name get an id from here, drawn anew for each: a node that has left a group never takes one of the
/// same id again, and ids that people choose are small.
const DRAWN_IDS: std::ops::Range<u32> = 100_000_000..1_000_000_000;
/// More members make each write slower and lose no less. Who wants them says so.
const MOST_MEMBERS: usize = 7;

/// A node that is to have the group.
struct Target {
    client: Client,
    status: StatusResponse,
}

pub(super) async fn create(args: CreateArgs) -> Result<(), Failure> {
    let mut targets = targets(&args.connection).await?;
    let called = match &args.group {
        Named::Id(_) => None,
        Named::Name(name) => {
            let known: Vec<_> = targets.iter().map(|target| &target.status).collect();
            find_called(name, &known, &args.connection).await?
        }
    };
    let is_held_nearby = match &args.group {
        Named::Id(group) => is_held(&targets, group.0),
        Named::Name(_) => has_data(called.as_ref()),
    };
    let members = if args.members.is_empty() {
        choose(&mut targets, &args).await?
    } else {
        args.members.clone()
    };
    let is_new = called.is_none();
    let group_id = match &args.group {
        Named::Id(group) => group.0,
        Named::Name(name) => id_for(name, called, &targets, &members)?,
    };
    let group = GroupConfig { group_id, members };
    if is_held_nearby || is_held(&targets, group_id) {
        check_not_founding(&targets, &group)?;
    }
    match &args.group {
        Named::Name(name) if is_new => begin_new(&mut targets, &group, name).await?,
        // Whoever repeats the call means the same id.
        Named::Id(_) | Named::Name(_) => {
            for target in &targets {
                begin(target, &group).await?;
            }
        }
    }
    let nodes = members_text(&group.members);
    let text = match &args.group {
        Named::Id(_) => format!("group {group_id} runs on the nodes {nodes}"),
        Named::Name(name) => format!("group {name} (id {group_id}) runs on the nodes {nodes}"),
    };
    print_answer("create", args.connection.json, &BootstrapResponse {}, &text)
}

/// Starts a group on each endpoint in turn, and calls `started` with that endpoint.
pub(super) async fn begin_at_each(
    group: &GroupConfig,
    args: &ConnectionArgs,
    started: impl Fn(&str) -> Result<(), Failure>,
) -> Result<(), Failure> {
    // The endpoints before the first one that fails still start the group.
    let (mut targets, mut outcome) = (Vec::new(), Ok(()));
    for endpoint in &args.endpoint {
        match target(endpoint, args).await {
            Ok(target) => targets.push(target),
            Err(failure) => {
                outcome = Err(failure);
                break;
            }
        }
    }
    if is_held(&targets, group.group_id) {
        check_not_founding(&targets, group)?;
    }
    for (target, endpoint) in targets.iter().zip(&args.endpoint) {
        begin(target, group).await?;
        started(endpoint)?;
    }
    outcome
}

fn is_held(targets: &[Target], group_id: u32) -> bool {
    targets
        .iter()
        .any(|target| has_data(target.replica(group_id)))
}

/// Refuses to found a group again that has data.
fn check_not_founding(targets: &[Target], group: &GroupConfig) -> Result<(), Failure> {
    if !founds(targets, group) {
        return Ok(());
    }
    Err(Failure::Refused {
        what: "create",
        message: format!(
            "group {} has data already, and most of these voters have none: they would begin it anew and lose \
             that data. If their disks are lost, see `multiraft group recover-quorum --help`",
            group.group_id
        ),
    })
}

impl Target {
    fn replica(&self, group_id: u32) -> Option<&GroupStatus> {
        self.status
            .groups
            .iter()
            .find(|replica| replica.group_id == group_id)
    }
}

fn has_data(replica: Option<&GroupStatus>) -> bool {
    replica.is_some_and(|replica| replica.commit_index > 0)
}

/// Whether the call would give the group a majority of empty voters, which can elect a leader by themselves.
fn founds(targets: &[Target], group: &GroupConfig) -> bool {
    let voters = group
        .members
        .iter()
        .filter(|member| member.role() != Role::Observer);
    let is_empty = |member: &&MemberConfig| {
        let target = targets
            .iter()
            .find(|target| target.status.node_id == member.node_id);
        target.is_some_and(|target| {
            target
                .replica(group.group_id)
                .is_none_or(|replica| replica.last_index == 0)
        })
    };
    targets
        .iter()
        .any(|target| target.replica(group.group_id).is_none())
        && 2 * voters.clone().filter(is_empty).count() > voters.count()
}

async fn begin(target: &Target, group: &GroupConfig) -> Result<(), Failure> {
    let mut node = target.client.node();
    let request = target.client.request(BootstrapRequest {
        group: Some(group.clone()),
    });
    let answer = target.client.answer("create", node.bootstrap(request));
    answer.await?;
    Ok(())
}

/// Starts a group whose id was drawn for it, or leaves nothing of it: a repeated call draws another id.
async fn begin_new(targets: &mut [Target], group: &GroupConfig, name: &str) -> Result<(), Failure> {
    // The first one has to have data: it names the group, or takes it back.
    let is_voter = |target: &Target| {
        group
            .members
            .iter()
            .any(|member| member.node_id == target.status.node_id && member.role() == Role::Member)
    };
    targets.sort_by_key(|target| !is_voter(target));
    for (begun, target) in targets.iter().enumerate() {
        if let Err(refusal) = begin(target, group).await {
            return Err(take_back(&targets[..begun], group, refusal).await);
        }
    }
    let Err(refusal) = name_group(&targets[0].client, group.group_id, "", name).await else {
        return Ok(());
    };
    if is_taken(&refusal) {
        return Err(take_back(targets, group, refusal).await);
    }
    // The name may be given later, and then others use the group: it stays.
    refusal.report();
    let id = group.group_id;
    Err(Failure::Incomplete {
        what: "create",
        left: format!(
            "group {id} runs, perhaps without its name: `multiraft group rename {id} {name}` gives it the name"
        ),
    })
}

/// Whether another group had the name already.
fn is_taken(refusal: &Failure) -> bool {
    matches!(refusal, Failure::Status { status, .. } if status.code() == Code::AlreadyExists)
}

/// The nodes at all endpoints: each must answer, for each is meant.
async fn targets(args: &ConnectionArgs) -> Result<Vec<Target>, Failure> {
    let mut targets = Vec::new();
    for endpoint in &args.endpoint {
        targets.push(target(endpoint, args).await?);
    }
    Ok(targets)
}

async fn target(endpoint: &str, args: &ConnectionArgs) -> Result<Target, Failure> {
    let client = Client::connect_named(endpoint, args).await?.for_work();
    let status = client.status(&[]).await?;
    Ok(Target { client, status })
}

/// Finds the nodes that are to be members, beyond the endpoints too, and leaves out the others.
async fn choose(
    targets: &mut Vec<Target>,
    args: &CreateArgs,
) -> Result<Vec<MemberConfig>, Failure> {
    let refused = |message| Failure::Refused {
        what: "create",
        message,
    };
    let mut known: BTreeSet<u32> = targets.iter().map(|t| t.status.node_id).collect();
    let wanted = |node: u32| args.nodes.is_empty() || args.nodes.contains(&node);
    let peers = targets.iter().flat_map(|target| &target.status.peers);
    let peers: Vec<_> = peers
        .map(|peer| (peer.node_id, peer.api_address.clone()))
        .collect();
    for (node, address) in peers {
        if wanted(node) && !address.is_empty() && known.insert(node) {
            targets.push(target(&address, &args.connection).await?);
        }
    }
    targets.retain(|target| wanted(target.status.node_id));
    if let Some(missing) = args.nodes.iter().find(|node| !known.contains(node)) {
        return Err(refused(format!(
            "where node {missing} is reached is not known here: name its API address with --endpoint too"
        )));
    }
    if targets.len() > MOST_MEMBERS && args.nodes.is_empty() {
        return Err(refused(format!(
            "there are {} nodes: choose those that are to have the group with --nodes, three or five of them",
            targets.len()
        )));
    }
    let mut members = Vec::new();
    for target in targets {
        members.push(own_member(&target.client, None).await?);
    }
    Ok(members)
}

/// The group that has this name, on these nodes or on any that they know: names lead to one group wherever a client asks.
async fn find_called(
    name: &str,
    known: &[&StatusResponse],
    connection: &ConnectionArgs,
) -> Result<Option<GroupStatus>, Failure> {
    let is_called = |group: &&GroupStatus| group.name == name;
    let mut groups = known.iter().flat_map(|status| &status.groups);
    if let Some(group) = groups.find(is_called) {
        return Ok(Some(group.clone()));
    }
    let mut asked: BTreeSet<u32> = known.iter().map(|status| status.node_id).collect();
    for peer in known.iter().flat_map(|status| &status.peers) {
        if !asked.insert(peer.node_id) {
            continue;
        }
        let answer = async {
            let client = Client::connect_named(&peer.api_address, connection).await?;
            client.status(&[]).await
        };
        let answer = answer.await;
        if peer.connected && matches!(answer, Err(Failure::Refused { .. })) {
            return answer.map(|_| None);
        }
        let Ok(status) = answer else {
            // One node that is down keeps nobody from working: its groups are most often on others too.
            let node = peer.node_id;
            writeln!(
                io::stderr(),
                "node {node} does not answer: a group that it alone has may be called {name} too"
            )?;
            continue;
        };
        let mut groups = status.groups.into_iter();
        if let Some(group) = groups.find(|group| group.name == name) {
            return Ok(Some(group));
        }
    }
    Ok(None)
}

/// An id for a group of this name; that of a group that is `called` so already, if it is the same one.
fn id_for(
    name: &str,
    called: Option<GroupStatus>,
    targets: &[Target],
    members: &[MemberConfig],
) -> Result<u32, Failure> {
    let nodes = |members: &[MemberConfig]| -> BTreeSet<u32> {
        members.iter().map(|member| member.node_id).collect()
    };
    match called {
        // The call is repeated.
        Some(group) if nodes(&group.members) == nodes(members) => Ok(group.group_id),
        Some(group) => Err(taken(name, &group.members)),
        None => Ok(draw(targets.iter().map(|target| &target.status))),
    }
}

/// An id for a group that is to begin on this node.
pub(super) async fn new_id(
    client: &Client,
    group: &Named,
    connection: &ConnectionArgs,
) -> Result<u32, Failure> {
    let name = match group {
        Named::Id(group) => return Ok(group.0),
        Named::Name(name) => name,
    };
    let status = client.status(&[]).await?;
    match find_called(name, &[&status], connection).await? {
        Some(group) => Err(taken(name, &group.members)),
        None => Ok(draw([&status])),
    }
}

fn taken(name: &str, members: &[MemberConfig]) -> Failure {
    Failure::Refused {
        what: "create",
        message: format!(
            "group {name} is there already, on the nodes {}: nodes are added with `multiraft group add`",
            members_text(members)
        ),
    }
}

fn draw<'a>(nodes: impl IntoIterator<Item = &'a StatusResponse>) -> u32 {
    let groups = nodes.into_iter().flat_map(|node| &node.groups);
    let taken: BTreeSet<u32> = groups.map(|group| group.group_id).collect();
    let mut ids = std::iter::repeat_with(|| rand::random_range(DRAWN_IDS));
    ids.find(|id| !taken.contains(id)).expect("it never ends")
}

pub(super) async fn name_group(
    client: &Client,
    group_id: u32,
    replaces: &str,
    name: &str,
) -> Result<NameGroupResponse, Failure> {
    let mut admin = client.admin();
    let request = client.request(NameGroupRequest {
        group_id,
        name: name.to_owned(),
        replaces: replaces.to_owned(),
    });
    client.answer("rename", admin.name_group(request)).await
}

pub(super) async fn rename(args: RenameArgs) -> Result<(), Failure> {
    let Asked {
        clients, statuses, ..
    } = all_statuses(&args.connection).await?;
    let is_meant = |replica: &GroupStatus| match &args.group {
        Named::Id(group) => replica.group_id == group.0,
        Named::Name(name) => replica.name == *name,
    };
    let has_replica = |status: &StatusResponse| status.groups.iter().any(is_meant);
    let at = statuses.iter().position(has_replica).unwrap_or(0);
    let (client, status) = (&clients[at], &statuses[at]);
    let known: Vec<_> = statuses.iter().collect();
    let group_id = client.group_id(&args.group).await;
    if let Some(other) = find_called(&args.name, &known, &args.connection).await? {
        if group_id.is_ok_and(|group_id| group_id == other.group_id) {
            let text = format!("group {} is called {}", other.group_id, args.name);
            return print_answer("rename", args.connection.json, &NameGroupResponse {}, &text);
        }
        return Err(Failure::Refused {
            what: "rename",
            message: format!("group {} is called {} already", other.group_id, args.name),
        });
    }
    let group_id = group_id?;
    let group = status
        .groups
        .iter()
        .find(|group| group.group_id == group_id);
    let replaces = group.map_or("", |group| group.name.as_str());
    let answer = name_group(client, group_id, replaces, &args.name).await?;
    let text = format!("group {group_id} is called {}", args.name);
    print_answer("rename", args.connection.json, &answer, &text)
}
