//! The nodes that a group can do without. No rule is checked here.

use multiraft_engine::description::Standing;

use super::{Configuration, Judge, Node, Nodes};

impl Judge {
    /// Whether the newest committed configuration lacks the node, and the node holds no change that may add it again.
    pub fn is_former_member(&self, node: Node) -> bool {
        let record = &self.records[node];
        let holds_change = |end| self.leaderships.changes_after(end, self.commit()) > 0;
        !(self.configuration().all().contains(node)
            || holds_change(record.memory.end)
            || holds_change(record.disk.end))
    }

    /// Whether the other members can elect a leader and commit, in each configuration that one of them has or may get.
    ///
    /// A witness can hold an entry that no running voter with data has. Nobody is elected then.
    pub fn has_quorum_without(&self, absent: Nodes) -> bool {
        self.can_elect_without(absent, Configuration::is_quorum)
    }

    /// Like [`Self::has_quorum_without`], if a doubt makes each quorum need all voters.
    ///
    /// After a real loss, the only remaining copy of a change may be on the voter that it removes. The longest log may also be on a new
    /// voter that has not applied its promotion, and does not campaign. Nobody is elected in these cases.
    pub fn has_all_voters_without(&self, absent: Nodes) -> bool {
        let latest = self.configuration();
        let is_current = |node: Node| self.records[node].memory.membership == latest.index;
        let is_settled = self.forgetful().is_empty() || latest.voting().iter().all(is_current);
        let knows_its_vote = |node: Node| {
            let applied = self.configuration_at(self.records[node].memory.membership);
            applied.voting().contains(node)
        };
        let are_all = |it: &Configuration, voters: Nodes| {
            voters == it.voting() && voters.iter().all(knows_its_vote)
        };
        is_settled && self.can_elect_without(absent, are_all)
    }

    fn can_elect_without(
        &self,
        absent: Nodes,
        is_enough: impl Fn(&Configuration, Nodes) -> bool,
    ) -> bool {
        let view = |node: Node| self.records[node].memory;
        let latest = self.configuration();
        let present = (self.setup.all() - absent).iter();
        let present: Nodes = present
            .filter(|&node| view(node).standing == Standing::Member)
            .collect();
        let members = (present & latest.all()).iter().map(view);
        let oldest = members.map(|it| it.membership).min().unwrap_or_default();
        let known = self.configurations.iter().filter(|it| it.index >= oldest);
        let pending = present.iter().filter_map(|node| {
            let end = view(node).end;
            self.next_configuration(end, self.commit())
        });
        let can_elect = |configuration: Configuration| {
            let voters = present & configuration.voting();
            let end = |nodes: Nodes| nodes.iter().map(|node| view(node).end).max();
            let has_data = end(voters - configuration.witnesses) == end(voters);
            is_enough(&configuration, voters) && has_data
        };
        known.copied().chain(pending).all(can_elect)
    }
}
