//! Whom an enrolled node exchanges messages and snapshots with.

use std::num::NonZeroU64;

use crate::support::certificates::{Age, Authority};
use crate::support::node::{End, end, local, wait_until};
use crate::support::{PATIENCE, Seen, id};
use multiraft_engine::enrolment::NotAdmitted::{NotEnrolled, OtherDirectory, OtherIncarnation};
use multiraft_engine::enrolment::{NotAdmitted, Roster};
use multiraft_engine::traits::ConnectionState::{Broken, Established};
use multiraft_engine::traits::{ConnectionKind, Transport};
use multiraft_transport::credentials::{Credentials, seat_uri};
use multiraft_transport::handshake::{accept, connect_for_messages, connect_for_snapshot};
use multiraft_transport::link::Common;
use multiraft_transport::{Authentication, Config, Error};
use tokio::io::AsyncReadExt;
use tokio::net::TcpListener;

fn roster(directory: u64, listed: &[(u32, u64)]) -> Roster {
    let listed = listed.iter().map(|&(node, life)| (id(node), life));
    Roster::new(NonZeroU64::new(directory).unwrap(), listed.collect())
}

/// A process of node `node`, with incarnation 70 + `node`, that makes handshakes and nothing else.
fn process(node: u32, roster: Option<Roster>) -> Common {
    let config = Config::new(1, id(node), 70 + u64::from(node));
    let common = Common::new(config, Credentials::None, local(1));
    if let Some(roster) = roster {
        common.admission.set_roster(roster);
    }
    common
}

/// Node 1 dials node 2. Returns what the dialler and the acceptor make of it.
async fn handshake(one: &Common, two: &Common, kind: ConnectionKind) -> [Result<(), Error>; 2] {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = local(listener.local_addr().unwrap().port());
    let dialling = async {
        if kind == ConnectionKind::Messages {
            Ok(connect_for_messages(one, id(2), &address).await?.0)
        } else {
            connect_for_snapshot(one, id(2), &address).await
        }
    };
    let accepting = async { accept(listener.accept().await.unwrap().0, two, |_| None).await };
    let (dialled, accepted) = tokio::join!(dialling, accepting);
    [dialled.map(drop), accepted.map(drop)]
}

#[tokio::test]
async fn each_end_applies_its_roster_to_messages_and_snapshots() {
    for (own, peer) in [(1, 2), (2, 1)] {
        let life = 70 + u64::from(peer);
        // The peer's incarnation in the roster of directory 5, the peer's directory, and the refusal.
        let cases: [(_, _, Option<NotAdmitted>); 8] = [
            (Some(life), Some(5), None),
            (Some(life), None, None), // adopted while it ran
            (None, Some(5), None),    // enrolled after the roster was made
            (None, None, Some(NotEnrolled(id(peer)))),
            (None, Some(6), Some(OtherDirectory(id(peer)))),
            (Some(life), Some(6), Some(OtherDirectory(id(peer)))),
            (Some(9), None, Some(OtherIncarnation(id(peer)))),
            (Some(9), Some(5), Some(OtherIncarnation(id(peer)))),
        ];
        for case @ (listed, directory, refusal) in cases {
            let listed = Vec::from_iter(listed.map(|life| (peer, life)));
            let mut ends = [
                process(own, Some(roster(5, &listed))),
                process(peer, directory.map(|directory| roster(directory, &[]))),
            ];
            ends.sort_by_key(|end| end.config.node);
            for kind in [ConnectionKind::Messages, ConnectionKind::Snapshots] {
                let results = handshake(&ends[0], &ends[1], kind).await;
                let holds = match (refusal, &results[own as usize - 1]) {
                    (None, _) => results.iter().all(Result::is_ok),
                    (Some(refusal), Err(Error::NotAdmitted(found))) => refusal == *found,
                    (Some(_), _) => false,
                };
                assert!(holds, "node {own}, {kind:?}, {case:?}: {results:?}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_node_knows_that_enrolled_peers_refuse_it() {
    for (own, peer) in [(1, 2), (2, 1)] {
        let (wiped, enrolled) = (end(own, |_| {}).await, end(peer, |_| {}).await);
        enrolled.transport.set_roster(roster(5, &[(own, 9)]));
        assert!(!wiped.transport.is_shut_out());
        (wiped.transport).set_peer(id(peer), vec![local(enrolled.port())]);
        (enrolled.transport).set_peer(id(own), vec![local(wiped.port())]);
        wait_until("the refusal", || wiped.transport.is_shut_out()).await;
        assert!(!enrolled.transport.is_shut_out());
    }
}

/// A node that ends no connection for its silence.
async fn patient(node: u32) -> End {
    end(node, |config| {
        config.silence_timeout = 3 * PATIENCE;
        config.snapshots.stall_timeout = 3 * PATIENCE;
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_connections_end_when_the_roster_names_another_incarnation() {
    let (two, three, four) = (patient(2).await, patient(3).await, patient(4).await);
    let state = |node, state| Seen::Connection(id(node), ConnectionKind::Messages, state);
    for (node, other) in [(3, &three), (4, &four)] {
        two.transport.set_peer(id(node), vec![local(other.port())]);
        assert_eq!(two.next(), state(node, Established));
    }
    let (one, address) = (process(1, None), local(two.port()));
    let (messages, _) = connect_for_messages(&one, id(2), &address).await.unwrap();
    let snapshots = connect_for_snapshot(&one, id(2), &address).await.unwrap();
    two.transport
        .set_roster(roster(5, &[(1, 9), (3, 9), (4, 74)]));
    for mut accepted in [messages, snapshots] {
        let mut pings = Vec::new();
        let ended = tokio::time::timeout(PATIENCE, accepted.reader.read_to_end(&mut pings)).await;
        assert!(ended.is_ok(), "still connected");
    }
    loop {
        let seen = two.next();
        assert_ne!(seen, state(4, Broken));
        if seen == state(3, Broken) {
            break;
        }
    }
    assert!(connect_for_messages(&one, id(2), &address).await.is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_certificate_for_a_seat_is_valid_for_its_ids_only() {
    let authority = Authority::new();
    let seat = |cluster, seat| {
        let name = format!("seat-{cluster}-{seat}");
        Authentication::Certificates(authority.sign(
            &name,
            Some(&seat_uri(cluster, seat)),
            Age::Valid,
        ))
    };
    let open =
        |authentication: &Authentication, node| Credentials::open(authentication, 1, id(node));
    let (three, four) = (seat(1, 3), seat(1, 4));
    assert!(open(&three, 4).is_err() && open(&three, 10_004).is_err());
    assert!(open(&seat(2, 3), 3).is_err(), "the seat of another cluster");
    let acceptor = end(20_004, |config| config.authentication = four).await;
    let address = local(acceptor.port());
    let credentials = open(&three, 3).unwrap();
    for (node, is_in) in [(3, true), (10_003, true), (5, false), (10_005, false)] {
        let config = Config::new(1, id(node), 7);
        let dialler = Common::new(config, credentials.clone(), local(1));
        let connected = connect_for_messages(&dialler, id(20_004), &address).await;
        assert_eq!(connected.is_ok(), is_in, "node {node}");
        let other = connect_for_messages(&dialler, id(20_005), &address).await;
        assert!(
            matches!(other, Err(Error::Identity { .. })),
            "not of seat 4"
        );
    }
}
