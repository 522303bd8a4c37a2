//! What a turn of one shard costs with many groups, and what it keeps of them.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use bytes::Bytes;
use multiraft_engine::block::{Block, EntryKind};
use multiraft_engine::config::Config;
use multiraft_engine::description::Description;
use multiraft_engine::raft::RoleName;
use multiraft_engine::raft::conf_change::ConfChange;
use multiraft_engine::raft::membership::{Member, MemberRole, Membership};
use multiraft_engine::raft::message::{Envelope, Message, Report};
use multiraft_engine::shard::{Loaded, ShardInput};
use multiraft_engine::traits::StoredGroup;
use multiraft_engine::types::{GroupId, HardState, Index, Term};

use super::driven::{Driven, Input, talk};
use super::support::{Disk, id};
use super::{COMMAND, address, voters};

const GROUPS: u32 = 10_000;
const BUSY: GroupId = GroupId(GROUPS / 2);
/// Looks at a replica that all turns of one proposal may take together.
const VISITS: u64 = 200;

fn bootstrap(groups: u32, membership: &Membership) -> impl Iterator<Item = Input> {
    let start = |group| ShardInput::Bootstrap(GroupId(group), membership.clone(), Box::new(drop));
    (0..groups).map(start)
}

#[test]
fn a_turn_looks_at_the_busy_group_alone() {
    let mut driven = Driven::new(Config::new(id(1)));
    driven.inbox.extend(bootstrap(GROUPS, &voters([1])));
    let start = Instant::now();
    driven.settle();
    println!("{GROUPS} groups bootstrapped in {:?}", start.elapsed());
    for _ in 0..3 {
        driven.inbox.push(ShardInput::Tick);
        driven.settle();
    }
    let groups = driven.applied.len();
    assert_eq!(groups, GROUPS as usize, "each group has its leader");
    let before = driven.applied[&BUSY];
    driven.visits = 0;
    let proposals = 1000;
    let start = Instant::now();
    for request in 0..proposals {
        let proposal = ShardInput::Propose(BUSY, COMMAND, request);
        driven.inbox.push(proposal);
        driven.settle();
    }
    let each = start.elapsed() / u32::try_from(proposals).unwrap();
    println!("{each:?} a proposal");
    assert_eq!(driven.applied[&BUSY].0, before.0 + proposals);
    let visits = driven.visits / proposals;
    assert!(
        visits <= VISITS,
        "{visits} looks at replicas for one proposal"
    );
}

/// Its log holds a change that it does not know of, and the next one builds on that.
#[test]
fn a_replica_without_state_does_not_skip_a_change() {
    let (group, members) = (GroupId(1), voters([1, 2, 3]));
    let stored = StoredGroup {
        group,
        meta: Bytes::new(),
        hard_state: HardState {
            term: Term(1),
            vote: None,
            commit: Index(10),
        },
        compacted: (Index(10), Term(1)),
        terms: vec![(Index(11), Index(11), Term(1))],
        may_have_forgotten: false,
    };
    let loaded = Loaded {
        description: Description::member(members, id(2)),
        applied: Index::ZERO, // the state is lost
        newest: None,
        recovered: None,
        is_renewed: false,
    };
    let mut driven = Driven::new(Config::new(id(2)));
    driven.shard.restore(&stored, loaded);
    let leave = (EntryKind::ConfChange, ConfChange::default().encode());
    let message = Message::AppendEntries {
        prev_index: Index(11),
        prev_term: Term(1),
        commit: Index(12),
        blocks: vec![Block::encode(Index(12), Term(2), &[leave])],
    };
    let envelope = Envelope {
        group,
        from: id(1),
        to: id(2),
        term: Term(2),
        incarnation: 0,
        message,
    };
    driven.inbox.push(ShardInput::Messages(vec![envelope]));
    driven.settle();
    let accepted = |e: &Envelope| matches!(e.message, Message::AppendEntriesResponse(_));
    assert!(driven.outbox.iter().any(accepted), "{:?}", driven.outbox);
}

