//! Which configuration decides that an entry is committed, computed from the changes that were committed before
//! it, and not from what any replica believes.

use std::collections::BTreeSet;

use multiraft_engine::block::{Entry, EntryKind};
use multiraft_engine::raft::conf_change::ConfChange;
use multiraft_engine::raft::membership::Membership;
use multiraft_engine::types::NodeId;

/// The configurations of a group that may decide now.
pub(super) struct InForce {
    /// The members of the first configuration.
    pub founders: BTreeSet<NodeId>,
    /// With every change that was committed.
    latest: Membership,
    /// Without the last one: a leader counts with it until it has applied the change.
    previous: Option<Membership>,
    /// The quorum is gone: who decides alone, until none of the others that were lost is a member.
    recovering: Option<(NodeId, BTreeSet<NodeId>)>,
    /// The survivors that the operators have named last. A member that the heir did not know yet is not among them.
    named: Option<BTreeSet<NodeId>>,
}

impl InForce {
    /// The group begins.
    pub fn new(membership: Membership) -> Self {
        Self {
            founders: membership.members.keys().copied().collect(),
            latest: membership,
            previous: None,
            recovering: None,
            named: None,
        }
    }

    /// The quorum is gone for good.
    pub fn on_quorum_lost(&mut self, heir: NodeId, survivors: &BTreeSet<NodeId>) {
        let all = self.latest.members.keys().copied();
        let lost = all.filter(|id| !survivors.contains(id)).collect();
        self.recovering = Some((heir, lost));
        self.named = None;
    }

    /// The operators name these survivors: the heir does not count on other members.
    pub fn on_survivors_named(&mut self, heir: NodeId, survivors: &BTreeSet<NodeId>) {
        if let Some((chosen, _)) = &mut self.recovering {
            *chosen = heir;
        }
        self.named = Some(survivors.clone());
    }

    /// Whether the group needs somebody who is lost. One that has no vote may stay a member where the recovery was cut
    /// short.
    pub fn is_recovering(&self) -> bool {
        self.recovering.as_ref().is_some_and(|(_, lost)| {
            let configuration = self.latest.configuration();
            lost.iter().any(|&id| configuration.votes(id))
        })
    }

    /// The members that are not lost, also those that have come since.
    pub fn present(&self) -> impl Iterator<Item = NodeId> {
        let lost = self.recovering.as_ref().map(|(_, lost)| lost);
        let members = self.latest.members.keys().copied();
        members.filter(move |id| lost.is_none_or(|lost| !lost.contains(id)))
    }

    /// All that may decide now.
    pub fn all(&self) -> impl Iterator<Item = &Membership> {
        self.previous.iter().chain([&self.latest])
    }

    /// An entry was committed: a change in it counts from the next entry on.
    pub fn on_committed(&mut self, entry: &Entry) {
        if entry.kind != EntryKind::ConfChange {
            return;
        }
        let change = ConfChange::decode(&entry.payload);
        let next = change
            .ok()
            .and_then(|change| self.latest.changed(&change, entry.index).ok());
        if let Some(next) = next {
            let mut previous = std::mem::replace(&mut self.latest, next);
            // Who is admitted with this change is the one whom the leader has met before.
            for (&id, &incarnation) in &self.latest.incarnations {
                previous.incarnations.entry(id).or_insert(incarnation);
            }
            self.previous = Some(previous);
        }
        let members = &self.latest.members;
        self.recovering.take_if(|(_, lost)| {
            lost.retain(|id| members.contains_key(id)); // one may come back as another
            self.latest.joint.is_none() && lost.is_empty()
        });
    }

    /// The heir has decided alone, so it removes each member that the operators have not named. An entry that it
    /// found uncommitted in its log may have added one.
    pub fn on_decided_alone(&mut self) {
        if let (Some((_, lost)), Some(named)) = (&mut self.recovering, &self.named) {
            let members = self.latest.members.keys();
            lost.extend(members.filter(|id| !named.contains(id)));
        }
    }

    /// Whether these holders of an entry commit it: a majority of each half of a joint configuration. A change is
    /// only ever logged by a leader that has applied the one before.
    pub fn is_quorum(&self, kind: EntryKind, holds: impl Fn(NodeId, &Membership) -> bool) -> bool {
        let decides = |membership: &Membership| {
            let configuration = membership.configuration();
            let has_majority = |half: &BTreeSet<NodeId>| {
                let holders = half.iter().filter(|&&id| holds(id, membership)).count();
                half.is_empty() || 2 * holders > half.len()
            };
            configuration.halves().into_iter().all(has_majority)
        };
        let previous = self.previous.as_ref();
        decides(&self.latest) || (kind != EntryKind::ConfChange && previous.is_some_and(decides))
    }

    /// Whether the heir of a recovery holds an entry and may commit it alone. It may not once the survivors are a quorum.
    pub fn decides_alone(&self, holds: impl Fn(NodeId, &Membership) -> bool) -> bool {
        let is_alone = |(heir, lost): &(NodeId, BTreeSet<NodeId>)| {
            let configuration = self.latest.configuration();
            let needs_lost = |half: &BTreeSet<NodeId>| {
                let left = half
                    .difference(lost)
                    .filter(|id| self.named.as_ref().is_none_or(|named| named.contains(id)))
                    .count();
                !half.is_empty() && 2 * left <= half.len()
            };
            configuration.halves().into_iter().any(needs_lost) && holds(*heir, &self.latest)
        };
        self.recovering.as_ref().is_some_and(is_alone)
    }
}

impl std::fmt::Display for InForce {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let latest = self.latest.configuration();
        write!(
            f,
            "{:?} and {:?}, of entry {}",
            latest.voters, latest.outgoing, self.latest.index
        )
    }
}
