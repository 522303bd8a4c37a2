//! The steps of a schedule, each as one line of a scenario.

use std::fmt;

use multiraft_engine::raft::conf_change::{Change, Transition};
use multiraft_engine::raft::membership::MemberRole;

use crate::judge::{MAX_NODE, Node, Nodes};
use crate::network::{Address, Fate};
use crate::scenario::Command;
use crate::scenario::show::{MESSAGE_NAMES, change_word};

/// One choice of a schedule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// `deliver 1 2 AppendEntries`
    Message(Fate, Address),
    /// `tick 1 3 times=2`: the clocks of these nodes tick together.
    Tick(Nodes, u32),
    /// `propose 1`
    At(Node, Act),
}

/// What happens at one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Act {
    /// Its clock ticks until it campaigns or steps down.
    Timeout,
    /// Its oldest write becomes durable.
    Write,
    /// Its apply stage runs the tasks of the oldest turn.
    Apply,
    /// The job behind so many older ones reads or changes what is stored.
    Begin(Job, usize),
    /// That job runs unless it has begun, and the shard gets its result.
    End(Job, usize),
    /// Its inputs belong to one turn, until it resumes.
    Stall,
    Resume,
    /// It loses its memory and its unfinished writes.
    Crash,
    /// It crashes for good, and the group must serve without it. No search draws this step.
    Destroy,
    /// It crashes after the first durable change of a snapshot task.
    Interrupt,
    /// It finishes its writes, flushes its state, and ends.
    Stop,
    Start,
    Restart,
    Propose,
    Read,
    /// It makes a snapshot, and keeps so many applied entries.
    Compact(u64),
    /// It makes its state durable, and keeps so many entries besides those that a live peer needs.
    Shorten(u64),
    /// Its replica goes to another shard.
    Move,
    Transfer(Node),
    /// Its transport reports the end of a connection.
    PeerDown(Node),
    /// It asks again for a leadership that it has given away.
    WantLeadership,
    Change(Changes),
    /// A founder that still has its disk gets its founding call again.
    Bootstrap,
    Join(MemberRole),
    Leave,
    /// Its callers of `Join` and `Leave` stop waiting.
    GiveUp,
    /// It deletes a removed replica without the group's confirmation.
    Discard,
    /// It exports and deletes a replica that has been set aside.
    Export,
    /// It is added as a witness from now on, or no longer.
    SwitchRole,
    FillDisk,
    FreeDisk,
    /// Its log fails until the next start.
    FailDisk,
    /// Its state machine fails until the state is replaced.
    DamageState,
    /// Its newest snapshot cannot be read any more.
    DamageSnapshot,
    /// The last entry but one of its log cannot be read any more.
    DamageEntry,
    /// It restarts without its state and snapshots.
    LoseState,
    /// It restarts after a repair has quarantined its log.
    LoseLog(Remains),
    /// It restarts on an empty disk, and is bootstrapped again.
    Wipe,
    /// It restarts on an empty disk, and returns only by joining.
    ReplaceDisk,
    /// It restarts as a former member that has lost all it had of the group.
    Forget,
    /// It restarts as a former member with the record of its last removal but one.
    RollBackRecord,
    /// An operator copies its volume.
    CopyDisk,
    /// It restarts with what that copy has, and its log reports a cut.
    GoBack,
    /// It restarts with what that copy has, and only a peer's note tells it so.
    RollBack,
    /// It restarts, and its log reports a cut that has lost nothing.
    Tear,
    /// It gets wrong evidence of a rollback while it runs.
    Suspect,
    /// It restarts without the group and with its incarnation, and is bootstrapped again.
    LoseGroup,
    /// The nodes that are down are lost for good, and this one recovers the group.
    Recover,
}

/// Work that runs beside the shard and its apply stage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Job {
    /// A read of entries from the log.
    Fetch,
    /// A save, a flush, a restore or a removal.
    Task,
}

/// The term, vote and membership that a repair can still read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Remains {
    First,
    Last,
}

