//! Real nodes in processes of their own, and clients that talk to them as anybody would.
//!
//! The launcher, the ports and the link proxy come from `tests/harness`. The functions here differ in what they wait for:
//!
//! | Function | Returns when |
//! |---|---|
//! | `Cluster::start`, `Cluster::ready` | Each node's `/readyz` gives 200. |
//! | `Process::start`, `restart_with` | `/readyz` gives any response, or the process has ended. Its groups may still lack a quorum. |
//! | `Process::launch` | The process exists. This is for tests of the start itself. |
//! | `wait::until` | A condition holds. It fails after 60 s with the last state. |
//! | `retried`, `cli::make_leader` | An idempotent call of the setup has succeeded. |
//!
//! Nodes have segments of 1 MiB, except those of `Cluster::start_at`. A failed test prints the end of each node's log, for each
//! of its runs.
#![allow(
    dead_code,
    clippy::unwrap_used,
    reason = "shared by tests that each use a part"
)]

pub mod abuse;
pub mod certificates;
pub mod cli;
pub mod damage;
pub mod judge;
pub mod lines;
pub mod load;
pub mod locks;
pub mod pages;
pub mod process;
pub mod wait;
pub mod watching;

use std::path::{Path, PathBuf};
use std::time::Duration;

use multiraft_proto::admin::admin_client::AdminClient;
use multiraft_proto::admin::{BootstrapGroupsRequest, GroupStatus, StatusRequest};
use multiraft_proto::console::console_client::ConsoleClient;
use multiraft_proto::console::{OverviewRequest, OverviewResponse};
use multiraft_proto::etcdserverpb::kv_client::KvClient;
use multiraft_proto::etcdserverpb::{PutRequest, PutResponse, RangeRequest};
use multiraft_proto::node::member_config::Role;
use multiraft_proto::node::node_client::NodeClient;
use multiraft_proto::node::{BootstrapRequest, GroupConfig, MemberConfig};
pub use process::Process;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

/// Long beyond anything that works.
pub const PATIENCE: Duration = Duration::from_secs(60);

pub struct Cluster {
    pub nodes: Vec<Process>,
    /// A further node, which has none of the groups and forwards all calls.
    pub router: Option<Process>,
    /// The flags of [`Self::start_with`].
    flags: Vec<String>,
    dir: tempfile::TempDir,
}

impl Cluster {
    /// Returns when all nodes are ready.
    pub fn start(size: u32) -> Self {
        Self::new(size).started()
    }

    /// The same with these flags of `serve`, which a router gets too.
    pub fn start_with(size: u32, flags: &[&str]) -> Self {
        let mut cluster = Self::new(size);
        cluster.flags = flags.iter().map(ToString::to_string).collect();
        for node in &mut cluster.nodes {
            node.arguments.clone_from(&cluster.flags);
        }
        cluster.started()
    }

    /// As [`Self::start`], on disks of the caller's choice, with segments of the default size. `data_dir` gets a directory that is
    /// deleted with the cluster.
    pub fn start_at(size: u32, data_dir: impl Fn(&Path, u32) -> PathBuf) -> Self {
        let mut cluster = Self::new(size);
        for node in &mut cluster.nodes {
            node.data_dir = data_dir(cluster.dir.path(), node.id);
            node.has_default_segments = true;
        }
        cluster.started()
    }

