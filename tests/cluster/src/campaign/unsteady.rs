//! The faults that leave a node in service: repeated stalls, and a link of low bandwidth. Both aim at the canary's leader, and bound
//! the failed puts at the canary's other members.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::canary::{FILLER, PROBE, write};
use super::round::Round;
use super::{Campaign, RETRY};
use crate::Problem;
use crate::directory::{persist, require};
use crate::harm::Harm;

const STALLS: usize = 4;
const STALL: Duration = Duration::from_secs(3);
/// The time between two stalls. It exceeds the node's first probation, and not its second.
const WELL: Duration = Duration::from_secs(14);
/// The node leads at its first stall, and at its first relapse.
const MAX_STALLS_WITH_FAILURES: usize = 2;

/// The rate to each peer: 4 Mbit/s. One large value then takes twice the shortest election timeout.
pub const LOW_BYTES_PER_SECOND: u64 = 500_000;
const LARGE_VALUES: usize = 3;
const LARGE_VALUE_BYTES: usize = 1_000_000;

impl Campaign {
    /// Returns the canary's leader, once no replica is being moved.
    pub async fn steady_leader(&self) -> Result<u32, Problem> {
        let find = || async {
            let moves = self.cluster.survey().await?.moves;
            require(moves.is_empty(), &moves)?;
            self.canary_leader().await
        };
        persist("the canary has a leader", self.patience(), find).await
    }

    /// Runs `disturbance` beside puts at the canary's healthy members. Returns the errors of those puts.
    async fn failed_puts(
        self: &Arc<Self>,
        round: &Round,
        disturbance: impl Future<Output = Result<(), Problem>>,
    ) -> Result<Vec<String>, Problem> {
        let mut members = persist("the record", self.patience(), || self.canary_members()).await?;
        members.retain(|&node| node != round.node);
        let mut puts = JoinSet::new();
        let putting = async {
            for &node in members.iter().cycle() {
                let client = self.canary_at(node);
                puts.spawn(async move { client.put(PROBE, 1).await.err() });
                sleep(RETRY).await;
            }
        };
        tokio::select! {
            disturbed = disturbance => disturbed?,
            () = putting => return Err(Problem("the canary has no healthy member".to_owned())),
        }
        let errors = puts.join_all().await.into_iter().flatten();
        Ok(errors.map(|status| status.message().to_owned()).collect())
    }

    /// Stops the node again and again.
    pub async fn flap(self: &Arc<Self>, round: &Round) -> Result<(), Problem> {
        let mut failures = Vec::new();
        for _ in 0..STALLS {
            let (began, pause) = (Instant::now(), Harm::Pause(round.node));
            let stall = async {
                pause.begin(&self.cluster)?;
                sleep(STALL).await;
                pause.end(&self.cluster)
            };
            failures.push(self.failed_puts(round, stall).await?.len());
            sleep((STALL + WELL).saturating_sub(began.elapsed())).await;
        }
        if failures.iter().filter(|count| **count > 0).count() > MAX_STALLS_WITH_FAILURES {
            return Err(Problem(format!(
                "the stalls have failed {failures:?} puts at healthy members"
            )));
        }
        Ok(())
    }

    /// Writes large values at the node, whose links are throttled.
    pub async fn send_large_values(self: &Arc<Self>, round: &Round) -> Result<(), Problem> {
        let client = self.canary_at(round.node);
        let writing = async {
            for _ in 0..LARGE_VALUES {
                let written = write(&client, &[FILLER], LARGE_VALUE_BYTES).await;
                written.map_err(|status| Problem(format!("a large put: {}", status.message())))?;
                sleep(STALL).await;
            }
            Ok(())
        };
        match &self.failed_puts(round, writing).await?[..] {
            [] => Ok(()),
            errors => Err(Problem(format!("small puts have failed: {errors:?}"))),
        }
    }
}
