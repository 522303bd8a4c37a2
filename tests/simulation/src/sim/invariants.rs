//! What must hold at every moment (Raft Figure 3, and the promises to the disk), checked from outside:
//! from what goes over the wire, into the logs and to the machines.

mod bearable;
mod descriptions;
mod electable;
mod quorum;
mod shadow;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use multiraft_engine::block::{Block, Entry};
use multiraft_engine::raft::effects::Snapshot;
use multiraft_engine::raft::membership::{Configuration, Membership};
use multiraft_engine::raft::message::{AppendResponse, Envelope, Message};
use multiraft_engine::traits::{StoredGroup, WriteBatch};
use multiraft_engine::types::{GroupId, HardState, Index, NodeId, Term};

pub use self::bearable::Loss;
use self::quorum::InForce;
use self::shadow::{Seen, Shadow, seen};
use super::client::OpId;
use super::machine::Command;

/// A node's logs as they must be.
#[derive(Default)]
struct Disk {
    durable: BTreeMap<GroupId, Shadow>,
    /// With what is on its way.
    written: BTreeMap<GroupId, Shadow>,
    pending: VecDeque<WriteBatch>,
    /// Which life of the node's data it is.
    incarnation: u64,
}

/// A log that is gone: the node left the group, or lost its disk. What it had acknowledged before has counted.
struct Past {
    incarnation: u64,
    log: Shadow,
}

impl Disk {
    fn into_logs(self) -> impl Iterator<Item = (GroupId, Past)> {
        let incarnation = self.incarnation;
        let logs = self.durable.into_iter();
        logs.map(move |(group, log)| (group, Past { incarnation, log }))
    }
}

/// What was seen of a group, over all nodes and all time.
#[derive(Default)]
struct History {
    /// Entries that some machine was given, from index 1.
    committed: Vec<Seen>,
    /// Who leads a term, and after how many starts of its process.
    leaders: BTreeMap<Term, (NodeId, u32)>,
    /// Of each life of each node's data.
    votes: BTreeMap<(Term, NodeId, u32), NodeId>,
    /// What some log held at an index, by the entry's term.
    entries: BTreeMap<(Index, Term), u32>,
    /// The term of the entry before it.
    before: BTreeMap<(Index, Term), Term>,
    /// What some member has stored as the result of each change.
    configurations: BTreeMap<Index, Configuration>,
    was_recovered: bool,
}

impl History {
    /// Log matching: an index and a term name one entry and all before it, in all logs and for ever (Raft §5.3).
    /// `before` is the term of the entry before the block, if the log still has it.
    fn check_matching(
        &mut self,
        node: NodeId,
        group: GroupId,
        before: Option<Term>,
        block: &Block,
    ) {
        let place = (block.first(), block.term());
        if let Some(before) = before {
            let known = *self.before.entry(place).or_insert(before);
            assert!(
                known == before,
                "node {node} writes another entry before entry {} of term {} into group {group} than \
                 somebody did: one of term {before}, not {known}",
                place.0,
                place.1
            );
        }
        for (index, entry) in (block.first().0..).zip(seen(block)) {
            let Some(hash) = entry.hash else {
                continue; // on a witness
            };
            let known = *self
                .entries
                .entry((Index(index), entry.term))
                .or_insert(hash);
            assert!(
                known == hash,
                "node {node} writes another entry {index} of term {} into group {group} than \
                 somebody did before",
                entry.term
            );
        }
    }
}

/// The judge.
pub struct Invariants {
    disks: BTreeMap<NodeId, Disk>,
    groups: BTreeMap<GroupId, History>,
    /// Who decides in each group.
    in_force: BTreeMap<GroupId, InForce>,
    past: BTreeMap<(NodeId, GroupId), Vec<Past>>,
    /// How often each node's process has started.
    starts: BTreeMap<NodeId, u32>,
    /// How often each node's disk was replaced.
    wipes: BTreeMap<NodeId, u32>,
    /// How often a group was given up in a node's log.
    losses: BTreeMap<(NodeId, GroupId), u32>,
    /// The entries that were committed when each open read began.
    reads: BTreeMap<OpId, Index>,
    /// Whether the nodes are enrolled: more losses can be borne then.
    is_enrolled: bool,
    /// The faults exceed what Raft tolerates, so its invariants no longer hold.
    has_ended: bool,
    /// Entries committed, over all groups.
    pub committed: u64,
}

