//! Which form of commands a group uses: a version that rises only when all members that apply commands know it.
//!
//! A version of a node brings new commands, or new forms of old ones, under a higher number
//! ([`crate::config::Config::command_format`]). Each member has its own number logged, as a change of the
//! configuration, when the group has another one for it. The least of all is the group's ([`Formats::in_force`]), and
//! who proposes uses no newer one. Else: 1. one node of three is upgraded, leads, and logs a new command; 2. the
//! others do not know it and must not skip it: nobody is left to answer, or to commit.
//!
//! Nodes may be upgraded one after the other, and back again, as long as one has the old version. When all have had
//! the new one, its commands may be in the log: the number never falls, and an older node waits at the first of them.
//!
//! A group also knows the format in which it was founded, so that a new version can treat new groups differently. That number
//! is stored and sent in the upper half of the others, where versions without it keep it unchanged.

use std::collections::BTreeMap;

use crate::compat::history::Attached;
use crate::raft::conf_change::{Change, ConfChange, Transition};
use crate::raft::membership::founders::Founders;
use crate::raft::membership::{MemberRole, Membership};
use crate::raft::{Group, Role};
use crate::types::NodeId;

/// The form of commands that every version knows.
pub const FIRST_FORMAT: u32 = 1;

/// The bits of a stored number that hold a format.
const FORMAT_BITS: u32 = 16;

/// A format, and the format of the founders, as one number.
fn pack(format: u32, founded_in: u32) -> u32 {
    format | founded_in << FORMAT_BITS
}

fn unpack(number: u32) -> (u32, u32) {
    (number % (1 << FORMAT_BITS), number >> FORMAT_BITS)
}

/// What a group knows of the forms of commands.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct Formats {
    /// Above [`FIRST_FORMAT`]; zero stands for that. Packed with [`Self::founded_in`].
    pub(in crate::raft) risen_to: u32,
    /// The newest that members know, of those that know more than the first.
    pub(in crate::raft) known: BTreeMap<NodeId, u32>,
    /// The founding call. [`Membership`] itself was released without private fields.
    pub(in crate::raft) founders: Founders,
    /// Empty in a membership that is in use.
    pub(crate) account: Attached,
}

impl Formats {
    /// Those of a group that begins on a node with this format. They permit no command: another founder may be older.
    pub fn founding(format: u32) -> Self {
        Self {
            risen_to: pack(0, format),
            ..Self::default()
        }
    }

    /// The format that all founders had, if they were given [`Self::founding`]; otherwise zero.
    ///
    /// Founders that differ agree on the lowest number once each has told its format.
    pub fn founded_in(&self) -> u32 {
        unpack(self.risen_to).1
    }

    /// The newest form that may be proposed.
    pub fn in_force(&self) -> u32 {
        unpack(self.risen_to).0.max(FIRST_FORMAT)
    }

    /// The newest form that a member has said to know.
    pub fn of(&self, node: NodeId) -> u32 {
        let known = self.known.get(&node);
        known.map_or(FIRST_FORMAT, |&number| unpack(number).0)
    }

    /// After some members have told theirs, in a membership of which these `apply` commands.
    pub(in crate::raft) fn changed(
        &self,
        told: &BTreeMap<NodeId, u32>,
        apply: impl Iterator<Item = NodeId>,
    ) -> Self {
        let format_of = |id| told.get(&id).map_or_else(|| self.of(id), |&n| unpack(n).0);
        let all: BTreeMap<NodeId, u32> = apply.map(|id| (id, format_of(id))).collect();
        let least = all.values().min().copied().unwrap_or(FIRST_FORMAT);
        let (mut risen_to, founded_in) = unpack(self.risen_to);
        if least > FIRST_FORMAT {
            risen_to = risen_to.max(least);
        }
        // A member that was rolled back knows nothing of the founders.
        let claims = told.values().map(|&number| unpack(number));
        let claims = claims.filter(|(format, _)| *format > FIRST_FORMAT);
        let founded_in = claims.fold(founded_in, |least, (_, claim)| least.min(claim));
        let risen_to = pack(risen_to, founded_in);
        let is_newer = |known: &(NodeId, u32)| known.1 > FIRST_FORMAT;
        let known = all.into_iter().filter(is_newer).collect();
        Self {
            risen_to,
            known,
            founders: self.founders,
            account: Attached::default(),
        }
    }
}

impl Membership {
    /// The newest form that stops no voter: [`Formats::in_force`], or less while a voter runs an older version.
    ///
    /// A learner does not count: it tells its format only when it has caught up.
    pub fn usable_format(&self) -> u32 {
        let voters = self
            .members
            .iter()
            .filter(|(_, member)| member.role == MemberRole::Voter);
        voters
            .map(|(id, _)| self.formats.of(*id))
            .fold(self.formats.in_force(), u32::min)
    }
}