    /// A cluster whose nodes have not started.
    pub fn new(size: u32) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let node = |id| Process::new(id, dir.path().join(format!("node-{id}")), Vec::new());
        Self {
            nodes: (1..=size).map(node).collect(),
            router: None,
            flags: Vec::new(),
            dir,
        }
    }

    fn started(mut self) -> Self {
        self.nodes.iter_mut().for_each(Process::launch);
        for node in &self.nodes {
            wait::until_blocking("the node is ready", || pages::readiness(node));
        }
        self
    }

    /// Gives the cluster a directory and a router. Groups that are bootstrapped stay on their nodes.
    pub async fn add_router(&mut self) {
        self.ready().await;
        cli::done(&self.nodes.iter().collect::<Vec<_>>(), &["cluster", "init"]);
        let join = format!("--join=127.0.0.1:{}", self.nodes[0].raft_port);
        let id = u32::try_from(self.nodes.len()).unwrap() + 1;
        let flags = [&self.flags[..], &[join]].concat();
        let router = Process::spawn(id, self.dir.path().join("router"), flags);
        cli::until("the router is enrolled", || {
            cli::multiraft(&[&router], &["cluster", "plan"])
        })
        .await;
        self.router = Some(router);
    }

    /// Returns when all nodes are ready, which needs a quorum of each of their groups.
    pub async fn ready(&self) {
        for node in &self.nodes {
            wait::until("the node is ready", async || pages::readiness(node)).await;
        }
    }

    pub fn members(&self) -> Vec<MemberConfig> {
        let member = |node: &Process| MemberConfig {
            node_id: node.id,
            host: "127.0.0.1".to_owned(),
            port: i32::from(node.advertised_port),
            role: Role::Member.into(),
        };
        self.nodes.iter().map(member).collect()
    }

    /// Begins many groups on some of the nodes.
    pub async fn bootstrap_on(&self, nodes: &[u32], groups: impl Iterator<Item = u32>) {
        let mut members = self.members();
        members.retain(|member| nodes.contains(&member.node_id));
        let groups = groups
            .map(|group_id| GroupConfig {
                group_id,
                members: members.clone(),
            })
            .collect();
        let request = BootstrapGroupsRequest { groups };
        for node in self.nodes.iter().filter(|node| nodes.contains(&node.id)) {
            let mut admin = AdminClient::new(node.channel().await);
            let begun = retried(async || admin.bootstrap_groups(request.clone()).await).await;
            assert_eq!(begun.into_inner().refused, []);
        }
    }

    pub async fn bootstrap(&self, group_id: u32) {
        for node in &self.nodes {
            let group = GroupConfig {
                group_id,
                members: self.members(),
            };
            retried(async || bootstrap(node, group.clone()).await).await;
        }
    }
}

/// Repeats an idempotent call of a test's setup while a stalled machine fails it. Any other error fails the test.
pub async fn retried<T>(mut call: impl AsyncFnMut() -> Result<T, Status>) -> T {
    wait::until("the call succeeds", async || {
        call().await.inspect_err(|status| {
            let transient = [Code::Unavailable, Code::DeadlineExceeded];
            assert!(transient.contains(&status.code()), "{status}");
        })
    })
    .await
}

pub async fn bootstrap(node: &Process, group: GroupConfig) -> Result<(), Status> {
    let request = BootstrapRequest { group: Some(group) };
    NodeClient::new(node.channel().await)
        .bootstrap(request)
        .await
        .map(|_| ())
}

pub fn to_group<T>(group: u32, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request
        .metadata_mut()
        .insert("multiraft-group", group.to_string().parse().unwrap());
    request
}

pub async fn put(
    channel: Channel,
    group: u32,
    key: &str,
    value: &str,
) -> Result<PutResponse, Status> {
    let (key, value) = (key.to_owned().into(), value.to_owned().into());
    let request = PutRequest {
        key,
        value,
        ..PutRequest::default()
    };
    Ok(KvClient::new(channel)
        .put(to_group(group, request))
        .await?
        .into_inner())
}

/// What a node tells of a group; `None`: it has nothing of it.
pub async fn group_status(node: &Process, group: u32) -> Option<GroupStatus> {
    let mut client = AdminClient::new(node.channel().await);
    let request = StatusRequest {
        group_ids: vec![group],
        ..StatusRequest::default()
    };
    let status = client.status(request).await.ok()?.into_inner();
    status.groups.into_iter().next()
}

/// All keys and values of a group.
pub async fn all(channel: Channel, group: u32) -> Result<Vec<(String, String)>, Status> {
    let range = RangeRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        ..RangeRequest::default()
    };
    let answer = KvClient::new(channel)
        .max_decoding_message_size(usize::MAX)
        .range(to_group(group, range))
        .await?
        .into_inner();
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    Ok(answer
        .kvs
        .iter()
        .map(|kv| (text(&kv.key), text(&kv.value)))
        .collect())
}

/// The cluster as this node sees it.
pub async fn overview(node: &Process) -> OverviewResponse {
    let seen = ConsoleClient::new(node.channel().await)
        .overview(OverviewRequest {})
        .await;
    seen.unwrap().into_inner()
}