impl Invariants {
    /// Nothing has happened yet.
    pub fn new(groups: &BTreeMap<GroupId, Membership>, is_enrolled: bool) -> Self {
        let in_force =
            |(&group, membership): (_, &Membership)| (group, InForce::new(membership.clone()));
        Self {
            disks: BTreeMap::new(),
            groups: BTreeMap::new(),
            in_force: groups.iter().map(in_force).collect(),
            past: BTreeMap::new(),
            starts: BTreeMap::new(),
            wipes: BTreeMap::new(),
            losses: BTreeMap::new(),
            reads: BTreeMap::new(),
            is_enrolled,
            has_ended: false,
            committed: 0,
        }
    }

    /// A run begins to swap volumes.
    pub fn end(&mut self) {
        self.has_ended = true;
    }

    /// A batch goes to a node's log.
    pub fn on_write(&mut self, node: NodeId, batch: &WriteBatch) {
        if self.has_ended {
            return;
        }
        let disk = self.disks.entry(node).or_default();
        for write in &batch.writes {
            let log = disk.written.entry(write.group).or_default();
            let history = self.groups.entry(write.group).or_default();
            history.check_description(node, write);
            log.write(write);
            for block in &write.blocks {
                let before = log.get(block.first().prev()).map(|entry| entry.term);
                history.check_matching(node, write.group, before, block);
            }
        }
        disk.pending.push_back(batch.clone());
    }

    /// The log says that a shard's batches up to `ticket` are durable.
    pub fn on_durable(&mut self, node: NodeId, shard: u32, ticket: u64) {
        if self.has_ended {
            return;
        }
        let disk = self.disks.entry(node).or_default();
        let is_done = |batch: &WriteBatch| batch.shard == shard && batch.ticket <= ticket;
        let (done, rest): (VecDeque<_>, _) = std::mem::take(&mut disk.pending)
            .into_iter()
            .partition(is_done);
        disk.pending = rest;
        for write in done.iter().flat_map(|batch| &batch.writes) {
            let durable = disk.durable.entry(write.group).or_default();
            if write.remove {
                let past = self.past.entry((node, write.group)).or_default();
                past.push(Past {
                    incarnation: disk.incarnation,
                    log: durable.clone(),
                });
            }
            durable.write(write);
        }
        for write in done.iter().flat_map(|batch| &batch.writes) {
            self.check_electable(write.group);
        }
    }

    /// A node's disk is replaced: it has promised nothing.
    pub fn on_wipe(&mut self, node: NodeId) {
        for (group, log) in self
            .disks
            .remove(&node)
            .into_iter()
            .flat_map(Disk::into_logs)
        {
            self.past.entry((node, group)).or_default().push(log);
        }
        *self.wipes.entry(node).or_default() += 1;
    }

    /// A group was given up in a node's log, while the node was down: it has promised nothing but this.
    pub fn on_lose(&mut self, node: NodeId, group: GroupId, hard_state: HardState) {
        let disk = self.disks.entry(node).or_default();
        let before = disk.durable.get(&group).cloned().unwrap_or_default();
        let lost = before.given_up(hard_state);
        if let Some(log) = disk.durable.insert(group, lost) {
            let past = self.past.entry((node, group)).or_default();
            past.push(Past {
                incarnation: disk.incarnation,
                log,
            });
        }
        for batch in &mut disk.pending {
            batch.writes.retain(|write| write.group != group);
        }
        *self.losses.entry((node, group)).or_default() += 1;
    }

    /// A new group begins with the state that another one had after an entry.
    pub fn on_import(&mut self, group: GroupId, source: GroupId, snapshot: &Snapshot) {
        let until = usize::try_from(snapshot.index.0).expect("in memory");
        let committed = self.groups[&source].committed[..until].to_vec();
        let history = History {
            committed,
            ..History::default()
        };
        self.groups.insert(group, history);
        let in_force = InForce::new(*snapshot.membership.clone());
        self.in_force.insert(group, in_force);
    }