/// The format of the local node, which a replica announces to its group.
#[derive(Debug)]
pub(in crate::raft) struct NodeFormat {
    /// The newest format that this node supports.
    pub supported: u32,
    /// Ticks until the replica repeats its announcement.
    pub retry_ticks: u32,
}

impl Group {
    /// Whether the group has to be told which form of commands this node knows.
    pub(in crate::raft) fn has_news_of_format(&self) -> bool {
        if self.membership.formats.of(self.node) == self.format.supported {
            return false;
        }
        let applies = self.configuration.may_lead(self.node)
            || self.configuration.learners.contains(&self.node);
        // Only one change is logged at a time, and the record of incarnations is the more urgent one.
        let is_recorded =
            self.incarnation == 0 || self.membership.incarnations.contains_key(&self.node);
        // A rejoining replica waits until it has its role. Its next incarnation can then tell it from a permanent learner.
        let is_rejoining = self.rejoins_as().is_some();
        // One that cannot apply would not see that it is logged, and ask for ever.
        applies && is_recorded && !is_rejoining && !self.is_stateless()
    }

    /// Has it logged which form of commands this node knows, if the group has another one for it. Asked again
    /// until it is so: the request, or its entry, may be lost. Another change that overtakes it ends the wait.
    pub(in crate::raft) fn tell_format(&mut self) {
        if !self.has_news_of_format() || self.is_joining() || self.configuration.is_joint() {
            self.format.retry_ticks = 0;
            return;
        }
        if self.format.retry_ticks > 0 {
            self.format.retry_ticks -= 1;
            return;
        }
        let told = pack(self.format.supported, self.membership.formats.founded_in());
        let change = ConfChange {
            expected: Some(self.membership.index),
            formats: BTreeMap::from([(self.node, told)]),
            ..ConfChange::new(Transition::Auto, vec![Change::Update(self.node)])
        };
        if matches!(self.role, Role::Leader(_)) {
            if self.may_change() {
                self.log_change(&change);
            }
        } else if let Some(leader) = self.leader {
            let request = 0; // nobody waits for this number
            self.format.retry_ticks = self.limits.election_ticks;
            self.forward_conf_change(leader, request, change);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(id: u32) -> NodeId {
        NodeId::new(id).expect("not zero")
    }

    #[test]
    fn the_format_rises_with_the_last_member_and_never_falls() {
        let mut formats = Formats::default();
        for (told, members, in_force) in [
            (vec![(1, 2)], vec![1, 2, 3], 1),
            (vec![(2, 3)], vec![1, 2, 3], 1),
            (vec![(1, 1)], vec![1, 2, 3], 1), // back again
            (vec![(3, 2)], vec![1, 2, 3], 1),
            (vec![], vec![2, 3], 2),    // the last old one leaves
            (vec![], vec![2, 3, 4], 2), // an old one joins, and waits
            (vec![(4, 3), (3, 3)], vec![2, 3, 4], 3),
            (vec![(2, 1)], vec![2, 3, 4], 3),
        ] {
            let told: BTreeMap<NodeId, u32> = told.iter().map(|&(n, f)| (id(n), f)).collect();
            formats = formats.changed(&told, members.iter().copied().map(id));
            assert_eq!(
                formats.in_force(),
                in_force,
                "{told:?} of {members:?}: {formats:?}"
            );
        }
        assert_eq!(formats.of(id(1)), FIRST_FORMAT, "who left is forgotten");
    }

    #[test]
    fn a_member_that_was_rolled_back_holds_new_commands_back() {
        let member = |role| crate::raft::membership::Member {
            role,
            address: crate::traits::PeerAddress {
                host: "a".to_owned(),
                port: 1,
            },
        };
        let roles = [
            MemberRole::Voter,
            MemberRole::Voter,
            MemberRole::Witness,
            MemberRole::Learner,
        ];
        let mut members = Membership::new((1..).map(id).zip(roles.map(member)).collect());
        for (node, format, usable) in [(1, 2, 1), (2, 2, 2), (2, 1, 1), (2, 2, 2)] {
            members.formats = members
                .formats
                .changed(&[(id(node), format)].into(), [1, 2].map(id).into_iter());
            assert_eq!(members.usable_format(), usable, "{members:?}");
        }
    }

    #[test]
    fn founders_agree_on_the_oldest_of_their_formats() {
        let tell = |formats: &Formats, node, told| {
            formats.changed(&[(id(node), told)].into(), [1, 2].map(id).into_iter())
        };
        let (new, old) = (Formats::founding(2), Formats::default());
        assert_eq!((new.founded_in(), new.in_force()), (2, 1));
        let both = tell(&tell(&new, 1, pack(2, 2)), 2, pack(2, 2));
        assert_eq!((both.founded_in(), both.in_force()), (2, 2));
        assert_eq!(tell(&both, 1, FIRST_FORMAT).founded_in(), 2, "a rollback");
        let [new, old] = [new, old].map(|own| tell(&tell(&own, 1, pack(2, 2)), 2, 2));
        assert_eq!((new.founded_in(), &new), (0, &old));
    }
}