#[test]
fn idle_groups_cost_nothing_and_wake_for_a_request() {
    const IDLE: u32 = 100;
    let mut nodes = [1, 2].map(|node| Driven::new(Config::new(id(node))));
    for node in &mut nodes {
        node.inbox.extend(bootstrap(IDLE, &voters([1, 2])));
    }
    let pass = |nodes: &mut [Driven; 2], ticks| {
        for node in nodes.iter_mut() {
            node.visits = 0;
        }
        for _ in 0..ticks {
            for node in nodes.iter_mut() {
                node.inbox.push(ShardInput::Tick);
            }
            talk(nodes);
        }
        nodes.iter().map(|node| node.visits).sum::<u64>()
    };
    assert_ne!(pass(&mut nodes, 40), 0, "they elect, and then rest");
    assert_eq!(pass(&mut nodes, 30), 0);
    let group = GroupId(7);
    let leads = nodes[0].status()[group.0 as usize].role == RoleName::Leader;
    let follower = &mut nodes[usize::from(leads)];
    follower.inbox.push(ShardInput::Propose(group, COMMAND, 1));
    talk(&mut nodes);
    let applied = nodes.iter().map(|node| node.applied[&group]);
    assert_eq!(applied.collect::<Vec<_>>(), [Index(2); 2]);
    assert_ne!(pass(&mut nodes, 1), 0, "its leader is heard again");
}

/// Node 1 leads alone, node 2 learns.
pub fn leader_and_learner() -> Membership {
    let member = |(node, role)| {
        let address = address(node);
        (id(node), Member { role, address })
    };
    let members = [(1, MemberRole::Voter), (2, MemberRole::Learner)];
    Membership::new(members.map(member).into())
}

/// A node that returns behind in many groups: its answers come in one frame, and no turn may read for all of
/// them, nor may anybody be forgotten.
#[test]
fn many_groups_catch_up_and_no_turn_takes_more_than_its_budget() {
    const LAGGING: u32 = 200;
    const ENTRIES: u64 = 10;
    const ENTRY_BYTES: usize = 8 << 10;
    const BUDGET: usize = 100 << 10;
    const APPLY_BUDGET: usize = 50 << 10;
    let config = |node| {
        let mut config = Config::new(id(node));
        config.shards = 1;
        config.entry_cache_bytes = 0;
        config.fetch_bytes = BUDGET;
        config.apply_bytes = APPLY_BUDGET;
        config.limits.append_bytes = 3 * ENTRY_BYTES;
        config
    };
    let mut nodes = [1, 2].map(|node| Driven::new(config(node)));
    let membership = leader_and_learner();
    nodes[0].inbox.extend(bootstrap(LAGGING, &membership));
    for _ in 0..3 {
        nodes[0].inbox.push(ShardInput::Tick);
        nodes[0].settle();
    }
    for request in 0..ENTRIES * u64::from(LAGGING) {
        let group = GroupId(u32::try_from(request % u64::from(LAGGING)).unwrap());
        let payload = Bytes::from(vec![7; ENTRY_BYTES]);
        nodes[0]
            .inbox
            .push(ShardInput::Propose(group, payload, request));
        nodes[0].settle();
    }
    let ends = |node: &mut Driven| -> Vec<Index> {
        let status = node.status();
        status.iter().map(|status| status.applied).collect()
    };
    let wanted = ends(&mut nodes[0]);
    assert!(wanted.iter().all(|end| end.0 > ENTRIES));

    nodes[0].outbox.clear(); // nobody was there
    nodes[0].fetched = (0, 0);
    nodes[1].inbox.extend(bootstrap(LAGGING, &membership));
    for _ in 0..5 {
        for node in &mut nodes {
            node.inbox.push(ShardInput::Tick);
        }
        talk(&mut nodes);
    }
    assert_eq!(ends(&mut nodes[1]), wanted, "each group caught up");
    let most = nodes[0].fetched.1;
    assert!(most > 0, "nothing was read: it was all in memory");
    assert!(most <= BUDGET, "{most} bytes for one turn");
    let most = nodes[1].most_at_apply;
    let one_more = 3 * ENTRY_BYTES + 1000;
    assert!(most <= APPLY_BUDGET + one_more, "{most} bytes to apply");
}

