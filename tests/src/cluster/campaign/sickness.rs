//! The faults of a campaign, and their cures.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::ValueEnum;
use multiraft_proto::admin::StatusRequest;
use multiraft_proto::admin::admin_client::AdminClient;
use multiraft_proto::etcdserverpb::DefragmentRequest;
use multiraft_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use rand::Rng;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::clients::{By, in_time};
use super::round::Round;
use super::{Campaign, RETRY};
use crate::cluster::directory::persist;
use crate::cluster::harm::Harm;
use crate::cluster::process::{Node, Stopped};
use crate::cluster::{Cluster, Problem};

/// The free space of a healthy disk, about which `top` does not warn.
pub const ROOM_BYTES: u64 = 8 << 30;
/// The free space of a disk before it is filled. The node may write a segment while the disk shrinks.
const BALLAST_BYTES: u64 = 48 << 20;
/// The time for which a restarted node has clients and no peers.
const ALONE: Duration = Duration::from_secs(1);
/// The groups that one fault damages, at most.
const DAMAGED_GROUPS: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Sickness {
    /// Syncs and log writes do not return.
    HungDisk,
    /// Each sync and log write takes 200 ms.
    SlowDisk,
    /// The disk has no free byte. The fault needs the right to mount a tmpfs.
    FullDisk,
    /// SIGSTOP, until the cluster has noticed it.
    Pause,
    /// SIGSTOP, only while tenants are changed.
    ShortPause,
    /// A one-way partition: nothing from the node reaches its peers.
    Mute,
    /// A one-way partition: nothing from its peers reaches the node.
    Deaf,
    /// Store files are emptied, halved or get a flipped bit, before or after a restart.
    Damage,
    /// The node can open no file and no connection.
    NoFiles,
    /// SIGKILL. The node restarts before its links return.
    Kill,
    /// SIGKILL of all nodes. One restarts before the others.
    KillAll,
}

impl Sickness {
    /// Whether the node's groups certainly lack a working replica while it lasts.
    pub fn disables_replicas(self) -> bool {
        match self {
            Self::HungDisk
            | Self::FullDisk
            | Self::Pause
            | Self::ShortPause
            | Self::Mute
            | Self::Deaf
            | Self::Kill => true,
            Self::SlowDisk | Self::Damage | Self::NoFiles | Self::KillAll => false,
        }
    }

    /// Its lasting effect on a node. The cluster heals the other faults by itself.
    fn harm(self, cluster: &Cluster, node: u32) -> Option<Harm> {
        Some(match self {
            Self::HungDisk => Harm::HungDisk(node),
            Self::SlowDisk => Harm::SlowDisk(node),
            Self::FullDisk => Harm::FullDisk(node),
            Self::Pause | Self::ShortPause => Harm::Pause(node),
            Self::Mute => Harm::Cut(cluster.links(|from, _| from == node)),
            Self::Deaf => Harm::Cut(cluster.links(|_, to| to == node)),
            Self::NoFiles => Harm::NoFiles(node),
            Self::Kill => Harm::Kill(node),
            Self::Damage | Self::KillAll => return None,
        })
    }
}

