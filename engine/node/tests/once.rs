//! Commands that take effect once, also where leaders die and answers are lost.

use multiraft::machine::GroupId;
use multiraft::testkit::check_state_machine;
use multiraft::{InMemory, Node, NodeId, Once, State, Told};

const GROUP: u32 = 7;
/// What a client of [`Once`] sends to begin a session.
const BEGIN: [u8; 9] = *b"\xffmrOnce\xff\x00";

/// How many commands there were, and their bytes.
#[derive(Default, Debug, Clone, PartialEq)]
struct Count(u64);

impl State for Count {
    type Output = Vec<u8>;

    fn apply(&mut self, _: &[u8]) -> Vec<u8> {
        self.0 += 1;
        self.save()
    }

    fn save(&self) -> Vec<u8> {
        self.0.to_string().into_bytes()
    }

    fn load(saved: &[u8]) -> Option<Self> {
        std::str::from_utf8(saved).ok()?.parse().map(Self).ok()
    }
}

fn call(session: u64, number: u64) -> Vec<u8> {
    let numbers = [session.to_le_bytes(), number.to_le_bytes()];
    [b"\xffmrOnce\xff\x01", numbers.concat().as_slice(), b"x"].concat()
}

#[test]
fn a_command_that_comes_again_has_its_first_output() {
    let mut once = Once::<Count>::default();
    let Told::Begun(session) = once.apply(&BEGIN) else {
        panic!("no session");
    };
    let first = once.apply(&call(session, 1));
    assert_eq!(first, Told::Output(b"1".to_vec()));
    let mut once = Once::<Count>::load(&once.save()).unwrap(); // by a snapshot
    assert_eq!(once.apply(&call(session, 1)), first);
    assert_eq!(once.apply(&call(session, 2)), Told::Output(b"2".to_vec()));
    assert_eq!(once.apply(&call(session, 1)), Told::Overtaken);
    assert_eq!(once.apply(&call(session + 1, 1)), Told::Forgotten);
    assert_eq!(once.apply(&BEGIN[..8]), Told::Malformed);
    assert_eq!(once.state(), &Count(2));
    // Without a session a command takes effect each time; and a state may be from before there were any.
    assert_eq!(once.apply(b"x"), Told::Output(b"3".to_vec()));
    assert_eq!(Once::<Count>::load(b"5").unwrap().state(), &Count(5));
    for _ in 0..10_000 {
        once.apply(&BEGIN);
    }
    assert_eq!(once.apply(&call(session, 3)), Told::Forgotten);
    assert!(Once::<Count>::load(&once.save()[..100]).is_none());
}

#[test]
fn a_state_with_sessions_keeps_the_rules() {
    let commands = [
        BEGIN.to_vec(),
        call(1, 1),
        call(1, 1),
        call(1, 2),
        call(9, 1),
    ];
    check_state_machine(
        |_| InMemory::<Once<Count>>::default(),
        |machine, group: GroupId| {
            machine
                .peek(group, |once| once.state().0)
                .unwrap_or_default()
        },
        &commands,
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_counts_right_while_leadership_goes_round() {
    const CALLS: u64 = 300;
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = Vec::new();
    for id in 1..=3 {
        let node = Node::builder(id, dir.path().join(id.to_string()));
        nodes.push(
            node.start(InMemory::<Once<Count>>::default())
                .await
                .unwrap(),
        );
    }
    let addresses = nodes.iter().map(|node| node.address().to_owned());
    let members: Vec<(u32, String)> = (1..).zip(addresses).collect();
    for node in &nodes {
        node.create(GROUP, members.clone()).await.unwrap();
    }
    let mut session = nodes[0].session(GROUP).await.unwrap();
    for count in 1..=CALLS {
        if count.is_multiple_of(20) {
            let next = u32::try_from(count / 20 % 3).unwrap() + 1;
            let next = NodeId::new(next).unwrap();
            for node in &nodes {
                node.host().transfer_leadership(GroupId(GROUP), next);
            }
        }
        let output = session.call("x").await.unwrap();
        assert_eq!(output, count.to_string().into_bytes());
    }
    assert!(session.retry().await.is_none());
    // A command that nobody has waited for is sent again, and takes effect once. One that is answered at once proves nothing.
    let mut count = CALLS + 1;
    loop {
        tokio::select! {
            biased;
            output = session.call("x") => assert_eq!(output.unwrap(), count.to_string().into_bytes()),
            () = std::future::ready(()) => break,
        }
        count += 1;
    }
    let again = session.retry().await.unwrap().unwrap();
    assert_eq!(again, count.to_string().into_bytes());
    let counted = nodes[1].read(GROUP, |once| once.state().0).await.unwrap();
    assert_eq!(counted, count);
}
