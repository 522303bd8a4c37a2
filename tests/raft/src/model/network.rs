//! The shards' transport: messages and snapshot files on the network, and the ends of connections.

use multiraft_engine::raft::message::{Envelope, Message};
use multiraft_engine::shard::ShardInput;
use multiraft_engine::snapshot::{SnapshotSending, Travelling};

use super::storage::File;
use super::{Address, Fate, World};
use crate::judge::{Node, Nodes, Verdict, id_of, node_of};
use crate::network::Addressed;
use crate::scenario::show;

/// A message in flight.
#[derive(Debug, Clone)]
pub struct Letter {
    pub from: Node,
    pub to: Node,
    pub name: &'static str,
    pub envelope: Envelope,
    pub origin: Origin,
    /// It is a copy, or from a node that is gone, and may arrive much later.
    pub is_late: bool,
    /// The snapshot that travels with it.
    file: Option<Box<File>>,
    /// The process that waits for the end of that transfer, by its number of starts.
    awaited_by: Option<u64>,
}

/// The turn in which a core has composed a message.
#[derive(Debug, Clone, Copy, Default)]
pub struct Origin {
    pub step: u64,
    /// The inputs of that turn came from several steps.
    pub is_batched: bool,
    /// The core was certainly the leader.
    pub is_leader: bool,
    /// The core was certainly in doubt.
    pub is_in_doubt: bool,
}

impl Letter {
    /// The transport repeats nothing. Raft tolerates more than that, but a forwarded proposal would be logged twice.
    fn may_repeat(&self) -> bool {
        !matches!(
            self.envelope.message,
            Message::Propose { .. } | Message::ProposeConfChange { .. }
        )
    }
}

impl Addressed for Letter {
    fn address(&self) -> Address {
        Address {
            from: self.from,
            to: self.to,
            name: self.name,
            is_late: self.is_late,
            skip: 0,
        }
    }
}

impl World {
    pub(super) fn send(&mut self, mut envelope: Envelope, file: Option<Box<File>>) -> Verdict {
        let (from, to) = (node_of(envelope.from), node_of(envelope.to));
        let origin = self.pending(from, |it| it.take_origin(&envelope));
        let sender = &self.replicas[from];
        envelope.incarnation = sender.incarnation(&self.setup);
        let letter = Letter {
            from,
            to,
            name: show::name(&envelope.message),
            envelope,
            origin,
            is_late: false,
            awaited_by: file.is_some().then_some(sender.starts),
            file,
        };
        self.judge.on_sent(&letter, self.now)?;
        self.network.send(letter);
        Ok(())
    }

    /// A snapshot leaves with its file, if that is whole.
    pub(super) fn send_snapshot(&mut self, envelope: Envelope) -> Verdict {
        let (from, transfer) = (node_of(envelope.from), transfer_of(&envelope));
        let file = self.replicas[from].storage.file(transfer.index);
        let Some(file) = file.filter(|file| !file.is_damaged) else {
            let suspect = ShardInput::SnapshotSending(transfer, SnapshotSending::Suspect);
            self.process(from).push(suspect);
            return Ok(());
        };
        let started = ShardInput::SnapshotSending(transfer, SnapshotSending::Started);
        self.process(from).push(started);
        self.send(envelope, Some(Box::new(file)))
    }

    pub(super) fn transmit(&mut self, at: usize, fate: Fate) -> Verdict {
        let letter = if fate == Fate::Repeat && self.network[at].may_repeat() {
            let letter = self.network[at].clone();
            (self.network[at].awaited_by, self.network[at].is_late) = (None, true);
            letter
        } else {
            self.network.take(at)
        };
        let (from, to) = (letter.from, letter.to);
        let is_awaited = letter.awaited_by == Some(self.replicas[from].starts);
        let transfer = is_awaited.then(|| transfer_of(&letter.envelope));
        let outcome = if fate != Fate::Drop && self.replicas[to].process.is_some() {
            self.receive(letter)?;
            SnapshotSending::Completed
        } else {
            self.break_connection(from, to);
            SnapshotSending::Aborted
        };
        match transfer.filter(|_| self.replicas[from].process.is_some()) {
            Some(transfer) => self.input(from, ShardInput::SnapshotSending(transfer, outcome)),
            None => Ok(()),
        }
    }

    fn receive(&mut self, mut letter: Letter) -> Verdict {
        let (to, envelope) = (letter.to, letter.envelope.clone());
        let input = match letter.file.take() {
            Some(file) => {
                self.replicas[to].storage.put(*file);
                ShardInput::SnapshotReceived(envelope)
            }
            None => ShardInput::Messages(vec![envelope]),
        };
        self.pending(to, |it| it.arrived.push(letter));
        self.input(to, input)
    }

    /// A transport loses messages with their connection, and tells both ends at some time.
    pub(super) fn break_connection(&mut self, one: Node, other: Node) {
        for (node, peer) in [(one, other), (other, one)] {
            let replica = &mut self.replicas[node];
            replica.unreported = replica.unreported | Nodes::of(peer);
        }
    }

    /// A node's transport reports the end of a connection. The next one comes up if the peer runs.
    pub(super) fn report_peer_down(&mut self, node: Node, peer: Node) -> Verdict {
        let replica = &mut self.replicas[node];
        replica.unreported = replica.unreported - Nodes::of(peer);
        let is_up = (self.replicas.get(peer)).is_some_and(|it| it.process.is_some());
        let process = self.process(node);
        process.broadcast(|| ShardInput::PeerDown(id_of(peer)));
        if is_up {
            process.on_peer_up(id_of(peer));
        }
        self.settle(node)
    }
}

fn transfer_of(envelope: &Envelope) -> Travelling {
    let Message::InstallSnapshot { snapshot } = &envelope.message else {
        unreachable!("only a snapshot has a file");
    };
    Travelling {
        group: envelope.group,
        to: envelope.to,
        index: snapshot.index,
    }
}
