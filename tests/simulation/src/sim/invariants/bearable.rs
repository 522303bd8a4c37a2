//! What a group can still bear to lose, so that many things may be broken at once and every seed has an answer.
//!
//! Raft keeps its promises as long as a quorum keeps theirs. So a replica may forget its log and its vote, or its
//! state, only if in each configuration that may come to decide:
//!
//! 1. a majority of each half remembers all that it has promised: it meets every quorum that committed an entry.
//!    Beside a loss, a newcomer is not part of that majority, because its vote counts only with all others;
//! 2. somebody with data is left who can lead. That is so when a majority has data; else, beside witnesses and
//!    replicas without their state, one must have the longest log of all.
//!
//! The configurations are those in force, and what any change makes of them that is in some log, or may still get
//! into one. The same rule judges changes of the membership: else 1. node 3 of {1, 2, 3} forgets all, 2. an operator
//! removes 2, and 3. nobody can ever decide anything in {1, 3}.

use std::collections::BTreeSet;

use multiraft_engine::description::{Certainty, Description, Standing};
use multiraft_engine::raft::conf_change::{Change, ConfChange};
use multiraft_engine::raft::membership::{Configuration, Membership};
use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::{GroupId, Index, NodeId};

use super::{Invariants, Shadow};

/// Configurations that are looked at; where there are more, nothing is borne.
const MAX_CONFIGURATIONS: usize = 60;

/// What a replica is to lose.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Loss {
    /// Nothing: only the membership changes.
    Nothing,
    /// Its log, its vote and its state.
    Everything(NodeId),
    /// Its state.
    State(NodeId),
}

impl Invariants {
    /// Whether a group goes on, with all that was committed, after this loss. `wished` are changes of the
    /// membership that somebody was asked for; `has_state` knows who has not lost it before.
    pub fn can_bear(
        &self,
        group: GroupId,
        loss: Loss,
        wished: &[ConfChange],
        has_state: impl Fn(NodeId) -> bool,
    ) -> bool {
        let memberships = self.possible(group, wished);
        let remembers = |id: NodeId, membership: &Membership| {
            loss != Loss::Everything(id) && self.remembers(id, group, membership)
        };
        let has_data = |id: NodeId, membership: &Membership| {
            let losses = [Loss::Everything(id), Loss::State(id)];
            // An enrolled member that has not taken part yet has lost nothing.
            let is_absent = self.is_enrolled && self.is_blank(id, group);
            let is_whole = is_absent || self.is_whole(id, group, membership);
            !losses.contains(&loss) && is_whole && has_state(id)
        };
        let bears = |(membership, configuration): &(Membership, Configuration)| {
            let is_data = |id: &&NodeId| configuration.may_lead(**id) && has_data(**id, membership);
            let halves = configuration.halves();
            let mut halves = halves.iter().filter(|half| !half.is_empty());
            let is_majority = |count: usize, half: &BTreeSet<NodeId>| 2 * count > half.len();
            let mut has_majority_of_data = true;
            let remember = halves.all(|half| {
                let data = half.iter().filter(is_data).count();
                has_majority_of_data &= is_majority(data, half);
                let intact = half.iter().filter(|&&id| remembers(id, membership));
                let voting = intact
                    .clone()
                    .filter(|&&id| !self.may_be_newcomer(id, group));
                intact.count() == half.len() || is_majority(voting.count(), half)
            });
            let mut heirs = configuration.voters.iter().filter(is_data);
            // The last member that leaves ends its group, and a member that has forgotten everything cannot continue it.
            let members = membership.members.keys();
            let members: Vec<NodeId> = members
                .copied()
                .filter(|&id| remembers(id, membership))
                .collect();
            let ends = members.len() == 1
                && (wished.iter()).any(|wish| wish.changes == [Change::Remove(members[0])]);
            remember
                && !ends
                && (has_majority_of_data || heirs.any(|&id| self.has_longest_log(id, group)))
        };
        memberships.len() <= MAX_CONFIGURATIONS && memberships.iter().all(bears)
    }

