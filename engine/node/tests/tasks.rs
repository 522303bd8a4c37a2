//! The ordinary tasks of a service, without any name of the engine.

use std::collections::BTreeMap;
use std::convert::Infallible;

use multiraft::error::{EntriesError, MemberError, ReadError};
use multiraft::machine::{EntryKind, Index};
use multiraft::{
    Event, InMemory, MOST_SESSIONS, MemberRole, Node, Once, SessionError, SessionStore, State,
    apply_once,
};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::support::{Counts, Site, lead, next_event, patiently, read, until, until_ok, write};

async fn roles(node: &Node<Counts>) -> Vec<(u32, MemberRole)> {
    read(node, 1).await;
    let members = node.status(1).await.unwrap().members;
    members.iter().map(|one| (one.id, one.role)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_learner_is_promoted_and_leads_and_a_dead_member_is_removed() {
    use MemberRole::{Learner, Voter, Witness};
    let site = Site::new();
    let mut nodes = site.start(2, &[1], |_| Counts::new()).await;
    write(&nodes[0], 1).await;
    for (id, role) in [(3, Learner), (4, Witness)] {
        let node = site.builder(id).start(Counts::new()).await.unwrap();
        let members = [1, 2, id].map(|id| (id, site.address(id)));
        patiently(node.join_as(1, role, members)).await.unwrap();
        nodes.push(node);
    }
    let all = [(1, Voter), (2, Voter), (3, Learner), (4, Witness)];
    assert_eq!(roles(&nodes[1]).await, all);
    let refusals = [
        nodes[1].transfer_leadership(1, 3).await,
        nodes[1].transfer_leadership(1, 4).await,
        nodes[1].promote(1, 4).await,
        nodes[1].promote(1, 9).await,
        nodes[1].promote(2, 3).await,
    ];
    let are_named = matches!(
        refusals,
        [
            Err(MemberError::Learner(3)),
            Err(MemberError::Witness(4)),
            Err(MemberError::Witness(4)),
            Err(MemberError::NotAMember(9)),
            Err(MemberError::Read(ReadError::UnknownGroup(_))),
        ]
    );
    assert!(are_named, "{refusals:?}");

    for _repeated in 0..2 {
        until_ok(async || nodes[1].promote(1, 3).await).await;
    }
    lead(&nodes[1], 1, 3).await;
    drop(nodes.remove(0));
    for _repeated in 0..2 {
        until_ok(async || nodes[0].remove_member(1, 1).await).await;
    }
    assert_eq!(
        roles(&nodes[1]).await,
        [(2, Voter), (3, Voter), (4, Witness)]
    );

    until_ok(async || nodes[0].remove_member(1, 2).await).await; // its own id
    until(async || nodes[0].status_all().await.is_empty()).await;
    read(&nodes[1], 1).await;
    let refused = nodes[1].remove_member(1, 3).await;
    assert!(
        matches!(refused, Err(MemberError::LastVoter(3))),
        "{refused:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn events_report_peers_and_leaders_and_end_with_the_node() {
    let site = Site::new();
    let mut nodes = site.start(3, &[1], |_| Counts::new()).await;
    lead(&nodes[0], 1, 3).await;
    let mut events = nodes[0].events();
    let mut leaders = nodes[0].events();
    nodes.pop().unwrap().shut_down().await.unwrap();
    let is_lost = |event| matches!(event, Event::Disconnected { node: 3, .. }).then_some(());
    next_event(&mut events, is_lost).await;
    let is_successor = |event| match event {
        Event::Leader { group, leader, .. } => leader.filter(|id| group == 1 && *id != 3),
        _ => None,
    };
    next_event(&mut leaders, is_successor).await;

    let _returned = site.builder(3).start(Counts::new()).await.unwrap();
    let is_back = |event| matches!(event, Event::Connected { node: 3, .. }).then_some(());
    next_event(&mut events, is_back).await;
    assert!(nodes[0].metrics().contains("multiraft_log_fsyncs_total"));
    assert!(format!("{:?}", nodes[0]).contains(&site.address(1)));

    nodes[0].shut_down().await.unwrap();
    while let Some(event) = patiently(events.next()).await {
        assert!(!matches!(event, Event::Failed(_)), "{event:?}");
    }
    assert!(nodes[0].events().next().await.is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_index_leads_to_its_command_at_any_member_until_it_is_compacted() {
    let site = Site::new();
    let mut nodes = Vec::new();
    for id in 1..=3 {
        let builder = site.builder(id).configure(|config| {
            (config.snapshot_entries, config.retain_entries) = (60, 30);
        });
        let node = builder.start(Counts::new()).await.unwrap();
        node.create(1, site.members(3)).await.unwrap();
        nodes.push(node);
    }
    let (first, _) = write(&nodes[0], 1).await;
    let (waiter, future_index) = (nodes[2].clone(), Index(first.0 + 9));
    let waiting = tokio::spawn(async move { waiter.wait_applied(1, future_index).await });
    assert_eq!(nodes[2].entries(1, future_index).await.unwrap(), []);
    for round in 0..9 {
        let (writer, reader) = (&nodes[round % 3], &nodes[(round + 1) % 3]);
        let command = round.to_string();
        let (index, count) =
            until_ok(async || writer.propose_indexed(1, command.clone()).await).await;
        assert!(patiently(reader.wait_applied(1, index)).await.unwrap() >= index);
        assert!(reader.machine().count(1) >= count);
        let entry = reader.entries(1, index).await.unwrap().remove(0);
        let found = (entry.index, entry.kind, entry.payload);
        assert_eq!(found, (index, EntryKind::Normal, command.into()));
    }
    assert!(patiently(waiting).await.unwrap().unwrap() >= future_index);

    let is_compacted = async || {
        write(&nodes[0], 1).await;
        let result = nodes[0].entries(1, Index::ZERO).await;
        matches!(result, Err(EntriesError::Compacted { first, .. }) if first > Index(1))
    };
    until(is_compacted).await;
    let unknown = nodes[0].wait_applied(2, first).await;
    assert!(matches!(unknown, Err(ReadError::UnknownGroup(_))));
}

/// All commands in a row. It serves as a state in memory, and as a store.
#[derive(Default)]
struct Text {
    bytes: Vec<u8>,
    rows: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl State for Text {
    type Output = Vec<u8>;

    fn apply(&mut self, command: &[u8]) -> Vec<u8> {
        self.bytes.extend(command);
        self.bytes.len().to_string().into_bytes()
    }

    fn save(&self) -> Vec<u8> {
        self.bytes.clone()
    }

    fn load(saved: &[u8]) -> Option<Self> {
        let (bytes, rows) = (saved.to_vec(), BTreeMap::new());
        Some(Self { bytes, rows })
    }
}

impl SessionStore for Text {
    type Error = Infallible;

    fn get(&mut self, key: &[u8]) -> Result<Option<Vec<u8>>, Infallible> {
        Ok(self.rows.get(key).cloned())
    }

    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), Infallible> {
        self.rows.insert(key.to_vec(), value.to_vec());
        Ok(())
    }

    fn delete(&mut self, key: &[u8]) -> Result<(), Infallible> {
        self.rows.remove(key);
        Ok(())
    }

    fn first(&mut self) -> Result<Option<Vec<u8>>, Infallible> {
        Ok(self.rows.values().next().cloned())
    }

    fn execute(&mut self, command: &[u8]) -> Result<Vec<u8>, Infallible> {
        Ok(self.apply(command))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_continues_at_another_node() {
    let site = Site::new();
    let mut nodes = site
        .start(3, &[1], |_| InMemory::<Once<Text>>::default())
        .await;
    let session = until_ok(async || nodes[0].begin_session(1).await).await;
    let send = async |node: &Node<_>, sequence, command| {
        until_ok(async || node.propose_once(1, session, sequence, command).await).await
    };
    assert_eq!(send(&nodes[0], 1, "ab").await, b"2");
    drop(nodes.remove(0));
    assert_eq!(send(&nodes[0], 1, "ab").await, b"2");
    assert_eq!(send(&nodes[1], 2, "c").await, b"3");
    for outdated in [0, 1] {
        let is_refused = async || {
            let result = nodes[1].propose_once(1, session, outdated, "d").await;
            matches!(result, Err(SessionError::Outdated))
        };
        until(is_refused).await;
    }
    let text = until_ok(async || nodes[0].read(1, |once| once.state().bytes.clone()).await);
    assert_eq!(text.await, b"abc");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_of_one_group_is_unknown_in_another() {
    let site = Site::new();
    let nodes = site
        .start(1, &[0, 1], |_| InMemory::<Once<Text>>::default())
        .await;
    let node = &nodes[0];
    let first = until_ok(async || node.begin_session(0).await).await;
    let second = until_ok(async || node.begin_session(1).await).await;
    for (group, own, foreign) in [(0, first, second), (1, second, first)] {
        until_ok(async || node.propose_once(group, own, 1, "ab").await).await;
        let result = node.propose_once(group, foreign, 1, "c").await;
        assert!(matches!(result, Err(SessionError::Forgotten)), "{result:?}");
    }
}

#[test]
fn stored_sessions_respond_and_are_evicted_like_those_in_memory() {
    let command = |kind: u8, numbers: &[u64]| {
        let numbers = numbers.iter().flat_map(|number| number.to_le_bytes());
        let prefix = b"\xffmrOnce\xff".iter().copied().chain([kind]);
        prefix.chain(numbers).collect::<Vec<u8>>()
    };
    multiraft_tests_seeds::sweep(0..2, |seed| {
        let mut rng = SmallRng::seed_from_u64(seed);
        let (mut memory, mut store) = (Once::<Text>::default(), Text::default());
        for clock in 1..=3 * MOST_SESSIONS as u64 {
            let (session, sequence) = (rng.random_range(0..clock), rng.random_range(0..4));
            let command = match rng.random_range(0..20) {
                0 => b"plain".to_vec(),
                1 => command(1, &[session]),
                2..12 => command(0, &[]),
                _ => command(1, &[session, sequence, clock]),
            };
            assert_eq!(apply_once(&mut store, &command), Ok(memory.apply(&command)));
        }
        assert_eq!(store.bytes, memory.state().bytes);
        // Each session has two rows. The clock and the count have one each.
        assert_eq!(store.rows.len(), 2 * MOST_SESSIONS + 2);
    });
}
