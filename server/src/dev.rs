//! Runs `multiraft dev`: a whole cluster in this process, for experiments. The nodes use real files and real gRPC.
//!
//! A first run starts the nodes, and bootstraps the groups 1 to `--groups` with a replica on every node. It then creates the
//! cluster's metadata group (the `directory`), whose planner spreads the replicas of later groups over zones (failure domains).
//! A later run reuses the data.

mod backup;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, TryLockError};
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use indicatif::{ProgressBar, ProgressStyle};
use multiraft_engine::types::NodeId;
use multiraft_proto::admin::admin_client::AdminClient;
use multiraft_proto::admin::{
    BootstrapGroupsRequest, SetGroupPortRequest, StatusRequest, StatusResponse,
};
use multiraft_proto::cluster::InitRequest;
use multiraft_proto::node::member_config::Role;
use multiraft_proto::node::node_client::NodeClient;
use multiraft_proto::node::{Event, GroupConfig, MemberConfig, WatchRequest};
use multiraft_server_client::{ANSWER_BYTES, Options, cluster};
use multiraft_server_service::api::console::merge::is_directory;
use multiraft_server_service::config::{Config, DefaultGroup};
use multiraft_server_service::node::{Node, NodeError};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tonic::Code;
use tonic::transport::Channel;

use crate::cli::{
    DevArgs, Failure, RAFT_PORT_OFFSET, coloured_line, node_table, plain_line, print_line,
    print_message, summary_table,
};
use crate::stop::StopSignals;

/// Upper bound for the number of groups in the table that is printed at the start.
const MAX_LISTED_GROUPS: u32 = 16;
/// Upper bound for the wait until all groups have a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(60);
/// Group 1 has a dedicated port on each node. On node i, that port is the base port + this offset + i.
const GROUP_PORT_OFFSET: u16 = 50;
/// The zones, which are assigned to the nodes round-robin.
const ZONES: [&str; 3] = ["a", "b", "c"];
/// Upper bound for the number of groups that one call bootstraps.
const MAX_GROUPS_PER_CALL: usize = 5_000;

/// Runs a cluster until Ctrl-C.
pub(crate) async fn run(args: DevArgs) -> Result<(), Failure> {
    if args.fresh {
        let old_dirs = node_dirs(&args.data_dir)?;
        if old_dirs.iter().any(|dir| is_log_locked(dir)) {
            let content = "a cluster that is running: stop it first";
            return Err(unusable_data(&args, content));
        }
        for dir in old_dirs {
            std::fs::remove_dir_all(&dir)?;
        }
        backup::clear(&args.data_dir)?;
    }
    let stored_count = node_dirs(&args.data_dir)?.len();
    let is_first_run = stored_count == 0;
    if !is_first_run && stored_count != usize::from(args.nodes) {
        let content = format!(
            "{stored_count} nodes: give --nodes {stored_count}, or begin anew with --fresh"
        );
        return Err(unusable_data(&args, &content));
    }
    // Backups need the metadata group. A first run creates it below, but stored data can lack it.
    let can_back_up = is_first_run || args.data_dir.join("node-1/cluster").exists();
    let backup = can_back_up
        .then(|| backup::prepare(&args.data_dir))
        .transpose()?;
    let started_at = Instant::now();
    let bar = progress_bar(u64::from(args.groups));
    bar.set_message(format!("starting {} nodes", args.nodes));
    let mut nodes = Vec::new();
    for id in 1..=args.nodes {
        let config = Config {
            backup: backup.clone(),
            ..config(&args, id)?
        };
        match Node::start(&config).await {
            Ok(node) => nodes.push(node),
            Err(error) => {
                stop(nodes).await;
                if is_first_run {
                    let created_dirs = node_dirs(&args.data_dir)?.into_iter();
                    for dir in created_dirs.filter(|dir| !is_log_locked(dir)) {
                        std::fs::remove_dir_all(&dir)?; // this run has created the folder, so it holds no user data
                    }
                }
                return Err(startup_failure(error, &args));
            }
        }
    }
    let channels = connect(&nodes).await?;
    let node_statuses = bootstrap_all_groups(&args, &channels, &bar).await?;
    let group_port = ensure_first_group_port(&args, &node_statuses, &channels).await;
    if is_first_run {
        bar.set_message("founding the directory");
        create_metadata_group(&nodes).await?;
    }
    bar.finish_and_clear();
    // The handlers are installed before the summary mentions Ctrl-C, and stay installed, so that no signal is lost during output.
    let mut signals = StopSignals::new()?;
    let summary_time = SystemTime::now();
    print_summary(&args, &node_statuses, group_port, started_at.elapsed())?;
    let (events, mut event_receiver) = mpsc::channel(1024);
    let mut watchers = JoinSet::new();
    for (node, channel) in nodes.iter().zip(channels) {
        watchers.spawn(forward_events(
            node.about().node,
            channel,
            summary_time,
            events.clone(),
        ));
    }
    let colour = std::io::stdout().is_terminal();
    loop {
        tokio::select! {
            () = signals.recv() => break,
            Some((node, event)) = event_receiver.recv() => {
                let line = if colour { coloured_line } else { plain_line };
                print_line(&line(&event, Some(node)))?;
            }
        }
    }
    watchers.shutdown().await;
    for node in nodes {
        node.shut_down()
            .await
            .map_err(|error| Failure::node("dev", error))?;
    }
    print_line("stopped; the same command finds all data again")
}