    /// A member that has all that anybody has of a group, and the other members that vote; only while every replica
    /// remembers everything and knows the newest membership.
    pub fn heir(
        &self,
        group: GroupId,
        has_state: impl Fn(NodeId) -> bool,
    ) -> Option<(NodeId, Vec<NodeId>)> {
        let latest = self.in_force[&group].all().last()?;
        let configuration = latest.configuration();
        let knows = |&id: &NodeId| {
            let description = self.log(id, group).and_then(|log| log.description.as_ref());
            let known = description.map(|description| description.membership.index);
            self.is_whole(id, group, latest) && known == Some(latest.index)
        };
        let is_stable = self.logged(group).next().is_none();
        if configuration.is_joint() || !is_stable || !latest.members.keys().all(knows) {
            return None;
        }
        let voters = &configuration.voters;
        let mut heirs = voters
            .iter()
            .filter(|&&id| configuration.may_lead(id) && has_state(id));
        let heir = *heirs.find(|&&id| self.has_longest_log(id, group))?;
        let others: Vec<NodeId> = voters.iter().copied().filter(|&id| id != heir).collect();
        (!others.is_empty()).then_some((heir, others))
    }

    /// Whether every other replica knows which life of a node's data is the member, so that none takes its next one
    /// for it.
    pub fn is_known(&self, id: NodeId, group: GroupId) -> bool {
        let incarnation = self.disks.get(&id).map(|disk| disk.incarnation);
        let knows = |&node: &NodeId| {
            let description = self
                .log(node, group)
                .and_then(|log| log.description.as_ref());
            description.is_none_or(|description| {
                let membership = &description.membership;
                let is_member = membership.configuration().contains(id);
                !is_member || membership.incarnations.get(&id) == incarnation.as_ref()
            })
        };
        let members = self.in_force[&group].all().flat_map(|m| m.members.keys());
        incarnation.is_some() && members.into_iter().all(knows)
    }

    /// Whether every other member has had a log. A member without one knows no life of any node. That a leader has admitted
    /// its present life proves nothing: a replica whose disk hangs answers heartbeats.
    pub fn have_others_begun(&self, id: NodeId, group: GroupId) -> bool {
        self.in_force[&group].all().all(|membership| {
            membership.members.keys().all(|&node| {
                node == id
                    || self.has_log(node, group)
                    || self.past.contains_key(&(node, group))
                    || (membership.incarnations.contains_key(&node)
                        && !self.remembers(node, group, membership))
            })
        })
    }

    /// Whether a node's replica counts in the newest membership, and has forgotten nothing.
    pub fn is_back(&self, id: NodeId, group: GroupId) -> bool {
        let latest = self.in_force[&group].all().last();
        latest.is_some_and(|latest| self.is_whole(id, group, latest))
    }

    /// Whether a repair has ever discarded the node's log of the group.
    pub fn has_lost_log(&self, id: NodeId, group: GroupId) -> bool {
        self.losses.contains_key(&(id, group))
    }

    /// Whether a node is a member now.
    pub fn is_member(&self, id: NodeId, group: GroupId) -> bool {
        let latest = self.in_force[&group].all().last();
        latest.is_some_and(|latest| latest.members.contains_key(&id))
    }

    /// The membership with every change that was committed.
    pub fn latest(&self, group: GroupId) -> &Membership {
        let latest = self.in_force[&group].all().last();
        latest.expect("one is in force")
    }

    /// Whether a node is in a configuration that may come to decide, by the changes that are logged.
    pub fn may_count(&self, id: NodeId, group: GroupId) -> bool {
        let possible = self.possible(group, &[]);
        possible.iter().any(|(_, known)| known.contains(id))
    }

    /// Whether a node has its first disk, and never had a log of the group on it.
    pub fn is_blank(&self, id: NodeId, group: GroupId) -> bool {
        let has_had = self.has_log(id, group) || self.past.contains_key(&(id, group));
        !has_had && !self.wipes.contains_key(&id)
    }

    /// The voters that have never had the group's state, in each half of each membership that may decide.
    pub fn absent_voters(&self, group: GroupId) -> impl Iterator<Item = (NodeId, &PeerAddress)> {
        let has_taken_part = move |id: NodeId| {
            let past = self.past.get(&(id, group)).into_iter().flatten();
            let mut logs = past.map(|past| &past.log).chain(self.log(id, group));
            logs.any(Shadow::is_member)
        };
        self.deciding(group).flat_map(move |membership| {
            let addresses = membership.addresses();
            addresses
                .filter(move |&(id, _)| !has_taken_part(id) && membership.configuration().votes(id))
        })
    }

    /// Whether each voter that has kept its disk has applied the newest membership, so that none counts by an earlier one.
    fn is_latest_known(&self, group: GroupId) -> bool {
        let latest = self.latest(group);
        let knows = |id: &NodeId| {
            let description = self
                .log(*id, group)
                .and_then(|log| log.description.as_ref());
            let known = description.map(|description| description.membership.index);
            self.wipes.contains_key(id) || known == Some(latest.index)
        };
        let configuration = latest.configuration();
        configuration.halves().into_iter().flatten().all(knows)
    }

