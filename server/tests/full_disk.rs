//! Disks that are really full, under load: of one node, of two, of all three. The nodes say so, lose nothing, and go on
//! by themselves when there is room again.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::support::cli::{multiraft, until};
use crate::support::load::{Load, put_soon};
use crate::support::{Cluster, Process, group_status, overview, put, retried, to_group, wait};
use multiraft_proto::admin::NodeCondition;
use multiraft_proto::admin::StatusRequest;
use multiraft_proto::admin::admin_client::AdminClient;
use multiraft_proto::etcdserverpb::DeleteRangeRequest;
use multiraft_proto::etcdserverpb::kv_client::KvClient;
use tonic::Code;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

const GROUPS: u32 = 4;
/// The smallest file system that has the reserves of a large one.
const DISK_MIB: u64 = 1024;

/// A small file system in memory for each node. The node's messages go there too: it must live without them.
struct Disks(tempfile::TempDir);

impl Disks {
    /// Why there can be none.
    fn mount(count: u32) -> Result<Self, String> {
        let disks = Self(tempfile::tempdir().unwrap());
        for id in 1..=count {
            let at = disks.path(id);
            std::fs::create_dir(&at).unwrap();
            let mut mount = Command::new("mount");
            mount.args(["-t", "tmpfs", "-o", &format!("size={DISK_MIB}m"), "none"]);
            let output = mount.arg(&at).output().map_err(|error| error.to_string())?;
            if !output.status.success() {
                return Err(String::from_utf8_lossy(&output.stderr).trim().to_owned());
            }
        }
        Ok(disks)
    }

    fn path(&self, id: u32) -> PathBuf {
        self.0.path().join(format!("disk-{id}"))
    }

    /// Fills a disk, once its log has a spare file and therefore all its files.
    async fn leave_free(&self, id: u32, bytes: u64) -> Ballast {
        until("a spare segment", || {
            let files = std::fs::read_dir(self.path(id).join("node/log")).unwrap();
            let names: Vec<_> = files.map(|file| file.unwrap().file_name()).collect();
            let names = format!("{names:?}");
            (names.contains("spare-"), names)
        })
        .await;
        Ballast::leaving(&self.path(id), bytes)
    }
}

impl Drop for Disks {
    fn drop(&mut self) {
        for disk in std::fs::read_dir(self.0.path()).unwrap() {
            let path = disk.unwrap().path();
            if path.is_dir() {
                Command::new("umount").arg(path).status().ok();
            }
        }
    }
}

/// Takes all that is left on a disk, until it is dropped.
struct Ballast(PathBuf);

impl Ballast {
    fn new(disk: &Path) -> Self {
        let path = disk.join("ballast");
        let file = File::create(&path).unwrap();
        let mut bytes = DISK_MIB << 20;
        let mut size = 0;
        while bytes >= 4096 {
            let flags = rustix::fs::FallocateFlags::empty();
            match rustix::fs::fallocate(&file, flags, size, bytes) {
                Ok(()) => size += bytes,
                Err(_) => bytes /= 2,
            }
        }
        Self(path)
    }

    fn leaving(disk: &Path, free_bytes: u64) -> Self {
        let (path, space) = (disk.join("ballast"), rustix::fs::statvfs(disk).unwrap());
        let bytes = space.f_bavail * space.f_frsize - free_bytes;
        let flags = rustix::fs::FallocateFlags::empty();
        rustix::fs::fallocate(File::create(&path).unwrap(), flags, 0, bytes).unwrap();
        Self(path)
    }
}

impl Drop for Ballast {
    fn drop(&mut self) {
        std::fs::remove_file(&self.0).unwrap();
    }
}

/// What status says of a node, and whether health lets clients come.
async fn condition(node: &Process) -> (NodeCondition, bool) {
    let channel = node.channel().await;
    let request = StatusRequest::default();
    let status = AdminClient::new(channel.clone()).status(request).await;
    let check = HealthCheckRequest::default();
    let health = HealthClient::new(channel).check(check).await.unwrap();
    let is_serving = health.into_inner().status().as_str_name() == "SERVING";
    (status.unwrap().into_inner().condition(), is_serving)
}

async fn becomes(node: &Process, wanted: (NodeCondition, bool)) {
    wait::until(&format!("node {} is {wanted:?}", node.id), async || {
        let now = condition(node).await;
        wait::require(now == wanted, now)
    })
    .await;
}

