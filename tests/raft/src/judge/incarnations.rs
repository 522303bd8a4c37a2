//! The incarnations that the committed changes have recorded.

use multiraft_engine::description::Standing;
use multiraft_engine::raft::RoleName;
use multiraft_engine::raft::conf_change::{Change, ConfChange};
use multiraft_engine::raft::membership::Membership;
use multiraft_engine::types::Index;

use super::{ByNode, Configuration, Judge, Node, Rule, Verdict, View, id_of};

/// Zero: none is recorded.
pub(super) type Incarnations = ByNode<u64>;

impl Judge {
    fn incarnations_at(&self, index: Index) -> &Incarnations {
        let at = self.configurations.iter().rposition(|it| it.index <= index);
        &self.incarnations[at.unwrap_or(0)]
    }

    /// A record stays as long as its node takes part without a gap, and no change replaces it.
    pub(super) fn incarnations_after(
        &self,
        change: &ConfChange,
        next: Configuration,
    ) -> Incarnations {
        let mut records = *self.incarnations_at(next.index.prev());
        for (node, record) in records.iter_mut().enumerate().skip(1) {
            let (id, is_member) = (id_of(node), next.all().contains(node));
            let ends_record = |it: &Change| [Change::Remove(id), Change::Replace(id)].contains(it);
            let has_left = change.changes.iter().any(ends_record) && !next.outgoing.contains(node);
            if has_left || !is_member || *record == 0 {
                let named = change.incarnations.get(&id).filter(|_| is_member);
                *record = named.copied().unwrap_or(0);
            }
        }
        records
    }

    pub(super) fn is_recorded(&self, node: Node, configuration: Index) -> bool {
        self.incarnations_at(configuration)[node] != 0
    }

    /// Whether this configuration has recorded another incarnation than the node has now.
    pub(super) fn is_disowned(&self, node: Node, configuration: Index) -> bool {
        let record = &self.records[node];
        record.is_wiped
            && ![0, record.incarnation].contains(&self.incarnations_at(configuration)[node])
    }

    /// A heartbeat's commit index is bounded by what the node has acknowledged. A replica that cannot rule out a former
    /// incarnation may therefore commit only entries that the leader has sent to this process, or that its snapshot has.
    pub(super) fn check_unconfirmed(&self, node: Node, old: View, new: View) -> Verdict {
        let record = &self.records[node];
        let is_confirmed =
            |view: View| self.incarnations_at(view.membership)[node] == record.incarnation;
        let is_follower = old.standing == Standing::Member
            && old.role != RoleName::Leader
            && new.role == RoleName::Follower;
        let known = old.commit.max(record.offered).max(record.found_snapshot);
        if is_follower && !is_confirmed(old) && new.commit > known {
            return Rule::Amnesia.broken(format!(
                "n{node} commits entry {} by a heartbeat that may mean a former incarnation",
                new.commit
            ));
        }
        Ok(())
    }

    pub(super) fn are_all_recorded(&self) -> bool {
        let latest = self.configuration();
        latest.all().iter().all(|node| {
            let disk = self.records[node].disk;
            self.incarnations_at(latest.index)[node] != 0
                && (disk.standing, disk.membership) == (Standing::Member, latest.index)
        })
    }

    pub(super) fn check_incarnations(&self, node: Node, membership: &Membership) -> Verdict {
        let own = |other| {
            membership
                .incarnations
                .get(&id_of(other))
                .copied()
                .unwrap_or(0)
        };
        let due = self.incarnations_at(membership.index);
        match (1..=self.setup.nodes).find(|&other| own(other) != due[other]) {
            Some(other) => Rule::Configuration.broken(format!(
                "n{node} has the incarnation {} of n{other} after entry {}, and not {}",
                own(other),
                membership.index,
                due[other]
            )),
            None => Ok(()),
        }
    }
}
