//! The steps of a history, and their order.

use std::time::{Duration, SystemTime};

use clap::ValueEnum;
use multiraft_proto::node::member_config::Role;
use multiraft_tests_harness::Stopped;
use rand::RngExt;
use rand::seq::{IndexedRandom, IteratorRandom, SliceRandom};

use super::calls::Call;
use super::{Controller, Options, PATIENCE};
use crate::Problem;
use crate::harm::Harm;

/// The roles of new members, by frequency.
const ROLES: [Role; 4] = [Role::Member, Role::Member, Role::Observer, Role::Witness];
const DELAY_MS: std::ops::Range<u64> = 5..60;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Step {
    /// A node joins each group as a voter, an observer or a witness.
    Grow,
    /// Each node is restarted as soon as the last one is ready.
    Restart,
    /// The same, and the first node and half of the others lose their volumes.
    Wipe,
    /// The links to one node carry less than is written.
    SlowLink,
    /// A member leaves each group that can spare one.
    Shrink,
    /// The disks of a group's followers run low. Puts must be refused, and deletions must work.
    LowDisk,
    /// The controller does nothing. All snapshot files must go.
    Idle,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Volume {
    Kept,
    Lost,
}

impl Controller<'_> {
    pub(super) async fn found(&self) -> Result<(), Problem> {
        let began = SystemTime::now();
        self.cluster.start_nodes()?;
        for node in self.cluster.plan.nodes() {
            self.on_start(node).await?;
        }
        for node in self.cluster.plan.nodes() {
            self.await_node(node, began).await?;
        }
        self.audit().await
    }

    pub(super) async fn take_steps(&mut self, options: &Options) -> Result<(), Problem> {
        let (mut pass, mut steps) = (options.steps.clone(), Vec::new());
        pass.retain(|&step| step != Step::LowDisk || !options.no_tmpfs);
        for _ in 0..options.passes {
            steps.extend_from_slice(&pass);
            pass.shuffle(&mut self.rng);
        }
        for (at, &step) in steps.iter().enumerate() {
            let name = format!("step {}, {step:?}", at + 1);
            self.cluster.note(&name);
            let in_step = |problem: Problem| Problem(format!("{name}: {}", problem.0));
            self.take(step, options).await.map_err(in_step)?;
            // An audit would give the members time to agree before the first of them stops.
            if steps.get(at + 1) != Some(&Step::Restart) {
                self.audit().await.map_err(in_step)?;
            }
        }
        Ok(())
    }

    /// One node hears of everything late during each step.
    async fn take(&mut self, step: Step, options: &Options) -> Result<(), Problem> {
        let slow = self.rng.random_range(self.cluster.plan.nodes());
        let links = self.cluster.links(|_, to| to == slow);
        let delay = Duration::from_millis(self.rng.random_range(DELAY_MS));
        self.cluster
            .note(format!("the links to node {slow} take {delay:?} longer"));
        let harm = Harm::Delay(links, delay);
        harm.begin(self.cluster)?;
        match step {
            Step::Grow => self.grow().await,
            Step::Restart => self.roll(Volume::Kept).await,
            Step::Wipe => self.roll(Volume::Lost).await,
            Step::SlowLink => self.outrun(slow, options.bulk).await,
            Step::Shrink => self.shrink().await,
            Step::LowDisk => self.run_low().await,
            Step::Idle => self.check_snapshot_files().await,
        }?;
        harm.end(self.cluster)
    }

    pub(super) async fn grow(&mut self) -> Result<(), Problem> {
        let (began, mut calls) = (SystemTime::now(), Vec::new());
        for (&group, placement) in &mut self.groups {
            let others = self
                .cluster
                .plan
                .nodes()
                .filter(|it| !placement.members.contains_key(it));
            if let Some(node) = others.choose(&mut self.rng) {
                let role = ROLES[self.rng.random_range(0..ROLES.len())];
                self.cluster
                    .note(format!("node {node} joins group {group} as {role:?}"));
                placement.add(node, role);
                calls.push((Call::Join, group, node));
            }
        }
        self.call_all(&calls).await?;
        for (_, group, node) in calls {
            self.await_member(group, node, began).await?;
        }
        Ok(())
    }

    async fn shrink(&mut self) -> Result<(), Problem> {
        let mut calls = Vec::new();
        for (&group, placement) in &mut self.groups {
            if let Some(&node) = placement.dispensable().choose(&mut self.rng) {
                placement.remove(node);
                calls.push((Call::Leave, group, node));
            }
        }
        self.call_all(&calls).await
    }

    /// An audit precedes each wipe of a node, so all members have applied the incarnation that the node loses.
    async fn roll(&mut self, volume: Volume) -> Result<(), Problem> {
        let mut nodes: Vec<u32> = self.cluster.plan.nodes().collect();
        nodes.shuffle(&mut self.rng);
        for (at, node) in nodes.into_iter().enumerate() {
            self.stop(node).await?;
            self.check_quorums(node).await?;
            let is_spared = at > 0 && self.rng.random();
            self.start(node, if is_spared { Volume::Kept } else { volume })
                .await?;
        }
        Ok(())
    }

    pub(super) async fn stop(&mut self, node: u32) -> Result<(), Problem> {
        if self.rng.random() {
            self.cluster.note(format!("node {node} is killed"));
            self.cluster.node(node).process.kill();
            return Ok(());
        }
        self.cluster.note(format!("node {node} is told to stop"));
        match self.cluster.node(node).process.stop(PATIENCE).await {
            Stopped::Ended(status) if status.success() => Ok(()),
            stopped => Err(Problem(format!("node {node} after SIGTERM: {stopped:?}"))),
        }
    }

    async fn start(&mut self, node: u32, volume: Volume) -> Result<(), Problem> {
        self.cluster
            .note(format!("node {node} starts, volume {volume:?}"));
        let began = SystemTime::now();
        match volume {
            Volume::Kept => self.cluster.node(node).start()?,
            Volume::Lost => {
                for placement in self.groups.values_mut() {
                    placement.left.remove(&node);
                }
                self.cluster.node(node).wipe(false)?;
            }
        }
        self.on_start(node).await?;
        tokio::select! {
            ready = self.await_node(node, began) => ready,
            green_at = self.first_green(node) => {
                self.await_node(node, began).await?;
                self.check_green(node, green_at)
            }
        }
    }
}
