//! Nodes in this process, as a service that embeds them has them.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use multiraft::engine::shard::GroupStatus;
use multiraft::error::JoinError;
use multiraft::machine::GroupId;
use multiraft::testkit::{Simulation, check_state_machine, simulate};
use multiraft::{GroupError, InMemory, MemberRole, Node, NodeId, StartError, State};

const GROUP: u32 = 7;

/// All commands, one after the other.
#[derive(Default)]
struct Words(String);

impl Words {
    fn clone_all(&self) -> String {
        self.0.clone()
    }
}

impl State for Words {
    type Output = usize;

    fn apply(&mut self, command: &[u8]) -> usize {
        self.0 += std::str::from_utf8(command).unwrap();
        self.0.len()
    }

    fn save(&self) -> Vec<u8> {
        self.0.clone().into_bytes()
    }

    fn load(saved: &[u8]) -> Option<Self> {
        String::from_utf8(saved.to_vec()).map(Self).ok()
    }
}

type Running = Node<InMemory<Words>>;

async fn start(id: u32, dir: &Path, address: &str) -> Result<Running, StartError> {
    let dir = dir.join(id.to_string());
    let builder = Node::builder(id, dir).listen(address);
    let builder = builder.configure(|config| config.snapshot_entries = 20);
    builder.start(InMemory::default()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_nodes_go_on_without_one_and_take_it_back() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = Vec::new();
    for id in 1..=3 {
        nodes.push(start(id, dir.path(), "127.0.0.1:0").await.unwrap());
    }
    let members: Vec<(u32, String)> = (1..)
        .zip(nodes.iter().map(|node| node.address().to_owned()))
        .collect();
    for node in &nodes {
        node.create(GROUP, members.clone()).await.unwrap();
    }
    let mut all = String::new();
    for at in 0..60 {
        assert_eq!(nodes[at % 3].call(GROUP, "ab").await.unwrap(), 2 * at + 2);
        all += "ab";
    }
    nodes[1].create(GROUP, members[1..].to_vec()).await.unwrap(); // as at each start, with what was known then
    nodes.remove(0).shut_down().await.unwrap();
    for _ in 0..60 {
        nodes[0].call(GROUP, "cd").await.unwrap();
        all += "cd";
    }
    // Its log and its snapshot are behind what the others have forgotten.
    let back = start(1, dir.path(), &members[0].1).await.unwrap();
    assert_eq!(back.read(GROUP, Words::clone_all).await.unwrap(), all);
    assert_eq!(back.call(GROUP, "e").await.unwrap(), all.len() + 1);
    all += "e";

    let fourth = start(4, dir.path(), "127.0.0.1:0").await.unwrap();
    let mut known = members.clone();
    known.push((4, fourth.address().to_owned()));
    fourth.join(GROUP, known).await.unwrap();
    assert_eq!(fourth.read(GROUP, Words::clone_all).await.unwrap(), all);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_hands_over_what_it_leads() {
    const GROUPS: u32 = 9;
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = Vec::new();
    for id in 1..=3 {
        nodes.push(start(id, dir.path(), "127.0.0.1:0").await.unwrap());
    }
    let addresses = nodes.iter().map(|node| node.address().to_owned());
    let members: Vec<(u32, String)> = (1..).zip(addresses).collect();
    for group in 1..=GROUPS {
        for node in &nodes {
            node.create(group, members.clone()).await.unwrap();
        }
        nodes[0].call(group, "a").await.unwrap(); // there is a leader
    }
    let first = NodeId::new(1);
    let led_by_first = async |node: &Running| {
        let groups = node.host().status(&[]).await;
        groups.iter().filter(|group| group.leader == first).count()
    };
    let led = led_by_first(&nodes[0]).await;
    assert!(led > 0, "leaders are spread");
    let handed_over = nodes[0].host().hand_over_all(Duration::from_secs(60)).await;
    assert_eq!((handed_over.moved, handed_over.kept.len()), (led, 0));
    assert_eq!(led_by_first(&nodes[0]).await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long"]
async fn one_call_joins_thousands_of_groups() {
    const GROUPS: u32 = 2_000;
    let dir = tempfile::tempdir().unwrap();
    let old = start(1, dir.path(), "127.0.0.1:0").await.unwrap();
    let new = start(2, dir.path(), "127.0.0.1:0").await.unwrap();
    let members = [(1, old.address()), (2, new.address())];
    old.create_all(1..=GROUPS, [members[0]]).await.unwrap();
    old.call(GROUPS, "before").await.unwrap();

    let joined = new.join_all(1..=GROUPS, members, Duration::from_secs(300));
    joined.await.unwrap();
    let groups = new.host().status(&[]).await;
    let is_voter =
        |group: &&GroupStatus| !group.is_joining && group.member_role == Some(MemberRole::Voter);
    assert_eq!(groups.iter().filter(is_voter).count(), GROUPS as usize);
    assert_eq!(new.read(GROUPS, Words::clone_all).await.unwrap(), "before");
    old.create_all(1..=GROUPS, [members[0]]).await.unwrap(); // as at each start

    let unknown = [GROUPS + 1, GROUPS + 2];
    let late = new.join_all(unknown, members, Duration::ZERO).await;
    let Err(GroupError::NotJoined(late)) = late else {
        panic!("{late:?}");
    };
    assert!(matches!(
        late[..],
        [(_, JoinError::TimedOut), (_, JoinError::TimedOut)]
    ));
    let foreign = old.create_all(unknown, [members[1]]).await.unwrap_err();
    assert!(foreign.to_string().ends_with("and 1 more"), "{foreign}");
}

#[tokio::test]
async fn what_cannot_be_is_refused_with_what_to_do() {
    let dir = tempfile::tempdir().unwrap();
    let refused = async |id, address: &str| {
        let started = start(id, dir.path(), address).await;
        started.err().unwrap().to_string()
    };
    assert!(refused(0, "127.0.0.1:0").await.contains("1 or more"));
    assert!(refused(1, "here").await.contains("write HOST:PORT"));
    assert!(refused(1, "0.0.0.0:0").await.contains("Builder::advertise"));
    let exposed = Node::builder(1, dir.path().join("exposed")).listen("0.0.0.0:0");
    let exposed = exposed.advertise("10.0.0.1:5000");
    let exposed = exposed.start(InMemory::<Words>::default()).await;
    let exposed = exposed.err().unwrap().to_string();
    assert!(exposed.contains("Builder::authenticate"), "{exposed}");
    let node = start(1, dir.path(), "127.0.0.1:0").await.unwrap();
    let taken = refused(2, node.address()).await;
    assert!(taken.contains(node.address()), "{taken}");
    let used = refused(1, "127.0.0.1:0").await;
    assert!(used.contains("log"), "{used}");
    let empty = node.call(GROUP, "").await.unwrap_err();
    assert!(empty.to_string().contains("at least one byte"));
    let unknown = node.call(GROUP, "x").await.unwrap_err();
    assert!(unknown.to_string().contains('7'), "{unknown}");
}

fn see(machine: &InMemory<Words>, group: GroupId) -> String {
    machine
        .peek(group, |words| words.0.clone())
        .unwrap_or_default()
}

#[test]
fn a_machine_in_memory_keeps_the_rules() {
    check_state_machine(
        |_| InMemory::<Words>::default(),
        see,
        &["a", "bc", "d", "efg", "h"],
    );
}

#[test]
fn machines_in_memory_agree_through_faults() {
    for seed in 0..10 {
        let word = |_, random: u64| (random % 100).to_string();
        simulate(Simulation::new(seed), |_| InMemory::default(), see, word).unwrap();
    }
}

/// It panics at one command.
#[derive(Default)]
struct Fragile(Words);

impl State for Fragile {
    type Output = usize;

    fn apply(&mut self, command: &[u8]) -> usize {
        assert_ne!(command, b"panic", "as told");
        self.0.apply(command)
    }

    fn save(&self) -> Vec<u8> {
        self.0.save()
    }

    fn load(saved: &[u8]) -> Option<Self> {
        Words::load(saved).map(Self)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_that_panics_stops_its_group_alone() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::builder(1, dir.path());
    let node = node.start(InMemory::<Fragile>::default()).await.unwrap();
    for group in [GROUP, GROUP + 1] {
        let members = [(1, node.address())];
        node.create(group, members).await.unwrap();
        assert_eq!(node.call(group, "ab").await.unwrap(), 2);
    }
    node.call(GROUP, "panic").await.unwrap_err();
    assert_eq!(node.call(GROUP + 1, "c").await.unwrap(), 3);
    node.call(GROUP, "d").await.unwrap_err();
}

/// How often anything was applied in this process.
static CALLS: AtomicU64 = AtomicU64::new(0);

/// It looks at something else than its commands.
#[derive(Default)]
struct Impure(u64);

impl State for Impure {
    type Output = u64;

    fn apply(&mut self, _: &[u8]) -> u64 {
        self.0 = CALLS.fetch_add(1, Ordering::Relaxed);
        self.0
    }

    fn save(&self) -> Vec<u8> {
        self.0.to_le_bytes().to_vec()
    }

    fn load(saved: &[u8]) -> Option<Self> {
        saved.try_into().map(u64::from_le_bytes).map(Self).ok()
    }
}

#[test]
#[should_panic(expected = "another order of batches, other outputs")]
fn a_machine_that_is_not_deterministic_is_found() {
    let see = |machine: &InMemory<Impure>, group| machine.peek(group, |state| state.0);
    check_state_machine(|_| InMemory::<Impure>::default(), see, &["a", "b"]);
}

/// It saves only a part.
#[derive(Default)]
struct Forgetful(Words);

impl State for Forgetful {
    type Output = usize;

    fn apply(&mut self, command: &[u8]) -> usize {
        self.0.apply(command)
    }

    fn save(&self) -> Vec<u8> {
        self.0.save().into_iter().take(2).collect()
    }

    fn load(saved: &[u8]) -> Option<Self> {
        Words::load(saved).map(Self)
    }
}

#[test]
#[should_panic(expected = "a snapshot has another state than that of its moment")]
fn a_machine_that_saves_only_a_part_is_found() {
    let see = |machine: &InMemory<Forgetful>, group| machine.peek(group, |state| state.0.0.clone());
    check_state_machine(|_| InMemory::<Forgetful>::default(), see, &["a", "bc", "d"]);
}
