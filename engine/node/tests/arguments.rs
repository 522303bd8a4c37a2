//! No argument of a node, of its builder or of its host causes a panic, in the call or later on another thread.
//!
//! Each seed draws settings and then calls, with a bias towards the limits of each type.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use multiraft::engine::raft::membership::{Joint, Member, Membership};
use multiraft::engine::traits::PeerAddress;
use multiraft::machine::{GroupId, Index, SnapshotOut, SnapshotView, Term};
use multiraft::settings::{Config, LogOptions, ReadMode};
use multiraft::{MemberRole, Node, NodeId, StartError};
use multiraft_engine::raft::conf_change::{Change, ConfChange, Transition};
use multiraft_engine::raft::formats::Announcement;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::time::timeout;

use crate::support::{Counts, Site};

const CALLS: u32 = 150;
/// A call that takes longer is dropped, which is an input too.
const CALL_TIMEOUT: Duration = Duration::from_millis(20);
const ROLES: [MemberRole; 3] = [MemberRole::Voter, MemberRole::Learner, MemberRole::Witness];

struct Draw(SmallRng);

impl Draw {
    fn one_of<T: Clone>(&mut self, values: &[T]) -> T {
        values.choose(&mut self.0).unwrap().clone()
    }

    fn list<T>(&mut self, mut item: impl FnMut(&mut Self) -> T) -> Vec<T> {
        let count = self.one_of(&[0, 1, 1, 1, 2, 2, 3, 70]);
        (0..count).map(|_| item(self)).collect()
    }

    fn u64(&mut self) -> u64 {
        let (half, any) = (
            u64::MAX / 2,
            self.0.random::<u64>() >> self.0.random_range(0..64),
        );
        self.one_of(&[0, 1, 2, 3, half - 1, half, u64::MAX - 1, u64::MAX, any])
    }

    fn u32(&mut self) -> u32 {
        u32::try_from(self.u64()).unwrap_or(u32::MAX)
    }

    fn usize(&mut self) -> usize {
        usize::try_from(self.u64()).unwrap_or(usize::MAX)
    }

    fn duration(&mut self) -> Duration {
        let (nanos, seconds) = (self.u64(), self.u64());
        self.one_of(&[
            Duration::from_nanos(nanos),
            Duration::from_secs(seconds),
            Duration::MAX,
        ])
    }

    fn group(&mut self) -> u32 {
        self.one_of(&[0, 1, 1, 1, 2, 3, u32::MAX])
    }

    fn id(&mut self) -> u32 {
        let any = self.0.random_range(3..100);
        self.one_of(&[0, 1, 1, 2, 2, any, u32::MAX])
    }

    fn node(&mut self) -> NodeId {
        NodeId::new(self.id().max(1)).unwrap()
    }

    /// Returns the address of this test's node, or a malformed one. No host name is well formed, so none is resolved.
    fn address(&mut self, site: &Site, id: u32) -> String {
        let (valid, long) = (site.address(id.min(9)), "h".repeat(70_000) + ":1");
        match self.0.random_range(0..12) {
            0 => self
                .one_of(&["", ":", "]:1", "a b:1", "\0:1", "127.0.0.1:65536", &long])
                .to_owned(),
            1 => "127.0.0.1:0".to_owned(),
            _ => valid,
        }
    }

    fn members(&mut self, site: &Site) -> Vec<(u32, String)> {
        self.list(|draw| {
            let id = draw.id();
            (id, draw.address(site, id))
        })
    }

    fn peer(&mut self, site: &Site) -> (NodeId, PeerAddress) {
        let node = self.node();
        let text = self.address(site, node.get());
        let (host, port) = text.rsplit_once(':').unwrap_or_default();
        let (host, port) = (host.replace(']', ""), port.parse().unwrap_or(0));
        (node, PeerAddress { host, port })
    }

    fn membership(&mut self, site: &Site) -> Membership {
        let members = self.list(|draw| {
            let (role, (node, address)) = (draw.one_of(&[0, 0, 0, 1, 2]), draw.peer(site));
            let role = ROLES[role];
            (node, Member { role, address })
        });
        let mut membership = Membership::new(members.into_iter().collect());
        if self.0.random_ratio(1, 3) {
            membership.index = Index(self.u64());
            (membership.incarnations).extend(self.list(|draw| (draw.node(), draw.u64())));
            let outgoing = membership.members.clone();
            let auto_leave = self.0.random();
            membership.joint = self.0.random_ratio(1, 4).then_some(Joint {
                outgoing,
                auto_leave,
            });
        }
        membership
    }

