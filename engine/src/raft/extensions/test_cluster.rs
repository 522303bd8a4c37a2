//! An in-memory cluster of three Raft replicas, for the unit tests of the extensions `history`, `conflict` and `doubt`.
//!
//! A group that is restored from old disks, or bootstrapped twice, can have two logs with different entries at the same index and
//! term. The extensions detect such different *histories*, and use these terms:
//!
//! - A *mark* identifies one leader's term by a random number that the leader draws. A *lineage* is the list of a log's marks.
//! - The *founding* is the group's bootstrap. The mark of the leader that wrote entry 1 identifies it.
//! - A *rival* is a peer with another history. A replica forgets a rival that stays silent for some election timeouts.
//! - An *incarnation* is the random id of a node's data directory.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::incarnation::Identity;
use super::lineage::{Lineage, Mark};
use crate::block::{Block, EntryKind};
use crate::description::{Certainty, Description};
use crate::raft::effects::Input;
use crate::raft::membership::{Member, MemberRole, Membership};
use crate::raft::message::{Envelope, Message};
use crate::raft::{Group, Limits, RoleName};
use crate::traits::{GroupWrite, PeerAddress, StoredGroup};
use crate::types::{GroupId, HardState, Index, NodeId, Term};

/// Far more ticks than it takes to hold an election, or to forget a rival.
pub const LONG_TICKS: u32 = 300;

pub fn id(node: u32) -> NodeId {
    NodeId::new(node).expect("not zero")
}

/// The simulated disk of one of three voters. It stores only the index and term of each entry, in `stored.terms`: each item there
/// is a run of entries, as (first index, last index, term).
#[derive(Clone)]
pub struct Disk {
    pub stored: StoredGroup,
    pub membership: Membership,
    pub lineage: Lineage,
    pub certainty: Certainty,
    /// The first index that the latest truncation of the log has removed.
    pub truncated_from: Option<Index>,
}

impl Disk {
    /// A disk from before the group's first election. Its log is empty, and its current term is 1.
    pub fn blank() -> Self {
        let voter = |node| {
            let (host, role) = (format!("n{node}"), MemberRole::Voter);
            let address = PeerAddress { host, port: 1 };
            (id(node), Member { role, address })
        };
        let stored = StoredGroup {
            group: GroupId(1),
            meta: Bytes::new(),
            hard_state: HardState::default(),
            compacted: Default::default(),
            terms: Vec::new(),
            may_have_forgotten: false,
        };
        let membership = Membership::new((1..=3).map(voter).collect());
        let disk = Self {
            stored,
            membership,
            lineage: Lineage::default(),
            certainty: Certainty::Sure,
            truncated_from: None,
        };
        disk.in_term(1)
    }

    /// A disk with the entries of term 1 up to `last`, all committed. Term 1 has a mark, and each node's incarnation is its id.
    pub fn committed(last: u64) -> Self {
        let mut disk = Self::blank().with_entries(1, last, 1);
        disk.stored.hard_state.commit = Index(last);
        disk.membership.index = Index(2); // Entry 2 stands for the change that has recorded the incarnations.
        disk.membership.incarnations = (1..=3).map(|node| (id(node), node.into())).collect();
        let founding = Mark {
            term: Term(1),
            first_index: Index(1),
            previous_term: Term::ZERO,
            random: 7, // an arbitrary number, the same on all such disks
        };
        disk.lineage = Lineage::default().with_new_mark(founding, Index::ZERO);
        disk
    }

    /// Appends the entries from `first` to `last` in `term`. That term gets no mark.
    pub fn with_entries(mut self, first: u64, last: u64, term: u64) -> Self {
        let run = (Index(first), Index(last), Term(term));
        self.stored.terms.push(run);
        self.in_term(term)
    }

    /// Sets the current term in the hard state.
    pub fn in_term(mut self, term: u64) -> Self {
        self.stored.hard_state.term = Term(term);
        self
    }

    /// Stores a replica's write: its hard state, its truncation of the log, and its new entries.
    pub fn write(&mut self, write: &GroupWrite) {
        let stored = &mut self.stored;
        stored.hard_state = write.hard_state.unwrap_or(stored.hard_state);
        if let Some(first_removed) = write.truncate_from {
            self.truncated_from = Some(first_removed);
            stored.terms.retain_mut(|(first, last, _)| {
                *last = first_removed.prev().min(*last);
                *first < first_removed
            });
        }
        for block in &write.blocks {
            let last_run = stored.terms.last_mut();
            match last_run.filter(|(_, _, term)| *term == block.term()) {
                Some((_, last, _)) => *last = block.last(),
                None => stored
                    .terms
                    .push((block.first(), block.last(), block.term())),
            }
        }
    }

    /// Returns only the entry at `first`. It is a no-op with the stored term, because the disk keeps no payloads.
    pub fn read(&self, first: Index) -> Vec<Block> {
        let run = self.stored.terms.iter().find(|(_, last, _)| first <= *last);
        let &(_, _, term) = run.expect("the entry is stored");
        vec![Block::encode(
            first,
            term,
            &[(EntryKind::Noop, Bytes::new())],
        )]
    }
}

/// The running nodes. Their disks and their network have no latency.
pub struct Cluster {
    pub nodes: BTreeMap<NodeId, (Group, Disk)>,
    pub limits: Limits,
    /// The number of history requests so far. With such a request, a replica asks for a summary of a peer's log.
    pub history_requests: usize,
}