    /// Whether a node has a log of a group, durably.
    pub fn has_log(&self, id: NodeId, group: GroupId) -> bool {
        let disk = self.disks.get(&id);
        disk.is_some_and(|disk| disk.durable.contains_key(&group))
    }

    /// Whether a group has committed anything.
    pub fn has_committed(&self, group: GroupId) -> bool {
        let history = self.groups.get(&group);
        history.is_some_and(|history| !history.committed.is_empty())
    }

    /// A group's quorum is gone for good: what `heir` has is committed, until only survivors are members.
    pub fn on_quorum_lost(&mut self, group: GroupId, heir: NodeId, survivors: &BTreeSet<NodeId>) {
        self.groups.entry(group).or_default().was_recovered = true;
        if let Some(in_force) = self.in_force.get_mut(&group) {
            in_force.on_quorum_lost(heir, survivors);
        }
    }

    /// The operators ask the heir to go on with these members.
    pub fn on_survivors_named(
        &mut self,
        group: GroupId,
        heir: NodeId,
        survivors: &BTreeSet<NodeId>,
    ) {
        if let Some(in_force) = self.in_force.get_mut(&group) {
            in_force.on_survivors_named(heir, survivors);
        }
    }

    /// Whether a group still waits for its recovery.
    pub fn is_recovering(&self, group: GroupId) -> bool {
        self.in_force[&group].is_recovering()
    }

    /// The members of a group that are not lost for good, by all that was committed.
    pub fn present(&self, group: GroupId) -> impl Iterator<Item = NodeId> {
        self.in_force[&group].present()
    }

    /// A node's machine is to take a snapshot over: it stands for entries that are committed, and the
    /// node's log goes on behind it, durably.
    pub fn on_restore(&self, node: NodeId, group: GroupId, snapshot: &Snapshot) {
        if self.has_ended {
            return;
        }
        if snapshot.index == Index::ZERO {
            return; // the empty state before the first entry: there is no file of it
        }
        let at = usize::try_from(snapshot.index.0 - 1).expect("in memory");
        let known = self.groups.get(&group).and_then(|h| h.committed.get(at));
        let index = snapshot.index;
        assert!(
            known.is_some_and(|entry| entry.term == snapshot.term),
            "node {node} takes over a snapshot of group {group} up to {index} of term {}, where \
             {known:?} was committed",
            snapshot.term
        );
        let durable = self.disks.get(&node).and_then(|d| d.durable.get(&group));
        let is_durable = durable.is_some_and(|d| d.holds(index, snapshot.term));
        assert!(
            is_durable,
            "node {node} takes over a snapshot of group {group} up to {index} before its log has \
             restarted behind it"
        );
    }

    /// A node reads its log after a crash: everything durable is there, and of what was on its way
    /// a prefix. Nothing else, and nothing cut has come back.
    pub fn on_restart(&mut self, node: NodeId, incarnation: u64, stored: &[StoredGroup]) {
        if self.has_ended {
            return;
        }
        *self.starts.entry(node).or_default() += 1;
        let disk = self.disks.entry(node).or_default();
        disk.incarnation = incarnation;
        let pending = std::mem::take(&mut disk.pending);
        for (&group, durable) in &mut disk.durable {
            let found = stored.iter().find(|s| s.group == group);
            let mut state = durable.clone();
            let mut writes = pending.iter().flat_map(|batch| &batch.writes);
            while !found.map_or(state.is_gone, |found| state.matches(found)) {
                let write = writes.by_ref().find(|write| write.group == group);
                let write = write.unwrap_or_else(|| {
                    panic!(
                        "node {node}, group {group}: after a crash the log holds neither what was \
                         durable nor more of what was written: found {found:?}, durable up to {} \
                         with {:?}",
                        durable.last(),
                        durable.hard_state
                    )
                });
                state.write(write);
            }
            if pending
                .iter()
                .flat_map(|batch| &batch.writes)
                .any(|write| write.remove && write.group == group)
            {
                let past = self.past.entry((node, group)).or_default();
                past.push(Past {
                    incarnation,
                    log: durable.clone(),
                });
            }
            *durable = state;
        }
        disk.durable.retain(|_, durable| !durable.is_gone);
        for found in stored {
            // Its creation was on its way when the node crashed.
            let group = found.group;
            disk.durable.entry(group).or_insert_with(|| {
                let mut state = Shadow::default();
                let mut writes = pending.iter().flat_map(|batch| &batch.writes);
                while !state.matches(found) {
                    let write = writes.by_ref().find(|write| write.group == group);
                    state.write(write.expect("a group that nobody wrote"));
                }
                state
            });
        }
        disk.written = disk.durable.clone();
    }