/// A node applies nothing any more, while another one goes on: its store, too, has met the full disk.
async fn stands_still(full: &Process, other: &Process) {
    const ENTRIES: u64 = 100;
    let applied = async |node| group_status(node, 1).await.unwrap().applied_index;
    wait::until("the store finds no room", async || {
        let (ahead, behind) = (applied(other).await, applied(full).await);
        wait::require(ahead >= behind + ENTRIES, (ahead, behind))
    })
    .await;
}

/// Every group takes a write through every node.
async fn all_take_writes(nodes: &[Process]) {
    for node in nodes {
        for group in 1..=GROUPS {
            put_soon(node, group, "after", "v").await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root, to mount a tmpfs"]
async fn full_disks_of_one_two_and_all_nodes_are_survived_without_a_hand() {
    let disks = Disks::mount(3).unwrap();
    let cluster = Cluster::start_at(3, |_, id| disks.path(id).join("node"));
    for group in 1..=GROUPS {
        cluster.bootstrap(group).await;
    }
    let load = Load::new(GROUPS, Duration::from_millis(1));
    load.aim_at(&cluster.nodes);
    let mut writers = load.start();
    load.progress().await;
    for full in [&[0][..], &[1, 2], &[0, 1, 2]] {
        let ballast = full.iter().map(|&at| Ballast::new(&disks.path(at + 1)));
        let ballast: Vec<Ballast> = ballast.collect();
        for &at in full {
            let node = &cluster.nodes[at as usize];
            becomes(node, (NodeCondition::DiskFull, false)).await;
        }
        let refused = put(
            cluster.nodes[full[0] as usize].channel().await,
            1,
            "key",
            "v",
        )
        .await;
        assert_eq!(refused.unwrap_err().code(), Code::ResourceExhausted);
        if full == [0] {
            load.progress().await; // the other two are a majority
            stands_still(&cluster.nodes[0], &cluster.nodes[1]).await;
        }
        drop(ballast);
        for node in &cluster.nodes {
            becomes(node, (NodeCondition::Serving, true)).await;
        }
        all_take_writes(&cluster.nodes).await;
        load.progress().await;
    }
    load.stop(&mut writers).await;
    load.agrees(&cluster.nodes).await;
}

async fn delete(node: &Process) {
    let delete = DeleteRangeRequest {
        key: "key".into(),
        ..DeleteRangeRequest::default()
    };
    let mut client = KvClient::new(node.channel().await);
    retried(async || client.delete_range(to_group(1, delete.clone())).await).await;
}

/// Waits until a put at the node has this outcome.
async fn put_gives(node: &Process, wanted: Result<(), Code>) {
    wait::until(&format!("node {} gives {wanted:?}", node.id), async || {
        let outcome = put(node.channel().await, 1, "key", "v").await;
        let outcome = outcome.map(drop).map_err(|status| status.code());
        wait::require(outcome == wanted, outcome).map(drop)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root, to mount a tmpfs"]
async fn puts_leave_the_reserve_of_a_needed_voter_to_deletions() {
    let disks = Disks::mount(3).unwrap();
    let mut cluster = Cluster::start_at(3, |_, id| disks.path(id).join("node"));
    cluster.bootstrap(1).await;
    put_gives(&cluster.nodes[0], Ok(())).await;
    let ballast = disks.leave_free(1, 300 << 20).await;
    put_gives(&cluster.nodes[1], Ok(())).await;
    cluster.nodes[2].kill();
    let survivors = &cluster.nodes[..2];
    for leader in ["1", "2"] {
        let transfer = ["group", "transfer", "1", "--to", leader];
        until("a transfer", || {
            multiraft(&[&survivors[0], &survivors[1]], &transfer)
        })
        .await;
        for node in survivors {
            put_gives(node, Err(Code::ResourceExhausted)).await;
            delete(node).await;
        }
    }
    survivors[0].until_logged("changed to DISK_FULL: it refuses puts");
    survivors[1].until_logged("groups that refuse puts, because their quorum needs a full disk: 1");
    wait::until("the overview names the cause", async || {
        let problems = overview(&survivors[1]).await.problems;
        let is_named = problems
            .iter()
            .any(|problem| problem.group_id == 1 && problem.title.ends_with("disk space"));
        wait::require(is_named, problems)
    })
    .await;
    drop(ballast);
    for node in survivors {
        put_gives(node, Ok(())).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root, to mount a tmpfs"]
async fn a_connected_voter_without_its_replica_does_not_count_as_room() {
    let disks = Disks::mount(3).unwrap();
    let mut cluster = Cluster::start_at(3, |_, id| disks.path(id).join("node"));
    cluster.bootstrap(1).await;
    put_gives(&cluster.nodes[2], Ok(())).await;
    cluster.nodes[2].kill();
    std::fs::remove_dir_all(&cluster.nodes[2].data_dir).unwrap();
    cluster.nodes[2].start();
    let _ballast = disks.leave_free(1, 300 << 20).await;
    let survivors = &cluster.nodes[..2];
    for leader in ["1", "2"] {
        let transfer = ["group", "transfer", "1", "--to", leader];
        until("a transfer", || {
            multiraft(&[&survivors[0], &survivors[1]], &transfer)
        })
        .await;
        put_gives(&survivors[1], Err(Code::ResourceExhausted)).await;
        delete(&survivors[1]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root, to mount a tmpfs"]
async fn other_groups_leave_the_reserve_to_a_group_that_needs_the_node() {
    let disks = Disks::mount(3).unwrap();
    let cluster = Cluster::start_at(3, |_, id| disks.path(id).join("node"));
    cluster.bootstrap_on(&[1, 2], 1..=1).await;
    cluster.bootstrap(3).await; // node 1 is its preferred leader
    let [low, other, _] = &cluster.nodes[..] else {
        unreachable!("there are three nodes");
    };
    put_soon(low, 3, "key", "v").await;
    let ballast = disks.leave_free(1, 280 << 20).await;
    low.until_logged("takes entries only for the groups whose quorum needs it");
    let last = async |node| group_status(node, 3).await.unwrap().last_index;
    wait::until("the full node falls behind", async || {
        put_soon(other, 3, "key", "w").await;
        let ends = (last(low).await, last(other).await);
        wait::require(ends.0 + 5 < ends.1, ends)
    })
    .await;
    for node in [low, other] {
        put_gives(node, Err(Code::ResourceExhausted)).await;
        delete(node).await;
    }
    drop(ballast);
    put_soon(low, 3, "key", "x").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root, to mount a tmpfs"]
async fn the_directory_takes_commands_while_all_disks_are_full() {
    let disks = Disks::mount(3).unwrap();
    let mut cluster = Cluster::start_at(3, |_, id| disks.path(id).join("node"));
    let run = async |cluster: &Cluster, line: &str, words: &str| {
        let nodes: Vec<_> = cluster.nodes.iter().collect();
        let arguments: Vec<_> = line.split(' ').collect();
        until(line, || {
            let (is_done, text) = multiraft(&nodes, &arguments);
            (is_done && text.contains(words), text)
        })
        .await;
    };
    run(&cluster, "cluster init", "").await;
    run(&cluster, "group create shop", "").await;
    run(&cluster, "node list", "on the nodes 1 2 3").await;
    let mut ballast = Vec::new();
    for id in 1..=3 {
        ballast.push(disks.leave_free(id, 200 << 20).await);
    }
    // The log measures its disk at a start.
    for node in &mut cluster.nodes {
        node.kill();
        node.start();
    }
    for node in &cluster.nodes {
        becomes(node, (NodeCondition::DiskFull, false)).await;
    }
    run(
        &cluster,
        "group delete shop --confirm shop --now --force",
        "is gone",
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root, to mount a tmpfs"]
async fn deletions_work_below_the_reserve_even_if_a_needed_voter_has_fallen_behind() {
    let disks = Disks::mount(3).unwrap();
    let mut cluster = Cluster::start_at(3, |_, id| disks.path(id).join("node"));
    cluster.bootstrap(1).await;
    let _first = disks.leave_free(1, 100 << 20).await;
    becomes(&cluster.nodes[0], (NodeCondition::DiskFull, false)).await;
    put_gives(&cluster.nodes[1], Ok(())).await;
    let _second = disks.leave_free(2, 100 << 20).await;
    cluster.nodes[2].kill();
    for node in &cluster.nodes[..2] {
        put_gives(node, Err(Code::ResourceExhausted)).await;
        until("a deletion", || {
            multiraft(&[node], &["kv", "del", "--group", "1", "key"])
        })
        .await;
    }
}
