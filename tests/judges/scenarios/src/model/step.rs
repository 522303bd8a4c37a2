//! The steps of a schedule, each as one line of a scenario.

use std::fmt;

use multiraft_engine::raft::conf_change::{Change, Transition};
use multiraft_engine::raft::membership::MemberRole;

use crate::judge::{MAX_NODE, Node, Nodes};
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

/// What becomes of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    Deliver,
    Drop,
    /// The message arrives, and a copy stays in flight.
    Repeat,
}

/// A message in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Address {
    pub from: Node,
    pub to: Node,
    pub name: &'static str,
    /// It is a copy that an earlier step has left.
    pub is_late: bool,
    /// The older messages of this name on this link, which it overtakes.
    pub skip: usize,
}

/// What happens at one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Act {
    /// Its clock ticks until it campaigns or steps down.
    Timeout,
    /// Its oldest write becomes durable.
    Write,
    /// Its oldest batch of committed entries is applied.
    Apply,
    /// The entries that it has asked its disk for arrive.
    Fetch,
    /// Its inputs belong to one turn, until it resumes.
    Stall,
    Resume,
    /// It loses its memory and its unfinished writes.
    Crash,
    /// It crashes for good, and the group must serve without it. No search draws this step.
    Destroy,
    Start,
    Restart,
    Propose,
    Read,
    /// It makes a snapshot, and keeps so many applied entries.
    Compact(u64),
    Transfer(Node),
    /// Its transport reports the end of a connection.
    PeerDown(Node),
    WantLeadership,
    Change(Changes),
    Join(MemberRole),
    Leave,
    FillDisk,
    FreeDisk,
    /// It restarts without its state and snapshots.
    LoseState,
    /// It restarts after a repair has quarantined its log.
    LoseLog(Remains),
    /// It restarts on an empty disk, and is bootstrapped again.
    Wipe,
    /// The nodes that are down are lost for good, and this one recovers the group.
    Recover,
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
const ACTS: [(Act, &str); 23] = [
    (Act::Timeout, "timeout"),
    (Act::Write, "write"),
    (Act::Apply, "apply"),
    (Act::Fetch, "fetch"),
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
    (Act::Wipe, "wipe"),
    (Act::Recover, "recover"),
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
        let step = match line.name.as_str() {
            "tick" => Self::Tick(nodes_of(line.plain())?, line.number("times")?.unwrap_or(1)),
            "compact" => Self::At(node()?, Act::Compact(line.number("keep")?.unwrap_or(0))),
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
                        skip: line.number("skip")?.unwrap_or(0),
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
