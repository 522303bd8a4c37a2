//! One round: a fault, with operations at its start and while it lasts.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use multiraft_proto::cluster::UpdateClusterRequest;
use rand::rngs::SmallRng;
use rand::seq::{IteratorRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::fault::Fault;
use super::operations::Operation;
use super::sickness::Sickness;
use super::table::{Cell, Length};
use super::{Campaign, NODES, Options};
use crate::Problem;
use crate::directory::{DEAD_AFTER_MILLIS, persist};
use crate::faults::deal;

/// The cells of a history without `--faults`.
const CELLS: usize = 6;
const OPERATIONS: usize = 3;
/// The time from the start of the first operation to the fault.
const ONSET_MS: std::ops::Range<u64> = 0..100;
/// The cure waits so long for the operations. One that has chosen the sick node may need it back.
const OPERATING: Duration = Duration::from_secs(15);

#[derive(Clone)]
pub struct Round {
    pub fault: Fault,
    pub node: u32,
    /// The canary's leader before a cell, which is the other end of a single sick link.
    pub peer: u32,
    pub has_failed: bool,
    onset: Duration,
    operations: Vec<Operation>,
    seed: u64,
}

pub fn draw(seed: u64, options: &Options) -> Vec<Round> {
    let rng = &mut SmallRng::seed_from_u64(seed);
    let (faults, mut operations) = (draw_faults(seed, options, rng), Vec::new());
    let round = |fault: Fault| {
        let count = match fault {
            Fault::LOST_VOLUME => 0,
            _ if fault.is_unsteady() => 0,
            _ if fault.is(Cell::may_stop_service) => 1,
            _ => OPERATIONS,
        };
        Round {
            fault,
            node: rng.random_range(NODES),
            peer: 0,
            has_failed: false,
            onset: Duration::from_millis(rng.random_range(ONSET_MS)),
            operations: (0..count)
                .filter_map(|_| deal(rng, &options.operations, &mut operations))
                .collect(),
            seed: rng.random(),
        }
    };
    faults.into_iter().map(round).collect()
}

fn draw_faults(seed: u64, options: &Options, rng: &mut SmallRng) -> Vec<Fault> {
    let (mut faults, mut deck) = (options.selected(), Vec::new());
    if options.walk {
        faults.sort_by_key(|&it| it == Fault::LOST_VOLUME);
        return faults;
    }
    if options.faults.is_empty() {
        let cells = faults
            .extract_if(.., |it| it.cell().is_some())
            .sample(rng, CELLS);
        faults.retain(|&it| it != Fault::LOST_VOLUME || seed.is_multiple_of(2));
        faults.extend(cells);
    }
    (0..options.rounds.unwrap_or(faults.len()))
        .filter_map(|_| deal(rng, &faults, &mut deck))
        .collect()
}

impl Round {
    pub fn rng(&self) -> SmallRng {
        SmallRng::seed_from_u64(self.seed)
    }

    pub fn sick(&self) -> impl Iterator<Item = u32> {
        NODES.filter(|&node| node == self.node || self.fault.is(Cell::is_shared))
    }

    /// Whether this node's process is stopped, so that it can end no stream.
    pub fn silences(&self, node: u32) -> bool {
        node == self.node
            && matches!(
                self.fault,
                Fault::Sickness(Sickness::Pause | Sickness::ShortPause | Sickness::Flap)
            )
    }

    fn outlasts_dead_after(&self) -> bool {
        self.fault == Fault::LOST_VOLUME || self.fault.is(|it| it.length == Length::Long)
    }

    /// The nodes that have to serve. Under a shared fault, none is worse than another.
    pub fn healthy(&self) -> impl Iterator<Item = u32> {
        NODES.filter(|&node| node != self.node || self.fault.is(Cell::is_shared))
    }
}

impl fmt::Display for Round {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at node {}", self.fault, self.node)
    }
}

impl Campaign {
    pub async fn play(self: &Arc<Self>, mut round: Round) -> Result<(), Problem> {
        *self.round.lock() = Some(round.clone());
        let mut candidates: Vec<_> = NODES.collect();
        if let Some(cell) = round.fault.cell() {
            (round.peer, candidates) = self.aim(cell, &round).await?;
        } else if round.fault.is_unsteady() {
            candidates = vec![self.steady_leader().await?];
        }
        let members = persist("the records", self.patience(), || self.members()).await?;
        // The first operation takes one of the node's tenants, and the checks need another.
        let has_two = |node: &u32| members.iter().filter(|it| it.contains(node)).count() >= 2;
        let best = candidates
            .into_iter()
            .min_by_key(|it| (!has_two(it), *it < round.node, *it));
        round.node = best.unwrap_or(round.node);
        if let Some(present) = &mut *self.round.lock() {
            present.node = round.node;
        }
        let mut usual = None;
        if round.outlasts_dead_after() {
            usual = Some(self.swap_dead_after(self.dead_after_millis()).await?);
        }
        self.disturb(&round, &members).await?;
        if let Some(millis) = usual {
            self.swap_dead_after(millis).await?;
        }
        self.end_round();
        Ok(())
    }

    /// Reports the round that is under way, if there is one.
    pub fn end_round(&self) {
        let Some(round) = self.round.lock().take() else {
            return;
        };
        self.report
            .lock()
            .played
            .push((round.fault, !round.has_failed));
        if self.options.walk {
            println!(
                "{round}: {}",
                if round.has_failed { "FAILED" } else { "passed" }
            );
        }
    }

