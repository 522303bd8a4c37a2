//! The changes of volumes, and what must work after each. Every story begins with healthy groups.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::time::Duration;

use clap::ValueEnum;
use multiraft_proto::admin::GroupStatus;
use multiraft_proto::admin::group_status::{Role, Withdrawal};
use rand::RngExt;
use rand::seq::SliceRandom;
use tonic::Status;

use super::Stage;
use super::shelf::Volume;
use crate::Problem;
use crate::controller::{GROUPS, PATIENCE};
use crate::directory::{persist, require};

/// Longer than the two minutes for which `/readyz` waits for replicas that only lag.
const HEALING: Duration = Duration::from_secs(150);
const SHUFFLES: u32 = 6;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Story {
    /// All nodes start on empty volumes, and get their own back in any order.
    AllEmpty,
    /// The same for any smaller number of nodes.
    SomeEmpty,
    /// One node starts on an earlier copy of its volume.
    EarlierCopy,
    /// Several nodes start on earlier copies, and get the later volumes back in any order.
    Rollback,
    /// Any nodes get empty volumes, former ones or copies, several times.
    Shuffle,
}

impl Story {
    /// Whether all groups must be healthy at its end, without an operator.
    pub fn heals(self) -> bool {
        !matches!(self, Self::Rollback | Self::Shuffle)
    }
}

