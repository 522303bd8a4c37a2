//! Leaders spread for regular ids and placements, and then stay.

use multiraft_engine::config::Config;
use multiraft_engine::raft::RoleName;
use multiraft_engine::raft::membership::Membership;
use multiraft_engine::raft::message::Message;
use multiraft_engine::shard::ShardInput;
use multiraft_engine::types::GroupId;

use super::driven::Driven;
use super::member;
use super::support::id;

/// A group's id, and its nodes counted from 0.
type Placed = (u32, Vec<u32>);

struct Cluster {
    nodes: Vec<Driven>,
    transfers: usize,
}

impl Cluster {
    fn new(nodes: u32, groups: &[Placed]) -> Self {
        let mut nodes: Vec<_> = (1..=nodes)
            .map(|node| Driven::new(Config::new(id(node))))
            .collect();
        for (group, places) in groups {
            let members = places.iter().map(|at| (id(at + 1), member(at + 1)));
            let members = Membership::new(members.collect());
            for &at in places {
                let call = ShardInput::Bootstrap(GroupId(*group), members.clone(), Box::new(drop));
                nodes[at as usize].inbox.push(call);
            }
        }
        Self {
            nodes,
            transfers: 0,
        }
    }

    /// Returns how many groups each node leads after these ticks.
    fn pass(&mut self, ticks: u32) -> Vec<usize> {
        for _ in 0..ticks {
            for node in &mut self.nodes {
                node.inbox.push(ShardInput::Tick);
            }
            while let Some(node) = self.nodes.iter_mut().find(|node| !node.inbox.is_empty()) {
                node.settle();
                for envelope in std::mem::take(&mut node.outbox) {
                    self.transfers += usize::from(envelope.message == Message::TimeoutNow);
                    let to = &mut self.nodes[envelope.to.get() as usize - 1];
                    to.inbox.push(ShardInput::Messages(vec![envelope]));
                }
            }
        }
        let led = |node: &mut Driven| {
            node.status()
                .iter()
                .filter(|s| s.role == RoleName::Leader)
                .count()
        };
        self.nodes.iter_mut().map(led).collect()
    }

    fn transfer_all(&mut self, from: usize, to: u32) {
        let node = &mut self.nodes[from];
        for status in node.status().iter().filter(|s| s.role == RoleName::Leader) {
            node.inbox
                .push(ShardInput::TransferLeadership(status.group, id(to)));
        }
    }
}

/// Ten groups for each node. The ids have this stride, and `first` gives the first of a group's consecutive nodes.
fn ring(nodes: u32, voters: u32, stride: u32, first: impl Fn(u32) -> u32) -> Vec<Placed> {
    let place = |at| (0..voters).map(|next| (first(at) + next) % nodes).collect();
    (0..10 * nodes)
        .map(|at| ((at + 1) * stride, place(at)))
        .collect()
}

#[test]
fn no_node_leads_half_as_many_again_as_the_mean() {
    let triples = (0..9).flat_map(|a| (0..a).flat_map(move |b| (0..b).map(move |c| vec![a, b, c])));
    let zones = (0..108).map(|at| vec![at % 3, 3 + at / 3 % 3, 6 + at / 9 % 3]);
    let mut cases = vec![
        (9, (3..).step_by(3).zip(triples).collect()),
        (9, (3..).step_by(3).zip(zones).collect()),
    ];
    for (nodes, voters) in [(3, 3), (4, 2), (9, 3), (10, 5)] {
        for stride in [1, 30] {
            cases.push((nodes, ring(nodes, voters, stride, |at| at * voters)));
            cases.push((nodes, ring(nodes, voters, stride, |at| at)));
            cases.push((nodes, ring(nodes, voters, stride, |at| at / 10)));
        }
    }
    for (nodes, groups) in cases {
        let mut cluster = Cluster::new(nodes, &groups);
        let led = cluster.pass(250);
        assert_eq!(led.iter().sum::<usize>(), groups.len());
        let most = 3 * groups.len() / (2 * led.len());
        assert!(
            led.iter().all(|&count| count <= most),
            "{led:?} of {groups:?}"
        );
        cluster.pass(500);
        assert!(
            cluster.transfers < groups.len(),
            "leaderships move back and forth"
        );
    }
}

#[test]
fn an_even_cluster_moves_nothing() {
    let mut cluster = Cluster::new(3, &ring(3, 3, 1, |_| 0));
    assert_eq!(cluster.pass(300), [10, 10, 10]);
    assert_eq!(cluster.transfers, 0);
}

#[test]
fn a_drained_node_takes_no_offer() {
    let mut cluster = Cluster::new(3, &ring(3, 3, 3, |_| 0));
    cluster.nodes[2].inbox.push(ShardInput::GiveWay);
    assert_eq!(cluster.pass(400), [17, 13, 0]);
}

#[test]
fn an_operators_transfers_hold_until_their_node_wants_to_lead_again() {
    let mut cluster = Cluster::new(3, &ring(3, 3, 3, |_| 0));
    cluster.pass(250);
    cluster.transfer_all(0, 2);
    cluster.transfer_all(2, 2);
    assert_eq!(cluster.pass(400), [0, 30, 0]);
    cluster.nodes[2].inbox.push(ShardInput::LeadAgain);
    cluster.nodes[0].inbox.push(ShardInput::LeadAgain);
    let led = cluster.pass(400);
    assert!(led.iter().all(|&count| count <= 13), "{led:?}");
}
