//! The notes that the nodes exchange as evidence for a doubt, and the operators who let waiting groups continue.

use std::collections::BTreeSet;
use std::sync::Arc;

use multiraft_engine::shard::ShardInput;
use multiraft_engine::traits::NoteKind;
use multiraft_engine::types::{GroupId, NodeId};

use super::World;

/// Ticks between two looks of the operators.
const LOOK_TICKS: u64 = 20;
/// Ticks between two notes on one connection.
const NOTE_TICKS: u64 = 5;

impl World {
    /// Passes a note ahead of a frame, if one is due. The first note between two processes lists the sender's groups.
    ///
    /// Half of the runs with volumes pass none. Their copies stand for those that are too recent for a stamp to reveal them.
    pub(super) fn pass_note(&mut self, from: NodeId, to: NodeId) {
        if self.volumes.is_some() && self.plan.seed.is_multiple_of(2) {
            return;
        }
        let (tick, incarnation) = (self.tick, self.node(from).incarnation);
        let receiver = self.node(to).process.as_ref();
        let receiver = receiver.map(|process| Arc::clone(&process.supervision));
        let (Some(receiver), Some(sender)) = (receiver, &mut self.node(from).process) else {
            return;
        };
        let kind = match sender.noted.get(&to) {
            None => NoteKind::First,
            Some(&last) if tick >= last + NOTE_TICKS => NoteKind::Periodic,
            Some(_) => return,
        };
        sender.noted.insert(to, tick);
        let note = sender.supervision.meetings.note_for(to, kind);
        receiver.meetings.on_note(from, incarnation, &note);
    }

    /// The operators name only nodes that cannot vote, because they lack their replica. A doubt beside any other fault must end by itself.
    ///
    /// A simulated crash loses no durable write, so the order loses none on a node that has kept its disk. In an enrolled cluster, the
    /// operators carelessly give it to wiped nodes too.
    pub(super) fn continue_waiting_groups(&mut self) {
        if self.volumes.is_some() || !self.tick.is_multiple_of(LOOK_TICKS) {
            return;
        }
        for group in self.groups.keys().copied().collect::<Vec<GroupId>>() {
            let (present, absent): (BTreeSet<NodeId>, BTreeSet<NodeId>) = (self.nodes.iter())
                .map(|node| node.id)
                .partition(|&id| self.invariants.is_back(id, group));
            let careless = self.directory.lost.clone();
            for &id in present.union(&careless) {
                let mut absent = absent.clone();
                absent.remove(&id);
                let order = ShardInput::ContinueWithout(vec![group], absent, Box::new(drop));
                self.node(id).push(group, order);
            }
        }
    }
}
