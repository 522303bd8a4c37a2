//! The checks that run beside the cluster: the availability of each tenant, and the wait for `top`.

use std::sync::Arc;
use std::time::Duration;

use multiraft_proto::cluster::GroupRecord;
use multiraft_tests_harness::machine_of;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use super::clients::By;
use super::record::{Ask, Reply};
use super::report::Wait;
use super::round::Round;
use super::{Campaign, NODES, RETRY};
use crate::Problem;
use crate::directory::{persist, require};

pub const ALL_IS_WELL: &str = "All is well";
/// The interval between two probes of a tenant through a node. Some faults take effect late.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// The time before the second attempt of a probe: one election timeout.
const FIRST_ATTEMPT: Duration = Duration::from_secs(1);
const TOP_INTERVAL: Duration = Duration::from_millis(700);
const WATCH_POLL: Duration = Duration::from_millis(20);

/// The longest waits of one tenant through one node.
#[derive(Default)]
struct Waits {
    call: Duration,
    watch: Duration,
}

/// The machines of a group's recorded nodes.
pub fn machines(records: &[GroupRecord], group_id: u32) -> Result<Vec<u32>, Status> {
    let record = records.iter().find(|it| it.group_id == group_id);
    let record = record.ok_or_else(|| Status::not_found(format!("group {group_id}")))?;
    let machines: Vec<_> = record.nodes.iter().copied().map(machine_of).collect();
    require(machines.iter().all(|it| NODES.contains(it)), record)?;
    Ok(machines)
}

impl Campaign {
    /// The nodes that the directory records for each slot.
    pub async fn members(&self) -> Result<Vec<Vec<u32>>, Status> {
        let records = self.cluster.group_records().await?;
        let nodes = |slot| machines(&records, self.tenant(slot).group_id);
        self.slots().map(nodes).collect()
    }

    /// Checks availability while a node is sick, and reports the times.
    pub async fn check_available(
        self: &Arc<Self>,
        round: &Round,
        slots: &[usize],
        members: &[Vec<u32>],
    ) -> Result<(), Problem> {
        let served = self
            .probe_all(slots.iter().copied(), round.healthy(), self.hold(round))
            .await;
        let mut report = self.report.lock();
        for (slot, node, waits) in served? {
            let (call, watch) = match (
                members[slot].contains(&round.node),
                members[slot].contains(&node),
            ) {
                (true, true) => (Wait::Member, Wait::MemberWatch),
                (true, false) => (Wait::Forwarded, Wait::ForwardedWatch),
                (false, _) => {
                    report.time(round.fault, Wait::Bystander, waits.watch);
                    continue;
                }
            };
            report.time(round.fault, call, waits.call);
            report.time(round.fault, watch, waits.watch);
        }
        Ok(())
    }

    /// Waits until each of these tenants is served through each of these nodes.
    pub async fn check_served(
        self: &Arc<Self>,
        slots: impl Iterator<Item = usize> + Clone,
        nodes: impl Iterator<Item = u32>,
    ) -> Result<(), Problem> {
        self.probe_all(slots, nodes, Duration::ZERO).await.map(drop)
    }

    /// Waits until all nodes serve all tenants, each recorded replica answers by itself, and `top` agrees.
    pub async fn check_whole(self: &Arc<Self>) -> Result<(), Problem> {
        self.check_served(self.slots(), NODES).await?;
        for slot in self.slots() {
            let is_whole = || async {
                for &node in &self.members().await?[slot] {
                    self.check_replica(slot, node).await?;
                }
                Ok(())
            };
            let what = format!("each replica of {} serves", self.tenant(slot).name);
            persist(&what, self.patience(), is_whole).await?;
        }
        self.await_top(1, ALL_IS_WELL, |problems| problems == ALL_IS_WELL)
            .await?;
        self.cluster.note(ALL_IS_WELL);
        Ok(())
    }

    async fn check_replica(&self, slot: usize, node: u32) -> Result<(), Status> {
        let client = self.client(&self.tenant(slot), node, By::Name);
        let member = self
            .ask(&client, Ask::SerializableGet(node))
            .await?
            .machine();
        require(member == node, &format!("node {node} forwards to {member}"))
    }

