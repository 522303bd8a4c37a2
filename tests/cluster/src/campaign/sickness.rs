//! The beginning and the cure of each fault, and the faults of a whole process.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::ValueEnum;
use multiraft_proto::admin::StatusRequest;
use multiraft_proto::admin::admin_client::AdminClient;
use multiraft_tests_harness::Stopped;
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::clients::By;
use super::fault::Fault;
use super::round::Round;
use super::unsteady::LOW_BYTES_PER_SECOND;
use super::{Campaign, RETRY};
use crate::directory::persist;
use crate::harm::Harm;
use crate::node::Node;
use crate::{Cluster, Problem};

/// The time for which a restarted node has clients and no peers.
const ALONE: Duration = Duration::from_secs(1);
/// The groups that one fault damages, at most.
const DAMAGED_GROUPS: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Sickness {
    /// SIGSTOP, until the cluster has noticed it.
    Pause,
    /// SIGSTOP, only while tenants are changed.
    ShortPause,
    /// Store files are emptied, halved or get a flipped bit, before or after a restart.
    Damage,
    /// The node can open no file and no connection.
    NoFiles,
    /// SIGKILL. The node restarts before its links return.
    Kill,
    /// SIGKILL of all nodes. One restarts before the others.
    KillAll,
    /// A seat restarts with an empty disk. The fault lasts beyond `--dead-after`.
    LostVolume,
    /// SIGSTOP for three seconds, four times.
    Flap,
    /// The node sends at 4 Mbit/s to each peer.
    LowBandwidth,
}

impl Round {
    /// The lasting effects of its fault. The cluster heals the other faults by itself.
    pub fn harms(&self, cluster: &Cluster) -> Vec<Harm> {
        let of_node = |node| match self.fault {
            Fault::Cell(cell) => cell.harms(cluster, node, self.peer),
            Fault::Sickness(Sickness::Pause | Sickness::ShortPause) => vec![Harm::Pause(node)],
            Fault::Sickness(Sickness::NoFiles) => vec![Harm::NoFiles(node)],
            Fault::Sickness(Sickness::Kill) => vec![Harm::Kill(node)],
            Fault::Sickness(Sickness::LowBandwidth) => {
                let outward = cluster.links(|from, _| from == node);
                vec![Harm::Throttle(outward, LOW_BYTES_PER_SECOND)]
            }
            Fault::Sickness(
                Sickness::Damage | Sickness::KillAll | Sickness::LostVolume | Sickness::Flap,
            ) => Vec::new(),
        };
        self.sick().flat_map(of_node).collect()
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
        for harm in round.harms(cluster) {
            harm.begin(cluster)?;
        }
        let Fault::Sickness(sickness) = round.fault else {
            return Ok(());
        };
        match sickness {
            Sickness::LostVolume => node.wipe(true)?,
            Sickness::Damage => self.damage(round, hosted, calls).await?,
            Sickness::NoFiles => {
                // A light load opens no file for minutes, but a defragmentation does.
                for &slot in hosted {
                    let client = self.client(&self.tenant(slot), node.id, By::Name);
                    calls.spawn(async move { drop(client.defragment().await) });
                }
            }
            Sickness::KillAll => {
                cluster.kill_nodes();
                self.restart_alone(node, calls).await?;
                for other in round.healthy() {
                    self.restart(cluster.node(other))?;
                }
            }
            Sickness::Flap => self.verdict("failed calls", self.flap(round).await),
            Sickness::LowBandwidth => {
                self.verdict("failed calls", self.send_large_values(round).await);
            }
            Sickness::Pause | Sickness::ShortPause | Sickness::Kill => {}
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
        for harm in round.harms(cluster) {
            if let Harm::Kill(_) = harm {
                self.restart_alone(node, calls).await?;
            } else {
                harm.end(cluster)?;
            }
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
        match node.process.stop(self.patience()).await {
            Stopped::Ended(status) if status.success() => {}
            other => return Err(Problem(format!("SIGTERM: {other:?}"))),
        }
        let is_running: bool = rng.random();
        if is_running {
            self.restart_and_wait(node).await?;
        }
        let slots = hosted.sample(&mut rng, DAMAGED_GROUPS);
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
                let export =
                    format!("group export {group} damaged-{group}.db --force --allow-stale");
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
