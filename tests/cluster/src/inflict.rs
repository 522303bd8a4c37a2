//! Faults: each begins, lasts until its time or the heal of its round, and is taken back.

mod churn;

use std::sync::Arc;
use std::time::Duration;

use multiraft_proto::admin::admin_client::AdminClient;
use multiraft_proto::admin::{
    CompactLogRequest, DrainRequest, MakeSnapshotRequest, StatusRequest, TransferLeadershipRequest,
};
use multiraft_proto::node::node_client::NodeClient;
use multiraft_proto::node::{GroupConfig, JoinRequest, LeaveRequest};
use multiraft_tests_harness::{Direction, Stopped, machine_of};
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::call::within;
use super::faults::{Fault, Planned};
use super::harm::Harm;
use super::{Cluster, Problem};

/// How long an operator's call may take.
const CALL: Duration = Duration::from_secs(5);
/// How long a node may take to end after SIGTERM.
const STOP: Duration = Duration::from_secs(60);
/// How long a node may take, from the heal on, to be a member of a group again.
const RETURN: Duration = Duration::from_secs(60);
/// Between two tries.
const RETRY: Duration = Duration::from_millis(100);
const DELAY_MS: std::ops::Range<u64> = 10..300;
const SLOW_BYTES_PER_SECOND: std::ops::Range<u64> = 1_000..100_000;

/// A fault in force, for the one that inflicts it.
pub struct Inflicted {
    cluster: Arc<Cluster>,
    fault: Fault,
    duration: Duration,
    rng: SmallRng,
    /// Turns true at the heal of the round.
    healed: watch::Receiver<bool>,
}

impl Inflicted {
    /// A fault of a round, that ends when `healed` turns true at the latest.
    pub fn new(cluster: Arc<Cluster>, planned: &Planned, healed: watch::Receiver<bool>) -> Self {
        Self {
            cluster,
            fault: planned.fault,
            duration: planned.duration,
            rng: SmallRng::seed_from_u64(planned.seed),
            healed,
        }
    }

    /// Begins it, waits, and takes it back.
    pub async fn run(mut self) -> Result<(), Problem> {
        match self.fault {
            Fault::IsolateLeader => {
                if let Some(leader) = self.leader().await {
                    self.partition(&[leader]).await?;
                }
            }
            Fault::IsolateMinority => {
                let nodes = self.shuffled();
                let count = self.rng.random_range(1..=(nodes.len() - 1) / 2);
                self.partition(&nodes[..count]).await?;
            }
            Fault::Ring => self.ring().await?,
            Fault::OneWay => {
                let (node, is_mute) = (self.any_node(), self.rng.random());
                self.cut(|from, to| node == if is_mute { from } else { to })
                    .await?;
            }
            Fault::SlowLinks => {
                let rate = self.rng.random_range(SLOW_BYTES_PER_SECOND);
                let links = self.some_links();
                self.suffer(vec![Harm::Throttle(links, rate)]).await?;
            }
            Fault::Delay => {
                let delay = Duration::from_millis(self.rng.random_range(DELAY_MS));
                let links = self.some_links();
                self.suffer(vec![Harm::Delay(links, delay)]).await?;
            }
            Fault::Reset => self.reset(),
            Fault::Pause => {
                let node = self.any_node();
                self.suffer(vec![Harm::Pause(node)]).await?;
            }
            Fault::Kill => {
                let node = self.any_node();
                self.suffer(vec![Harm::Kill(node)]).await?;
            }
            Fault::KillAll => {
                self.duration /= 4;
                let kills = self.shuffled().into_iter().map(Harm::Kill);
                self.suffer(kills.collect()).await?;
            }
            Fault::Stop => self.stop().await?,
            Fault::Drain => self.drain().await,
            Fault::Transfer => self.transfer().await,
            Fault::Leave => self.leave().await?,
            Fault::Compact => self.compact().await,
            Fault::FullDisk => self.full_disk().await?,
            Fault::Wipe => self.wipe().await?,
            Fault::Decommission => self.decommission().await?,
            Fault::Move => self.move_group().await,
        }
        Ok(())
    }

    async fn lasts(&mut self) {
        // An error: nobody heals any more.
        drop(tokio::time::timeout(self.duration, self.healed.wait_for(|&healed| healed)).await);
    }

    fn shuffled(&mut self) -> Vec<u32> {
        let mut nodes: Vec<u32> = self.cluster.plan.nodes().collect();
        nodes.shuffle(&mut self.rng);
        nodes
    }

    fn any_node(&mut self) -> u32 {
        let nodes = self.cluster.plan.nodes();
        self.rng.random_range(nodes)
    }

    fn any_member(&mut self) -> u32 {
        self.rng.random_range(1..=self.cluster.plan.members)
    }

    fn any_group(&mut self) -> u32 {
        let groups = self.cluster.plan.group_ids();
        self.rng.random_range(groups)
    }

