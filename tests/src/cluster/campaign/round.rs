//! One round: a fault of one node, with operations at its start and while it lasts.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::seq::{IteratorRandom, SliceRandom};
use rand::{Rng, SeedableRng};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::operations::Operation;
use super::sickness::Sickness;
use super::{Campaign, NODES, Options, name_of};
use crate::cluster::Problem;
use crate::cluster::directory::persist;
use crate::cluster::faults::deal;

const OPERATIONS: usize = 3;
/// The time from the start of the first operation to the fault.
const ONSET_MS: std::ops::Range<u64> = 0..100;
/// The cure waits so long for the operations. One that has chosen the sick node may need it back.
const OPERATING: Duration = Duration::from_secs(15);

pub struct Round {
    pub sickness: Sickness,
    pub node: u32,
    onset: Duration,
    operations: Vec<Operation>,
    seed: u64,
}

pub fn draw(seed: u64, options: &Options) -> Vec<Round> {
    let rng = &mut SmallRng::seed_from_u64(seed);
    let (mut faults, mut operations) = (Vec::new(), Vec::new());
    let round = |_| {
        Some(Round {
            sickness: deal(rng, &options.faults, &mut faults)?,
            node: rng.random_range(NODES),
            onset: Duration::from_millis(rng.random_range(ONSET_MS)),
            operations: (0..OPERATIONS)
                .filter_map(|_| deal(rng, &options.operations, &mut operations))
                .collect(),
            seed: rng.random(),
        })
    };
    (0..options.rounds.unwrap_or(options.faults.len()))
        .filter_map(round)
        .collect()
}

impl Round {
    pub fn rng(&self) -> SmallRng {
        SmallRng::seed_from_u64(self.seed)
    }

    pub fn healthy(&self) -> impl Iterator<Item = u32> {
        NODES.filter(|&node| node != self.node)
    }
}

impl fmt::Display for Round {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of node {}", name_of(&self.sickness), self.node)
    }
}

impl Campaign {
    pub async fn play(self: &Arc<Self>, mut round: Round) -> Result<(), Problem> {
        let members = persist("the records", self.patience(), || self.members()).await?;
        // The first operation takes one of the node's tenants, and the checks need another.
        let has_two = |node: &u32| members.iter().filter(|it| it.contains(node)).count() >= 2;
        let mut candidates = (round.node..=*NODES.end()).chain(NODES);
        round.node = candidates.find(has_two).unwrap_or(round.node);
        let context = |Problem(text)| Problem(format!("{round}: {text}"));
        self.disturb(&round, &members).await.map_err(context)
    }

    async fn disturb(self: &Arc<Self>, round: &Round, members: &[Vec<u32>]) -> Result<(), Problem> {
        self.cluster
            .note(format!("next: {round}; the members are {members:?}"));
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
            self.sicken(round, &hosted, &mut calls).await?;
            self.cluster.note(format!("{round} has begun"));
            let is_long = round.sickness != Sickness::ShortPause;
            if is_long {
                let untouched: Vec<usize> = self
                    .slots()
                    .filter(|it| targets.first() != Some(it))
                    .collect();
                self.observe(round, &untouched, members).await?;
            }
            observed.notify_one();
            if timeout(OPERATING, operated.notified()).await.is_err() {
                self.report.lock().count(
                    &format!("operations that outlasted {}", name_of(&round.sickness)),
                    1,
                );
            } else if is_long {
                self.check_served(self.slots(), round.healthy()).await?;
            }
            self.cure(round, &mut calls).await?;
            self.cluster.note(format!("{round} is over"));
            Ok(())
        };
        tokio::try_join!(Box::pin(operating), Box::pin(suffering))?;
        self.report.lock().count(&name_of(&round.sickness), 1);
        self.check_whole()
            .await
            .map_err(|Problem(text)| Problem(format!("after the cure: {text}")))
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
