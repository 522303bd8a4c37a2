//! What a node has stored beside its entries: its state, its snapshots, and what outlives a deleted replica.
//!
//! A crash can come at any time, so these rules hold after each write and each task, and not only at a start.

use std::hash::BuildHasher;

use multiraft_engine::block::{Entry, EntryKind};
use multiraft_engine::description::Standing;
use multiraft_engine::raft::effects::Snapshot;
use multiraft_engine::types::{Index, Term};
use rustc_hash::FxBuildHasher;

use super::{Judge, Node, Rule, Situation, Verdict, View, node_of};
use crate::model::{Contents, File, Replica};

/// The content of a state machine: a digest of all entries that it has applied, in their order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct State {
    /// The last of these entries.
    pub applied: Index,
    /// Zero without entries.
    pub digest: u64,
}

impl State {
    /// The state after one more entry.
    #[must_use]
    pub fn after(self, entry: &Entry) -> Self {
        self.after_parts((entry.term, entry.index), entry.kind, &entry.payload)
    }

    pub(super) fn after_parts(self, place: (Term, Index), kind: EntryKind, payload: &[u8]) -> Self {
        Self {
            applied: place.1,
            digest: FxBuildHasher.hash_one((self.digest, place, kind as u8, payload)),
        }
    }
}

impl Judge {
    /// A fault takes a member's state or snapshot. Its log may begin behind both from now on.
    pub fn on_data_lost(&mut self, node: Node) {
        self.records[node].has_lost_data = true;
        self.tally.count(Situation::StateLost);
    }

    /// Whether the node has taken a leader's snapshot since its start.
    pub fn has_installed(&self, node: Node) -> bool {
        self.records[node].installed > Index::ZERO
    }

    /// A write has become durable.
    pub fn on_written(&mut self, replica: &Replica) -> Verdict {
        let (node, old) = (replica.node, self.records[replica.node].disk);
        self.on_disk(replica)?;
        let record = &mut self.records[node];
        if replica.core().is_none() {
            record.memory = record.disk;
        }
        record.has_forgotten &= record.disk.is_in_doubt();
        Self::check_promises_kept(node, old, record.disk)?;
        self.check_storage(replica)
    }

    /// No write takes back a term or a vote, not even that of a deletion.
    fn check_promises_kept(node: Node, old: View, new: View) -> Verdict {
        let is_kept = old.vote.is_none_or(|vote| new.vote == Some(vote));
        if new.term > old.term || (new.term == old.term && is_kept) {
            return Ok(());
        }
        let (term, vote) = (old.term, old.vote.map_or(0, node_of));
        Rule::Durability.broken(format!(
            "the disk of n{node} loses its term {term} or its vote {vote}"
        ))
    }

    /// The state machine or the snapshot files may have changed.
    pub fn check_storage(&mut self, replica: &Replica) -> Verdict {
        let (node, contents) = (replica.node, replica.storage.contents());
        self.records[node].disk.applied = contents.durable.applied;
        if self.records[node].is_set_aside || self.records[node].was_set_aside {
            return Ok(());
        }
        // The state of a removed replica only waits for its deletion. A recovery may have dropped its last entries meanwhile.
        if replica.exists() || !self.has_recovery() {
            self.check_state(node, "state", contents.state)?;
        }
        // A file of the history that a recovery has ended can still arrive. No core installs it.
        let is_of_history = |file: &&File| {
            let Snapshot { term, index, .. } = file.snapshot;
            !self.has_recovery() || self.is_committed((term, index))
        };
        for file in contents.files.iter().filter(is_of_history) {
            self.check_state(node, "snapshot", file.state)?;
            self.check_snapshot(node, &file.snapshot)?;
        }
        if replica.standing() == Standing::Member && !replica.disk.description.is_witness {
            self.check_restart(replica, &contents)?;
        }
        Ok(())
    }

    /// A state has the committed entries up to its last one, each once.
    pub(super) fn check_state(&self, node: Node, what: &str, state: State) -> Verdict {
        if self.committed_state(state.applied) == Some(state) {
            return Ok(());
        }
        Rule::StateMachineSafety.broken(format!(
            "the {what} of n{node} is not that of the committed entries up to {}",
            state.applied
        ))
    }

    /// A member could start from what is durable.
    fn check_restart(&self, replica: &Replica, contents: &Contents) -> Verdict {
        let (node, applied) = (replica.node, contents.durable.applied);
        let (record, begin) = (&self.records[node], replica.disk.log.compacted.0);
        let disk = record.disk;
        if applied > disk.end.1 {
            return Rule::Storage.broken(format!(
                "the state of n{node} has entry {applied}, which its log lacks"
            ));
        }
        let due = self.configuration_at(applied).index;
        // A start takes the membership of a snapshot that the state covers.
        let covers = |it: &File| (due.max(begin)..=applied).contains(&it.snapshot.index);
        if due > disk.membership && !contents.files.iter().any(covers) {
            return Rule::Storage.broken(format!(
                "the state of n{node} has change {due}, but its log has the membership of entry {}",
                disk.membership
            ));
        }
        let mut files = contents.files.iter().map(|it| it.snapshot.index);
        let has_base = begin <= applied || files.any(|index| (begin..=disk.end.1).contains(&index));
        if has_base || record.has_lost_data || record.was_witness {
            return Ok(());
        }
        Rule::Storage.broken(format!(
            "the log of n{node} begins after entry {begin}, which neither its durable state nor a snapshot has"
        ))
    }

    /// A node has no work left.
    pub(super) fn check_idle(&self, replica: &Replica) -> Verdict {
        let (node, contents) = (replica.node, replica.storage.contents());
        let applied = contents.state.applied;
        let Some(core) = replica.core() else {
            if applied == Index::ZERO && contents.files.is_empty() {
                return Ok(());
            }
            return Rule::Storage.broken(format!(
                "n{node} keeps the state or a snapshot of a deleted replica"
            ));
        };
        let log = core.log();
        let has_state =
            !(log.needs_or_restores_snapshot() || log.is_halted() || contents.is_damaged);
        let reported = match &replica.process {
            Some(process) => process.reported_applied().unwrap_or_default(),
            None => Index::default(),
        };
        if has_state && !replica.disk.description.is_witness && reported != applied {
            return Rule::Storage.broken(format!(
                "n{node} takes entry {reported} for applied, but its state ends with entry {applied}"
            ));
        }
        let (memory, disk) = (self.records[node].memory, self.records[node].disk);
        if (memory.standing, memory.membership) == (disk.standing, disk.membership) {
            return Ok(());
        }
        Rule::Storage.broken(format!(
            "n{node} is {:?} by entry {}, but its log says {:?} by entry {}",
            memory.standing, memory.membership, disk.standing, disk.membership
        ))
    }
}