    /// The leader of some group, as the node with the newest term knows it.
    async fn leader(&mut self) -> Option<u32> {
        let mut group = self.any_group();
        if self.cluster.plan.has_directory() && self.rng.random() {
            group = multiraft_server_cluster::directory_group(0);
        }
        let mut newest = (0, 0);
        for node in self.cluster.nodes.values() {
            let request = StatusRequest {
                group_ids: vec![group],
                ..StatusRequest::default()
            };
            let request = within(CALL, request);
            let mut client = AdminClient::new(node.channel.clone());
            let asking = tokio::time::timeout(Duration::from_millis(300), client.status(request));
            if let Ok(Ok(status)) = asking.await {
                let groups = status.into_inner().groups;
                let told = groups.iter().map(|group| (group.term, group.leader_id));
                newest = told.chain([newest]).max()?;
            }
        }
        Some(machine_of(newest.1)).filter(|&leader| leader != 0)
    }

    /// Begins the harms, waits, and ends them. The fault counts if a signal found a process, or a link had traffic.
    async fn suffer(&mut self, harms: Vec<Harm>) -> Result<(), Problem> {
        let (cluster, mut begun) = (Arc::clone(&self.cluster), Vec::new());
        let disturbed = |harm: &Harm| harm.links().map(|it| cluster.network.disturbed(it));
        for harm in harms {
            let before = disturbed(&harm);
            if !harm.begin(&cluster)? {
                continue;
            }
            cluster.note(format!("{:?}: {harm:?} begins", self.fault));
            if let Harm::Cut(links) = &harm
                && self.rng.random_ratio(1, 3)
            {
                cluster.network.reset(links);
            }
            begun.push((harm, before));
        }
        self.lasts().await;
        for (harm, _) in &begun {
            harm.end(&cluster)?;
            cluster.note(format!("{:?}: {harm:?} ends", self.fault));
        }
        if (begun.iter()).any(|(harm, before)| before.is_none() || disturbed(harm) > *before) {
            cluster.fire(self.fault);
        }
        Ok(())
    }

    async fn cut(&mut self, is_cut: impl Fn(u32, u32) -> bool) -> Result<(), Problem> {
        let links = self.cluster.links(is_cut);
        self.suffer(vec![Harm::Cut(links)]).await
    }

    /// These nodes and the others do not hear each other.
    async fn partition(&mut self, some: &[u32]) -> Result<(), Problem> {
        self.cut(|a, b| some.contains(&a) != some.contains(&b))
            .await
    }

    async fn ring(&mut self) -> Result<(), Problem> {
        let order = self.shuffled();
        let count = order.len();
        let place = |node| order.iter().position(|&other| other == node);
        let are_apart = |a, b| match (place(a), place(b)) {
            (Some(a), Some(b)) if count > 3 => (a + 1) % count != b && (b + 1) % count != a,
            (Some(a), Some(b)) => a.abs_diff(b) > 1,
            _ => false,
        };
        self.cut(are_apart).await
    }

    /// Some links, in both directions or in one.
    fn some_links(&mut self) -> Vec<Direction> {
        let mut links = self.cluster.links(|_, _| true);
        links.shuffle(&mut self.rng);
        let count = self.rng.random_range(1..=links.len());
        links.truncate(count);
        links
    }

    fn reset(&mut self) {
        let links = self.some_links();
        self.cluster
            .note(format!("connections over {links:?} break"));
        if self.cluster.network.reset(&links) {
            self.cluster.fire(self.fault);
        }
    }

    async fn stop(&mut self) -> Result<(), Problem> {
        let node = self.any_node();
        let cluster = Arc::clone(&self.cluster);
        cluster.note(format!("node {node} is told to stop"));
        match cluster.node(node).process.stop(STOP).await {
            Stopped::Ended(status) if status.success() => {
                cluster.note(format!("node {node} has stopped"));
                cluster.fire(self.fault);
                self.lasts().await;
                cluster.node(node).start()?;
                cluster.note(format!("node {node} starts"));
                Ok(())
            }
            Stopped::Ended(status) => Err(Problem(format!("node {node} stopped with {status}"))),
            Stopped::TooLate => {
                let seconds = STOP.as_secs();
                let text = format!("node {node} did not stop within {seconds} s of SIGTERM");
                Err(Problem(text))
            }
            Stopped::Otherwise => Ok(()),
        }
    }

    /// Notes what an operator's call came to, and counts it if it was done.
    fn called<T>(&self, what: &str, result: Result<T, Status>) {
        match result {
            Ok(_) => {
                self.cluster.note(format!("{what}: done"));
                self.cluster.fire(self.fault);
            }
            Err(status) => {
                let (code, text) = (status.code(), status.message());
                self.cluster.note(format!("{what}: {code:?}, {text}"));
            }
        }
    }