/// A change of the membership. One without members leaves a joint configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Changes {
    pub members: [Option<Change>; 3],
    pub transition: Transition,
}

const FATES: [(Fate, &str); 3] = [
    (Fate::Deliver, "deliver"),
    (Fate::Drop, "drop"),
    (Fate::Repeat, "repeat"),
];

/// The acts whose only argument is their node.
const ACTS: [(Act, &str); 43] = [
    (Act::Timeout, "timeout"),
    (Act::Write, "write"),
    (Act::Apply, "apply"),
    (Act::Stall, "stall"),
    (Act::Resume, "resume"),
    (Act::Crash, "crash"),
    (Act::Destroy, "destroy"),
    (Act::Start, "start"),
    (Act::Restart, "restart"),
    (Act::Propose, "propose"),
    (Act::Read, "read"),
    (Act::WantLeadership, "want-leadership"),
    (Act::Join(MemberRole::Voter), "join"),
    (Act::Join(MemberRole::Learner), "join-as-learner"),
    (Act::Leave, "leave"),
    (Act::FillDisk, "fill-disk"),
    (Act::FreeDisk, "free-disk"),
    (Act::LoseState, "lose-state"),
    (Act::LoseLog(Remains::Last), "lose-log"),
    (Act::LoseLog(Remains::First), "lose-log-and-vote"),
    (Act::Bootstrap, "bootstrap"),
    (Act::DamageEntry, "damage-entry"),
    (Act::Wipe, "wipe"),
    (Act::ReplaceDisk, "replace-disk"),
    (Act::Recover, "recover"),
    (Act::Interrupt, "interrupt"),
    (Act::Stop, "stop"),
    (Act::Move, "move"),
    (Act::GiveUp, "give-up"),
    (Act::Discard, "discard"),
    (Act::Export, "export"),
    (Act::SwitchRole, "switch-role"),
    (Act::FailDisk, "fail-disk"),
    (Act::DamageState, "damage-state"),
    (Act::DamageSnapshot, "damage-snapshot"),
    (Act::Forget, "forget"),
    (Act::RollBackRecord, "roll-back-record"),
    (Act::CopyDisk, "copy-disk"),
    (Act::GoBack, "go-back"),
    (Act::RollBack, "roll-back"),
    (Act::Tear, "tear"),
    (Act::Suspect, "suspect"),
    (Act::LoseGroup, "lose-group"),
];

const TRANSITIONS: [(Transition, &str); 2] = [
    (Transition::Implicit, "implicit"),
    (Transition::Explicit, "explicit"),
];