    /// How often a node has lost its disk.
    pub fn wipes(&self, node: NodeId) -> u32 {
        self.wipes.get(&node).copied().unwrap_or(0)
    }

    /// A message leaves a node: all that it promises must be durable by now.
    pub fn on_send(&mut self, envelope: &Envelope) {
        if self.has_ended {
            return;
        }
        let Envelope {
            group,
            from,
            to,
            term,
            message,
            ..
        } = envelope;
        let nothing = Shadow::default();
        let durable = self.disks.get(from).and_then(|d| d.durable.get(group));
        let durable = durable.unwrap_or(&nothing);
        // Who is durably in a newer term has moved on after the promise: nothing it could still do
        // breaks it.
        let has_moved_on = durable.hard_state.term > *term;
        match message.without_doubt() {
            Message::RequestVoteResponse { granted: true, .. } => {
                assert!(
                    has_moved_on
                        || (durable.hard_state.term, durable.hard_state.vote) == (*term, Some(*to)),
                    "node {from} told a vote for node {to} in term {term} of group {group} that is \
                     not durable: {:?}",
                    durable.hard_state
                );
                let votes = &mut self.groups.entry(*group).or_default().votes;
                let losses = self.losses.get(&(*from, *group));
                let life =
                    self.wipes.get(from).copied().unwrap_or(0) + losses.copied().unwrap_or(0);
                let vote = *votes.entry((*term, *from, life)).or_insert(*to);
                assert!(
                    vote == *to,
                    "node {from} voted for nodes {vote} and {to} in term {term} of group {group}"
                );
            }
            Message::AppendEntriesResponse(AppendResponse::Accepted { last }) => {
                assert!(
                    has_moved_on || (durable.last() >= *last && durable.hard_state.term == *term),
                    "node {from} acknowledged entry {last} of group {group}, its disk has {}",
                    durable.last()
                );
                let disk = self.disks.get_mut(from);
                if let Some(log) = disk.and_then(|disk| disk.durable.get_mut(group)) {
                    log.acknowledged = log.acknowledged.max((*term, *last));
                }
            }
            Message::AppendEntries { .. } | Message::Heartbeat { .. } | Message::Quiesce { .. } => {
                self.on_leader(*group, *from, *term);
            }
            _ => {}
        }
    }

    /// Election safety and leader completeness (Raft §5.2, §5.4.3).
    fn on_leader(&mut self, group: GroupId, node: NodeId, term: Term) {
        let history = self.groups.entry(group).or_default();
        let starts = self.starts.get(&node).copied().unwrap_or(0);
        if let Some(&(leader, before)) = history.leaders.get(&term) {
            assert!(
                leader == node,
                "nodes {leader} and {node} lead group {group} in term {term}"
            );
            assert!(
                before == starts,
                "node {node} leads group {group} in term {term} again after a restart"
            );
            return;
        }
        history.leaders.insert(term, (node, starts));
        let written = self.disks.get(&node).and_then(|d| d.written.get(&group));
        let last = Index(history.committed.len() as u64);
        let Some(committed) = history.committed.last() else {
            return;
        };
        // A leader of an old term that was slow to speak may lack what newer ones committed.
        let is_newest = history.leaders.keys().next_back() == Some(&term);
        if is_newest && committed.term < term {
            let has = written.and_then(|w| w.get(last));
            let is_compacted = written.is_some_and(|w| w.compacted >= last);
            assert!(
                is_compacted || has.is_some_and(|entry| entry.term == committed.term),
                "node {node} leads group {group} in term {term} without committed entry {last} of \
                 term {}: it has {has:?}",
                committed.term
            );
        }
    }

