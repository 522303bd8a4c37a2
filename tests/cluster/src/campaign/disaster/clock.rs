//! The leader of a tenant gets a wrong clock. A clock that stays wrong also takes part in the rest of the history.

use std::os::unix::fs::symlink;

use multiraft_server_backup::time::Time;
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use tokio::time::sleep;

use super::super::setup::{CERTIFICATE_AGE, clock_link};
use super::probe::Probe;
use super::{Disaster, Site};
use crate::Problem;

const NAME: &str = "timed";
const RULE: &str = "wrong clock";
const LEAST_SECONDS: i64 = 3600;

impl Disaster {
    pub(super) async fn check_clock(&self, site: &Site, rng: &mut SmallRng) -> Result<(), Problem> {
        let mut probe = Probe::create(self, site, NAME).await?;
        self.insist(site, "backup now").await?;
        let before = (probe.clone(), Time::now());

        let voters = site.record(NAME).await?.nodes;
        let id = *voters.choose(rng).expect("a group has voters");
        let seconds =
            rng.random_range(LEAST_SECONDS..CERTIFICATE_AGE) * if rng.random() { 1 } else { -1 };
        let (boots, stays): (bool, bool) = rng.random();
        self.note(&format!("the clock of node {id} is off by {seconds} s; from a restart on: {boots}, for good: {stays}"));
        let node = site.cluster.node(id);
        symlink(seconds.to_string(), clock_link(node))?;
        if boots {
            node.process.kill();
            node.start()?;
        }
        self.insist(site, &format!("group transfer {NAME} --to {id}"))
            .await?;
        probe.put("during", 1).await?;
        self.insist(site, "backup now").await?;
        sleep(Self::slack(site)).await;
        let during = (probe.clone(), Time::now());
        probe.put("after", 1).await?;
        self.insist(site, "backup now").await?;
        if let Err(Problem(text)) = self
            .await_top(site, &format!("Node {id} has a clock"))
            .await
        {
            self.problem(format!("{RULE}: {text}"));
        }
        if !stays {
            std::fs::remove_file(clock_link(node))?;
        }

        for (past, time) in [before, during] {
            past.check(RULE, Some(time)).await?;
        }
        probe.end().await
    }
}
