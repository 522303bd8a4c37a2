//! The random subset of options and steps that one run uses.
//!
//! Features suppress each other: a group that crashes all the time never changes its members. A run therefore leaves most
//! of them out ("Swarm Testing", Groce and others, 2012).

use rand::Rng;

use super::dice::{below, one_in, pick};
use crate::judge::{MAX_NODE, Nodes};
use crate::model::{Flag, Setup};
use crate::scenario::show::MESSAGE_NAMES;

/// The steps that a run adds to the work that is due.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Timeout,
    Heartbeat,
    Ticks,
    Propose,
    Read,
    Drop,
    Repeat,
    Late,
    Crash,
    Restart,
    Stall,
    Change,
    Join,
    Leave,
    Transfer,
    Compact,
    PeerDown,
    FillDisk,
    LoseState,
    LoseLog,
    Wipe,
    Recover,
    Idle,
    LeaveBehind,
    Depose,
    Refill,
    Heal,
    Replace,
    RestartInChange,
    RestartInCampaign,
    RestartInLease,
    OldMessage,
    Move,
    FailDisk,
    Damage,
    Retire,
    Doubt,
    GoBack,
}

/// Each kind, its largest weight, and the runs of which one has it.
const KINDS: [(Kind, usize, usize); 38] = [
    (Kind::Timeout, 8, 1),
    (Kind::Heartbeat, 16, 1),
    (Kind::Ticks, 16, 2),
    (Kind::Propose, 16, 1),
    (Kind::Read, 16, 2),
    (Kind::Drop, 16, 2),
    (Kind::Repeat, 8, 2),
    (Kind::Late, 8, 1),
    (Kind::Crash, 4, 3),
    (Kind::Restart, 8, 2),
    (Kind::Stall, 8, 4),
    (Kind::Change, 16, 2),
    (Kind::Join, 8, 2),
    (Kind::Leave, 2, 5),
    (Kind::Transfer, 8, 3),
    (Kind::Compact, 16, 2),
    (Kind::PeerDown, 8, 3),
    (Kind::FillDisk, 4, 8),
    (Kind::LoseState, 2, 8),
    (Kind::LoseLog, 2, 8),
    (Kind::Wipe, 8, 2),
    (Kind::Recover, 4, 8),
    (Kind::Idle, 8, 8),
    (Kind::LeaveBehind, 8, 8),
    (Kind::Depose, 8, 8),
    (Kind::Refill, 8, 16),
    (Kind::Heal, 8, 16),
    (Kind::Replace, 8, 8),
    (Kind::RestartInChange, 8, 6),
    (Kind::RestartInCampaign, 8, 8),
    (Kind::RestartInLease, 8, 3),
    (Kind::OldMessage, 8, 16),
    (Kind::Move, 16, 1),
    (Kind::FailDisk, 2, 12),
    (Kind::Damage, 4, 6),
    (Kind::Retire, 16, 3),
    (Kind::Doubt, 8, 8),
    (Kind::GoBack, 8, 10),
];

/// The messages without which a group does not get on.
pub const COMMON_NAMES: [&str; 6] = [
    "RequestVote",
    "RequestVoteResponse",
    "AppendEntries",
    "AppendEntriesResponse",
    "Heartbeat",
    "HeartbeatResponse",
];

/// How one run chooses its steps.
pub struct Profile {
    /// Each kind, as often as its weight.
    pub kinds: Vec<Kind>,
    /// One step in so many is of these kinds although other work is due.
    pub disturbance: usize,
    /// One message in so many overtakes others.
    pub reordering: usize,
    /// One step in so many changes which links and disks are held up.
    pub weather: usize,
    /// One in so many changes of a replica does the same, or causes a disturbance.
    pub reaction: usize,
    /// Each message with one of these names leaves a copy behind.
    pub repeated: Vec<&'static str>,
}