    async fn drain(&mut self) {
        let node = self.any_node();
        let mut client = AdminClient::new(self.cluster.node(node).channel.clone());
        let drained = client.drain(within(CALL, DrainRequest {})).await;
        self.called(&format!("node {node} is drained"), drained);
    }

    async fn transfer(&mut self) {
        let (asked, node_id, group_id) = (self.any_member(), self.any_member(), self.any_group());
        let node_id = self.cluster.node(node_id).node_id();
        let mut client = AdminClient::new(self.cluster.node(asked).channel.clone());
        let request = TransferLeadershipRequest { group_id, node_id };
        let transferred = client.transfer_leadership(within(CALL, request)).await;
        let what = format!("group {group_id} is handed to node {node_id} through node {asked}");
        self.called(&what, transferred);
    }

    async fn compact(&mut self) {
        let (node, group_id) = (self.any_member(), self.any_group());
        let mut client = AdminClient::new(self.cluster.node(node).channel.clone());
        let snapshot = client.make_snapshot(within(CALL, MakeSnapshotRequest { group_id }));
        let compacted = match snapshot.await {
            Ok(_) => {
                let request = within(CALL, CompactLogRequest { group_id });
                client.compact_log(request).await.map(|_| ())
            }
            Err(status) => Err(status),
        };
        self.called(&format!("node {node} compacts group {group_id}"), compacted);
    }

    /// Only one node of a group at a time: the others must be a quorum.
    async fn leave(&mut self) -> Result<(), Problem> {
        let (node, group) = (self.any_node(), self.any_group());
        let cluster = Arc::clone(&self.cluster);
        {
            let mut away = cluster.away.lock();
            if away.iter().any(|&(other, _)| other == group) {
                return Ok(());
            }
            away.insert((group, node));
        }
        if self.has_left(node, group).await? {
            self.lasts().await;
            self.join(node, group).await?;
        }
        cluster.away.lock().remove(&(group, node));
        Ok(())
    }

    /// Leaves until it is known whether the node has left: a call without an answer may take effect later.
    async fn has_left(&mut self, node: u32, group: u32) -> Result<bool, Problem> {
        let cluster = Arc::clone(&self.cluster);
        let mut patience = Patience::default();
        loop {
            let mut client = NodeClient::new(cluster.node(node).channel.clone());
            let request = within(CALL, LeaveRequest { group_id: group });
            let left = client.leave(request).await;
            let code = left.as_ref().err().map(Status::code);
            let why = left.as_ref().err().map(ToString::to_string);
            self.called(&format!("node {node} leaves group {group}"), left);
            match code {
                None | Some(Code::NotFound) => return Ok(true),
                Some(Code::FailedPrecondition) => return Ok(false), // nobody else has a vote
                Some(_) => {}
            }
            if patience.is_over(&self.healed) {
                return Err(Problem(format!(
                    "node {node} cannot leave group {group} {RETURN:?} after the heal: {}",
                    why.unwrap_or_default()
                )));
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    /// Until it is a member again.
    async fn join(&mut self, node: u32, group: u32) -> Result<(), Problem> {
        let cluster = Arc::clone(&self.cluster);
        let mut patience = Patience::default();
        loop {
            let request = JoinRequest {
                group: Some(GroupConfig {
                    group_id: group,
                    members: cluster.members(),
                }),
            };
            let mut client = NodeClient::new(cluster.node(node).channel.clone());
            let joined = client.join(within(CALL, request)).await;
            let Err(status) = joined else {
                cluster.note(format!("node {node} is a member of group {group} again"));
                return Ok(());
            };
            let (code, text) = (status.code(), status.message());
            cluster.note(format!("node {node} joins group {group}: {code:?}, {text}"));
            if patience.is_over(&self.healed) {
                return Err(Problem(format!(
                    "node {node} is no member of group {group} again {RETURN:?} after the heal: {text}"
                )));
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    async fn full_disk(&mut self) -> Result<(), Problem> {
        let cluster = Arc::clone(&self.cluster);
        let harms: Vec<_> = cluster.disks.keys().copied().map(Harm::FullDisk).collect();
        cluster.note(format!("{harms:?} begin"));
        cluster.fire(self.fault);
        let end = Instant::now() + self.duration;
        // What compaction frees is taken again.
        while Instant::now() < end && !*self.healed.borrow() {
            for harm in &harms {
                harm.begin(&cluster)?;
            }
            tokio::time::sleep(RETRY).await;
        }
        harms.iter().try_for_each(|harm| harm.end(&cluster))?;
        cluster.note(format!("{harms:?} end"));
        Ok(())
    }
}

/// How long it is since the heal, for calls that must succeed some time after it.
#[derive(Default)]
struct Patience(Option<Instant>);

impl Patience {
    fn is_over(&mut self, healed: &watch::Receiver<bool>) -> bool {
        *healed.borrow() && self.0.get_or_insert_with(Instant::now).elapsed() > RETURN
    }
}