#[test]
fn a_peer_that_is_down_costs_one_dropped_append_a_group() {
    const LED: u32 = 200;
    let mut nodes = [1, 2].map(|node| Driven::new(Config::new(id(node))));
    for node in &mut nodes {
        node.inbox.extend(bootstrap(LED, &leader_and_learner()));
    }
    for _ in 0..5 {
        nodes[0].inbox.push(ShardInput::Tick);
        talk(&mut nodes);
    }
    let [leader, _] = &mut nodes;
    leader.dropped = Some(0);
    for request in 0..10 {
        let propose = |group| ShardInput::Propose(GroupId(group), COMMAND, request);
        leader.inbox.extend((0..LED).map(propose));
        leader.settle();
    }
    assert_eq!(leader.dropped, Some(LED as usize));
}

/// Memory that counts itself while it lives.
struct Counted(Vec<u8>, Arc<AtomicUsize>);

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.1.fetch_sub(self.0.len(), Ordering::Relaxed);
    }
}

/// A block that lies in a frame of its own, from the leader, node 2.
fn append(group: u32, frame_bytes: usize, commit: Index, alive: &Arc<AtomicUsize>) -> Envelope {
    let payload = Bytes::from(vec![7; 100]);
    let block = Block::encode(Index(1), Term(1), &[(EntryKind::Normal, payload)]);
    let mut frame = block.bytes().to_vec();
    frame.resize(frame_bytes, 0);
    alive.fetch_add(frame_bytes, Ordering::Relaxed);
    let frame = Bytes::from_owner(Counted(frame, Arc::clone(alive)));
    let block = Block::decode(frame).unwrap();
    Envelope {
        group: GroupId(group),
        from: id(2),
        to: id(1),
        term: Term(1),
        incarnation: 0,
        message: Message::AppendEntries {
            prev_index: Index::ZERO,
            prev_term: Term::ZERO,
            commit,
            blocks: vec![block],
        },
    }
}

/// The bytes that a follower of many groups keeps alive, with one small entry in each.
fn pinned(commit: Index, budget: usize) -> usize {
    const QUIET: u32 = 500;
    const FRAME_BYTES: usize = 10 << 10;
    let mut config = Config::new(id(1));
    config.shards = 1;
    config.entry_cache_bytes = budget;
    let mut node = Driven::new(config);
    node.inbox.extend(bootstrap(QUIET, &voters([1, 2, 3])));
    node.settle();
    let alive = Arc::<AtomicUsize>::default();
    let appends = (0..QUIET).map(|group| append(group, FRAME_BYTES, commit, &alive));
    node.inbox.push(ShardInput::Messages(appends.collect()));
    node.settle();
    node.log.forget_entries(); // it keeps them in memory, as no real one does
    let status = node.status();
    assert!(
        status
            .iter()
            .all(|s| (s.last, s.commit) == (Index(1), commit))
    );
    alive.load(Ordering::Relaxed)
}

#[test]
fn a_quiet_group_keeps_nothing_of_what_it_has_received() {
    assert_eq!(pinned(Index(1), usize::MAX), 0, "applied");
    assert_ne!(pinned(Index::ZERO, usize::MAX), 0, "not committed yet");
    assert_eq!(pinned(Index::ZERO, 0), 0, "beyond the node's budget");
}

#[test]
fn thousands_of_replicas_leave_at_once_and_take_back_what_they_were_about_to_promise() {
    let mut node = Driven::new(Config::new(id(1)));
    node.inbox.extend(bootstrap(GROUPS, &voters([1, 2, 3])));
    node.settle();
    *node.log.disk.lock() = Disk::Hangs;
    let alive = Arc::default();
    let appends = (0..GROUPS).map(|group| append(group, 200, Index::ZERO, &alive));
    node.inbox.push(ShardInput::Messages(appends.collect()));
    node.settle();
    let index = Index(1);
    let membership = Membership {
        index,
        ..voters([2, 3])
    };
    let removed = |group, from| Envelope {
        group: GroupId(group),
        from: id(from),
        to: id(1),
        term: Term::ZERO,
        incarnation: 0,
        message: Message::RemovalNotice(Report {
            membership: membership.clone().into(),
            applied: index,
            history: None,
        }),
    };
    let removed = (0..GROUPS).flat_map(|group| [removed(group, 2), removed(group, 3)]);
    node.inbox.push(ShardInput::Messages(removed.collect()));
    let start = Instant::now();
    node.settle();
    println!("{GROUPS} replicas left in {:?}", start.elapsed());
    assert_eq!(node.status(), []);
    node.outbox.clear();
    node.inbox.push(ShardInput::Durable(u64::MAX));
    node.settle();
    assert_eq!(node.outbox, []);
}
