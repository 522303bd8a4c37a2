//! Logs, their disks, and what a leader knows of them.

use multiraft_engine::block::{Block, EntryKind};
use multiraft_engine::raft::log::RaftLog;
use multiraft_engine::raft::{Group, RoleName};
use multiraft_engine::types::{Index, Term};

use super::leadership::Leadership;
use super::{Judge, Node, Nodes, Rule, Situation, Verdict, View, node_of};
use crate::model::Letter;

impl Judge {
    pub(super) fn check_log(&mut self, node: Node, log: &RaftLog, old: View, new: View) -> Verdict {
        if new.end == old.end {
            return Ok(());
        }
        if new.role == RoleName::Leader || (old.role, old.term) == (RoleName::Leader, new.term) {
            let leadership = self.leaderships.sent_by(node, new.term)?;
            leadership.last = leadership.last.max(new.end.1);
        }
        for index in (log.first().prev().max(old.commit).0..=new.end.1.0).map(Index) {
            let (own, due) = (log.term(index), self.leaderships.term_at(new.end, index));
            if own != due {
                let (entry, (term, last)) = (own.unwrap_or_default(), new.end);
                return Rule::LogMatching.broken(format!("n{node} has the entries {index}@{entry} and {last}@{term}, which no leader has had together"));
            }
        }
        if self.leaderships.holds(new.end, old.end) {
            return Ok(());
        }
        self.tally.count(Situation::Truncation);
        let entry = |index| {
            (
                self.leaderships.term_at(old.end, index).unwrap_or_default(),
                index,
            )
        };
        let mut entries = (1..=old.end.1.0).map(Index).map(entry);
        let dropped = entries.find(|it| !self.leaderships.holds(new.end, *it));
        let (term, index) = dropped.unwrap_or(old.end);
        // An input can release several messages that waited for a history check, so it can pass through several terms.
        let mut leaders = self.leaderships.iter();
        if !leaders
            .any(|it| (old.term..=new.term).contains(&it.term) && it.term_at(index) != Some(term))
        {
            return Rule::Truncation.broken(format!(
                "n{node} drops the entry {index}@{term} in term {}",
                new.term
            ));
        }
        Ok(())
    }

    /// A core without unfinished writes has the term, the vote and the log of its disk.
    pub(super) fn check_stored(node: Node, memory: View, disk: View) -> Verdict {
        let state = |view: View| (view.term, view.vote, view.end);
        if state(memory) == state(disk) {
            return Ok(());
        }
        let show = |View {
                        term, vote, end, ..
                    }| {
            format!(
                "term {term}, vote {} and last entry {}@{}",
                vote.map_or(0, node_of),
                end.1,
                end.0
            )
        };
        Rule::Durability.broken(format!(
            "n{node} has {}, but its disk has {}",
            show(memory),
            show(disk)
        ))
    }

    pub(super) fn check_durable(&self, node: Node, index: Index) -> Verdict {
        let (memory, disk) = (self.records[node].memory.end, self.records[node].disk.end);
        if memory == disk
            || self.leaderships.term_at(memory, index) == self.leaderships.term_at(disk, index)
        {
            return Ok(());
        }
        Rule::Durability.broken(format!(
            "n{node} takes entry {index} for durable, which its disk lacks"
        ))
    }

    /// A core asks for the write of these entries. A leader's first write of an entry defines its content.
    pub(super) fn check_written(&mut self, node: Node, blocks: &[Block]) -> Verdict {
        for block in blocks {
            for entry in block.entries() {
                let is_next = |it: &&mut Leadership| {
                    it.node == node && it.first().0 + it.own.len() as u64 == entry.index.0
                };
                let Some(leadership) = self.leaderships.get_mut(entry.term).filter(is_next) else {
                    continue;
                };
                leadership.own.push((entry.kind, entry.payload.clone()));
                let first = leadership.first();
                match entry.kind {
                    EntryKind::ConfChange => {
                        self.check_change(node, first, (entry.term, entry.index))?;
                    }
                    EntryKind::Normal => self.check_logged(node, &entry)?,
                    EntryKind::Noop => {}
                }
            }
        }
        self.check_contents(node, blocks)
    }

