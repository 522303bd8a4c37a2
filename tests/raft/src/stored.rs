//! The model disk of a replica, for scripts and for the search.

use bytes::Bytes;
use multiraft_engine::block::{Block, Entry};
use multiraft_engine::description::{Description, Standing};
use multiraft_engine::raft::membership::Membership;
use multiraft_engine::traits::{GroupWrite, StoredGroup};
use multiraft_engine::types::{GroupId, HardState, Index, Term};

/// What a log holds of the group.
#[derive(Clone)]
pub struct Disk {
    pub log: StoredLog,
    /// `None`: the log does not know the group.
    pub meta: Option<Bytes>,
    /// What `meta` says. A node that never had a replica counts as one that has left.
    pub description: Description,
    /// The log has been cut since the last write of `meta`.
    pub may_have_forgotten: bool,
    /// A peer has proved a rollback since the last write of `meta`. Only the judge reads this.
    pub is_proven_outdated: bool,
}

impl Default for Disk {
    fn default() -> Self {
        Self {
            log: StoredLog::default(),
            meta: None,
            description: Description::new(Standing::Left, Membership::default()),
            may_have_forgotten: false,
            is_proven_outdated: false,
        }
    }
}

impl Disk {
    /// The disk of a replica with this log and this description.
    pub fn new(log: StoredLog, description: Description) -> Self {
        Self {
            log,
            meta: Some(description.encode()),
            description,
            may_have_forgotten: false,
            is_proven_outdated: false,
        }
    }

    /// Stores another description, as a shard does with a write.
    pub fn describe(&mut self, change: impl FnOnce(&mut Description)) {
        change(&mut self.description);
        self.meta = Some(self.description.encode());
    }

    pub fn write(&mut self, write: &GroupWrite) {
        if write.remove {
            *self = Self::default();
        }
        if let Some(meta) = &write.meta {
            self.description = Description::decode(meta).expect("a shard has encoded it");
            (self.meta, self.may_have_forgotten) = (Some(meta.clone()), false);
            self.is_proven_outdated = false;
        }
        assert!(
            self.meta.is_some() || write.remove,
            "a shard writes to a group that its log does not know"
        );
        self.log.write(write);
    }
}

/// The part of a replica that a log keeps across a crash.
#[derive(Debug, Clone, Default)]
pub struct StoredLog {
    /// The entry before the first one kept.
    pub compacted: (Index, Term),
    /// From there on.
    pub entries: Vec<Entry>,
    /// The entries that were written without their payloads, for a witness.
    pub headers: Vec<Index>,
    /// An entry that cannot be read.
    pub damaged: Option<Index>,
    /// Term, vote, commit index.
    pub hard_state: HardState,
}

impl StoredLog {
    /// The log of a deleted replica, which keeps only its term and vote.
    pub fn with_vote_of(state: HardState) -> Self {
        Self {
            hard_state: HardState {
                commit: Index::ZERO,
                ..state
            },
            ..Self::default()
        }
    }

    /// Index of the first entry.
    pub fn first(&self) -> Index {
        self.compacted.0.next()
    }

    /// Index of the last entry; before the first if there is none.
    pub fn last(&self) -> Index {
        self.entries.last().map_or(self.compacted.0, |e| e.index)
    }

    /// The term of the last entry.
    pub fn last_term(&self) -> Term {
        self.entries.last().map_or(self.compacted.1, |e| e.term)
    }

    pub fn write(&mut self, write: &GroupWrite) {
        if let Some(after) = write.restart_after {
            self.entries.clear();
            self.compacted = after;
        }
        if let Some(index) = write.compact_to {
            self.compact(index);
        }
        if let Some(from) = write.truncate_from {
            self.entries.retain(|entry| entry.index < from);
        }
        let last = self.entries.last().map_or(Index::ZERO, |entry| entry.index);
        self.headers.retain(|&index| index <= last);
        self.damaged.take_if(|index| *index > last);
        for block in &write.blocks {
            if block.is_headers_only() {
                self.headers.extend(block.entries().map(|it| it.index));
            }
            assert_eq!(block.first(), self.last().next(), "writes are gapless");
            self.entries.extend(block.entries());
        }
        if let Some(state) = write.hard_state {
            self.hard_state = state;
        }
    }

    pub fn compact(&mut self, index: Index) {
        if let Some(entry) = self.entries.iter().find(|entry| entry.index == index) {
            self.compacted = (index, entry.term);
            self.entries.retain(|entry| entry.index > index);
        }
    }

    /// The entries from `first` to `last`, each in a block of its own.
    pub fn blocks(&self, first: Index, last: Index) -> Vec<Block> {
        let entries = self.entries.iter();
        let wanted = entries.filter(|e| (first..=last).contains(&e.index));
        let one = |e: &Entry| {
            let block = Block::encode(e.index, e.term, &[(e.kind, e.payload.clone())]);
            if self.headers.contains(&e.index) {
                block.headers_only()
            } else {
                block
            }
        };
        wanted.map(one).collect()
    }

    /// What a real log reports at a start.
    pub fn stored(&self) -> StoredGroup {
        let mut terms: Vec<(Index, Index, Term)> = Vec::new();
        for entry in &self.entries {
            match terms.last_mut().filter(|run| run.2 == entry.term) {
                Some(run) => run.1 = entry.index,
                None => terms.push((entry.index, entry.index, entry.term)),
            }
        }
        StoredGroup {
            group: GroupId(1),
            meta: Bytes::new(),
            hard_state: self.hard_state,
            compacted: self.compacted,
            terms,
            may_have_forgotten: false,
        }
    }
}
