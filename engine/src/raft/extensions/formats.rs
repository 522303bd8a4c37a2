//! The command format of a group: a version number that makes rolling upgrades safe.
//!
//! A program that adds or changes the commands of its state machine has a higher format ([`crate::config::Config::command_format`]). Each
//! member **announces** its node's format by proposing a configuration change. The group records the format when it applies that change.
//! The **group's format** ([`Formats::in_force`]) rises to the lowest format among the members that apply commands. Those are all
//! members except witnesses, which vote but store no data.
//!
//! A proposal must not use a newer format than the group's. Otherwise:
//!
//! 1. One node of three is upgraded, becomes the leader, and appends a new command.
//! 2. The other two can neither apply nor skip that command, so they halt.
//! 3. The group depends on the one upgraded node.
//!
//! Nodes may be upgraded one at a time, and downgraded again as long as one member still has the old format. Once all have
//! announced the new format, its commands may be in the log. The group's format therefore never decreases. A node that is downgraded
//! after that point halts at the first command of the new format.
//!
//! # The founding format
//!
//! A group also records its **founding format**: the format of the nodes that created it. A state machine can thus enable a behaviour only
//! in groups that no node of a lower format has created.

use std::collections::BTreeMap;

use crate::raft::conf_change::{Change, ConfChange, Transition};
use crate::raft::membership::{MemberRole, Membership};
use crate::raft::proposals::NO_REQUEST;
use crate::raft::{Group, Role};
use crate::types::NodeId;

/// The command format that every node supports.
pub const FIRST_FORMAT: u32 = 1;

/// The command formats of a group and of its members. A format is the version number of the state machine's commands.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct Formats {
    /// The group's format, where zero means [`FIRST_FORMAT`].
    pub(crate) group_format: u32,
    /// The founding format, where zero means unknown.
    pub(crate) founded_in: u32,
    /// The format that each member has announced. Members with only [`FIRST_FORMAT`] are omitted.
    pub(crate) known: BTreeMap<NodeId, u32>,
}

/// The formats that a member announces in a configuration change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Announcement {
    /// The newest format that the member's node supports.
    pub format: u32,
    /// The founding format in the member's copy of the membership.
    pub founded_in: u32,
}

impl Formats {
    /// Returns the formats of a group that is created on a node with this format.
    ///
    /// [`Self::in_force`] still returns [`FIRST_FORMAT`], because another initial member may have a lower format.
    pub fn founding(format: u32) -> Self {
        Self {
            founded_in: format,
            ..Self::default()
        }
    }

    /// Returns the group's founding format. It is zero (unknown) unless all initial members used [`Self::founding`].
    ///
    /// Initial members with different formats agree on the lowest one, once each has announced its own.
    pub fn founded_in(&self) -> u32 {
        self.founded_in
    }

    /// Returns the group's format: the newest one that proposals may use.
    pub fn in_force(&self) -> u32 {
        self.group_format.max(FIRST_FORMAT)
    }

    /// Returns the newest format that this member has announced, or [`FIRST_FORMAT`] if it has announced none.
    pub fn of(&self, node: NodeId) -> u32 {
        self.known.get(&node).copied().unwrap_or(FIRST_FORMAT)
    }

    /// Returns the formats after a configuration change. `data_members` lists the members that apply commands.
    pub(in crate::raft) fn changed(
        &self,
        announcements: &BTreeMap<NodeId, Announcement>,
        data_members: impl Iterator<Item = NodeId>,
    ) -> Self {
        let format_of = |id| match announcements.get(&id) {
            Some(announcement) => announcement.format,
            None => self.of(id),
        };
        let by_member: BTreeMap<NodeId, u32> = data_members.map(|id| (id, format_of(id))).collect();
        let lowest = by_member.values().min().copied().unwrap_or(FIRST_FORMAT);
        let mut group_format = self.group_format;
        // The group's format never decreases. It stays zero, which stands for the first format, until all data members have a newer one.
        if lowest > FIRST_FORMAT {
            group_format = group_format.max(lowest);
        }
        // The group keeps the lowest announced founding format. For example, 3 and 2 give 2, while 3 and 0 (unknown) give 0.
        // An announcement of `FIRST_FORMAT` is skipped. It comes from a downgraded node, and in a stored log it may name no founding format.
        let counted = announcements.values().filter(|it| it.format > FIRST_FORMAT);
        let founded_in = counted
            .map(|it| it.founded_in)
            .fold(self.founded_in, u32::min);
        let is_above_first_format = |&(_, format): &(NodeId, u32)| format > FIRST_FORMAT;
        let known = by_member
            .into_iter()
            .filter(is_above_first_format)
            .collect();
        Self {
            group_format,
            founded_in,
            known,
        }
    }
}

