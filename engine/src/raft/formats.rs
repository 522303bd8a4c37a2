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

use std::collections::BTreeMap;

use super::conf_change::{Change, ConfChange, Transition};
use super::{Group, Role};
use crate::types::NodeId;

/// The form of commands that every version knows.
pub const FIRST_FORMAT: u32 = 1;

/// What a group knows of the forms of commands.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct Formats {
    /// Above [`FIRST_FORMAT`]; zero stands for that.
    pub(super) risen_to: u32,
    /// The newest that members know, of those that know more than the first.
    pub(super) known: BTreeMap<NodeId, u32>,
}

impl Formats {
    /// The newest form that may be proposed.
    pub fn in_force(&self) -> u32 {
        self.risen_to.max(FIRST_FORMAT)
    }

    /// The newest form that a member has said to know.
    pub fn of(&self, node: NodeId) -> u32 {
        self.known.get(&node).copied().unwrap_or(FIRST_FORMAT)
    }

    /// After some members have told theirs, in a membership of which these `apply` commands.
    pub(super) fn changed(
        &self,
        told: &BTreeMap<NodeId, u32>,
        apply: impl Iterator<Item = NodeId>,
    ) -> Self {
        let all: BTreeMap<NodeId, u32> = apply
            .map(|id| (id, told.get(&id).copied().unwrap_or_else(|| self.of(id))))
            .collect();
        let least = all.values().min().copied().unwrap_or(FIRST_FORMAT);
        let risen_to = if least > FIRST_FORMAT {
            least.max(self.risen_to)
        } else {
            self.risen_to
        };
        let is_newer = |known: &(NodeId, u32)| known.1 > FIRST_FORMAT;
        let known = all.into_iter().filter(is_newer).collect();
        Self { risen_to, known }
    }
}

impl Group {
    /// Whether the group has to be told which form of commands this node knows.
    pub(super) fn has_news_of_format(&self) -> bool {
        let applies = self.configuration.may_lead(self.node)
            || self.configuration.learners.contains(&self.node);
        // One that cannot apply would not see that it is logged, and ask for ever.
        applies && !self.is_stateless() && self.membership.formats.of(self.node) != self.format
    }

    /// Has it logged which form of commands this node knows, if the group has another one for it. Asked again
    /// until it is so: the request, or its entry, may be lost.
    pub(super) fn tell_format(&mut self) {
        if !self.has_news_of_format() || self.is_joining() || self.configuration.is_joint() {
            self.format_wait = 0;
            return;
        }
        if self.format_wait > 0 {
            self.format_wait -= 1;
            return;
        }
        self.format_wait = self.limits.election_ticks;
        let change = ConfChange {
            expected: Some(self.membership.index),
            formats: BTreeMap::from([(self.node, self.format)]),
            ..ConfChange::new(Transition::Auto, vec![Change::Update(self.node)])
        };
        if matches!(self.role, Role::Leader(_)) {
            if self.may_change() {
                self.log_change(&change);
            }
        } else if let Some(leader) = self.leader {
            let request = 0; // nobody waits for this number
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
}
