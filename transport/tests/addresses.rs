//! Enrolled nodes reach each other by id, whatever addresses their records and groups have.

use std::num::NonZeroU64;

use multiraft_engine::enrolment::Roster;
use multiraft_engine::traits::Transport;
use tokio::net::TcpListener;

use crate::support::node::{End, arrived, end, local, wait_until};
use crate::support::{PATIENCE, file, id, install};

/// A node whose dial of a silent address outlasts the test.
async fn patient(node: u32) -> End {
    end(node, |config| {
        config.handshake_timeout = 10 * PATIENCE;
        config.client_address = Some(local(1));
    })
    .await
}

/// A port that never responds.
async fn silent() -> (TcpListener, u16) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    (listener, port)
}

/// The records have the nodes 1, 2 and so on at these ports.
fn enrol(end: &End, ports: &[u16]) {
    let nodes = (1..).zip(ports);
    let lives = nodes
        .clone()
        .map(|(node, _)| (id(node), 70 + u64::from(node)));
    end.transport
        .set_roster(Roster::new(NonZeroU64::MIN, lives.collect()));
    end.transport
        .set_addresses(nodes.map(|(node, port)| (id(node), local(*port))).collect());
}

/// Node 1 has node 2 at the port `named`, and makes each kind of connection.
async fn assert_reached(one: &End, two: &End, named: u16) {
    let (from, named) = (&one.transport, local(named));
    from.set_peer(id(2), vec![named.clone()]);
    wait_until("a connection", || {
        from.client_addresses().contains_key(&id(2))
    })
    .await;
    assert_eq!(from.peers()[&id(2)], local(two.port()));

    one.store.put(1, 7, file(100));
    from.send_snapshot(install(1, 1, 2, 7));
    assert_eq!(two.wait_received(), arrived(1, 1, 2));

    let (_tunnels, mut inquiries) = (two.transport.tunnels(), two.transport.inquiries());
    from.tunnel(id(2), &named, PATIENCE).await.unwrap();
    tokio::spawn(async move { inquiries.recv().await.unwrap().answer.send(vec![2]) });
    assert_eq!(
        from.inquire(id(2), &named, b"who", PATIENCE).await.unwrap(),
        [2]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn either_the_record_or_the_membership_may_be_outdated() {
    let (_listener, old) = silent().await;
    for right in 0..2 {
        let (one, two) = (patient(1).await, patient(2).await);
        let mut ports = [old; 2];
        ports[right] = two.port();
        enrol(&one, &[one.port(), ports[0]]);
        assert_reached(&one, &two, ports[1]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_have_all_moved_meet_through_one_seed() {
    let (_listener, old) = silent().await;
    let ends = [patient(1).await, patient(2).await, patient(3).await];
    for end in &ends {
        enrol(end, &[old; 3]);
        end.transport.find_peers(vec![local(ends[2].port())]);
    }
    assert_reached(&ends[0], &ends[1], old).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_nodes_that_swap_addresses_need_no_seed() {
    let (one, two) = (patient(1).await, patient(2).await);
    for end in [&one, &two] {
        enrol(end, &[two.port(), one.port()]);
        end.transport.find_peers(Vec::new());
    }
    assert_reached(&one, &two, one.port()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_node_cannot_announce_an_address_for_its_old_id() {
    let (_listener, old) = silent().await;
    let (one, wiped) = (
        patient(1).await,
        end(2, |config| config.incarnation = 9).await,
    );
    for (end, other) in [(&one, 2), (&wiped, 1)] {
        enrol(end, &[old; 2]);
        end.transport.set_peer(id(other), vec![local(old)]);
    }
    wiped.transport.find_peers(vec![local(one.port())]);
    wait_until("the visit", || {
        wiped.transport.peers()[&id(1)] == local(one.port())
    })
    .await;
    assert_eq!(one.transport.peers()[&id(2)], local(old));
}
