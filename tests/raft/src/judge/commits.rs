//! Committed entries, and the configurations and states that follow from them.

use multiraft_engine::block::{Block, EntryKind};
use multiraft_engine::description::Standing;
use multiraft_engine::raft::conf_change::{Change, ConfChange};
use multiraft_engine::raft::effects::Snapshot;
use multiraft_engine::raft::{Group, RoleName};
use multiraft_engine::types::{Index, Term};

use super::elections::Promise;
use super::leadership::place;
use super::{Configuration, End, Judge, Node, Nodes, Rule, Situation, State, Verdict, View, id_of};

/// An entry that some leader has committed.
pub(super) struct Committed {
    term: Term,
    /// The term of that leader.
    by: Term,
    /// The state after it.
    state: State,
}

impl Judge {
    /// The highest commit index of any replica.
    pub fn commit(&self) -> Index {
        Index(self.committed.len() as u64)
    }

    /// The newest committed configuration.
    pub fn configuration(&self) -> Configuration {
        self.configuration_at(self.commit())
    }

    pub fn configuration_at(&self, index: Index) -> Configuration {
        let found = self.configurations.iter().rfind(|it| it.index <= index);
        *found.expect("the first one has index zero")
    }

    /// Whether any committed configuration has made this node a quorum.
    pub fn was_sole_voter(&self, node: Node) -> bool {
        let mut all = self.configurations.iter();
        all.any(|it| it.is_quorum(Nodes::of(node)))
    }

    fn record_of(&self, index: Index) -> Option<&Committed> {
        self.committed.get(place(index.0.checked_sub(1)?))
    }

    pub(super) fn committed_at(&self, index: Index) -> End {
        (
            self.record_of(index).map_or(Term::ZERO, |it| it.term),
            index,
        )
    }

    pub(super) fn is_committed(&self, entry: End) -> bool {
        entry.1 <= self.commit() && self.committed_at(entry.1) == entry
    }

    /// The state after a committed entry.
    pub(super) fn committed_state(&self, index: Index) -> Option<State> {
        let empty = (index == Index::ZERO).then(State::default);
        empty.or_else(|| Some(self.record_of(index)?.state))
    }

    pub(super) fn committed_in(&self, index: Index) -> Term {
        self.record_of(index).map_or(Term::ZERO, |it| it.by)
    }

    pub(super) fn check_commit(&mut self, node: Node, old: View, new: View) -> Verdict {
        if (new.commit, new.end) == (old.commit, old.end) {
            return Ok(());
        }
        let (term, index) = self.committed_at(new.commit.min(self.commit()));
        if !self.leaderships.holds(new.end, (term, index)) {
            return Rule::StateMachineSafety.broken(format!(
                "n{node} commits another entry in the place of {index}@{term}"
            ));
        }
        self.check_unconfirmed(node, old, new)?;
        if new.commit > self.commit() {
            for index in (self.commit().0 + 1..=new.commit.0).map(Index) {
                self.on_committed(node, new, index)?;
            }
            // A leader can commit and step down within one input.
            let role = if old.role == RoleName::Leader && old.term == new.term {
                old.role
            } else {
                new.role
            };
            self.check_quorum(node, old, View { role, ..new })?;
            self.check_later_leaders(new.term)?;
        }
        Ok(())
    }

    /// A replica's commit index is the first to cover an entry.
    fn check_quorum(&mut self, node: Node, before: View, view: View) -> Verdict {
        let (index, configuration) = (view.commit, self.configuration_at(view.membership));
        let leadership = self.leaderships.get(view.term);
        let Some(leadership) = leadership.filter(|_| view.role == RoleName::Leader) else {
            return Rule::Commit.broken(format!(
                "n{node} commits entry {index}, which no leader has committed"
            ));
        };
        let holders = self.holders(leadership, index);
        let is_alone = self.decides_alone(view.term, index.prev());
        let survivors = leadership.survivors.unwrap_or_default() & configuration.all();
        if !(configuration.is_quorum(holders) || (is_alone && (survivors - holders).is_empty())) {
            return Rule::Commit.broken(format!(
                "n{node} commits entry {index} of {configuration}, which only {holders} have stored"
            ));
        }
        if !is_alone && !self.is_held_despite_doubts(leadership, configuration, index, before) {
            return Rule::Doubt.broken(format!(
                "n{node} commits entry {index} of {configuration} with {holders}, of which too few are sure"
            ));
        }
        if !is_alone {
            self.check_remaining_holders(node, view, holders)?;
        }
        let needs_witness =
            !is_alone && !configuration.is_quorum(holders - configuration.witnesses);
        self.tally
            .count_if(needs_witness, Situation::WitnessDecides);
        Ok(())
    }

