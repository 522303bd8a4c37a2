//! Three driven nodes with incarnations, pulses and a clock.

use multiraft_engine::config::Config;
use multiraft_engine::raft::message::Envelope;
use multiraft_engine::shard::ShardInput;
use multiraft_engine::types::{GroupId, Moment, NodeId};

use super::driven::{Driven, Input, completion};
use super::support::id;
use super::voters;

pub struct Trio {
    pub nodes: [Driven; 3],
    incarnations: [u64; 3],
    /// This node takes no turn, and its inputs wait.
    pub paused: Option<usize>,
    /// Nothing passes between these two nodes.
    pub cut: Option<[usize; 2]>,
    now: Moment,
}

fn node_at(at: usize) -> NodeId {
    id(u32::try_from(at).unwrap() + 1)
}

fn start(at: usize, incarnation: u64) -> Driven {
    let config = Config {
        incarnation,
        lead_again_ticks: 0,
        command_format: 2,
        ..Config::new(node_at(at))
    };
    let mut node = Driven::with(config, true);
    node.deletes = true;
    node
}

impl Trio {
    /// Nodes without groups.
    pub fn empty() -> Self {
        let incarnations = [11, 12, 13];
        Self {
            nodes: [0, 1, 2].map(|at| start(at, incarnations[at])),
            incarnations,
            paused: None,
            cut: None,
            now: Moment(1),
        }
    }

    /// The first node leads all these groups, and they are quiesced.
    pub fn resting(groups: &[GroupId]) -> Self {
        let mut trio = Self::empty();
        for node in &mut trio.nodes {
            let found = |&group| ShardInput::Bootstrap(group, voters([1, 2, 3]), Box::new(drop));
            node.inbox.extend(groups.iter().map(found));
        }
        trio.pass(30);
        for status in trio.nodes.iter_mut().flat_map(Driven::status) {
            assert!(
                status.is_resting && status.leader == Some(id(1)),
                "{status:?}"
            );
        }
        trio
    }

    /// The third node returns with an empty disk.
    pub fn wipe(&mut self) {
        self.incarnations[2] += 10;
        self.nodes[2] = start(2, self.incarnations[2]);
        for node in &mut self.nodes[..2] {
            node.inbox.push(ShardInput::PeerDown(id(3)));
        }
    }

    fn is_open(&self, from: usize, to: usize) -> bool {
        self.cut != Some([from, to]) && self.cut != Some([to, from])
    }

    /// Gives a node an input. Its messages stay in its outbox.
    pub fn give(&mut self, at: usize, input: Input) {
        self.nodes[at].inbox.push(input);
        self.turn(at);
    }

    fn turn(&mut self, at: usize) {
        if self.paused != Some(at) {
            self.nodes[at].inbox.insert(0, ShardInput::Time(self.now));
            self.nodes[at].settle();
        }
    }

    /// Delivers all sent messages after so many thousandths of a tick. Returns their number.
    pub fn hop(&mut self, delay: u64) -> usize {
        self.now.0 += delay;
        let mut count = 0;
        for from in 0..3 {
            let mut sent = std::mem::take(&mut self.nodes[from].outbox);
            sent.append(&mut self.nodes[from].snapshots);
            count += sent.len();
            for envelope in sent {
                self.deliver(from, envelope);
            }
        }
        (0..3).for_each(|at| self.turn(at));
        count
    }

    fn deliver(&mut self, from: usize, mut envelope: Envelope) {
        let to = envelope.to.get() as usize - 1;
        envelope.incarnation = self.incarnations[from];
        if let Some(sent) = completion(&envelope) {
            self.nodes[from].inbox.push(sent);
            self.nodes[to]
                .inbox
                .push(ShardInput::SnapshotReceived(envelope));
        } else if self.is_open(from, to) {
            self.nodes[to]
                .inbox
                .push(ShardInput::Messages(vec![envelope]));
        }
    }

    /// Lets the nodes talk until they are silent. No time passes.
    pub fn talk(&mut self) {
        self.hop(0);
        while self.hop(0) > 0 {}
    }

    pub fn pass(&mut self, ticks: u32) {
        for _ in 0..ticks {
            self.now = self.now.after(1);
            let paused = self.paused;
            for at in (0..3).filter(|&at| paused != Some(at)) {
                let pulse = |from| {
                    let is_heard = paused != Some(from) && self.is_open(from, at);
                    (node_at(from), if is_heard { self.now.0 } else { 0 })
                };
                let pulses = (0..3).filter(|&from| from != at).map(pulse).collect();
                self.nodes[at].shard.on_pulses(&pulses);
                self.nodes[at].inbox.push(ShardInput::Tick);
            }
            self.talk();
        }
    }
}