impl Cluster {
    pub fn new(pre_vote: bool) -> Self {
        Self {
            nodes: BTreeMap::new(),
            limits: Limits {
                pre_vote,
                ..Limits::default()
            },
            history_requests: 0,
        }
    }

    /// Builds a cluster in which a majority was rolled back to an older disk:
    ///
    /// 1. Nodes 1 and 3 start from `copy`, the older disk.
    /// 2. Node 1 is elected with the vote of node 3. Node 3 stops before it receives an entry.
    /// 3. Node 2 starts from `original`, the disk that was not rolled back, and `LONG_TICKS` pass.
    pub fn after_rollback(pre_vote: bool, copy: &Disk, original: Disk) -> Self {
        let mut cluster = Self::new(pre_vote);
        cluster.start(1, copy.clone());
        cluster.start(3, copy.clone());
        cluster.elect(1, |it| !matches!(it.message, Message::AppendEntries { .. }));
        cluster.stop(3);
        cluster.start(2, original);
        cluster.pass(LONG_TICKS);
        cluster
    }

    /// Starts a node from `disk`. All entries up to the stored commit index count as applied.
    pub fn start(&mut self, node: u32, disk: Disk) {
        let identity = Identity {
            incarnation: node.into(),
            ..Identity::new(id(node))
        };
        let description = Description {
            lineage: disk.lineage.clone(),
            certainty: disk.certainty,
            ..Description::member(disk.membership.clone(), id(node))
        };
        let (stored, limits) = (&disk.stored, self.limits);
        let (applied, seed) = (stored.hard_state.commit, node.into());
        let first_candidate = false; // No node campaigns early, so a test can choose the leader with `elect`.
        let replica = Group::restore(
            identity,
            stored,
            description,
            applied,
            limits,
            first_candidate,
            seed,
        );
        self.nodes.insert(id(node), (replica, disk));
    }

    /// Stops a node, tells the other nodes that it is down, and returns its disk.
    pub fn stop(&mut self, node: u32) -> Disk {
        let (replica, mut disk) = self.nodes.remove(&id(node)).expect("it runs");
        let description = replica.description();
        (disk.membership, disk.lineage) = (description.membership, description.lineage);
        disk.certainty = description.certainty;
        for (peer, _) in self.nodes.values_mut() {
            peer.step(Input::PeerDown(id(node)));
        }
        disk
    }

    pub fn replica(&mut self, node: u32) -> &mut Group {
        let (replica, _) = self.nodes.get_mut(&id(node)).expect("it runs");
        replica
    }

    /// Ticks only this node, until it is the leader. Only the messages that `should_deliver` accepts arrive.
    pub fn elect(&mut self, node: u32, should_deliver: fn(&Envelope) -> bool) {
        for _ in 0..LONG_TICKS {
            self.replica(node).step(Input::Tick);
            self.settle(should_deliver);
            if self.replica(node).role() == RoleName::Leader {
                return;
            }
        }
        panic!("node {node} is not elected");
    }

    /// Holds `count` elections, which nodes 1 and 3 win alternately. Both nodes restart before each election.
    pub fn change_leaders(&mut self, count: u32) {
        for round in 0..count {
            for node in [1, 3] {
                let commit = self.replica(node).log.commit();
                let mut disk = self.stop(node);
                disk.stored.hard_state.commit = commit; // The stored commit index may lag behind the replica's.
                self.start(node, disk);
            }
            let winner = if round.is_multiple_of(2) { 1 } else { 3 };
            self.elect(winner, |_| true);
            self.pass(15); // The winner leads for one and a half election timeouts.
        }
    }

    /// Lets time pass: ticks every node this many times, and delivers all messages after each tick.
    pub fn pass(&mut self, ticks: u32) {
        for _ in 0..ticks {
            for (replica, _) in self.nodes.values_mut() {
                replica.step(Input::Tick);
            }
            self.settle(|_| true);
        }
    }

    /// Performs the replicas' writes and delivers their messages, until no replica has anything left to do. Messages that
    /// `should_deliver` rejects are dropped.
    pub fn settle(&mut self, should_deliver: fn(&Envelope) -> bool) {
        let mut is_busy = true;
        while std::mem::take(&mut is_busy) {
            let mut sent = Vec::new();
            for (replica, disk) in self.nodes.values_mut() {
                let effects = replica.take_effects(&mut |first, _, _| Ok(disk.read(first)));
                is_busy |= !effects.is_empty();
                if let Some((write_number, write)) = effects.write {
                    disk.write(&write);
                    replica.step(Input::Durable(write_number));
                }
                sent.extend(effects.send.into_iter().chain(effects.send_when_durable));
            }
            for mut envelope in sent.into_iter().filter(should_deliver) {
                // Each node's incarnation is its id.
                envelope.incarnation = envelope.from.get().into();
                self.history_requests +=
                    usize::from(matches!(envelope.message, Message::HistoryRequest { .. }));
                if let Some((replica, _)) = self.nodes.get_mut(&envelope.to) {
                    replica.step(Input::Message(envelope));
                }
            }
        }
    }

    /// Asserts that the log of node 1 does not grow for `LONG_TICKS`. A new leader would append an entry. `case` labels a failure.
    pub fn assert_no_election(&mut self, case: &str) {
        let last = self.replica(1).log.last();
        self.pass(LONG_TICKS);
        assert_eq!(self.replica(1).log.last(), last, "{case}");
    }
}