impl Profile {
    pub fn draw(rng: &mut impl Rng, setup: Setup) -> Self {
        let mut kinds = Vec::new();
        for (kind, weight, runs) in KINDS {
            let runs = match kind {
                Kind::Read | Kind::Ticks if setup.has(Flag::Leases) => 1,
                Kind::Wipe if !setup.has(Flag::Incarnations) => continue,
                Kind::Idle if setup.quiesces() => 2,
                Kind::LeaveBehind if setup.has(Flag::SlowTasks) => 4,
                Kind::RestartInChange if !setup.has(Flag::SlowReads) => continue,
                Kind::RestartInCampaign if !setup.has(Flag::SlowDisk) => continue,
                Kind::RestartInLease if !setup.has(Flag::Leases) => continue,
                Kind::Move if !setup.has(Flag::TwoShards) => continue,
                _ => runs,
            };
            if one_in(rng, runs) {
                // A run concentrates on a few of its kinds.
                let factor = if one_in(rng, 6) { 5 } else { 1 };
                kinds.extend(std::iter::repeat_n(kind, factor * (1 + below(rng, weight))));
            }
        }
        let repeats = one_in(rng, 2);
        Self {
            kinds,
            disturbance: pick(rng, &[2, 3, 6, 12, 40]),
            reordering: pick(rng, &[1, 2, 8, 100]),
            weather: pick(rng, &[10, 25, 60, 250]),
            reaction: pick(rng, &[3, 8, 20, 250]),
            repeated: MESSAGE_NAMES
                .into_iter()
                .filter(|name| {
                    if COMMON_NAMES.contains(name) {
                        repeats && one_in(rng, 4)
                    } else {
                        one_in(rng, 3)
                    }
                })
                .collect(),
        }
    }
}

/// A group of one to five voters, with learners, witnesses and nodes that can join. One in three has the options of a
/// storage node.
pub fn setup(rng: &mut impl Rng) -> Setup {
    let voters = pick(rng, &[1, 2, 2, 3, 3, 3, 3, 3, 4, 4, 5, 5]);
    let nodes = (voters + pick(rng, &[0, 0, 1, 1, 2])).min(MAX_NODE);
    let has_witnesses = one_in(rng, 4);
    let witnesses: Nodes = (2..=nodes)
        .filter(|_| has_witnesses && one_in(rng, 2))
        .collect();
    let learners: Nodes = (voters + 1..=nodes).filter(|_| one_in(rng, 2)).collect();
    let mut setup = Setup {
        nodes,
        voters: (1..=voters).collect(),
        learners: learners - witnesses,
        witnesses,
        group: pick(rng, &[0, 1, 2, 3, 4]),
        flags: 0,
    };
    let is_storage_node = one_in(rng, 3);
    for (flag, _) in Flag::NAMES {
        let is_set = if is_storage_node && !flag.varies_among_storage_nodes() {
            Flag::OF_STORAGE_NODE.contains(&flag)
        } else if flag == Flag::NoCache && setup.has(Flag::SlowReads) {
            one_in(rng, 2) // a fetch is otherwise needed only after a start
        } else {
            rarity(flag).is_some_and(|runs| one_in(rng, runs))
        };
        if is_set {
            setup = setup.toggled(flag);
        }
    }
    setup
}

/// The runs of which one has this option.
fn rarity(flag: Flag) -> Option<usize> {
    Some(match flag {
        Flag::SlowDisk
        | Flag::SlowTasks
        | Flag::SingleEntries
        | Flag::PreVote
        | Flag::Pulses
        | Flag::RareHeartbeats => 2,
        Flag::SlowApply
        | Flag::SlowReads
        | Flag::CheckQuorum
        | Flag::VolatileState
        | Flag::LazyFlush
        | Flag::Supervised => 3,
        Flag::Leases
        | Flag::Incarnations
        | Flag::SmallWindow
        | Flag::CommitOnDemand
        | Flag::Quiesce
        | Flag::EagerSnapshots
        | Flag::Meetings
        | Flag::LongTicks => 4,
        Flag::LeadOn | Flag::LeadAgain | Flag::DiskTimeout | Flag::NoCache | Flag::NoRejoins => 6,
        Flag::OpenFounding | Flag::ShortPatience | Flag::SmallBudgets | Flag::TwoShards => 8,
        Flag::DefaultTiming
        | Flag::EarlyApply
        | Flag::Priorities
        | Flag::NewFormat
        | Flag::MixedFormats
        | Flag::Invited => 12,
        Flag::CommitByCounting => return None,
    })
}
