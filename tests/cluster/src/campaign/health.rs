//! The rules for health: `top`, the alerts, `/readyz` and the planner agree with the outcomes of calls, and all of them
//! recover after a fault.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use super::canary::PROBE;
use super::clients::range;
use super::pages::INTERVAL;
use super::report::Wait;
use super::round::Round;
use super::service::ALL_IS_WELL;
use super::table::{Cell, How, Length, What};
use super::{Campaign, NODES};
use crate::Problem;
use crate::directory::persist;

/// The time within which a useful node answers.
const ANSWER: Duration = Duration::from_secs(4);
/// The conditions in which a sick node may leave the clients to its healthy peers, although it forwards.
const STEPS_ASIDE: [&str; 2] = ["STUCK", "FAILED"];
/// Kubernetes drops an endpoint after so many failed probes in a row.
const READINESS_FAILURES: u32 = 3;

impl Campaign {
    /// The fault has to be reported, unless the sick node can and does serve all tenants, or the planner has replaced it.
    pub async fn check_truth(
        self: &Arc<Self>,
        round: &Round,
        slots: &[usize],
    ) -> Result<(), Problem> {
        let serving = async {
            sleep(self.hold(round)).await;
            self.check_served(slots.iter().copied(), round.sick())
                .await?;
            self.check_canary(round.sick()).await
        };
        let replaced = async {
            sleep(self.hold(round)).await;
            while !self
                .canary_members()
                .await
                .is_ok_and(|it| !it.contains(&round.node))
            {
                sleep(INTERVAL).await;
            }
        };
        let reported = async { tokio::try_join!(self.check_top(round), self.check_alert(round)) };
        tokio::select! {
            reported = reported => reported.map(drop),
            Ok(()) = serving, if !round.fault.disables_replicas() => Ok(()),
            () = replaced, if round.fault.is(|it| it.length == Length::Long && !it.is_shared()) => Ok(()),
        }
    }

    /// `top` at each healthy node names the sick one. It shows some problem if all nodes are sick.
    async fn check_top(&self, round: &Round) -> Result<(), Problem> {
        let (began, mut name) = (Instant::now(), format!("node {}", round.node));
        if round.fault.is(Cell::is_of_space) {
            name += " has a full disk";
        } else if round.fault.is(Cell::is_shared) {
            return self
                .await_top(round.node, "a problem", |it| it != ALL_IS_WELL)
                .await;
        }
        // A failed read concerns one replica, so the title may name its group in place of the node.
        let is_of_replica = round
            .fault
            .is(|it| (it.what, it.how) == (What::StoreReads, How::Fails));
        let is_named = |it: &str| {
            it.to_lowercase().contains(&name) || (is_of_replica && it.contains("damaged replica"))
        };
        for (turn, node) in round.healthy().enumerate() {
            self.await_top(node, &name, is_named).await?;
            if turn == 0 {
                self.report
                    .lock()
                    .time(round.fault, Wait::Top, began.elapsed());
            }
        }
        Ok(())
    }

    /// The alert for slow disks needs minutes of samples, so slow cells are left out.
    async fn check_alert(&self, round: &Round) -> Result<(), Problem> {
        let wanted = match round.fault.cell() {
            Some(cell) if cell.is_of_space() => format!("DiskFull at node {}", round.node),
            Some(cell) if cell.how != How::Slow => String::new(),
            _ => return Ok(()),
        };
        let is_raised = |alerts: &[String]| alerts.iter().any(|it| it.contains(&wanted));
        self.await_alerts(&format!("an alert {wanted}"), is_raised)
            .await
    }

    /// The checks of a cell that has lasted for its time.
    pub async fn check_cell(&self, cell: Cell, round: &Round) {
        let served = async {
            if !cell.may_stop_service() {
                let (streams, calls) =
                    tokio::join!(self.check_streams(), self.check_canary(round.healthy()));
                self.verdict("streams", streams);
                self.verdict("availability", calls);
            }
        };
        let ready = async {
            for node in NODES.filter(|_| !cell.is_shared()) {
                let look = || self.compare_readiness(node, round.node);
                self.verdict(
                    "readiness",
                    persist("ready means useful", self.patience(), look).await,
                );
            }
        };
        let managed = async {
            if cell.needs_relief() {
                self.verdict("full disks", self.delete_spare().await);
                self.verdict("full disks", self.add_node().await);
            } else if cell.needs_replacement() {
                self.verdict(
                    "replacement",
                    self.check_canary_whole(cell.is_of_links()).await,
                );
            }
        };
        tokio::join!(served, ready, managed);
    }

    async fn answers(&self, node: u32) -> bool {
        matches!(
            timeout(ANSWER, self.canary_at(node).get(range(PROBE))).await,
            Ok(Ok(_))
        )
    }

    async fn compare_readiness(&self, node: u32, sick: u32) -> Result<(), Status> {
        match tokio::join!(self.page(node, "/readyz"), self.answers(node)) {
            (Ok(_), false) => Err(Status::unavailable(format!(
                "node {node} is ready, and serves no read"
            ))),
            (Err(cause), true)
                if node == sick && STEPS_ASIDE.iter().any(|it| cause.message().contains(it)) =>
            {
                Ok(())
            }
            (Err(cause), true) => Err(Status::unavailable(format!(
                "a read succeeds, despite {}",
                cause.message()
            ))),
            (Ok(_), true) | (Err(_), false) => Ok(()),
        }
    }

    /// Checks for ever that the Service is not empty while nodes answer.
    pub async fn guard_service(&self) {
        let (is_empty, mut failures) = (|| self.ready.lock().is_empty(), 0);
        for node in NODES.cycle() {
            if !is_empty() {
                failures = 0;
            } else if self.answers(node).await && is_empty() {
                failures += 1;
            }
            if failures == READINESS_FAILURES {
                self.blame("readiness: no node is ready, although reads succeed");
            }
            sleep(INTERVAL).await;
        }
    }

    /// Everything returns within `--healing`. The wait goes on beyond it, which tells a late cluster from a stuck one.
    pub async fn check_healed(
        self: &Arc<Self>,
        round: &Round,
        cured: Instant,
    ) -> Result<(), Problem> {
        self.check_whole().await?;
        self.check_canary(NODES).await?;
        self.check_canary_whole(false).await?;
        for node in NODES {
            for path in ["/healthz", "/readyz"] {
                persist(path, self.patience(), || self.page(node, path)).await?;
            }
        }
        persist("the directory has all nodes up", self.patience(), || {
            self.cluster.is_staffed()
        })
        .await?;
        self.await_alerts("no alert", <[String]>::is_empty).await?;
        let time = cured.elapsed();
        self.report.lock().time(round.fault, Wait::Healed, time);
        if time > Duration::from_secs(self.options.healing) {
            self.blame(&format!("healing: the cluster has needed {time:.1?}"));
        }
        Ok(())
    }
}