    fn on_committed(&mut self, leader: Node, view: View, index: Index) -> Verdict {
        let term = self
            .leaderships
            .term_at(view.end, index)
            .unwrap_or_default();
        let content = self.leaderships.content((term, index)).cloned();
        let before = self.committed_state(index.prev()).unwrap_or_default();
        let state = content.as_ref().map_or(before, |(kind, payload)| {
            before.after_parts((term, index), *kind, payload)
        });
        self.committed.push(Committed {
            term,
            by: view.term,
            state,
        });
        match content {
            Some((EntryKind::Normal, payload)) if payload.is_empty() => {}
            Some((EntryKind::Normal, payload)) => {
                self.check_not_failed((term, index))?;
                self.on_command_committed(&payload);
            }
            Some((EntryKind::ConfChange, payload)) => {
                let change = ConfChange::decode(&payload).expect("a core has encoded it");
                let before = self.configuration();
                if let Some(next) = before.after(&change, index) {
                    self.check_not_failed((term, index))?;
                    self.incarnations
                        .push(self.incarnations_after(&change, next));
                    self.tally
                        .count_if(term < view.term, Situation::InheritedChange);
                    let mut ends = self.records.iter().map(|it| it.disk.end);
                    let has_branch =
                        ends.any(|end| end.0 > term && !self.leaderships.holds(end, (term, index)));
                    self.tally.count_if(has_branch, Situation::ChangeOverBranch);
                    self.on_configuration(leader, before, next)?;
                    self.count_again(&change, before, next);
                }
            }
            Some((EntryKind::Noop, _)) | None => {}
        }
        Ok(())
    }

    fn on_configuration(
        &mut self,
        leader: Node,
        before: Configuration,
        next: Configuration,
    ) -> Verdict {
        let members = (next.voters | next.learners) & before.all();
        if (members & next.witnesses) != (members & before.witnesses)
            || !(next.learners & next.witnesses).is_empty()
        {
            return Rule::Configuration.broken(format!(
                "entry {} turns a witness into a member with data, or the reverse",
                next.index
            ));
        }
        self.configurations.push(next);
        let mut added = (next.all() - before.all()).iter();
        let is_present = |node: Node| self.records[node].memory.standing == Standing::Member;
        self.tally.count_if(
            added.clone().any(is_present),
            Situation::AddedBeforeDeletion,
        );
        let switches = |node: Node| self.records[node].was_witness != next.witnesses.contains(node);
        self.tally.count_if(
            added.clone().any(|node| is_present(node) && switches(node)),
            Situation::RoleSwitched,
        );
        self.tally.count_if(
            added.any(|node| self.records[node].was_deleted),
            Situation::Rejoining,
        );
        self.tally
            .count_if(!next.outgoing.is_empty(), Situation::Joint);
        self.tally
            .count_if(!next.voting().contains(leader), Situation::LeaderRemoved);
        Ok(())
    }

    /// A wiped node counts again from the change that ends the record of its former incarnation.
    fn count_again(&mut self, change: &ConfChange, before: Configuration, next: Configuration) {
        for node in before.all().iter() {
            let has_ended = !next.all().contains(node)
                || (change.changes.contains(&Change::Replace(id_of(node)))
                    && !self.is_disowned(node, next.index));
            if has_ended && !self.counts(node) {
                self.records[node].counted_from = next.index;
                self.tally.count(Situation::WipedReplaced);
            }
        }
    }

    /// A leader can commit after its successor's election.
    fn check_later_leaders(&self, term: Term) -> Verdict {
        let (entry, index) = self.committed_at(self.commit());
        let mut later = self.leaderships.iter().filter(|it| it.term > term);
        match later.find(|it| it.term_at(index) != Some(entry)) {
            Some(it) => Rule::LeaderCompleteness.broken(format!(
                "n{} was elected in term {} without the committed entry {index}@{entry}",
                it.node, it.term
            )),
            None => Ok(()),
        }
    }

    /// Whether a quorum has acknowledged an entry that its leader may not commit yet (Raft Figure 8).
    pub(super) fn has_old_term_on_quorum(&self, term: Term, index: Index) -> bool {
        self.leaderships.get(term).is_some_and(|it| {
            (self.commit().next()..it.first()).contains(&index)
                && self.configuration().is_quorum(self.holders(it, index))
        })
    }

    pub(super) fn check_membership(
        &self,
        node: Node,
        raft: &Group,
        old: View,
        new: View,
    ) -> Verdict {
        if new.standing != Standing::Member {
            return Ok(());
        }
        let due = self.configuration_at(new.membership.max(new.applied));
        let is_new = (new.standing, new.membership) != (old.standing, old.membership);
        if due.index == new.membership && !is_new {
            return Ok(());
        }
        let own = Configuration::of(raft.membership());
        if own == due {
            return self.check_incarnations(node, raft.membership());
        }
        Rule::Configuration.broken(format!(
            "n{node} has {own} of entry {}, but entry {} gives {due}",
            own.index, due.index
        ))
    }