    /// A node's machine is given entries: they are durable there, on a quorum of disks, and the same
    /// everywhere and for ever (state machine safety, Raft §5.4.3).
    pub fn on_apply(&mut self, node: NodeId, group: GroupId, blocks: &[Block]) {
        if self.has_ended {
            return;
        }
        let seen = blocks.iter().flat_map(seen);
        let entries = blocks.iter().flat_map(Block::entries);
        for (entry, seen) in entries.zip(seen) {
            let index = entry.index;
            let durable = self.disks.get(&node).and_then(|d| d.durable.get(&group));
            assert!(
                durable.is_some_and(|d| d.holds(index, seen.term)),
                "node {node} applies entry {index} of group {group} before its own disk has it"
            );
            self.on_committed(node, group, &entry, seen);
        }
    }

    fn on_committed(&mut self, node: NodeId, group: GroupId, entry: &Entry, seen: Seen) {
        let index = entry.index;
        let at = usize::try_from(index.0 - 1).expect("in memory");
        let history = self.groups.entry(group).or_default();
        let known = history.committed.get_mut(at);
        if let Some(known) = known {
            let same_hash = known.hash.is_none() || seen.hash.is_none() || known.hash == seen.hash;
            assert!(
                known.term == seen.term && same_hash,
                "entry {index} of group {group} was committed as {known:?}, node {node} applies {seen:?}"
            );
            known.hash = known.hash.or(seen.hash);
            return;
        }
        assert!(history.committed.len() == at, "applied ahead of everybody");
        history.committed.push(seen);
        self.committed += 1;
        let in_force = &self.in_force[&group];
        let holds =
            |id, membership: &Membership| self.has_held(id, group, membership, (index, seen.term));
        let has_quorum = in_force.is_quorum(entry.kind, holds);
        assert!(
            has_quorum || in_force.decides_alone(holds),
            "entry {index} of group {group} is applied at node {node}, but no quorum of {in_force} \
             has it on its disks"
        );
        if let Some(in_force) = self.in_force.get_mut(&group) {
            if !has_quorum {
                in_force.on_decided_alone();
            }
            in_force.on_committed(entry);
        }
        self.check_electable(group);
    }

    /// Whether the life of a node's data that counts in this membership has, or had, an entry on its disk.
    fn has_held(
        &self,
        id: NodeId,
        group: GroupId,
        membership: &Membership,
        (index, term): (Index, Term),
    ) -> bool {
        let admitted = membership.incarnations.get(&id);
        let counts = |life: u64| admitted.is_none_or(|&admitted| admitted == life);
        let disk = self.disks.get(&id).filter(|disk| counts(disk.incarnation));
        let log = disk.and_then(|disk| disk.durable.get(&group));
        let past = self.past.get(&(id, group)).into_iter().flatten();
        let past = past
            .filter(|past| counts(past.incarnation))
            .map(|past| &past.log);
        log.into_iter()
            .chain(past)
            .any(|log| log.holds(index, term))
    }

    /// A client begins a read.
    pub fn on_read(&mut self, group: GroupId, read: OpId) {
        let committed = self.groups.get(&group).map_or(0, |it| it.committed.len());
        self.reads.insert(read, Index(committed as u64));
    }

    /// A read's index covers all that was committed when the read began (Raft §8).
    pub fn on_read_index(&mut self, group: GroupId, read: OpId, index: Index) {
        let due = self.reads.remove(&read).unwrap_or_default();
        assert!(
            self.has_ended || due <= index,
            "a read of group {group} gets the index {index}, but entry {due} was committed before it"
        );
    }

    /// An acknowledged write is in the log where its client was told.
    pub fn check_write(&self, group: GroupId, index: Index, command: Command) {
        let at = usize::try_from(index.0 - 1).expect("in memory");
        let entry = self.groups.get(&group).and_then(|h| h.committed.get(at));
        let hash = entry.and_then(|entry| entry.hash);
        assert!(
            hash == Some(crc32fast::hash(&command.encode())),
            "group {group}: {command:?} was acknowledged at {index}, where another entry is"
        );
    }
}
