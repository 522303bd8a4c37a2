//! The nodes and options of a run, as the arguments of a scenario's command.

use std::fmt;

use multiraft_engine::raft::formats::Formats;
use multiraft_engine::raft::membership::{Member, MemberRole, Membership};
use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::GroupId;

use super::Flag;
use super::options::NEWEST_FORMAT;
use super::step::{node_of, nodes_of};
use crate::judge::{Configuration, Node, Nodes, id_of};
use crate::scenario::Command;

/// See the module's documentation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Setup {
    /// The nodes are 1 to this one. Those that are no founders can join.
    pub nodes: Node,
    /// The founders with a vote, witnesses included.
    pub voters: Nodes,
    /// The founders without a vote.
    pub learners: Nodes,
    /// The nodes that are added as witnesses, until a step switches their role.
    pub witnesses: Nodes,
    /// The group's id, which chooses the preferred leader among the voters.
    pub group: u32,
    /// One bit for each [`Flag`].
    pub flags: u64,
}

impl Setup {
    pub fn has(&self, flag: Flag) -> bool {
        self.flags & 1 << flag as u32 != 0
    }

    #[must_use]
    pub fn toggled(mut self, flag: Flag) -> Self {
        self.flags ^= 1 << flag as u32;
        self
    }

    pub fn all(&self) -> Nodes {
        (1..=self.nodes).collect()
    }

    pub fn founders(&self) -> Nodes {
        self.voters | self.learners
    }

    /// Whether a group can be founded so.
    pub fn is_valid(&self) -> bool {
        ((self.founders() | self.witnesses) - self.all()).is_empty()
            && (self.learners & (self.voters | self.witnesses)).is_empty()
            && !(self.voters - self.witnesses).is_empty()
    }

    pub fn group(&self) -> GroupId {
        GroupId(self.group)
    }

    /// The membership of the founding call.
    pub fn founding(&self) -> Membership {
        let mut membership = membership_of(Configuration::first(self));
        if self.has(Flag::NewFormat) {
            membership.formats = Formats::founding(NEWEST_FORMAT);
        }
        membership
    }

    /// Reads what `Display` wrote.
    pub fn parse(command: &Command) -> Result<Self, String> {
        let mut setup = Self::default();
        for argument in &command.arguments {
            let values = argument.values.iter().map(String::as_str);
            match argument.key.as_str() {
                "nodes" => setup.nodes = node_of(&argument.values.concat())?,
                "voters" => setup.voters = nodes_of(values)?,
                "learners" => setup.learners = nodes_of(values)?,
                "group" => setup.group = command.number("group")?.unwrap_or(0),
                "witnesses" => setup.witnesses = nodes_of(values)?,
                word => {
                    let named = Flag::NAMES.iter().find(|(_, name)| *name == word);
                    let (flag, _) = named.ok_or_else(|| format!("unknown option {word}"))?;
                    setup.flags |= 1 << *flag as u32;
                }
            }
        }
        let needs =
            "the nodes= must include all others, no learner may vote, and a voter must have data";
        Some(setup).filter(Self::is_valid).ok_or(needs.to_owned())
    }
}

/// A node's place in a membership.
pub fn member(node: Node, role: MemberRole) -> Member {
    let address = PeerAddress {
        host: "n".to_owned(),
        port: u16::try_from(node).expect("there are few nodes"),
    };
    Member { role, address }
}

/// The members of a configuration, as an operator names them.
pub fn membership_of(configuration: Configuration) -> Membership {
    let nodes = configuration.all().iter();
    let members = nodes.map(|node| (id_of(node), member(node, configuration.role_of(node))));
    Membership::new(members.collect())
}

impl fmt::Display for Setup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "nodes={} voters={}", self.nodes, self.voters)?;
        for (name, nodes) in [("learners", self.learners), ("witnesses", self.witnesses)] {
            if !nodes.is_empty() {
                write!(f, " {name}={nodes}")?;
            }
        }
        if self.group != 0 {
            write!(f, " group={}", self.group)?;
        }
        let mut flags = Flag::NAMES.iter().filter(|(flag, _)| self.has(*flag));
        flags.try_for_each(|(_, name)| write!(f, " {name}"))
    }
}