    /// Whether a node knows more of a group than how it began.
    pub fn knows_changes(&self, id: NodeId, group: GroupId) -> bool {
        let log = self.log(id, group);
        let description = log.and_then(|log| log.description.as_ref());
        description.is_some_and(|description| description.membership.index > Index::ZERO)
    }

    /// Up to where a node's log is compacted: only its state has what was there.
    pub fn compacted(&self, id: NodeId, group: GroupId) -> Index {
        self.log(id, group).map_or_default(|log| log.compacted)
    }

    fn log(&self, id: NodeId, group: GroupId) -> Option<&Shadow> {
        self.disks
            .get(&id)
            .and_then(|disk| disk.durable.get(&group))
    }

    /// Whether a node is a newcomer, or becomes one by joining. An absent founder bootstraps the group instead.
    /// A replica that the group has removed may be deleted at any moment, even if it is added again.
    fn may_be_newcomer(&self, id: NodeId, group: GroupId) -> bool {
        let is_founding = self.in_force[&group].founders.contains(&id) && self.is_blank(id, group);
        let log = self.log(id, group).filter(|log| log.is_member());
        let stays = |description: &Description| {
            let all = self.in_force[&group].all();
            let mut since = all.filter(|it| it.index >= description.membership.index);
            description.certainty != Certainty::Newcomer
                && since.all(|it| it.configuration().contains(id))
        };
        !is_founding
            && !log
                .and_then(|log| log.description.as_ref())
                .is_some_and(stays)
    }

    /// Whether this replica is a member that has forgotten nothing.
    fn is_whole(&self, id: NodeId, group: GroupId, membership: &Membership) -> bool {
        let is_member = self.log(id, group).is_some_and(Shadow::is_member);
        is_member && self.remembers(id, group, membership)
    }

    /// Whether a replica has forgotten nothing that it has promised in this membership. Who is new to it has
    /// promised nothing yet.
    fn remembers(&self, id: NodeId, group: GroupId, membership: &Membership) -> bool {
        let description = self.log(id, group).and_then(|log| log.description.as_ref());
        let standing = description.map(|description| description.standing);
        let life = self.disks.get(&id).map(|disk| disk.incarnation);
        let is_same = match membership.incarnations.get(&id) {
            Some(&admitted) => life == Some(admitted),
            None => !self.wipes.contains_key(&id) || standing == Some(Standing::Joining),
        };
        is_same && standing != Some(Standing::Quarantined)
    }

    fn has_longest_log(&self, id: NodeId, group: GroupId) -> bool {
        let own = self.log(id, group);
        let all = self
            .disks
            .values()
            .filter_map(|disk| disk.written.get(&group));
        own.is_some_and(|own| all.into_iter().all(|other| other.end() <= own.end()))
    }

    /// The changes of a group that are in some log and not committed.
    fn logged(&self, group: GroupId) -> impl Iterator<Item = &ConfChange> {
        let history = self.groups.get(&group);
        let committed = history.map_or(0, |history| history.committed.len());
        let disks = self.disks.values();
        let logs = disks.filter_map(move |disk| disk.written.get(&group));
        logs.flat_map(move |log| log.changes_after(Index(committed as u64)))
    }

    /// The memberships in force by which a replica may still count votes.
    fn deciding(&self, group: GroupId) -> impl Iterator<Item = &Membership> {
        let is_settled = self.is_enrolled && self.is_latest_known(group);
        let latest = self.latest(group).index;
        let in_force = self.in_force[&group].all();
        in_force.filter(move |m| !is_settled || m.index == latest)
    }

    /// The memberships in force, and all that changes can make of them which are logged, or wished for.
    fn possible(&self, group: GroupId, wished: &[ConfChange]) -> Vec<(Membership, Configuration)> {
        let mut changes = vec![ConfChange::default()]; // joint configurations are left
        for change in self.logged(group).chain(wished) {
            let change = ConfChange {
                expected: None,
                ..change.clone()
            };
            if !changes.contains(&change) {
                changes.push(change);
            }
        }
        let with_configuration = |membership: Membership| {
            let configuration = membership.configuration();
            (membership, configuration)
        };
        let in_force = self.deciding(group).cloned();
        let mut all: Vec<_> = in_force.map(with_configuration).collect();
        let mut from = 0;
        while from < all.len() && all.len() <= MAX_CONFIGURATIONS {
            for change in &changes {
                let present = &all[from].0;
                let next = present.changed(change, present.index).ok();
                let next = next.map(with_configuration);
                all.extend(next.filter(|next| all.iter().all(|known| known.1 != next.1)));
            }
            from += 1;
        }
        all
    }
}
