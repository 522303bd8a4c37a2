//! A log as it must be: what was written to it, in as few words as the rules need.

use std::collections::VecDeque;

use multiraft_engine::block::{Block, EntryKind};
use multiraft_engine::description::{Certainty, Description, Standing};
use multiraft_engine::raft::conf_change::ConfChange;
use multiraft_engine::traits::{GroupWrite, StoredGroup};
use multiraft_engine::types::{HardState, Index, Term};

/// A log entry as far as it matters here: its term and a hash of its payload, or none on a witness.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Seen {
    pub term: Term,
    pub hash: Option<u32>,
}

/// What a group's log holds, kept beside the real one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Shadow {
    pub hard_state: HardState,
    pub compacted: Index,
    compacted_term: Term,
    entries: VecDeque<Seen>,
    /// What the log says of the replica.
    pub description: Option<Description>,
    /// The changes of the membership among the entries.
    pub changes: Vec<(Index, ConfChange)>,
    /// The newest term in which the replica has acknowledged entries, and the last of them.
    pub acknowledged: (Term, Index),
    /// Nothing of the group is left, not even a vote.
    pub is_gone: bool,
}

impl Shadow {
    /// What is left of this log when it is given up.
    pub fn given_up(&self, hard_state: HardState) -> Self {
        let description = self.description.clone();
        Self {
            hard_state,
            description: description.map(|description| Description {
                standing: Standing::Quarantined,
                certainty: Certainty::Newcomer,
                ..description
            }),
            ..Self::default()
        }
    }

    /// Whether this log is that of a member that keeps its promises.
    pub fn is_member(&self) -> bool {
        let standing = self
            .description
            .as_ref()
            .map(|description| description.standing);
        standing == Some(Standing::Member)
    }

    /// How complete it is, as votes judge it (Raft §5.4.1).
    pub fn end(&self) -> (Term, Index) {
        let last = self.entries.back();
        (
            last.map_or(self.compacted_term, |entry| entry.term),
            self.last(),
        )
    }

    /// The changes of the membership behind `committed`.
    pub fn changes_after(&self, committed: Index) -> impl Iterator<Item = &ConfChange> {
        let changes = self.changes.iter();
        changes
            .filter(move |change| change.0 > committed)
            .map(|(_, change)| change)
    }

    pub fn last(&self) -> Index {
        Index(self.compacted.0 + self.entries.len() as u64)
    }

    pub fn get(&self, index: Index) -> Option<Seen> {
        let at = index.0.checked_sub(self.compacted.0 + 1)?;
        self.entries.get(usize::try_from(at).ok()?).copied()
    }

    /// Whether it has this entry, or a snapshot in its place.
    pub fn holds(&self, index: Index, term: Term) -> bool {
        self.compacted >= index || self.get(index).is_some_and(|entry| entry.term == term)
    }

    fn cut(&mut self, from: Index) {
        let keep = from.0.saturating_sub(self.compacted.0 + 1);
        self.entries
            .truncate(usize::try_from(keep).expect("in memory"));
        self.changes.retain(|change| change.0 < from);
    }

    pub fn write(&mut self, write: &GroupWrite) {
        if write.remove {
            let (state, kept) = (self.hard_state, write.hard_state);
            assert!(
                kept.map_or(state.term == Term::ZERO, |kept| kept.term >= state.term),
                "who has voted leaves and forgets it"
            );
            *self = Self {
                hard_state: HardState {
                    commit: Index::ZERO,
                    ..state
                },
                ..Self::default()
            };
        }
        self.is_gone = write.meta.is_none() && (write.remove || self.is_gone);
        if let Some(meta) = &write.meta {
            self.description = Some(Description::decode(meta).expect("as it was encoded"));
        }
        if let Some((index, term)) = write.restart_after {
            self.entries.clear();
            self.changes.clear();
            (self.compacted, self.compacted_term) = (index, term);
        }
        if let Some(index) = write.compact_to {
            while self.compacted < index
                && let Some(entry) = self.entries.pop_front()
            {
                (self.compacted, self.compacted_term) = (self.compacted.next(), entry.term);
            }
        }
        if let Some(from) = write.truncate_from {
            self.cut(from);
        }
        for block in &write.blocks {
            assert!(block.first() == self.last().next(), "a write with a gap");
            self.entries.extend(seen(block));
            let entries = block
                .entries()
                .filter(|entry| entry.kind == EntryKind::ConfChange);
            let change = |payload: &[u8]| ConfChange::decode(payload).ok();
            let changes = entries.filter_map(|entry| Some((entry.index, change(&entry.payload)?)));
            self.changes.extend(changes);
        }
        if let Some(state) = write.hard_state {
            let old = self.hard_state;
            assert!(state.term >= old.term, "a term went back");
            assert!(state.commit >= old.commit, "a commit index went back");
            let revoked = state.term == old.term && old.vote.is_some() && state.vote != old.vote;
            assert!(!revoked, "a vote was changed in term {}", state.term);
            self.hard_state = state;
        }
        // An acknowledged entry stays until a later leader replaces it.
        let (term, acknowledged) = self.acknowledged;
        let is_cut = write.truncate_from.is_some_and(|from| from <= acknowledged);
        assert!(
            self.hard_state.term > term || !(is_cut || self.last() < acknowledged),
            "entry {acknowledged} was acknowledged in term {term}, and is dropped in that term"
        );
    }

    /// Whether the real log, read back, says the same.
    pub fn matches(&self, stored: &StoredGroup) -> bool {
        let last = stored.terms.last().map_or(stored.compacted.0, |run| run.1);
        let terms = stored.terms.iter();
        let has_terms = terms.into_iter().all(|&(first, last, term)| {
            let indexes = first.0..=last.0;
            indexes
                .into_iter()
                .all(|i| self.get(Index(i)).is_some_and(|e| e.term == term))
        });
        last == self.last()
            && stored.compacted.0 == self.compacted
            && stored.hard_state == self.hard_state
            && has_terms
    }
}

pub(super) fn seen(block: &Block) -> impl Iterator<Item = Seen> {
    let term = block.term();
    let is_whole = *block != block.headers_only();
    let entries: Vec<_> = block.entries().collect();
    entries.into_iter().map(move |entry| Seen {
        term,
        hash: is_whole.then(|| crc32fast::hash(&entry.payload)),
    })
}
