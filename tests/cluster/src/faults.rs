//! The kinds of faults, and the plan of a history that a seed draws.

use std::time::Duration;

use clap::ValueEnum;
use multiraft_server_cluster::FIRST_GROUP_ID;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

/// What can go wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Fault {
    /// The leader of a group hears nobody, and nobody hears it.
    IsolateLeader,
    /// A minority of the nodes and the others do not hear each other.
    IsolateMinority,
    /// Each node hears only its neighbours in a ring (of three nodes: in a row).
    Ring,
    /// What one node sends arrives nowhere, but it hears the others; or the other way round.
    OneWay,
    /// Links pass few bytes a second.
    SlowLinks,
    /// All that passes some links takes long.
    Delay,
    /// Connections break.
    Reset,
    /// SIGSTOP, and some seconds later SIGCONT.
    Pause,
    /// kill -9 of one node, and a restart.
    Kill,
    /// kill -9 of all nodes, and a restart.
    KillAll,
    /// SIGTERM, and a restart.
    Stop,
    /// A node hands over all that it leads.
    Drain,
    /// Leadership of a group goes to a certain node.
    Transfer,
    /// A node leaves a group, and joins it again.
    Leave,
    /// The log of a group is compacted, so that who is behind needs a snapshot.
    Compact,
    /// The disks of some nodes are full for some seconds. Needs the right to mount a tmpfs.
    FullDisk,
    /// A node loses its disk and bootstraps its groups again under its old id. A node with a new id then replaces it.
    Wipe,
    /// A node is emptied and retired, and a new one is added.
    Decommission,
    /// A group moves to other nodes.
    Move,
}

impl Fault {
    /// A history with such a fault has a directory.
    pub fn needs_directory(self) -> bool {
        matches!(self, Self::Wipe | Self::Decommission | Self::Move)
    }

    /// Whether a history with or without a directory can have it.
    pub fn suits(self, has_directory: bool) -> bool {
        if has_directory {
            !matches!(self, Self::Leave | Self::FullDisk)
        } else {
            !self.needs_directory()
        }
    }
}

/// How a history is to be drawn.
#[derive(Debug, Clone)]
pub struct Choice {
    /// The kinds of faults to draw from.
    pub faults: Vec<Fault>,
    /// Times that faults begin, overlap and are healed.
    pub rounds: u32,
    /// Nodes without data, none or one; drawn if it is `None`. A cluster with a directory has none.
    pub witnesses: Option<u32>,
}

/// All that a seed decides before a history begins. What happens in it depends on the machine as well.
#[derive(Debug, Clone)]
pub struct Plan {
    /// The seed.
    pub seed: u64,
    /// Nodes with data, from id 1 on.
    pub members: u32,
    /// Nodes behind them that vote and have no data: none or one.
    pub witnesses: u32,
    /// Groups. Without a directory, each is on all nodes.
    pub groups: u32,
    /// Keys of each group.
    pub keys: u32,
    /// Clients, each with one operation at a time.
    pub clients: u32,
    /// Nodes whose disk is small, so that it can be filled.
    pub small_disks: Vec<u32>,
    /// Faults until a heal.
    pub rounds: Vec<Round>,
}

/// Faults that overlap, and then a heal.
#[derive(Debug, Clone)]
pub struct Round {
    /// When all is healed.
    pub length: Duration,
    /// In the order of their beginning.
    pub faults: Vec<Planned>,
}

/// One fault.
#[derive(Debug, Clone)]
pub struct Planned {
    /// Its kind.
    pub fault: Fault,
    /// When it begins in the round.
    pub start: Duration,
    /// How long it lasts, if the round lasts as long.
    pub duration: Duration,
    /// Chooses whom it hits.
    pub seed: u64,
}

const ROUND_MS: std::ops::Range<u64> = 5_000..8_000;
const FAULT_MS: std::ops::Range<u64> = 1_000..6_000;
const FAULTS_A_ROUND: std::ops::RangeInclusive<usize> = 3..=7;

impl Plan {
    /// Draws a plan.
    pub fn draw(seed: u64, choice: &Choice) -> Self {
        let mut rng = SmallRng::seed_from_u64(seed);
        let nodes = rng.random_range(3..=5);
        let drawn = u32::from(rng.random_ratio(1, 3));
        let witnesses = choice.witnesses.unwrap_or(drawn).min(1);
        let mut deck: Vec<Fault> = Vec::new();
        let rounds: Vec<Round> = (0..choice.rounds)
            .map(|_| round(&mut rng, choice, &mut deck))
            .collect();
        let (members, witnesses) = if needs_directory(&rounds) {
            (rng.random_range(4..=7), 0)
        } else {
            (nodes - witnesses, witnesses)
        };
        let fills = |round: &Round| round.faults.iter().any(|f| f.fault == Fault::FullDisk);
        let small = if rounds.iter().any(fills) {
            rng.random_range(1..=members)
        } else {
            0
        };
        let mut small_disks: Vec<u32> = (1..=members).collect();
        small_disks.shuffle(&mut rng);
        small_disks.truncate(small as usize);
        Self {
            seed,
            members,
            witnesses,
            groups: rng.random_range(1..=3),
            keys: rng.random_range(3..=5),
            clients: rng.random_range(8..=14),
            small_disks,
            rounds,
        }
    }

    /// All node ids.
    pub fn nodes(&self) -> std::ops::RangeInclusive<u32> {
        1..=self.members + self.witnesses
    }

    /// All group ids.
    pub fn group_ids(&self) -> std::ops::RangeInclusive<u32> {
        if self.is_bootstrapped() {
            1..=self.groups
        } else {
            FIRST_GROUP_ID..=FIRST_GROUP_ID + self.groups - 1
        }
    }

    /// Whether a directory places and routes the groups.
    pub fn has_directory(&self) -> bool {
        needs_directory(&self.rounds)
    }

    /// Whether the groups are bootstrapped by hand. With an odd seed, a directory adopts such groups.
    pub fn is_bootstrapped(&self) -> bool {
        !self.has_directory() || self.seed % 2 == 1
    }

    /// The nodes, from id 1 on, that start without `--join`.
    pub fn founders(&self) -> u32 {
        match (self.has_directory(), self.is_bootstrapped()) {
            (false, _) => self.members + self.witnesses,
            (true, true) => 3,
            (true, false) => 1,
        }
    }
}

fn needs_directory(rounds: &[Round]) -> bool {
    let mut faults = rounds.iter().flat_map(|round| &round.faults);
    faults.any(|planned| planned.fault.needs_directory())
}

/// Deals from a deck with each kind once, so that no kind is rare.
pub fn deal<T: Clone>(rng: &mut SmallRng, kinds: &[T], deck: &mut Vec<T>) -> Option<T> {
    if deck.is_empty() {
        deck.extend_from_slice(kinds);
        deck.shuffle(rng);
    }
    deck.pop()
}

fn round(rng: &mut SmallRng, choice: &Choice, deck: &mut Vec<Fault>) -> Round {
    let length = rng.random_range(ROUND_MS);
    let count = rng.random_range(FAULTS_A_ROUND);
    let mut faults = Vec::new();
    for _ in 0..count {
        let Some(fault) = deal(rng, &choice.faults, deck) else {
            break; // a history without faults
        };
        faults.push(Planned {
            fault,
            start: Duration::from_millis(rng.random_range(0..length * 2 / 3)),
            duration: Duration::from_millis(rng.random_range(FAULT_MS)),
            seed: rng.random(),
        });
    }
    faults.sort_by_key(|fault| fault.start);
    Round {
        length: Duration::from_millis(length),
        faults,
    }
}