    /// A leader, whose first entry is `first`, logs a change.
    pub(super) fn check_change(&self, node: Node, first: Index, (term, index): End) -> Verdict {
        let record = &self.records[node];
        let (commit, applied) = (record.memory.commit, record.max_applied);
        if commit < first || self.leaderships.changes_after((term, index), applied) > 1 {
            return Rule::OneChange.broken(format!(
                "n{node} logs a change as entry {index}@{term}, with commit index {commit} and applied index {applied}"
            ));
        }
        Ok(())
    }

    /// A replica that holds a change has stored that the one before it is committed. It could otherwise campaign two
    /// configurations behind.
    pub(super) fn check_pending_changes(&self, node: Node, disk: View) -> Verdict {
        if self.leaderships.changes_after(disk.end, disk.commit) > 1 {
            return Rule::OneChange.broken(format!(
                "the disk of n{node} has two changes behind its commit index {}",
                disk.commit
            ));
        }
        Ok(())
    }

    pub(super) fn check_snapshot(&self, node: Node, snapshot: &Snapshot) -> Verdict {
        let Snapshot { index, term, .. } = *snapshot;
        if !self.is_committed((term, index)) {
            return Rule::StateMachineSafety.broken(format!(
                "n{node} has a snapshot {index}@{term} that is not of the committed entries"
            ));
        }
        let (own, due) = (
            Configuration::of(&snapshot.membership),
            self.configuration_at(index),
        );
        if own != due {
            return Rule::Configuration.broken(format!(
                "the snapshot {index}@{term} of n{node} has {own} of entry {}, and not {due}",
                own.index
            ));
        }
        Ok(())
    }

    /// A core hands entries to its apply stage.
    pub(super) fn check_applied(&mut self, node: Node, blocks: &[Block]) -> Verdict {
        for block in blocks {
            let (record, entry) = (self.records[node], (block.term(), block.last()));
            let (term, last) = entry;
            if block.first() != record.handed.next()
                || last > self.commit()
                || self.committed_at(last) != entry
            {
                let handed = record.handed;
                return Rule::StateMachineSafety.broken(format!(
                    "n{node} applies the entries {} to {last} of term {term} after entry {handed}",
                    block.first()
                ));
            }
            if !self.leaderships.holds(record.disk.end, entry) {
                return Rule::Durability.broken(format!(
                    "n{node} applies entry {last} before its disk has it"
                ));
            }
            self.records[node].handed = last;
        }
        self.check_contents(node, blocks)
    }

    /// A shard deletes its replica, by the configuration with this index or on an operator's word. A crash can still undo that.
    pub fn on_deleted(&mut self, node: Node, index: Index, is_discarded: bool) -> Verdict {
        let (told, record) = (self.configuration_at(index), self.records[node]);
        self.on_crashed(node);
        self.records[node].promise = Promise::NONE;
        self.records[node].was_deleted = true;
        self.records[node].told_removal = None;
        self.tally.count(Situation::Deleted);
        // A joining replica has acknowledged nothing, and may go by its own decision.
        let gives_up =
            (record.memory.standing, record.memory.membership) == (Standing::Joining, index);
        if is_discarded || gives_up || record.is_set_aside {
            return Ok(());
        }
        let has_led = self.leaderships.iter().any(|it| it.node == node);
        if has_led && told.all() == Nodes::of(node) {
            self.has_ended = true;
            return Ok(()); // the last member ends its group, and may lose its office in the same turn
        }
        let is_uncounted = self.is_disowned(node, index);
        let informed = (1..=self.setup.nodes).filter(|&it| self.records[it].described >= index);
        let is_removed = told.index == index
            && !told.all().contains(node)
            && (index == Index::ZERO || told.is_quorum(informed.collect()));
        if !(is_removed || is_uncounted) {
            return Rule::Removal.broken(format!("n{node} is deleted by {told} of entry {index}"));
        }
        // Entries that are not on its disk are not acknowledged, and count as lost messages. A log that contradicts a committed entry
        // adds nobody. It stays on the disk until the write of a leader's snapshot replaces it.
        let (end, commit) = (record.disk.end, self.commit());
        let may_commit = self.leaderships.holds(end, self.committed_at(commit));
        if !record.is_wiped && may_commit && self.leaderships.changes_after(end, commit) > 0 {
            return Rule::Removal.broken(format!("n{node} is deleted by entry {index}, but holds a later change that may add it again"));
        }
        let is_return = |it: &&Configuration| {
            it.index > index.max(record.counted_from)
                && it.all().contains(node)
                && (it.index <= record.joined
                    || self
                        .leaderships
                        .holds(record.disk.end, self.committed_at(it.index)))
        };
        match self.configurations.iter().find(is_return) {
            Some(it) => Rule::Removal.broken(format!(
                "n{node} is deleted by entry {index}, but has had its return in entry {}",
                it.index
            )),
            None => Ok(()),
        }
    }
}
