//! The fault of a cell: its target, its harms, and the work that makes a node meet them.

use std::time::Duration;

use multiraft_proto::admin::MakeSnapshotRequest;
use multiraft_proto::admin::admin_client::AdminClient;
use multiraft_proto::cluster::UpdateGroupRequest;
use multiraft_tests_harness::entrance;
use rand::RngExt;
use rand::seq::IteratorRandom;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::canary::CANARY;
use super::clients::{in_time, range};
use super::round::Round;
use super::table::{Cell, How, Scope, What};
use super::{Campaign, NODES};
use crate::directory::{persist, persist_with, require};
use crate::files::{self, Effect, FileFault, READS, WRITES};
use crate::harm::Harm;
use crate::{Cluster, Problem};

/// The delay of a slow file. One call stays below the election timeout, and two exceed it.
const SLOW_FILE: Duration = Duration::from_millis(700);
/// The delay of each direction of a link, or of all writes together.
const SLOW: Duration = Duration::from_millis(200);
/// On a large volume, a node refuses puts below 320 MiB, and all entries of tenants below 256 MiB.
const NO_HEADROOM_BYTES: u64 = 304 << 20;
const NO_RESERVE_BYTES: u64 = 200 << 20;
/// The free space of a disk before it is filled. The node may write a segment while the disk shrinks.
const BALLAST_BYTES: u64 = 48 << 20;
const WORK_INTERVAL: Duration = Duration::from_secs(1);

impl Cell {
    /// The harms of one sick node.
    pub fn harms(self, cluster: &Cluster, node: u32, peer: u32) -> Vec<Harm> {
        let of_files = |folder, calls, delay| {
            let effect = match self.how {
                How::Fails => Effect::Fails,
                How::Hangs => Effect::Hangs,
                How::Slow => Effect::Delay(delay),
            };
            vec![Harm::Files(
                node,
                FileFault {
                    folder,
                    calls,
                    effect,
                },
            )]
        };
        let of_links = |links| match self.how {
            How::Fails => vec![Harm::Refuse(links)],
            How::Hangs => vec![Harm::Cut(links)],
            How::Slow => vec![Harm::Delay(links, SLOW)],
        };
        let leaves = |from, to| from == node && (to == peer || self.scope == Scope::All);
        let (outward, inward) = (
            cluster.links(leaves),
            cluster.links(|from, to| leaves(to, from)),
        );
        match self.what {
            What::LogWrites => of_files("log", WRITES, SLOW_FILE),
            What::StoreWrites => of_files("kv", WRITES, SLOW_FILE),
            What::StoreReads => of_files("kv", READS, SLOW_FILE),
            What::Snapshots => of_files("snapshots", READS | WRITES, SLOW_FILE),
            What::Writes => of_files("", WRITES, SLOW),
            What::Headroom => vec![Harm::Shrink(node, NO_HEADROOM_BYTES)],
            What::Reserve => vec![Harm::Shrink(node, NO_RESERVE_BYTES)],
            What::Space => vec![Harm::Shrink(node, BALLAST_BYTES), Harm::FullDisk(node)],
            What::Link => of_links([outward, inward].concat()),
            What::LinkOut => of_links(outward),
            What::LinkIn => of_links(inward),
            What::Incoming => of_links(vec![entrance(node)]),
        }
    }
}

impl Campaign {
    /// Prepares the canary for a cell. Returns its leader, and the nodes at which the fault would concern it.
    pub async fn aim(&self, cell: Cell, round: &Round) -> Result<(u32, Vec<u32>), Problem> {
        let find = || async {
            let moves = self.cluster.survey().await?.moves;
            require(moves.is_empty(), &moves)?;
            let (leader, mut nodes) = (self.canary_leader().await?, self.canary_members().await?);
            let outsider = outsider(&nodes, round);
            if cell.is_of_links() && cell.scope == Scope::One {
                nodes.retain(|&it| it != leader);
            } else if cell.what == What::Incoming {
                // The lower id dials for Raft.
                nodes = nodes.into_iter().max().into_iter().collect();
            } else if cell.what == What::StoreReads {
                self.write_cold_keys().await?;
                let server = self.canary_at(outsider).get(range(0)).await?.machine();
                nodes = vec![server];
            } else if cell.what == What::Snapshots {
                self.store_canary().await?;
                nodes = vec![if round.rng().random() {
                    leader
                } else {
                    outsider
                }];
            } else if cell.needs_relief() {
                self.create_spare().await?;
            }
            Ok((leader, nodes))
        };
        persist_with(
            "the canary is prepared",
            self.patience(),
            self.patience(),
            find,
        )
        .await
    }

