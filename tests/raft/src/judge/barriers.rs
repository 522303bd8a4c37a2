//! The barrier of a joining or quarantined replica: a committed entry that the group has named after the replica began.

use multiraft_engine::description::Standing;
use multiraft_engine::types::{Index, Term};

use super::{Configuration, End, Judge, Node, Nodes, Rule, Verdict, View};

impl Judge {
    /// A barrier arrives, with the term of its message.
    pub(super) fn on_barrier(&mut self, node: Node, nonce: u64, entry: End) {
        let record = &mut self.records[node];
        record.has_barrier |= entry.1 >= record.started_at;
        if record.question == Some(nonce) && record.memory.standing == Standing::Joining {
            let (term, index) = record.barrier.unwrap_or(entry);
            record.barrier = Some((term.min(entry.0), index.min(entry.1)));
        }
    }

    /// Whether a voter may name this index as a barrier without a quorum: it is that of a configuration, from which on each
    /// quorum has included the voter.
    pub(super) fn may_name_alone(&self, voter: Node, index: Index) -> bool {
        let needs_voter = |it: &Configuration| !it.is_quorum(it.voting() - Nodes::of(voter));
        let mut since = self.configurations.iter().filter(|it| it.index >= index);
        index > Index::ZERO && self.configuration_at(index).index == index && since.all(needs_voter)
    }

    /// Such a barrier need not cover each committed entry.
    pub(super) fn on_named_alone(&mut self, asker: Node, index: Index) {
        let record = &mut self.records[asker];
        record.started_at = record.started_at.min(index);
    }

    /// A replica confirms a term to its leader. A joining one may do so only from the term of its barrier on.
    pub(super) fn check_joiner(&self, node: Node, act: &str, term: Term) -> Verdict {
        let record = &self.records[node];
        let is_covered = record.barrier.is_some_and(|barrier| barrier.0 <= term);
        if record.memory.standing == Standing::Joining && !is_covered {
            return Rule::Amnesia.broken(format!(
                "n{node} {act} in term {term}, although the group has named no barrier of that term or an earlier one"
            ));
        }
        Ok(())
    }

    /// A snapshot has made a joining replica a member.
    pub(super) fn check_admission(&self, node: Node, view: View) -> Verdict {
        let (term, index) = view.end;
        let barrier = self.records[node].barrier;
        if barrier.is_some_and(|it| it.1 <= index || it.0 < term) {
            return Ok(());
        }
        Rule::Amnesia.broken(format!(
            "n{node} is a member by the snapshot {index}@{term}, which does not cover a barrier"
        ))
    }
}