impl Stage<'_> {
    pub(super) async fn play(&mut self, story: Story) -> Result<(), Problem> {
        let all = self.controller.cluster.nodes.len();
        let nodes = self.draw_nodes(match story {
            Story::AllEmpty | Story::Shuffle => all..=all,
            Story::SomeEmpty => 1..=all - 1,
            Story::EarlierCopy => 2..=2,
            Story::Rollback => 2..=all,
        });
        self.write_everywhere().await?;
        match story {
            Story::AllEmpty | Story::SomeEmpty => self.start_empty(&nodes).await,
            Story::EarlierCopy => self.start_on_copy(nodes[0], nodes[1]).await,
            Story::Rollback => self.roll_back(&nodes).await,
            Story::Shuffle => self.shuffle(&nodes).await,
        }?;
        if story.heals() {
            self.check_healthy().await?;
        }
        self.take_census()
    }

    async fn start_empty(&mut self, nodes: &[u32]) -> Result<(), Problem> {
        let empty = nodes.iter().map(|&node| self.shelf.empty(node));
        let empty = empty.collect::<Result<_, _>>()?;
        let mut away = self.restart_on(empty).await?;
        if nodes.len() == self.controller.cluster.nodes.len() {
            self.await_second_founding().await?;
        }
        // Clients may reach a second history, and its processes may forget that they founded it.
        let mut written = self.draw_replicas();
        let has_clients: bool = self.controller.rng.random();
        written.retain(|&(group, _)| has_clients && !self.has_quorum(group, &away));
        self.try_writes(&written).await;
        if self.controller.rng.random() {
            self.restart(nodes).await?;
        }
        let written = written.iter().map(|&(group, _)| group).collect();
        away.shuffle(&mut self.controller.rng);
        loop {
            self.take_census()?;
            self.check_originals(&away, &written).await?;
            let Some(volume) = away.pop() else { break };
            self.restart_on(vec![volume]).await?;
        }
        self.controller.view.lock().forget_terms();
        Ok(())
    }

    async fn await_second_founding(&self) -> Result<(), Problem> {
        for (group, node) in self.replicas_with_data() {
            let what = format!("node {node} serves the empty group {group}");
            persist(&what, PATIENCE, || self.read(group, node)).await?;
        }
        Ok(())
    }

    fn has_quorum(&self, group: u32, away: &[Volume]) -> bool {
        self.controller.groups[&group].has_majority(|node| !is_away(node, away))
    }

    /// Each group with a quorum of its volumes serves. Its other replicas rejoin, unless clients may have written to them.
    async fn check_originals(
        &mut self,
        away: &[Volume],
        written: &BTreeSet<u32>,
    ) -> Result<(), Problem> {
        for group in GROUPS {
            if !self.has_quorum(group, away) {
                continue;
            }
            let placement = &self.controller.groups[&group];
            let with_data = placement.with_data();
            let mut due: Vec<u32> = placement.members.keys().copied().collect();
            due.retain(|&node| !(is_away(node, away) && written.contains(&group)));
            due.sort_by_key(|&node| is_away(node, away));
            for node in due {
                if is_away(node, away) && self.stays_in_doubt(group, node).await? {
                    self.report.count("empty replicas in doubt", 1);
                    continue;
                }
                if with_data.contains(&node) {
                    self.extend_original(group, node).await?;
                }
                let what = format!("node {node} has its role in group {group}");
                persist(&what, PATIENCE, || self.check_role(group, node)).await?;
            }
        }
        Ok(())
    }

    /// Waits until a replica of an empty volume has rejoined, or has stopped because its log cannot show that it is empty.
    async fn stays_in_doubt(&self, group: u32, node: u32) -> Result<bool, Problem> {
        let is_witness = !self.controller.groups[&group].with_data().contains(&node);
        let what = format!("node {node} gives way in group {group}");
        persist(&what, PATIENCE, || async {
            let replicas = self.controller.replicas(node).await?;
            let replica = replicas.iter().find(|it| it.group_id == group);
            let is_in_doubt = replica.is_some_and(|it| {
                it.withdrawal() == Withdrawal::Conflict && (is_witness || it.first_index > 1)
            });
            let has_rejoined =
                replica.is_some_and(|it| it.leader_id != 0 && self.has_role(node, it));
            require(is_in_doubt || has_rejoined, &replica).map(|()| is_in_doubt)
        })
        .await
    }

    async fn check_role(&self, group: u32, node: u32) -> Result<(), Status> {
        let replicas = self.controller.replicas(node).await?;
        let replica = replicas.iter().find(|it| it.group_id == group);
        require(replica.is_some_and(|it| self.has_role(node, it)), &replica)
    }

    fn has_role(&self, node: u32, replica: &GroupStatus) -> bool {
        let due = self.controller.groups[&replica.group_id].members[&node];
        let own = replica.members.iter().find(|it| it.node_id == node);
        replica.failure.is_empty()
            && replica.membership_index > 0
            && replica.role() != Role::Joining
            && own.is_some_and(|it| it.role() == due)
    }

    /// The `next` node stops as soon as the first is ready, as in a rolling restart.
    async fn start_on_copy(&mut self, node: u32, next: u32) -> Result<(), Problem> {
        let copy = self.shelf.copy_mounted(&[node])?;
        self.write_everywhere().await?;
        // All other members have the writes, so a majority keeps them.
        self.read_everywhere().await?;
        let before = self.controller.replicas(node).await?;
        self.pause().await;
        self.mount(copy).await?;
        self.start(node).await?;
        self.check_healed_when_ready(node, &before).await?;
        self.controller.stop(next).await?;
        self.controller.check_quorums(next).await?;
        self.start(next).await
    }

    async fn check_healed_when_ready(
        &self,
        node: u32,
        before: &[GroupStatus],
    ) -> Result<(), Problem> {
        let green = tokio::time::timeout(HEALING, self.controller.first_green(node));
        if green.await.is_err() {
            let response = self.controller.readyz(node).await;
            return Err(Problem(format!("node {node} does not heal: {response:?}")));
        }
        let replicas = self.controller.replicas(node).await?;
        for former in before {
            let (group, index) = (former.group_id, former.applied_index);
            let replica = replicas.iter().find(|it| it.group_id == group);
            if !replica.is_some_and(|it| self.has_role(node, it) && it.last_index >= index) {
                return Err(Problem(format!(
                    "node {node} is ready before it has healed: group {group} was at index {index}, and is {replica:?}"
                )));
            }
        }
        Ok(())
    }

    async fn roll_back(&mut self, nodes: &[u32]) -> Result<(), Problem> {
        let copies = self.shelf.copy_mounted(nodes)?;
        let all: Vec<u32> = self.controller.cluster.plan.nodes().collect();
        // Both branches then hold elections, often for the same terms.
        if self.controller.rng.random() {
            self.restart(&all).await?;
            self.read_everywhere().await?;
        }
        self.write_anywhere().await;
        // The second branch may grow while the nodes with the first are down.
        let are_down: bool = self.controller.rng.random();
        let down = all.iter().filter(|it| are_down && !nodes.contains(it));
        for &node in down.clone() {
            self.controller.stop(node).await?;
        }
        let mut later = self.restart_on(copies).await?;
        self.write_anywhere().await;
        for &node in down {
            self.start(node).await?;
        }
        later.shuffle(&mut self.controller.rng);
        for volume in later {
            self.write_anywhere().await;
            self.pause().await;
            self.restart_on(vec![volume]).await?;
        }
        self.write_anywhere().await;
        Ok(())
    }

    async fn shuffle(&mut self, all: &[u32]) -> Result<(), Problem> {
        let mut spare = Vec::new();
        for _ in 0..SHUFFLES {
            spare.extend(self.shelf.copy_mounted(all)?);
            self.write_anywhere().await;
            spare.shuffle(&mut self.controller.rng);
            let mut volumes = Vec::new();
            for node in self.draw_nodes(1..=all.len()) {
                volumes.push(match spare.iter().position(|it| it.node == node) {
                    Some(at) if self.controller.rng.random_ratio(2, 3) => spare.swap_remove(at),
                    _ => self.shelf.empty(node)?,
                });
            }
            spare.extend(self.restart_on(volumes).await?);
        }
        self.write_anywhere().await;
        Ok(())
    }

    /// The controller's calls succeed, and all members serve the original histories.
    async fn check_healthy(&mut self) -> Result<(), Problem> {
        self.calls.clear();
        for node in self.controller.cluster.plan.nodes() {
            self.controller.on_start(node).await?;
        }
        self.read_everywhere().await?;
        self.controller.audit().await
    }

    async fn write_everywhere(&mut self) -> Result<(), Problem> {
        for (group, node) in self.replicas_with_data() {
            self.extend_original(group, node).await?;
        }
        Ok(())
    }

    async fn read_everywhere(&self) -> Result<(), Problem> {
        for (group, node) in self.replicas_with_data() {
            self.await_original(group, node).await?;
        }
        Ok(())
    }

    async fn write_anywhere(&mut self) {
        let replicas = self.draw_replicas();
        self.try_writes(&replicas).await;
    }

    /// Each is a group and a node.
    fn replicas_with_data(&self) -> Vec<(u32, u32)> {
        let mut replicas = Vec::new();
        for (&group, placement) in &self.controller.groups {
            replicas.extend(placement.with_data().into_iter().map(|node| (group, node)));
        }
        replicas
    }

    /// Some groups get no write, some get one, and some get several.
    fn draw_replicas(&mut self) -> Vec<(u32, u32)> {
        let mut replicas = self.replicas_with_data();
        replicas.retain(|_| self.controller.rng.random_ratio(1, 3));
        replicas
    }

    fn draw_nodes(&mut self, count: RangeInclusive<usize>) -> Vec<u32> {
        let mut nodes: Vec<u32> = self.controller.cluster.plan.nodes().collect();
        nodes.shuffle(&mut self.controller.rng);
        nodes.truncate(self.controller.rng.random_range(count));
        nodes
    }
}

fn is_away(node: u32, away: &[Volume]) -> bool {
    away.iter().any(|it| it.node == node)
}