    /// Keeps the sick files in use, for ever. A light load alone touches only the log.
    pub async fn provoke(&self, cell: Cell, round: &Round) -> Result<(), Problem> {
        if cell.what == What::Snapshots {
            self.move_canary(round).await?;
        }
        let mut calls = JoinSet::new();
        loop {
            if cell.is_of_space() {
                // A node gives its spare segments back, which would end the fault.
                for harm in round.harms(&self.cluster) {
                    harm.begin(&self.cluster)?;
                }
            }
            for node in round.sick() {
                let client = self.canary_at(node);
                if cell.what == What::StoreReads {
                    let read = self.canary.next_cold_key();
                    calls.spawn(async move { drop(in_time(client.get(read)).await) });
                } else if cell.what == What::StoreWrites && calls.len() < round.sick().count() {
                    calls.spawn(async move { drop(client.defragment().await) });
                } else if cell.what == What::Snapshots && !files::is_hit(self.cluster.node(node)) {
                    let request = MakeSnapshotRequest {
                        group_id: self.canary.group_id(),
                    };
                    let mut admin = AdminClient::new(client.channel);
                    calls.spawn(async move { drop(in_time(admin.make_snapshot(request)).await) });
                }
            }
            sleep(WORK_INTERVAL).await;
            while calls.try_join_next().is_some() {}
        }
    }

    /// Begins to replace a follower. The newcomer needs a snapshot, because the canary's log is empty.
    async fn move_canary(&self, round: &Round) -> Result<(), Problem> {
        let mut destination =
            persist("the record", self.patience(), || self.canary_members()).await?;
        let newcomer = outsider(&destination, round);
        if let Some(follower) = destination.iter_mut().find(|it| **it != round.peer) {
            *follower = newcomer;
        }
        let request = UpdateGroupRequest {
            group: CANARY.to_owned(),
            destination,
            ..UpdateGroupRequest::default()
        };
        let update = || async { self.cluster.directory().update_group(request.clone()).await };
        persist("the canary's move", self.patience(), update)
            .await
            .map(drop)
    }

    /// The pieces that faults have disturbed on the round's links so far.
    pub fn disturbed(&self, round: &Round) -> u64 {
        let harms = round.harms(&self.cluster);
        let links = harms.iter().filter_map(Harm::links);
        links.map(|it| self.cluster.network.disturbed(it)).sum()
    }

    /// Waits until the fault has met a call or a connection. A shared fault of files has to meet at least two nodes.
    /// The effect of a full disk is its report, which `check_truth` awaits.
    pub async fn check_effect(
        &self,
        cell: Cell,
        round: &Round,
        disturbed: u64,
    ) -> Result<(), Problem> {
        let look = || async {
            let has_effect = if cell.is_of_links() || cell.what == What::Incoming {
                self.disturbed(round) > disturbed
            } else {
                let hit = round
                    .sick()
                    .filter(|&it| files::is_hit(self.cluster.node(it)));
                cell.is_of_space() || hit.count() > usize::from(cell.is_shared())
            };
            require(has_effect, &"nothing has met it")
        };
        persist("the fault takes effect", self.patience(), look).await
    }
}

fn outsider(members: &[u32], round: &Round) -> u32 {
    let others = NODES.filter(|it| !members.contains(it));
    others.choose(&mut round.rng()).unwrap_or(round.node)
}
