//! The faults that put a member into doubt, and the notes between nodes.

use bytes::Bytes;
use multiraft_engine::description::Standing;
use multiraft_engine::meetings::Meetings;
use multiraft_engine::traits::{NoteKind, StoredNode};

use super::{Contents, Disk, Flag, World};
use crate::judge::{MAX_NODE, Node, Nodes, Situation, Verdict, id_of};

/// All that a node has stored.
#[derive(Clone, Default)]
pub struct Volume {
    disk: Disk,
    node_record: StoredNode,
    contents: Contents,
    /// The running peers that have seen a later stamp of the node.
    outdated_for: Nodes,
}

/// Returns a node's meetings as they are after a start with this record.
fn meetings_from(record: &StoredNode, incarnation: u64) -> Meetings {
    let meetings = Meetings::default();
    meetings.load(record, incarnation, /* start */ 0);
    meetings
}

/// Returns a note for a node that does not exist, which has only the sender's stamps.
fn stamps_of(meetings: &Meetings) -> Bytes {
    meetings.note_for(id_of(MAX_NODE + 1), NoteKind::Periodic)
}

impl Volume {
    /// Returns the volume as a log finds it that has cut all later batches.
    fn with_cut(mut self) -> Self {
        self.disk.may_have_forgotten = self.disk.description.standing != Standing::Left;
        self.node_record.may_have_forgotten = true;
        self
    }
}

impl World {
    /// Returns whether the node has a member's disk.
    pub(super) fn copy_disk(&mut self, node: Node) -> bool {
        let is_member = self.is_member(node);
        let replica = &mut self.replicas[node];
        if is_member {
            let mut contents = replica.storage.contents().clone();
            contents.state = contents.durable;
            replica.copy = Some(Box::new(Volume {
                disk: replica.disk.clone(),
                node_record: replica.node_record.clone(),
                contents,
                outdated_for: Nodes::NONE,
            }));
        }
        is_member
    }

    /// A power cut tears a write that the node has not acknowledged. The log cannot tell that from a loss.
    pub(super) fn tear(&mut self, node: Node) -> Verdict<bool> {
        if !self.is_member(node) {
            return Ok(false);
        }
        self.judge.on_suspicion(node);
        self.damage(node, |it| {
            (
                it.disk.may_have_forgotten,
                it.node_record.may_have_forgotten,
            ) = (true, true);
        })
    }

    /// A running node gets wrong evidence of a rollback.
    pub(super) fn suspect(&mut self, node: Node) -> bool {
        let is_member = self.is_member(node);
        if is_member {
            self.judge.on_suspicion(node);
            let process = self.process(node);
            process.supervision.meetings.suspect_rollback();
            process.shard(); // the shard takes a turn
        }
        is_member
    }

    /// The log loses all that it has written since the copy, and reports a cut.
    pub(super) fn go_back(&mut self, node: Node) -> Verdict<bool> {
        match self.replicas[node].copy.clone() {
            Some(copy) if self.may_forget(node) => self.return_to(node, copy.with_cut()),
            Some(_) | None => Ok(false),
        }
    }

    /// The node restarts on its copy, whose log is whole. It first meets a peer that has seen later data, and stores what it learns.
    pub(super) fn roll_back(&mut self, node: Node) -> Verdict<bool> {
        let replica = &self.replicas[node];
        let Some(mut copy) = replica.copy.clone().filter(|_| self.may_forget(node)) else {
            return Ok(false);
        };
        let meetings = meetings_from(&copy.node_record, replica.incarnation(&self.setup));
        // A copy with two counts is in doubt without a note.
        let is_settled = meetings.rollbacks() == copy.disk.description.rollbacks;
        let Some(peer) = copy.outdated_for.iter().next().filter(|_| is_settled) else {
            return Ok(false);
        };
        let incarnation = self.replicas[peer].incarnation(&self.setup);
        let theirs = &self.process(peer).supervision.meetings;
        meetings.on_note(
            id_of(peer),
            incarnation,
            &theirs.note_for(id_of(node), NoteKind::First),
        );
        if let Some(record) = meetings.write_at_shutdown() {
            copy.node_record.record = record;
        }
        copy.disk.is_proven_outdated = true;
        self.judge.tally.count(Situation::RolledBack);
        self.return_to(node, *copy)
    }

    /// A node that stops forgets the stamps that it has not stored.
    pub(super) fn forget_sightings(&mut self, node: Node) {
        for copy in self.replicas.iter_mut().filter_map(|it| it.copy.as_mut()) {
            copy.outdated_for = copy.outdated_for - Nodes::of(node);
        }
    }

    /// A founder loses the whole group and keeps its incarnation, as in a repair. It gets its founding call again.
    pub(super) fn lose_group(&mut self, node: Node) -> Verdict<bool> {
        let replica = &self.replicas[node];
        let mut founders = self.setup.founders().iter();
        // A blank replica believes the other founders if none of them has a trace of the group.
        let has_all_founders = founders.all(|it| self.replicas[it].founding.is_some());
        let is_first_replica = replica.founding.is_some() && replica.records.is_empty();
        let may_found = self.setup.has(Flag::Incarnations) && has_all_founders && is_first_replica;
        if !(may_found && self.may_forget(node)) {
            return Ok(false);
        }
        let blank = Volume {
            node_record: replica.node_record.clone(),
            ..Volume::default()
        };
        self.return_to(node, blank.with_cut())?;
        self.replicas[node].copy = None;
        self.bootstrap(node).map(|()| true)
    }

    /// No design survives a quorum that forgets as a whole. A recovery ends a history that a copy could bring back.
    fn may_forget(&self, node: Node) -> bool {
        let forgetful = Nodes::of(node) | self.judge.forgetful() | self.damaged;
        let has_recovery = self.replicas.iter().any(|it| it.is_dead) || self.judge.has_recovery();
        self.is_member(node) && !has_recovery && self.judge.is_remembered_without(forgetful)
    }

    fn return_to(&mut self, node: Node, volume: Volume) -> Verdict<bool> {
        let membership = volume.disk.description.membership.index;
        self.judge.on_going_back(node, membership);
        self.judge.tally.count(Situation::WentBack);
        self.damage(node, |it| {
            (it.disk, it.node_record) = (volume.disk, volume.node_record);
            if let Some(copy) = &mut it.copy {
                copy.outdated_for = Nodes::NONE; // the peers see the stamps of the copy again
            }
            *it.storage.contents() = volume.contents;
        })
    }

    /// The node and each running peer exchange their notes, in a run with [`Flag::Meetings`].
    pub(super) fn exchange_notes(&mut self, node: Node, kind: NoteKind) {
        if !self.setup.has(Flag::Meetings) {
            return;
        }
        for peer in (self.setup.all() - Nodes::of(node)).iter() {
            for (from, to) in [(node, peer), (peer, node)] {
                let (sender, receiver) = (&self.replicas[from], &self.replicas[to]);
                if let (Some(sending), Some(receiving)) = (&sender.process, &receiver.process) {
                    let sent = sending.supervision.meetings.note_for(id_of(to), kind);
                    let incarnation = sender.incarnation(&self.setup);
                    (receiving.supervision.meetings).on_note(id_of(from), incarnation, &sent);
                    let stamps = stamps_of(&sending.supervision.meetings);
                    if let Some(copy) = &mut self.replicas[from].copy
                        && stamps != stamps_of(&meetings_from(&copy.node_record, incarnation))
                    {
                        copy.outdated_for = copy.outdated_for | Nodes::of(to);
                    }
                }
            }
        }
    }
}