    /// Entries for this node are those that their leader wrote. Only a witness does without the clients' payloads.
    pub(super) fn check_contents(&self, node: Node, blocks: &[Block]) -> Verdict {
        for entry in blocks.iter().flat_map(Block::entries) {
            let is_header = entry.kind == EntryKind::Normal && self.has_been_witness(node);
            let written = self.leaderships.content((entry.term, entry.index));
            if !written.is_some_and(|it| it.0 == entry.kind && (is_header || it.1 == entry.payload))
            {
                let (index, term) = (entry.index, entry.term);
                return Rule::LogMatching.broken(format!(
                    "n{node} gets another entry {index}@{term} than its leader wrote"
                ));
            }
        }
        Ok(())
    }

    pub(super) fn has_been_witness(&self, node: Node) -> bool {
        let mut all = self.configurations.iter();
        self.records[node].was_witness || all.any(|it| it.witnesses.contains(node))
    }

    pub(super) fn check_append(
        &mut self,
        from: Node,
        to: Node,
        term: Term,
        blocks: &[Block],
    ) -> Verdict {
        self.leaderships.sent_by(from, term)?;
        self.check_contents(to, blocks)
    }

    /// An acknowledgement leaves a follower. One whose disk has a later term may have replaced the entries since.
    pub(super) fn check_acknowledgement(&mut self, letter: &Letter, last: Index) -> Verdict {
        let (node, term) = (letter.from, letter.envelope.term);
        if last == Index::ZERO {
            return Ok(()); // it only tells its term
        }
        let disk = self.records[node].disk;
        let entry = self.leaderships.get(term).and_then(|it| it.term_at(last));
        let is_stored = entry.is_some_and(|entry| self.leaderships.holds(disk.end, (entry, last)));
        if disk.term < term || (disk.term == term && !is_stored) {
            return Rule::Acknowledgement.broken(format!("n{node} acknowledges entry {last} of the leader of term {term}, but its disk lacks that entry or term"));
        }
        // A follower knows that an entry equals the leader's only if it is committed, or if an append has matched it.
        let record = &self.records[node];
        // The judge does not follow the commit index of a replica that waits for its export.
        if last > record.offered.max(record.memory.commit) && !record.is_set_aside {
            return Rule::Acknowledgement.broken(format!("n{node} acknowledges entry {last} to the leader of term {term}, although no append has matched that entry"));
        }
        if let Some(leadership) = self.leaderships.get_mut(term) {
            leadership.acknowledged[node] = leadership.acknowledged[node].max(last);
            let mark = letter.envelope.message.doubt();
            if mark.is_none_or(|it| !it.is_newcomer) {
                let established = &mut leadership.acknowledged_while_established[node];
                *established = last.max(*established);
            }
            if mark.is_none() {
                let sure = &mut leadership.acknowledged_while_sure[node];
                *sure = last.max(*sure);
            }
        }
        let due = self
            .leaderships
            .get(term)
            .and_then(|it| it.term_at(disk.end.1));
        self.tally.count_if(
            disk.term == term && due != Some(disk.end.0),
            Situation::AcknowledgedBeforeTail,
        );
        self.tally.count_if(
            self.has_old_term_on_quorum(term, last),
            Situation::OldTermOnQuorum,
        );
        Ok(())
    }

    /// The last entry of a leader that a peer has acknowledged while its word counted.
    fn acknowledged(&self, leadership: &Leadership, peer: Node) -> Index {
        if self.counts(peer) {
            leadership.acknowledged[peer]
        } else {
            leadership.forgotten[peer]
        }
    }

    /// The replicas that have stored an entry of a leader's log, and have told that leader.
    pub(super) fn holders(&self, leadership: &Leadership, index: Index) -> Nodes {
        let entry = (leadership.term_at(index).unwrap_or_default(), index);
        let holds = |node: &Node| {
            if *node == leadership.node {
                self.leaderships.holds(self.records[*node].disk.end, entry)
            } else {
                self.acknowledged(leadership, *node) >= index
            }
        };
        (1..=self.setup.nodes).filter(holds).collect()
    }

    pub(super) fn check_progress(&self, node: Node, raft: &Group) -> Verdict {
        let leadership = self.leaderships.get(raft.term());
        let Some(leadership) = leadership.filter(|_| raft.role() == RoleName::Leader) else {
            return Ok(());
        };
        for (id, peer) in raft.progress() {
            let (matched, due) = (peer.matched, self.acknowledged(leadership, node_of(id)));
            if matched > due {
                return Rule::Acknowledgement.broken(format!(
                    "n{node} counts entry {matched} at n{id}, which has validly acknowledged {due}"
                ));
            }
        }
        Ok(())
    }
}
