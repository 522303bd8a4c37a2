//! The record of each term's leader: its log, and what its peers have told it.

use bytes::Bytes;
use multiraft_engine::block::EntryKind;
use multiraft_engine::types::{Index, Term};

use super::{ByNode, End, Node, Nodes, Rule, Verdict};

/// An entry's kind and payload.
pub(super) type Content = (EntryKind, Bytes);

/// One leader in one term.
#[derive(Default)]
pub(super) struct Leadership {
    pub term: Term,
    pub node: Node,
    /// The terms of its entries at its election, from index 1 on.
    pub inherited: Vec<Term>,
    /// Its own entries, as far as it has asked for their write.
    pub own: Vec<Content>,
    /// Its last entry.
    pub last: Index,
    /// The last entry that each peer has acknowledged.
    pub acknowledged: ByNode<Index>,
    /// The same, without the acknowledgements in doubt.
    pub acknowledged_while_sure: ByNode<Index>,
    /// The same, without the acknowledgements of newcomers.
    pub acknowledged_while_established: ByNode<Index>,
    /// The first entry that it can write after each node has last forgotten something, or has begun without a log.
    pub barriers: ByNode<Index>,
    /// Each replaced barrier, with its node and the last entry that the node had acknowledged under it.
    pub earlier_barriers: Vec<(Node, Index, Index)>,
    /// The last entry that each peer had acknowledged when it lost its log.
    pub forgotten: ByNode<Index>,
    /// The step in which each peer composed the newest message of this term that has arrived.
    pub heard: ByNode<Option<u64>>,
    /// Each round of heartbeats in a run with leases, and the time until which an echo of it binds its sender.
    pub rounds: Vec<(u64, u64)>,
    /// The end of each peer's promise that has arrived.
    pub leases: ByNode<u64>,
    pub has_handed_over: bool,
    /// The name of the history that begins with its first entry.
    pub founding: Option<u32>,
    /// The members that an operator has named, if it leads without an election.
    pub survivors: Option<Nodes>,
}

impl Leadership {
    /// The index of its first entry.
    pub fn first(&self) -> Index {
        Index(self.inherited.len() as u64 + 1)
    }

    pub fn term_at(&self, index: Index) -> Option<Term> {
        match index.0.checked_sub(1) {
            None => Some(Term::ZERO),
            Some(_) if index > self.last => None,
            Some(at) => Some(self.inherited.get(place(at)).copied().unwrap_or(self.term)),
        }
    }

    /// The time until which an echo of this round binds its sender.
    pub fn lease_of(&self, round: u64) -> u64 {
        let sent = self.rounds.iter().rfind(|it| it.0 == round);
        sent.map_or(0, |(_, until)| *until)
    }
}

pub(super) fn place(number: u64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}

/// All leaders of a run, in the order of their elections.
#[derive(Default)]
pub(super) struct Leaderships(Vec<Leadership>);

impl Leaderships {
    pub fn push(&mut self, leadership: Leadership) {
        self.0.push(leadership);
    }

    pub fn iter(&self) -> impl Iterator<Item = &Leadership> {
        self.0.iter()
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut Leadership> {
        self.0.iter_mut()
    }

    /// The newest term with a leader.
    pub fn newest(&self) -> Term {
        self.iter().map(|it| it.term).max().unwrap_or_default()
    }

    pub fn get(&self, term: Term) -> Option<&Leadership> {
        self.0.iter().rfind(|it| it.term == term)
    }

    pub fn get_mut(&mut self, term: Term) -> Option<&mut Leadership> {
        self.0.iter_mut().rfind(|it| it.term == term)
    }

    /// The leadership in which a node sends what only a leader may send.
    pub fn sent_by(&mut self, node: Node, term: Term) -> Verdict<&mut Leadership> {
        match self.get_mut(term).filter(|it| it.node == node) {
            Some(leadership) => Ok(leadership),
            None => {
                Rule::ElectionSafety.broken(format!("n{node} speaks as the leader of term {term}"))
            }
        }
    }

    /// The term of an entry in the log with this end.
    pub fn term_at(&self, (term, last): End, index: Index) -> Option<Term> {
        if index == Index::ZERO {
            return Some(Term::ZERO);
        }
        self.get(term).filter(|_| index <= last)?.term_at(index)
    }

    /// Whether the log with this end has this entry, or a snapshot in its place.
    pub fn holds(&self, end: End, (term, index): End) -> bool {
        self.term_at(end, index) == Some(term)
    }

    pub fn content(&self, (term, index): End) -> Option<&Content> {
        let leadership = self.get(term)?;
        leadership
            .own
            .get(place(index.0.checked_sub(leadership.first().0)?))
    }

    /// The number of configuration changes behind an index, in the log with this end.
    pub fn changes_after(&self, end: End, index: Index) -> usize {
        let content = |at| self.content((self.term_at(end, at)?, at));
        let contents = (index.0 + 1..=end.1.0).filter_map(|at| content(Index(at)));
        contents.filter(|it| it.0 == EntryKind::ConfChange).count()
    }
}