impl Membership {
    /// Returns the newest format that the group allows and all voters can apply. For example, the result is 2 if the group's format
    /// ([`Formats::in_force`]) has risen to 3, and a voter was then downgraded to format 2.
    ///
    /// A learner does not count, because it announces its format only when it has caught up. Nor does a witness, which applies no
    /// commands.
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
    /// Whether this replica must announce its format, because the group has recorded a different one.
    pub(in crate::raft) fn must_announce_format(&self) -> bool {
        if self.membership.formats.of(self.node) == self.format.supported {
            return false;
        }
        // `may_lead` is true for each voter that is not a witness.
        let applies_commands = self.configuration.may_lead(self.node)
            || self.configuration.learners.contains(&self.node);
        // The group must first record the node's incarnation (the id of its data directory). That takes a configuration change too,
        // and only one can be pending at a time. A node with incarnation 0 has none to record.
        let is_incarnation_settled =
            self.incarnation == 0 || self.membership.incarnations.contains_key(&self.node);
        // A replica that cannot apply entries would never see its announcement take effect, and would repeat it forever.
        applies_commands && is_incarnation_settled && !self.cannot_apply()
    }

    /// Counts a tick, and announces this node's format if that is necessary.
    ///
    /// A follower repeats the announcement after an election timeout, because the request or its entry may be lost.
    ///
    /// The leader refuses an announcement that was made for an older membership. A follower therefore announces again at once when
    /// the membership changes: the code that applies the change resets `retry_ticks`.
    pub(in crate::raft) fn announce_format(&mut self) {
        if !self.must_announce_format() || self.must_join() || self.configuration.is_joint() {
            self.format.retry_ticks = 0;
            return;
        }
        if self.format.retry_ticks > 0 {
            self.format.retry_ticks -= 1;
            return;
        }
        let announcement = Announcement {
            format: self.format.supported,
            founded_in: self.membership.formats.founded_in,
        };
        // The change alters no member. It only carries the announcement, and is valid only for the current membership.
        let change = ConfChange {
            expected: Some(self.membership.index),
            formats: BTreeMap::from([(self.node, announcement)]),
            ..ConfChange::new(Transition::Auto, vec![Change::Update(self.node)])
        };
        if matches!(self.role, Role::Leader(_)) {
            if self.may_append_conf_change() {
                self.try_append_conf_change(&change);
            }
        } else if let Some(leader) = self.leader {
            self.format.retry_ticks = self.limits.election_ticks;
            self.forward_conf_change(leader, NO_REQUEST, change); // no caller waits for the result
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(id: u32) -> NodeId {
        NodeId::new(id).expect("not zero")
    }

    fn announced(format: u32, founded_in: u32) -> Announcement {
        Announcement { format, founded_in }
    }

    #[test]
    fn the_group_format_rises_once_all_members_support_it_and_never_falls() {
        let mut formats = Formats::default();
        // Each row has the announcements as `(node, format)`, the members, and the expected format of the group.
        for (reported, members, in_force) in [
            (vec![(1, 2)], vec![1, 2, 3], 1),
            (vec![(2, 3)], vec![1, 2, 3], 1),
            (vec![(1, 1)], vec![1, 2, 3], 1), // node 1 is downgraded
            (vec![(3, 2)], vec![1, 2, 3], 1),
            (vec![], vec![2, 3], 2),    // the last old node leaves
            (vec![], vec![2, 3, 4], 2), // an old node joins
            (vec![(4, 3), (3, 3)], vec![2, 3, 4], 3),
            (vec![(2, 1)], vec![2, 3, 4], 3),
            (vec![(2, 70_000)], vec![2], 70_000),
        ] {
            let reported: BTreeMap<_, _> = reported
                .iter()
                .map(|&(n, f)| (id(n), announced(f, 0)))
                .collect();
            formats = formats.changed(&reported, members.iter().copied().map(id));
            assert_eq!(
                formats.in_force(),
                in_force,
                "{reported:?} of {members:?}: {formats:?}"
            );
        }
        assert_eq!(formats.of(id(1)), FIRST_FORMAT, "who left is forgotten");
    }

    #[test]
    fn a_downgraded_voter_lowers_the_usable_format() {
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
        // Each row has the announcing node, its format, and the expected usable format.
        for (node, format, usable) in [(1, 2, 1), (2, 2, 2), (2, 1, 1), (2, 2, 2)] {
            members.formats = members.formats.changed(
                &[(id(node), announced(format, 0))].into(),
                [1, 2].map(id).into_iter(),
            );
            assert_eq!(members.usable_format(), usable, "{members:?}");
        }
    }

    #[test]
    fn initial_members_agree_on_the_lowest_founding_format() {
        let announce = |formats: &Formats, node, reported| {
            formats.changed(&[(id(node), reported)].into(), [1, 2].map(id).into_iter())
        };
        let (new, old) = (Formats::founding(2), Formats::default());
        assert_eq!((new.founded_in(), new.in_force()), (2, 1));
        let both = announce(&announce(&new, 1, announced(2, 2)), 2, announced(2, 2));
        assert_eq!((both.founded_in(), both.in_force()), (2, 2));
        assert_eq!(
            announce(&both, 1, announced(FIRST_FORMAT, 0)).founded_in(),
            2,
            "a rollback"
        );
        // Node 2 announces format 2 without a founding format, so both replicas agree that the founding format is unknown.
        let [new, old] =
            [new, old].map(|own| announce(&announce(&own, 1, announced(2, 2)), 2, announced(2, 0)));
        assert_eq!((new.founded_in(), &new), (0, &old));
    }
}