fn name_in<T: PartialEq>(table: &[(T, &'static str)], value: &T) -> Option<&'static str> {
    table.iter().find(|row| row.0 == *value).map(|row| row.1)
}

fn named_in<T: Copy>(table: &[(T, &str)], name: &str) -> Option<T> {
    table.iter().find(|row| row.1 == name).map(|row| row.0)
}

pub fn node_of(word: &str) -> Result<Node, String> {
    let node = word.parse().ok().filter(|it| (1..=MAX_NODE).contains(it));
    node.ok_or_else(|| format!("a node is a number from 1 to {MAX_NODE}, not \"{word}\""))
}

pub fn nodes_of<'a>(words: impl Iterator<Item = &'a str>) -> Result<Nodes, String> {
    words.map(node_of).collect()
}

impl Step {
    /// Reads what `Display` wrote.
    pub fn parse(line: &Command) -> Result<Self, String> {
        let word = |at| line.plain().nth(at).unwrap_or_default();
        let node = || node_of(word(0));
        let skip = || line.number("skip").map(Option::unwrap_or_default);
        let keep = || line.number("keep").map(Option::unwrap_or_default);
        let step = match line.name.as_str() {
            "begin-fetch" => Self::At(node()?, Act::Begin(Job::Fetch, skip()?)),
            "fetch" => Self::At(node()?, Act::End(Job::Fetch, skip()?)),
            "begin-task" => Self::At(node()?, Act::Begin(Job::Task, skip()?)),
            "task" => Self::At(node()?, Act::End(Job::Task, skip()?)),
            "shorten" => Self::At(node()?, Act::Shorten(keep()?)),
            "tick" => Self::Tick(nodes_of(line.plain())?, line.number("times")?.unwrap_or(1)),
            "compact" => Self::At(node()?, Act::Compact(keep()?)),
            "transfer" => Self::At(node()?, Act::Transfer(node_of(word(1))?)),
            "peer-down" => Self::At(node()?, Act::PeerDown(node_of(word(1))?)),
            "change" => Self::At(node()?, Act::Change(Changes::parse(line)?)),
            name => match (named_in(&FATES, name), named_in(&ACTS, name)) {
                (Some(fate), _) => {
                    let name = MESSAGE_NAMES.iter().find(|name| **name == word(2));
                    let address = Address {
                        from: node()?,
                        to: node_of(word(1))?,
                        name: name.ok_or_else(|| format!("unknown message \"{}\"", word(2)))?,
                        is_late: line.has("late"),
                        skip: skip()?,
                    };
                    Self::Message(fate, address)
                }
                (None, Some(act)) => Self::At(node()?, act),
                (None, None) => return Err(format!("unknown step {name}")),
            },
        };
        Ok(step)
    }
}

impl Changes {
    fn parse(line: &Command) -> Result<Self, String> {
        let mut changes = Self::default();
        let mut places = changes.members.iter_mut();
        for word in line.plain().skip(1) {
            if let Some(transition) = named_in(&TRANSITIONS, word) {
                changes.transition = transition;
                continue;
            }
            node_of(word.get(1..).unwrap_or_default())?;
            let place = places.next().ok_or("a change has three members at most")?;
            *place = crate::scenario::changes(word)?.pop();
        }
        Ok(changes)
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Message(
                fate,
                Address {
                    from,
                    to,
                    name,
                    is_late,
                    skip,
                },
            ) => {
                let fate = name_in(&FATES, &fate).unwrap_or_default();
                write!(
                    f,
                    "{fate} {from} {to} {name}{}",
                    if is_late { " late" } else { "" }
                )?;
                write_unless(f, "skip", &skip, &0)
            }
            Self::Tick(nodes, times) => {
                f.write_str("tick")?;
                nodes.iter().try_for_each(|node| write!(f, " {node}"))?;
                write_unless(f, "times", &times, &1)
            }
            Self::At(node, Act::Compact(kept)) => {
                write!(f, "compact {node}")?;
                write_unless(f, "keep", &kept, &0)
            }
            Self::At(node, Act::Shorten(kept)) => {
                write!(f, "shorten {node}")?;
                write_unless(f, "keep", &kept, &0)
            }
            Self::At(node, Act::Begin(job, skip)) => {
                write!(f, "begin-{job} {node}")?;
                write_unless(f, "skip", &skip, &0)
            }
            Self::At(node, Act::End(job, skip)) => {
                write!(f, "{job} {node}")?;
                write_unless(f, "skip", &skip, &0)
            }
            Self::At(node, Act::Transfer(to)) => write!(f, "transfer {node} {to}"),
            Self::At(node, Act::PeerDown(peer)) => write!(f, "peer-down {node} {peer}"),
            Self::At(node, Act::Change(changes)) => {
                write!(f, "change {node}")?;
                for change in changes.members.iter().flatten() {
                    write!(f, " {}", change_word(*change))?;
                }
                let transition = name_in(&TRANSITIONS, &changes.transition);
                transition.map_or(Ok(()), |name| write!(f, " {name}"))
            }
            Self::At(node, act) => {
                let name = name_in(&ACTS, &act).expect("each other act is in the table");
                write!(f, "{name} {node}")
            }
        }
    }
}

impl fmt::Display for Job {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Fetch => "fetch",
            Self::Task => "task",
        })
    }
}

fn write_unless<T: PartialEq + fmt::Display>(
    f: &mut fmt::Formatter<'_>,
    key: &str,
    value: &T,
    default: &T,
) -> fmt::Result {
    if value == default {
        return Ok(());
    }
    write!(f, " {key}={value}")
}