    fn change(&mut self, site: &Site) -> ConfChange {
        use Change::{Learner, Remove, Update, Voter, Witness};
        let kinds: [fn(NodeId) -> Change; 5] = [Voter, Learner, Witness, Remove, Update];
        let transitions = [Transition::Auto, Transition::Implicit, Transition::Explicit];
        let steps = self.list(|draw| draw.one_of(&kinds)(draw.node()));
        let steps = steps.repeat(self.one_of(&[1, 1, 1, 1, 1, 1, 1, 1_000]));
        let mut change = ConfChange::new(self.one_of(&transitions), steps);
        change.addresses.extend(self.list(|draw| draw.peer(site)));
        if self.0.random_ratio(1, 3) {
            change.expected = self.0.random::<bool>().then(|| Index(self.u64()));
            (change.incarnations).extend(self.list(|draw| (draw.node(), draw.u64())));
            change
                .formats
                .extend(self.list(|draw| (draw.node(), draw.announcement())));
        }
        change
    }

    fn announcement(&mut self) -> Announcement {
        let (format, founded_in) = (self.u32(), self.u32());
        Announcement { format, founded_in }
    }

    /// Changes one setting.
    fn setting(&mut self, config: &mut Config) {
        let limits = &mut config.limits;
        let numbers = [
            &mut config.command_format,
            &mut config.forward_ticks,
            &mut config.lead_again_ticks,
            &mut limits.election_ticks,
            &mut limits.heartbeat_ticks,
            &mut limits.election_priority,
            &mut limits.stuck_disk_ticks,
            &mut limits.rest_ticks,
        ];
        let sizes = [
            &mut config.inbox_requests,
            &mut config.inbox_messages,
            &mut config.queue_bytes,
            &mut config.fetch_bytes,
            &mut config.apply_bytes,
            &mut config.entry_cache_bytes,
            &mut limits.proposal_bytes,
            &mut limits.apply_bytes,
            &mut limits.append_bytes,
            &mut limits.cache_bytes,
            &mut limits.uncommitted_bytes,
            &mut limits.window.messages,
            &mut limits.window.bytes,
        ];
        let counts = [
            &mut config.snapshot_entries,
            &mut config.snapshot_bytes,
            &mut config.retain_entries,
        ];
        let threads = [
            &mut config.shards,
            &mut config.snapshot_threads,
            &mut config.reader_threads,
        ];
        match self.0.random_range(0..12) {
            0..3 => *self.place(numbers) = self.u32(),
            3..7 => *self.place(sizes) = self.usize(),
            7..9 => *self.place(counts) = self.u64(),
            9 => *self.place(threads) = self.one_of(&[0, 1, 3, u32::MAX]),
            10 => config.tick = self.duration(),
            _ => {
                limits.reads = ReadMode::Lease {
                    drift_ticks: self.u32(),
                }
            }
        }
    }

    fn log_setting(&mut self, options: &mut LogOptions) {
        match self.0.random_range(0..3) {
            0 => options.segment_bytes = self.one_of(&[0, 1, 1 << 16, (1 << 16) + 1, u64::MAX]),
            1 => *self.place([&mut options.max_spares, &mut options.preallocated]) = self.u32(),
            _ => {
                let sizes = [
                    &mut options.batch_bytes,
                    &mut options.cache_bytes,
                    &mut options.min_free_bytes,
                ];
                *self.place(sizes) = self.u64();
            }
        }
    }

    fn place<'a, T, const N: usize>(&mut self, places: [&'a mut T; N]) -> &'a mut T {
        places.into_iter().nth(self.0.random_range(0..N)).unwrap()
    }

    fn split(&mut self) -> Self {
        Self(SmallRng::from_rng(&mut self.0))
    }
}

struct Zeros(usize);

impl SnapshotView for Zeros {
    fn write_to(&mut self, out: &mut dyn SnapshotOut) -> io::Result<()> {
        out.write_all(&[0; 8])?;
        out.begin_file(&"n".repeat(self.0))
    }
}

/// Returns the members of a group that has only this node. Its id is the last digit of its port.
fn alone(node: &Node<Counts>) -> BTreeMap<NodeId, Member> {
    let (host, port) = node.address().rsplit_once(':').unwrap();
    let (host, port) = (host.to_owned(), port.parse::<u16>().unwrap());
    let (role, address) = (MemberRole::Voter, PeerAddress { host, port });
    let id = NodeId::new(u32::from(port % 10).max(1)).unwrap();
    [(id, Member { role, address })].into()
}

async fn call_node(node: &Node<Counts>, site: &Site, draw: &mut Draw) {
    let (group, id, index) = (draw.group(), draw.id(), Index(draw.u64()));
    let (members, groups) = (draw.members(site), draw.list(Draw::group));
    let command = vec![1; draw.one_of(&[0, 1, 1, 1, 5_000, (7 << 20) + 1])];
    match draw.0.random_range(0..16) {
        0 => drop(node.create(group, members).await),
        1 => drop(node.create_all(groups, members).await),
        2 => drop(node.join_as(group, draw.one_of(&ROLES), members).await),
        3 => drop(node.join_all(groups, members, draw.duration()).await),
        4 if group != 1 => drop(node.leave(group).await),
        5 => drop(node.promote(group, id).await),
        6 => drop(node.remove_member(group, id).await),
        7 => drop(node.transfer_leadership(group, id).await),
        8 => drop(node.wait_applied(group, index).await),
        9 => drop(node.entries(group, index).await),
        10 => drop(node.read_index(group).await),
        11 => drop((node.status(group).await, node.metrics())),
        _ => drop(node.propose_indexed(group, command).await),
    }
}

