//! The nodes and options of a run, as the arguments of a scenario's command.

use std::fmt;

use multiraft_engine::raft::membership::{Member, MemberRole, Membership};
use multiraft_engine::raft::progress::Window;
use multiraft_engine::raft::read_index::ReadMode;
use multiraft_engine::raft::{CommitNotice, Limits, OnRemoval};
use multiraft_engine::traits::PeerAddress;

use super::ELECTION_TICKS;
use super::step::{node_of, nodes_of};
use crate::judge::{Node, Nodes, id_of};
use crate::scenario::Command;

/// An option of a run. Without any, the group is the Raft of the paper, and its disks take no time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Flag {
    /// A write needs a `write` step.
    SlowDisk,
    /// Committed entries need an `apply` step.
    SlowApply,
    /// Entries that are not in memory need a `fetch` step.
    SlowReads,
    /// A crash takes the state machine back to its last snapshot.
    VolatileState,
    PreVote,
    CheckQuorum,
    /// It implies [`Self::CheckQuorum`].
    Leases,
    /// Nodes have incarnations, and compare their histories.
    Incarnations,
    /// An append carries one block, and so does a batch of committed entries.
    SingleEntries,
    /// One append is in flight to a peer.
    SmallWindow,
    CommitOnDemand,
    Quiesce,
    /// A removed leader leads on.
    LeadOn,
    /// A leader steps down when a write takes two election timeouts.
    DiskTimeout,
    /// Leaders make the mistake of the paper's Figure 8. No search draws it.
    CommitByCounting,
}

impl Flag {
    pub const NAMES: [(Self, &str); 15] = [
        (Self::SlowDisk, "slow-disk"),
        (Self::SlowApply, "slow-apply"),
        (Self::SlowReads, "slow-reads"),
        (Self::VolatileState, "volatile-state"),
        (Self::PreVote, "prevote"),
        (Self::CheckQuorum, "checkquorum"),
        (Self::Leases, "leases"),
        (Self::Incarnations, "incarnations"),
        (Self::SingleEntries, "single-entries"),
        (Self::SmallWindow, "small-window"),
        (Self::CommitOnDemand, "commit-on-demand"),
        (Self::Quiesce, "quiesce"),
        (Self::LeadOn, "lead-on"),
        (Self::DiskTimeout, "disk-timeout"),
        (Self::CommitByCounting, "commit-by-counting"),
    ];
}

/// See the module's documentation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Setup {
    /// The nodes are 1 to this one. Those that are no founders can join.
    pub nodes: Node,
    /// The founders with a vote, witnesses included.
    pub voters: Nodes,
    /// The founders without a vote.
    pub learners: Nodes,
    /// The nodes that are witnesses whenever they are members.
    pub witnesses: Nodes,
    /// One bit for each [`Flag`].
    pub flags: u16,
}

impl Setup {
    pub fn has(&self, flag: Flag) -> bool {
        self.flags & 1 << flag as u16 != 0
    }

    #[must_use]
    pub fn toggled(mut self, flag: Flag) -> Self {
        self.flags ^= 1 << flag as u16;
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

    /// A node's place in a membership. A witness can have no other role.
    pub fn member(&self, node: Node, role: MemberRole) -> Member {
        let is_witness = self.witnesses.contains(node);
        Member {
            role: if is_witness {
                MemberRole::Witness
            } else {
                role
            },
            address: PeerAddress {
                host: "n".to_owned(),
                port: u16::try_from(node).expect("there are few nodes"),
            },
        }
    }

    pub fn membership(&self, voters: Nodes, learners: Nodes) -> Membership {
        let voters = voters.iter().map(|node| (node, MemberRole::Voter));
        let learners = learners.iter().map(|node| (node, MemberRole::Learner));
        let members = voters.chain(learners);
        let members = members.map(|(node, role)| (id_of(node), self.member(node, role)));
        Membership::new(members.collect())
    }

    pub fn limits(&self) -> Limits {
        let mut limits = Limits {
            election_ticks: ELECTION_TICKS,
            stuck_disk_ticks: u32::MAX,
            pre_vote: self.has(Flag::PreVote),
            check_quorum: self.has(Flag::CheckQuorum) || self.has(Flag::Leases),
            ..Limits::default()
        };
        if self.has(Flag::Leases) {
            limits.reads = ReadMode::Lease { drift_ticks: 1 };
        }
        if self.has(Flag::SingleEntries) {
            (limits.append_bytes, limits.apply_bytes) = (1, 1);
        }
        if self.has(Flag::SmallWindow) {
            limits.window = Window {
                messages: 1,
                ..limits.window
            };
        }
        if self.has(Flag::CommitOnDemand) {
            limits.commit_notice = CommitNotice::OnDemand;
        }
        if self.has(Flag::Quiesce) {
            limits.rest_ticks = 3 * ELECTION_TICKS;
        }
        if self.has(Flag::LeadOn) {
            limits.on_removal = OnRemoval::LeadOn;
        }
        if self.has(Flag::DiskTimeout) {
            limits.stuck_disk_ticks = 2 * ELECTION_TICKS;
        }
        limits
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
                "witnesses" => setup.witnesses = nodes_of(values)?,
                word => {
                    let named = Flag::NAMES.iter().find(|(_, name)| *name == word);
                    let (flag, _) = named.ok_or_else(|| format!("unknown option {word}"))?;
                    setup.flags |= 1 << *flag as u16;
                }
            }
        }
        let needs =
            "the nodes= must include all others, no learner may vote, and a voter must have data";
        Some(setup).filter(Self::is_valid).ok_or(needs.to_owned())
    }
}

impl fmt::Display for Setup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "nodes={} voters={}", self.nodes, self.voters)?;
        for (name, nodes) in [("learners", self.learners), ("witnesses", self.witnesses)] {
            if !nodes.is_empty() {
                write!(f, " {name}={nodes}")?;
            }
        }
        let mut flags = Flag::NAMES.iter().filter(|(flag, _)| self.has(*flag));
        flags.try_for_each(|(_, name)| write!(f, " {name}"))
    }
}