    fn dead_after_millis(&self) -> u64 {
        self.options
            .dead_after
            .map_or(DEAD_AFTER_MILLIS, |it| 1000 * it)
    }

    /// Returns the directory's former setting.
    async fn swap_dead_after(&self, millis: u64) -> Result<u64, Problem> {
        let survey = persist("the survey", self.patience(), || self.cluster.survey()).await?;
        let update = || async {
            let request = UpdateClusterRequest {
                dead_after_millis: millis,
                ..UpdateClusterRequest::default()
            };
            self.cluster.directory().update_cluster(request).await
        };
        persist("the change of --dead-after", self.patience(), update).await?;
        Ok(survey.cluster.unwrap_or_default().dead_after_millis)
    }

    /// The least time for which the fault lasts.
    pub fn hold(&self, round: &Round) -> Duration {
        let millis = if round.outlasts_dead_after() {
            self.dead_after_millis()
        } else {
            0
        };
        Duration::from_secs(self.options.hold) + Duration::from_millis(millis)
    }

    /// Runs all checks of a lasting fault side by side. `disturbed` is the count of its links from before the fault.
    async fn observe(
        self: &Arc<Self>,
        round: &Round,
        slots: &[usize],
        members: &[Vec<u32>],
        disturbed: u64,
    ) {
        let available = async {
            if !round.fault.is(Cell::may_stop_service) {
                self.verdict(
                    "availability",
                    self.check_available(round, slots, members).await,
                );
            }
        };
        let truth = async { self.verdict("truth", Box::pin(self.check_truth(round, slots)).await) };
        let Some(cell) = round.fault.cell() else {
            tokio::join!(available, truth);
            return;
        };
        let lasting = async {
            self.verdict("coverage", self.check_effect(cell, round, disturbed).await);
            sleep(self.hold(round)).await;
            Box::pin(self.check_cell(cell, round)).await;
        };
        tokio::select! {
        _ = async { tokio::join!(available, truth, lasting) } => {}
        failed = self.provoke(cell, round) => self.verdict("coverage", failed),
        () = self.guard_service() => unreachable!("it has no end"),
        }
    }

    async fn disturb(self: &Arc<Self>, round: &Round, members: &[Vec<u32>]) -> Result<(), Problem> {
        self.cluster.note(format!(
            "next: {round}; the members are {members:?}, and the peer is {}",
            round.peer
        ));
        let hosted: Vec<usize> = self
            .slots()
            .filter(|&slot| members[slot].contains(&round.node))
            .collect();
        let mut rng = round.rng();
        let targets = self.targets(round, &hosted, &mut rng);
        let (observed, operated, mut calls) = (Notify::new(), Notify::new(), JoinSet::new());
        let operating = async {
            for (turn, (&operation, &slot)) in round.operations.iter().zip(&targets).enumerate() {
                if turn == 1 {
                    observed.notified().await;
                }
                let node = round.healthy().choose(&mut rng).expect("four are healthy");
                self.operate(operation, slot, node, &mut rng).await?;
            }
            operated.notify_one();
            Ok::<(), Problem>(())
        };
        let suffering = async {
            sleep(round.onset).await;
            let disturbed = self.disturbed(round);
            self.sicken(round, &hosted, &mut calls).await?;
            self.cluster.note(format!("{round} has begun"));
            let is_observed =
                round.fault != Fault::Sickness(Sickness::ShortPause) && !round.fault.is_unsteady();
            if is_observed {
                let untouched: Vec<usize> = self
                    .slots()
                    .filter(|it| targets.first() != Some(it))
                    .collect();
                Box::pin(self.observe(round, &untouched, members, disturbed)).await;
            }
            observed.notify_one();
            if !round.operations.is_empty() && !round.fault.is(Cell::may_stop_service) {
                if timeout(OPERATING, operated.notified()).await.is_err() {
                    self.report
                        .lock()
                        .count(&format!("operations that outlasted {}", round.fault), 1);
                } else if is_observed {
                    self.verdict(
                        "availability",
                        self.check_served(self.slots(), round.healthy()).await,
                    );
                }
            }
            self.cure(round, &mut calls).await?;
            self.cluster.note(format!("{round} is over"));
            Ok(Instant::now())
        };
        let ((), cured) = tokio::try_join!(Box::pin(operating), Box::pin(suffering))?;
        if round.fault.cell().is_none() {
            self.report.lock().count(&round.fault.to_string(), 1);
        }
        self.check_healed(round, cured)
            .await
            .map_err(|Problem(text)| Problem(format!("healing: {text}")))
    }

    /// A slot for each operation. Tenants with a replica on the sick node come first.
    fn targets(&self, round: &Round, hosted: &[usize], rng: &mut SmallRng) -> Vec<usize> {
        let (mut slots, mut targets) = (self.slots().collect::<Vec<_>>(), Vec::new());
        slots.shuffle(rng);
        for &operation in &round.operations {
            let rank = |slot: &usize| {
                let is_done = operation == Operation::Protect && self.tenant(*slot).token.is_some();
                (is_done, targets.contains(slot), !hosted.contains(slot))
            };
            let best = slots.iter().copied().min_by_key(rank);
            targets.extend(best);
        }
        targets
    }
}