    /// Runs `top` until its first paragraph, which lists the problems, is right.
    pub async fn await_top(
        &self,
        node: u32,
        wanted: &str,
        is_right: impl Fn(&str) -> bool,
    ) -> Result<(), Problem> {
        let look = || async {
            let screen = self.command(node, "top").await?;
            let problems = screen.split("\n\n").next().unwrap_or_default();
            if !is_right(problems) {
                sleep(TOP_INTERVAL).await;
            }
            require(is_right(problems), &problems)
        };
        persist(
            &format!("top at node {node} says {wanted:?}"),
            self.patience(),
            look,
        )
        .await
    }

    async fn probe_all(
        self: &Arc<Self>,
        slots: impl Iterator<Item = usize> + Clone,
        nodes: impl Iterator<Item = u32>,
        hold: Duration,
    ) -> Result<Vec<(usize, u32, Waits)>, Problem> {
        let mut probes = JoinSet::new();
        for node in nodes {
            for slot in slots.clone() {
                let campaign = Arc::clone(self);
                probes.spawn(async move {
                    let waits = campaign.probe(slot, node, hold).await.map_err(|cause| {
                        let tenant = campaign.tenant(slot);
                        Problem(format!(
                            "{} (group {}) is not served through node {node} within {:?}: {cause}",
                            tenant.name,
                            tenant.group_id,
                            campaign.patience()
                        ))
                    })?;
                    Ok((slot, node, waits))
                });
            }
        }
        probes.join_all().await.into_iter().collect()
    }

    /// Probes once, and then until `hold` is over. A probe is a put, a get, and the put's event at the node's watcher.
    async fn probe(
        self: &Arc<Self>,
        slot: usize,
        node: u32,
        hold: Duration,
    ) -> Result<Waits, String> {
        let (end, mut longest) = (Instant::now() + hold, Waits::default());
        loop {
            let began = Instant::now();
            let put = self.first_success(slot, node).await?;
            longest.call = longest.call.max(began.elapsed());
            while self.watched.lock().get(&(put.group, node)) < Some(&put.revision) {
                if began.elapsed() > self.patience() {
                    return Err(format!(
                        "its watch does not reach revision {}",
                        put.revision
                    ));
                }
                sleep(WATCH_POLL).await;
            }
            longest.watch = longest.watch.max(began.elapsed());
            if Instant::now() + PROBE_INTERVAL > end {
                return Ok(longest);
            }
            sleep(PROBE_INTERVAL).await;
        }
    }

    /// Attempts overlap, so that the result depends on no client's deadline. Their interval grows with the wait.
    async fn first_success(self: &Arc<Self>, slot: usize, node: u32) -> Result<Reply, String> {
        let (began, mut attempts, mut cause) =
            (Instant::now(), JoinSet::new(), "no answer".to_owned());
        while began.elapsed() < self.patience() {
            attempts.spawn(Arc::clone(self).attempt(slot, node));
            let success = async {
                while let Some(ended) = attempts.join_next().await {
                    match ended.expect("an attempt does not panic") {
                        Ok(put) => return put,
                        Err(status) => status.message().clone_into(&mut cause),
                    }
                }
                std::future::pending().await
            };
            // A busy machine is slow for all probes at once, and early repetitions would add to that.
            let interval = if began.elapsed() < RETRY {
                FIRST_ATTEMPT
            } else {
                RETRY.max(began.elapsed() / 8)
            };
            if let Ok(put) = timeout(interval, success).await {
                return Ok(put);
            }
        }
        Err(cause)
    }

    /// One of the two calls goes by name, and the other by certificate.
    async fn attempt(self: Arc<Self>, slot: usize, node: u32) -> Result<Reply, Status> {
        let tenant = self.tenant(slot);
        let [writer, reader] =
            [0, 1].map(|turn| self.client(&tenant, node, By::turn(turn + node as usize)));
        let put = self.ask(&writer, Ask::Put(node)).await?;
        let get = self.ask(&reader, Ask::Get(node)).await?;
        require(
            [put.group, get.group] == [tenant.cluster_id; 2],
            &"another group answers",
        )?;
        Ok(put)
    }
}
