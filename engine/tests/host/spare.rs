//! Messages that may be deferred: no client waits for one while all replicas are healthy.

use multiraft_engine::config::Config;
use multiraft_engine::raft::CommitNotice;
use multiraft_engine::raft::message::Envelope;
use multiraft_engine::shard::ShardInput;
use multiraft_engine::types::{GroupId, Index};

use super::driven::Driven;
use super::support::id;
use super::{COMMAND, voters};

/// The first node leads it.
const GROUP: GroupId = GroupId(3);

struct Trio {
    nodes: [Driven; 3],
    deferred: Vec<Envelope>,
    hung: Option<usize>,
}

impl Trio {
    fn new() -> Self {
        let nodes = [1, 2, 3].map(|node| {
            let mut config = Config::new(id(node));
            config.limits.commit_notice = CommitNotice::AtOnce;
            let mut driven = Driven::new(config);
            driven.defers = true;
            driven.inbox.push(ShardInput::Bootstrap(
                GROUP,
                voters([1, 2, 3]),
                Box::new(drop),
            ));
            driven
        });
        let mut trio = Self {
            nodes,
            deferred: Vec::new(),
            hung: None,
        };
        for _ in 0..10 {
            for node in &mut trio.nodes {
                node.inbox.push(ShardInput::Tick);
            }
            trio.wait();
        }
        assert_eq!(trio.nodes[0].status()[0].leader, Some(id(1)));
        trio.write(0);
        trio.wait();
        trio
    }

    fn deliver(&mut self, envelopes: Vec<Envelope>) {
        for envelope in envelopes {
            let node = &mut self.nodes[envelope.to.get() as usize - 1];
            node.inbox.push(ShardInput::Messages(vec![envelope]));
        }
    }

    /// No time passes, so a deferred message leaves only with an urgent one.
    fn talk(&mut self) {
        while let Some(at) =
            (0..3).find(|&at| self.hung != Some(at) && !self.nodes[at].inbox.is_empty())
        {
            self.nodes[at].settle();
            let may_wait = std::mem::take(&mut self.nodes[at].may_wait);
            for (envelope, may_wait) in std::mem::take(&mut self.nodes[at].outbox)
                .into_iter()
                .zip(may_wait)
            {
                let link = (envelope.from, envelope.to);
                self.deferred.push(envelope);
                let leaving = self
                    .deferred
                    .extract_if(.., |held| !may_wait && (held.from, held.to) == link)
                    .collect();
                self.deliver(leaving);
            }
        }
    }

    fn wait(&mut self) {
        self.talk();
        while !self.deferred.is_empty() {
            let all = std::mem::take(&mut self.deferred);
            self.deliver(all);
            self.talk();
        }
    }

    /// Returns whether the client's node has applied the write.
    fn write(&mut self, at: usize) -> bool {
        let index = self.applied(0).next();
        self.nodes[at]
            .inbox
            .push(ShardInput::Propose(GROUP, COMMAND, 0));
        self.talk();
        self.applied(at) == index
    }

    fn read(&mut self, at: usize) -> Option<Index> {
        self.nodes[at].inbox.push(ShardInput::Read(GROUP, 0));
        self.talk();
        self.nodes[at].last_read.take()
    }

    fn applied(&self, at: usize) -> Index {
        self.nodes[at].applied[&GROUP]
    }
}

#[test]
fn no_sequence_of_calls_waits_for_a_deferred_message() {
    let (mut trio, mut writes, mut spared) = (Trio::new(), 0, 0);
    // All sequences of four calls: a read or a write, at one of three nodes.
    for call in
        (0..6_usize.pow(4)).flat_map(|digits| (0..4).map(move |at| digits / 6_usize.pow(at) % 6))
    {
        if call < 3 {
            assert_eq!(trio.read(call), Some(trio.applied(0)));
        } else {
            assert!(trio.write(call - 3));
            writes += 1;
            spared += usize::from(trio.applied(1) != trio.applied(2));
        }
    }
    assert!(spared > writes / 2, "{spared} of {writes}");
    trio.wait();
    assert_eq!([trio.applied(1), trio.applied(2)], [trio.applied(0); 2]);
}

#[test]
fn a_follower_that_hangs_delays_one_call() {
    for (hung, is_read) in [(1, false), (2, false), (1, true), (2, true)] {
        let mut trio = Trio::new();
        assert!(trio.write(hung));
        trio.wait();
        trio.hung = Some(hung);
        for call in 0..100 {
            let is_served = if is_read {
                trio.read(0).is_some()
            } else {
                trio.write(0)
            };
            assert_eq!(is_served, call > 0);
            trio.wait();
            trio.nodes[0].last_read = None;
        }
    }
}

#[test]
fn the_faster_follower_becomes_the_needed_one() {
    let mut trio = Trio::new();
    assert!(trio.write(2) && trio.write(0));
    assert!(trio.applied(2) > trio.applied(1));
    for _ in 0..40 {
        assert!(trio.write(0)); // the second node has its turn before the third
    }
    assert!(trio.applied(1) > trio.applied(2));
}