async fn stop(nodes: Vec<Node>) {
    for node in nodes {
        if let Err(error) = node.shut_down().await {
            tracing::warn!(%error, "a node did not stop cleanly");
        }
    }
}

/// Converts a node's startup error into a failure that names the flags of `dev`.
fn startup_failure(error: NodeError, args: &DevArgs) -> Failure {
    let is_port_taken = matches!(error, NodeError::RaftPort(_) | NodeError::Port { .. });
    let is_log_in_use = matches!(error, NodeError::Log(multiraft_logdb::Error::Locked { .. }));
    let message = if is_port_taken {
        let base = args.base_port;
        format!(
            "a port above {base} is taken: choose others with --base-port, as in --base-port 7700"
        )
    } else if is_log_in_use {
        format!("{error}; is another `multiraft dev` at work there? --data-dir names another place")
    } else {
        return Failure::node("dev", error);
    };
    Failure::Refused {
        what: "dev",
        message,
    }
}

fn progress_bar(groups: u64) -> ProgressBar {
    let style = ProgressStyle::with_template("{spinner} {msg} {wide_bar} {pos}/{len} groups");
    let bar =
        ProgressBar::new(groups).with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
    bar.enable_steady_tick(Duration::from_millis(100));
    bar
}

/// Whether a running node holds the lock of the log in this data directory.
fn is_log_locked(node_dir: &Path) -> bool {
    let lock = File::open(node_dir.join("log").join("LOCK"));
    lock.is_ok_and(|lock| matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

/// Returns the nodes' folders in `data_dir`. Other entries are ignored.
fn node_dirs(data_dir: &Path) -> Result<Vec<PathBuf>, Failure> {
    let Ok(entries) = std::fs::read_dir(data_dir) else {
        return Ok(Vec::new());
    };
    let mut dirs = Vec::new();
    for entry in entries {
        let path = entry?.path();
        let name = path.file_name().map(std::ffi::OsStr::to_string_lossy);
        let is_node = name.is_some_and(|name| name.starts_with("node-"));
        if is_node && path.join("log").join("IDENTITY").is_file() {
            dirs.push(path);
        }
    }
    Ok(dirs)
}

/// Returns the settings of the node with this id. Its ports are counted from `--base-port`.
fn config(args: &DevArgs, id: u16) -> Result<Config, Failure> {
    let message = format!("node {id}: the base port {} is too high", args.base_port);
    let port = |offset: u16| {
        let port = args
            .base_port
            .checked_add(id)
            .and_then(|port| port.checked_add(offset));
        port.ok_or_else(|| Failure::usage(&message))
    };
    let node = NodeId::new(u32::from(id)).expect("ids are counted from 1");
    Ok(Config {
        api_port: port(0)?,
        raft_port: port(RAFT_PORT_OFFSET)?,
        data_dir: args.data_dir.join(format!("node-{id}")),
        zone: ZONES[usize::from(id - 1) % ZONES.len()].to_owned(),
        // The nodes share one host, so each of them shifts the groups' dedicated ports by a different amount.
        group_port_offset: id - 1,
        default_group: DefaultGroup::Named(1.into()),
        ..Config::new(node)
    })
}

/// Opens a channel to the API of each node.
async fn connect(nodes: &[Node]) -> Result<Vec<Channel>, Failure> {
    let mut channels = Vec::new();
    for node in nodes {
        let endpoint = node.about().api_address.clone();
        let connected = Channel::from_shared(format!("http://{endpoint}"));
        let connected = connected
            .map_err(|error| Failure::node("dev", error))?
            .connect()
            .await;
        channels.push(connected.map_err(|source| Failure::Connect { endpoint, source })?);
    }
    Ok(channels)
}

/// Bootstraps every group on every node through the public API, and waits for the leaders. Returns the status of each node.
async fn bootstrap_all_groups(
    args: &DevArgs,
    channels: &[Channel],
    bar: &ProgressBar,
) -> Result<Vec<StatusResponse>, Failure> {
    bar.set_message("forming groups");
    let members: Vec<MemberConfig> = (1..=args.nodes)
        .map(|id| MemberConfig {
            node_id: u32::from(id),
            host: "127.0.0.1".to_owned(),
            port: i32::from(args.base_port + RAFT_PORT_OFFSET + id),
            role: Role::Member.into(),
        })
        .collect();
    let existing = fetch_statuses(channels).await?;
    check_ports_unchanged(args, &existing, &members)?;
    let missing_per_node = missing_groups(args.groups, &existing, &members);
    let mut calls = JoinSet::new();
    for (channel, groups) in channels.iter().zip(missing_per_node) {
        calls.spawn(bootstrap(channel.clone(), groups, members.clone()));
    }
    while let Some(done) = calls.join_next().await {
        done.map_err(|error| Failure::node("dev", error))??;
    }
    let deadline = Instant::now() + LEADER_TIMEOUT;
    loop {
        let nodes = fetch_statuses(channels).await?;
        let (ready, all) = count_with_leader(&nodes, args.groups);
        bar.set_position(u64::from(ready));
        if ready == all || Instant::now() > deadline {
            return Ok(nodes);
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Creates the metadata group, and registers all nodes in it. The groups that already exist are pinned to their nodes, so the
/// planner never moves them.
async fn create_metadata_group(nodes: &[Node]) -> Result<(), Failure> {
    let mut options = Options::default();
    options.endpoints = nodes
        .iter()
        .map(|node| node.about().api_address.clone())
        .collect();
    let request = InitRequest {
        default_voters: if nodes.len() < 3 { 1 } else { 3 },
        ..InitRequest::default()
    };
    cluster::init(request, &options).await?;
    Ok(())
}

/// Returns the dedicated port of group 1 on node 1, which the summary suggests for `etcdctl`.
///
/// If the group has no such port yet, it gets one, unless there are so many nodes that the port could collide with another.
async fn ensure_first_group_port(
    args: &DevArgs,
    nodes: &[StatusResponse],
    channels: &[Channel],
) -> Option<u32> {
    let group = nodes
        .first()?
        .groups
        .iter()
        .find(|group| group.group_id == 1)?;
    // Port 0 means that the group has no dedicated port.
    if group.port != 0 {
        return Some(group.port);
    }
    if args.nodes >= GROUP_PORT_OFFSET {
        return None;
    }
    let port = u32::from(args.base_port + GROUP_PORT_OFFSET + 1);
    let response = admin(&channels[0])
        .set_group_port(SetGroupPortRequest { group_id: 1, port })
        .await;
    response
        .inspect_err(|status| tracing::warn!(cause = status.message(), "group 1 gets no port"))
        .ok()?;
    Some(port)
}

/// Returns the failure for a data directory that cannot be used. `content` says what it holds, and what the user can do.
fn unusable_data(args: &DevArgs, content: &str) -> Failure {
    let data = args.data_dir.display();
    Failure::Refused {
        what: "dev",
        message: format!("{data} has the data of {content}"),
    }
}

/// Fails if the data of an earlier run was created with other Raft ports.
///
/// The former ports are read from the members of the metadata group, or of the first group if there is none. Other groups are
/// not checked, because a user can create them with any addresses.
fn check_ports_unchanged(
    args: &DevArgs,
    nodes: &[StatusResponse],
    desired: &[MemberConfig],
) -> Result<(), Failure> {
    let groups = nodes.iter().flat_map(|node| &node.groups);
    // `false` sorts first, so the metadata group wins over any lower id.
    let reference_group =
        groups.min_by_key(|group| (!is_directory(group.group_id), group.group_id));
    let stored_members = reference_group.map_or(&[][..], |group| &group.members);
    let has_other_port = |member: &&MemberConfig| {
        let desired_member = desired.iter().find(|node| node.node_id == member.node_id);
        desired_member.is_some_and(|desired_member| desired_member.port != member.port)
    };
    if let Some(changed) = stored_members.iter().find(has_other_port) {
        let offset = i32::from(RAFT_PORT_OFFSET) + i32::try_from(changed.node_id).unwrap_or(0);
        let base = changed.port - offset;
        let content =
            format!("nodes at other ports: give --base-port {base}, or begin anew with --fresh");
        return Err(unusable_data(args, &content));
    }
    Ok(())
}

/// Returns the groups that each node has to bootstrap.
///
/// The result has one list for each item of `nodes`: the ids from 1 to `group_count` that this node lacks. An interrupted run may have
/// bootstrapped a group on some nodes only, so a group is listed even if other nodes have it. The exception is a group whose members
/// differ from `desired`, because a user has changed it.
fn missing_groups(
    group_count: u32,
    nodes: &[StatusResponse],
    desired: &[MemberConfig],
) -> Vec<Vec<u32>> {
    let replicas = nodes.iter().flat_map(|node| &node.groups);
    let changed = replicas.filter(|group| group.members != desired);
    let changed: BTreeSet<u32> = changed.map(|group| group.group_id).collect();
    let missing_on = |node: &StatusResponse| {
        let existing: BTreeSet<u32> = node.groups.iter().map(|group| group.group_id).collect();
        let missing =
            (1..=group_count).filter(|id| !existing.contains(id) && !changed.contains(id));
        missing.collect()
    };
    nodes.iter().map(missing_on).collect()
}

async fn fetch_statuses(channels: &[Channel]) -> Result<Vec<StatusResponse>, Failure> {
    let mut nodes = Vec::new();
    for channel in channels {
        let mut admin = admin(channel);
        let status = admin.status(StatusRequest::default()).await;
        let status = status.map_err(|status| call_failure("status", status))?;
        nodes.push(status.into_inner());
    }
    Ok(nodes)
}

fn admin(channel: &Channel) -> AdminClient<Channel> {
    AdminClient::new(channel.clone()).max_decoding_message_size(ANSWER_BYTES)
}

/// Returns the number of groups in which every replica knows a leader, and the number of groups that exist on any node.
///
/// Only the ids from 1 to `max_group_id` are counted.
fn count_with_leader(nodes: &[StatusResponse], max_group_id: u32) -> (u32, u32) {
    let mut has_leader = BTreeMap::new();
    for group in nodes.iter().flat_map(|node| &node.groups) {
        if group.group_id <= max_group_id {
            *has_leader.entry(group.group_id).or_insert(true) &= group.leader_id != 0;
        }
    }
    let count = |number: usize| u32::try_from(number).unwrap_or(max_group_id);
    let ready = has_leader.values().filter(|is_known| **is_known).count();
    (count(ready), count(has_leader.len()))
}

/// Bootstraps groups on one node. A group that the node has left, or that is deleted, is skipped.
async fn bootstrap(
    channel: Channel,
    groups: Vec<u32>,
    members: Vec<MemberConfig>,
) -> Result<(), Failure> {
    for groups in groups.chunks(MAX_GROUPS_PER_CALL) {
        let groups = groups.iter().map(|&group_id| GroupConfig {
            group_id,
            members: members.clone(),
        });
        let request = BootstrapGroupsRequest {
            groups: groups.collect(),
        };
        let response = admin(&channel).bootstrap_groups(request).await;
        let response = response.map_err(|status| call_failure("bootstrap", status))?;
        let left_or_deleted_codes = [Code::FailedPrecondition, Code::AlreadyExists].map(i32::from);
        let mut refusals = response.into_inner().refused.into_iter();
        if let Some(refusal) = refusals.find(|group| !left_or_deleted_codes.contains(&group.code)) {
            let status = tonic::Status::new(refusal.code.into(), refusal.message);
            return Err(call_failure("bootstrap", status));
        }
    }
    Ok(())
}

fn call_failure(what: &'static str, status: tonic::Status) -> Failure {
    Failure::Status {
        what,
        endpoint: "a node of this process".to_owned(),
        status: Box::new(status),
    }
}

/// Prints the tables of nodes and groups, and some commands to try.
fn print_summary(
    args: &DevArgs,
    nodes: &[StatusResponse],
    group_port: Option<u32>,
    startup_time: Duration,
) -> Result<(), Failure> {
    let (ready, groups) = count_with_leader(nodes, args.groups);
    print_line(&node_table(nodes))?;
    print_line(&summary_table(nodes, groups.min(MAX_LISTED_GROUPS)))?;
    if let Some(more @ 1..) = groups.checked_sub(MAX_LISTED_GROUPS) {
        print_line(&format!("… and {more} more groups"))?;
    }
    let seconds = startup_time.as_secs_f64();
    print_line(&format!(
        "\n{ready} of {groups} groups have a leader after {seconds:.1} s\n"
    ))?;
    let program = program();
    let program = program.display();
    let api = |id: u16| format!("127.0.0.1:{}", args.base_port + id);
    let (first, last) = (api(1), api(args.nodes));
    if let Some(group_port) = group_port {
        print_message(&format!(
            "group 1 has a port of its own: etcdctl --endpoints 127.0.0.1:{group_port} get greeting\n"
        ))?;
    }
    let config = args.data_dir.join(backup::CONFIG);
    if config.exists() {
        print_line(&format!(
            "all groups are backed up: {program} backup list --config {}\n",
            config.display()
        ))?;
    }
    print_line(&format!(
        "see it: http://{first}/\n\n\
         try, in another terminal:\n  \
         {program} kv put --endpoint {first} greeting hello\n  \
         {program} kv get --endpoint {last} greeting\n  \
         {program} group create orders --endpoint {first}\n  \
         {program} kv put --endpoint {last} --group orders colour blue\n  \
         {program} group list --endpoint {first}\n  \
         {program} node watch --endpoint {first}\n\n\
         with `export MULTIRAFT_ENDPOINT={first}` they need no endpoint.\n\
         Ctrl-C stops the cluster. What happens in it:"
    ))
}

/// Returns the path of this program, relative to the current directory if it lies below that.
fn program() -> PathBuf {
    let path = std::env::current_exe().unwrap_or_else(|_| PathBuf::from("multiraft"));
    let current_dir = std::env::current_dir().unwrap_or_default();
    path.strip_prefix(&current_dir)
        .map(Path::to_owned)
        .unwrap_or(path)
}

/// Forwards a node's events from `summary_time` on. Older events are dropped: a watch starts with events that describe the
/// current state, which the summary's tables have already shown.
async fn forward_events(
    node: NodeId,
    channel: Channel,
    summary_time: SystemTime,
    events: mpsc::Sender<(NodeId, Event)>,
) {
    let mut stream = match NodeClient::new(channel).watch(WatchRequest {}).await {
        Ok(stream) => stream.into_inner(),
        Err(error) => {
            tracing::error!(%node, %error, "cannot watch");
            return;
        }
    };
    loop {
        match stream.message().await {
            Ok(Some(event)) => {
                let at = event.timestamp.and_then(|at| SystemTime::try_from(at).ok());
                if at >= Some(summary_time) && events.send((node, event)).await.is_err() {
                    return;
                }
            }
            Ok(None) => return,
            Err(error) => {
                tracing::warn!(%node, %error, "the watch ended");
                return;
            }
        }
    }
}