async fn call_host(node: &Node<Counts>, site: &Site, draw: &mut Draw) {
    let (host, group, index) = (node.host(), GroupId(draw.group()), Index(draw.u64()));
    match draw.0.random_range(0..18) {
        0 => {
            let mut membership = draw.membership(site);
            if draw.0.random() {
                membership.members = alone(node);
            }
            drop(host.bootstrap(group, membership).await);
        }
        1 => drop(host.join(group, draw.membership(site)).await),
        2..5 => drop(host.change_membership(group, draw.change(site)).await),
        5 => host.transfer_leadership(group, draw.node()),
        6 => host.make_snapshot(group),
        7 => host.compact(group, index),
        8 => host.shorten_log(group, index.0),
        9 => host.move_to_shard(group, draw.u32()),
        10 => drop(
            host.propose_within(group, "x".into(), draw.duration())
                .await,
        ),
        11 => drop(host.read_index_within(group, draw.duration()).await),
        12 => drop(host.hand_over_all(draw.duration()).await),
        13 => drop((
            host.survey(&draw.list(Draw::node)).await,
            host.export(group).is_ok(),
        )),
        14 => host.report_damage(group, String::new()),
        15 => {
            // A recovery of a group with another running member would fork it on purpose.
            let Some(status) = host.status(&[group]).await.pop() else {
                return;
            };
            let mut survivors: BTreeSet<_> = draw.list(Draw::node).into_iter().collect();
            survivors.extend(
                [1, 2]
                    .into_iter()
                    .filter_map(NodeId::new)
                    .filter(|_| group.0 == 1),
            );
            drop(host.recover(group, survivors, status.seen).await);
        }
        _ => {
            let (position, view) = ((index, Term(draw.u64())), Zeros(draw.one_of(&[0, 1, 300])));
            let group = GroupId(draw.0.random_range(4..1_000));
            let mut membership = draw.membership(site);
            if draw.0.random_ratio(3, 4) {
                membership.members = alone(node);
            }
            drop(
                host.import(group, membership, position, Box::new(view))
                    .await,
            );
            drop(host.propose(group, "x".into()));
        }
    }
}

async fn start(site: &Site, id: u32, draw: &mut Draw) -> Result<Node<Counts>, StartError> {
    let (mut engine_draw, mut log_draw) = (draw.split(), draw.split());
    let mut builder = site.builder(id).cluster(1).configure(move |config| {
        config.tick = Duration::from_millis(5);
        config.sole_voter_delay = CALL_TIMEOUT;
        for _ in 0..engine_draw.0.random_range(0..4) {
            engine_draw.setting(config);
        }
    });
    if draw.0.random_ratio(1, 4) {
        builder = builder.configure_log(move |options| log_draw.log_setting(options));
    }
    if draw.0.random_ratio(1, 4) {
        builder = builder
            .listen(draw.address(site, id))
            .advertise(draw.address(site, id));
    }
    builder.start(Counts::new()).await
}

async fn run(seed: u64) {
    let (site, draw) = (Site::new(), &mut Draw(SmallRng::seed_from_u64(seed)));
    let mut nodes = Vec::new();
    for id in 1..=2 {
        let node = loop {
            if let Ok(node) = start(&site, id, draw).await {
                break node;
            }
        };
        drop(node.create(1, site.members(2)).await);
        drop(node.create(1 + id, [(id, site.address(id))]).await);
        nodes.push(node);
    }
    for _ in 0..CALLS {
        let node = draw.one_of(&nodes);
        if draw.0.random() {
            drop(timeout(CALL_TIMEOUT, call_node(&node, &site, draw)).await);
        } else {
            drop(timeout(CALL_TIMEOUT, call_host(&node, &site, draw)).await);
        }
    }
    for (id, node) in (1..).zip(nodes) {
        // The host's own shutdown does not wait for transfers.
        tokio::task::block_in_place(|| node.host().shut_down()).unwrap();
        let failure = timeout(Duration::ZERO, node.failed()).await;
        assert!(failure.is_err(), "node {id}: {failure:?}");
        node.log().close();
        // Whatever the calls have stored must open again.
        let node = site.builder(id).start(Counts::new()).await.unwrap();
        node.status_all().await;
        let failure = timeout(CALL_TIMEOUT, node.failed()).await;
        assert!(failure.is_err(), "node {id} after its restart: {failure:?}");
    }
}

#[test]
fn the_neighbours_of_a_term_or_an_index_saturate() {
    assert_eq!(Index(u64::MAX).next(), Index(u64::MAX));
    assert_eq!(Term(u64::MAX).next(), Term(u64::MAX));
    assert_eq!(Index::ZERO.prev(), Index::ZERO);
}

#[test]
fn no_argument_causes_a_panic() {
    multiraft_tests_seeds::sweep(0..12, |seed| {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(1).enable_all().build().unwrap();
        runtime.block_on(run(seed));
    });
}