impl Campaign {
    /// Begins the fault. `hosted` has the slots with a replica on the node, and `calls` lasts as long as the round.
    pub async fn sicken(
        self: &Arc<Self>,
        round: &Round,
        hosted: &[usize],
        calls: &mut JoinSet<()>,
    ) -> Result<(), Problem> {
        let (cluster, node) = (&self.cluster, self.cluster.node(round.node));
        if round.sickness == Sickness::FullDisk {
            let disk = &cluster.disks[&node.id];
            disk.leave_free(BALLAST_BYTES).map_err(Problem)?;
        }
        if let Some(harm) = round.sickness.harm(cluster, node.id) {
            harm.begin(cluster)?;
        }
        match round.sickness {
            Sickness::Damage => self.damage(round, hosted, calls).await?,
            Sickness::NoFiles => {
                // A light load opens no file for minutes, but a defragmentation does.
                for &slot in hosted {
                    let client = self.client(&self.tenant(slot), node.id, By::Name);
                    let request = client.request(DefragmentRequest {});
                    let mut maintenance = MaintenanceClient::new(client.channel);
                    calls
                        .spawn(async move { drop(in_time(maintenance.defragment(request)).await) });
                }
            }
            Sickness::KillAll => {
                for node in cluster.nodes.values() {
                    node.kill();
                }
                self.restart_alone(node, calls).await?;
                for other in round.healthy() {
                    self.restart(cluster.node(other))?;
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Ends the fault, while calls wait at the node.
    pub async fn cure(
        self: &Arc<Self>,
        round: &Round,
        calls: &mut JoinSet<()>,
    ) -> Result<(), Problem> {
        let (cluster, node) = (&self.cluster, self.cluster.node(round.node));
        self.visit(node.id, calls);
        sleep(RETRY).await;
        match round.sickness.harm(cluster, node.id) {
            Some(Harm::Kill(_)) => self.restart_alone(node, calls).await?,
            Some(harm) => harm.end(cluster)?,
            None => {}
        }
        if round.sickness == Sickness::FullDisk {
            let disk = &cluster.disks[&node.id];
            disk.leave_free(ROOM_BYTES).map_err(Problem)?;
        }
        Ok(())
    }

    fn restart(&self, node: &Node) -> std::io::Result<()> {
        self.cluster.note(format!("node {} starts", node.id));
        self.history.lock().starts.push((node.id, self.now()));
        node.start()
    }

    pub async fn restart_and_wait(&self, node: &Node) -> Result<(), Problem> {
        self.restart(node)?;
        let status = || async {
            AdminClient::new(node.channel.clone())
                .status(StatusRequest::default())
                .await
        };
        persist("the node starts", self.patience(), status)
            .await
            .map(drop)
    }

    /// Widens the moment in which a node knows only its own disk.
    async fn restart_alone(
        self: &Arc<Self>,
        node: &Node,
        calls: &mut JoinSet<()>,
    ) -> Result<(), Problem> {
        let cluster = &self.cluster;
        let cut = Harm::Cut(cluster.links(|from, to| from == node.id || to == node.id));
        cut.begin(cluster)?;
        self.restart_and_wait(node).await?;
        self.visit(node.id, calls);
        sleep(ALONE).await;
        cut.end(cluster)
    }

    async fn damage(
        self: &Arc<Self>,
        round: &Round,
        hosted: &[usize],
        calls: &mut JoinSet<()>,
    ) -> Result<(), Problem> {
        let (node, mut rng) = (self.cluster.node(round.node), round.rng());
        // A stop writes each group to its files, and empties the caches.
        match node.stop(self.patience()).await {
            Stopped::Ended(status) if status.success() => {}
            other => return Err(Problem(format!("SIGTERM: {other:?}"))),
        }
        let is_running: bool = rng.random();
        if is_running {
            self.restart_and_wait(node).await?;
        }
        let slots = hosted.choose_multiple(&mut rng, DAMAGED_GROUPS);
        let groups: Vec<u32> = slots.map(|&slot| self.tenant(slot).group_id).collect();
        for (turn, &group) in groups.iter().enumerate() {
            if let Some(path) = store_files(node, group).choose(&mut rng) {
                // A running node may have deleted the file meanwhile.
                let outcome = spoil(path, turn, &mut rng);
                self.cluster
                    .note(format!("{}: {outcome:?}", path.display()));
                self.report
                    .lock()
                    .count("damaged files", outcome.iter().count());
            }
        }
        if !is_running {
            self.restart_and_wait(node).await?;
        }
        // An export reads all values. Damage that stayed hidden would add to the next fault.
        for group in groups {
            let (campaign, node) = (Arc::clone(self), node.id);
            calls.spawn(async move {
                let export = format!("group export {group} damaged-{group}.db --force");
                let outcome = campaign.command(node, &export).await;
                campaign.cluster.note(format!("    {export}: {outcome:?}"));
            });
        }
        self.visit(node.id, calls);
        Ok(())
    }
}

/// The tables and value files of a group.
fn store_files(node: &Node, group: u32) -> Vec<PathBuf> {
    let list = |dir: PathBuf| {
        fs::read_dir(dir)
            .into_iter()
            .flatten()
            .flatten()
            .map(|it| it.path())
    };
    let trees = list(node.data_dir.join("kv/groups"));
    let trees = trees.filter(|tree| tree.file_stem() == Some(group.to_string().as_ref()));
    trees
        .flat_map(|tree| [tree.join("tables"), tree.join("blobs")])
        .flat_map(list)
        .collect()
}

fn spoil(path: &Path, turn: usize, rng: &mut SmallRng) -> std::io::Result<String> {
    let file = File::options().read(true).write(true).open(path)?;
    let bytes = file.metadata()?.len();
    match turn {
        0 => file.set_len(0).map(|()| "emptied".to_owned()),
        1 => {
            let (offset, bit, mut byte) = (
                rng.random_range(0..bytes.max(1)),
                rng.random_range(0..8),
                [0],
            );
            file.read_exact_at(&mut byte, offset)?;
            file.write_all_at(&[byte[0] ^ (1_u8 << bit)], offset)?;
            Ok(format!("bit {bit} of byte {offset} of {bytes} flipped"))
        }
        _ => file.set_len(bytes / 2).map(|()| "halved".to_owned()),
    }
}
