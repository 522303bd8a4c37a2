//! The messages in flight. They arrive in any order, or twice, or never.

use multiraft_engine::raft::effects::{Input, SnapshotOutcome};
use multiraft_engine::raft::message::{Envelope, Message};

use super::{Address, Fate, World};
use crate::judge::{Node, Verdict, epoch, node_of};
use crate::scenario::show;

/// A message in flight.
#[derive(Debug, Clone)]
pub struct Letter {
    pub from: Node,
    pub to: Node,
    pub name: &'static str,
    pub envelope: Envelope,
    /// The step in which its sender composed it.
    pub composed: u64,
    /// Its sender was certainly the leader then.
    pub is_from_leader: bool,
    /// It is a copy, or from a node that is gone, and may arrive much later.
    pub is_late: bool,
    /// The process that waits for the end of this snapshot's transfer, by its number of starts.
    awaited_by: Option<u64>,
}

impl Letter {
    /// The transport repeats nothing. Raft tolerates more than that, but a forwarded proposal would be logged twice.
    fn may_repeat(&self) -> bool {
        !matches!(
            self.envelope.message,
            Message::Propose { .. } | Message::ProposeConfChange { .. }
        )
    }

    fn is_like(&self, address: Address) -> bool {
        (self.from, self.to, self.is_late) == (address.from, address.to, address.is_late)
            && self.name == address.name
    }
}

impl World {
    /// The address of the message at this place of the network.
    pub fn address(&self, at: usize) -> Address {
        let Letter {
            from,
            to,
            name,
            is_late,
            ..
        } = self.network[at];
        let address = Address {
            from,
            to,
            name,
            is_late,
            skip: 0,
        };
        let older = self.network[..at].iter().filter(|it| it.is_like(address));
        Address {
            skip: older.count(),
            ..address
        }
    }

    /// The place of a message in the network.
    pub fn find(&self, address: Address) -> Option<usize> {
        let letters = self.network.iter().enumerate();
        let mut alike = letters.filter(|(_, letter)| letter.is_like(address));
        alike.nth(address.skip).map(|(at, _)| at)
    }

    pub(super) fn letter(&self, mut envelope: Envelope) -> Letter {
        let (from, to) = (node_of(envelope.from), node_of(envelope.to));
        let sender = &self.replicas[from];
        envelope.incarnation = sender.incarnation(&self.setup);
        let has_file = matches!(envelope.message, Message::InstallSnapshot { .. })
            && !self.setup.witnesses.contains(to);
        Letter {
            from,
            to,
            name: show::name(&envelope.message),
            envelope,
            composed: self.steps,
            is_from_leader: sender.leads() && !sender.has_batched,
            is_late: false,
            awaited_by: has_file.then_some(sender.starts),
        }
    }

    pub(super) fn send(&mut self, letter: Letter) -> Verdict {
        self.judge
            .on_sent(&self.replicas[letter.from], &letter, self.now)?;
        self.network.push(letter);
        Ok(())
    }

    /// A node that a recovery has left out is cut off from each survivor until that one has the new term.
    fn reaches(&self, letter: &Letter) -> bool {
        let receiver = &self.replicas[letter.to];
        let has_leaped = epoch(receiver.disk.log.hard_state.term)
            > epoch(
                letter
                    .envelope
                    .term
                    .max(self.replicas[letter.from].disk.log.hard_state.term),
            );
        receiver.raft.is_some() && (has_leaped || !self.replicas[letter.from].is_dead)
    }

    pub(super) fn transmit(&mut self, at: usize, fate: Fate) -> Verdict {
        let letter = if fate == Fate::Repeat && self.network[at].may_repeat() {
            let letter = self.network[at].clone();
            (self.network[at].awaited_by, self.network[at].is_late) = (None, true);
            letter
        } else {
            self.network.remove(at)
        };
        let Letter {
            from,
            to,
            awaited_by,
            ..
        } = letter;
        let receiver = letter.envelope.to;
        let outcome = if fate != Fate::Drop && self.reaches(&letter) {
            self.judge
                .on_received(&self.replicas[to], &letter, self.now);
            self.input(to, Input::Message(letter.envelope))?;
            self.settle(to)?;
            SnapshotOutcome::Sent
        } else {
            SnapshotOutcome::Failed
        };
        if awaited_by == Some(self.replicas[from].starts) {
            self.input(from, Input::SnapshotSent(receiver, outcome))?;
            self.settle(from)?;
        }
        Ok(())
    }
}
