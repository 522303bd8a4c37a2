//! One link for each peer: which addresses are tried, and which connection counts.

use std::collections::BTreeMap;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use crate::support::node::{End, end, local, unobserved, wait_until};
use crate::support::raw::Place;
use crate::support::{PATIENCE, Seen, id};
use multiraft_engine::raft::message::{Envelope, Message};
use multiraft_engine::snapshot::{SnapshotSending, Travelling};
use multiraft_engine::traits::ConnectionState::{self, Broken, Established};
use multiraft_engine::traits::{ConnectionKind, PeerAddress, Transport, TransportObserver};
use multiraft_engine::types::{GroupId, NodeId, Term};
use multiraft_transport::config::Config;
use prometheus_client::registry::Registry;

fn connection(node: u32, state: ConnectionState) -> Seen {
    Seen::Connection(id(node), ConnectionKind::Messages, state)
}

fn read_index(from: u32, to: u32, request: u64) -> Envelope {
    Envelope {
        group: GroupId(1),
        from: id(from),
        to: id(to),
        term: Term(0),
        incarnation: 70 + u64::from(from), // that of its sender when it arrives
        message: Message::ReadIndex { request },
    }
}

/// A message goes each way; nothing else is seen.
fn exchange(one: &End, two: &End) {
    for (from, to, a, b) in [(one, two, 1, 2), (two, one, 2, 1)] {
        from.transport.send(vec![read_index(a, b, 5)]);
        assert_eq!(to.next(), Seen::Messages(vec![read_index(a, b, 5)]));
    }
}

/// Nodes 1 and 2, where 1 has dialled 2.
async fn connected() -> (End, End) {
    let (one, two) = (end(1, |_| {}).await, end(2, |_| {}).await);
    one.transport.set_peer(id(2), vec![local(two.port())]);
    assert_eq!(one.next(), connection(2, Established));
    assert_eq!(two.next(), connection(1, Established));
    (one, two)
}

/// Whether there is a figure of this peer; there is none of one that is forgotten.
fn has_figures(end: &End, peer: u32) -> bool {
    let mut registry = Registry::default();
    end.transport.metrics().register(&mut registry);
    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
    text.contains(&format!("peer=\"{peer}\""))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_address_does_not_cut_off_a_peer_that_is_connected() {
    let (one, two) = connected().await;
    let nobody = Place::new().await;
    one.transport.set_peer(id(2), vec![local(nobody.port)]);
    exchange(&one, &two);
    // When the connection breaks, every address that is named has its turn.
    one.transport
        .set_peer(id(2), vec![local(nobody.port), local(two.port())]);
    let port = nobody.port;
    drop(nobody);
    two.transport.shut_down();
    assert_eq!(one.next(), connection(2, Broken));
    let back = end(2, |config| config.port = port).await;
    while one.next() != connection(2, Established) {}
    assert_eq!(back.next(), connection(1, Established));
    exchange(&one, &back);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_that_no_group_names_is_not_dialled_any_more() {
    let one = end(1, |_| {}).await;
    let place = Place::new().await;
    one.transport.set_peer(id(2), vec![local(place.port)]);
    drop(place.called().await);
    one.transport.forget_peer(id(2));
    wait_until("it is forgotten", || !has_figures(&one, 2)).await;
    // What was called before that may wait here.
    let listener = place.listener.into_std().unwrap();
    while listener.accept().is_ok() {}
    tokio::time::sleep(Duration::from_millis(200)).await; // a call could only come now
    assert!(listener.accept().is_err(), "it is dialled");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_that_is_forgotten_may_still_be_told_that_it_was_removed() {
    let (one, two) = connected().await;
    one.transport.forget_peer(id(2));
    exchange(&one, &two);
    two.transport.shut_down();
    assert_eq!(one.next(), connection(2, Broken));
    assert_eq!(one.next(), Seen::Down(id(2)));
    wait_until("it is forgotten", || !has_figures(&one, 2)).await;
    assert!(one.seen.try_recv().is_err(), "nobody is dialled in vain");
}

/// Takes the addresses that are told of connections.
struct Addresses(mpsc::Sender<PeerAddress>);

impl TransportObserver for Addresses {
    fn on_messages(&self, _: Vec<Envelope>) {}

    fn on_connection(
        &self,
        _: NodeId,
        address: &PeerAddress,
        _: ConnectionKind,
        _: ConnectionState,
    ) {
        drop(self.0.send(address.clone()));
    }

    fn on_snapshot_sending(&self, _: Travelling, _: SnapshotSending) {}

    fn on_snapshot_received(&self, _: Envelope) {}

    fn on_peer_down(&self, _: NodeId) {}
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_that_has_dialled_is_named_by_where_it_listens() {
    let (one, two) = (end(1, |_| {}).await, end(2, |_| {}).await);
    let (sender, told) = mpsc::channel();
    two.transport.set_observer(Arc::new(Addresses(sender)));
    one.transport.set_peer(id(2), vec![local(two.port())]);
    assert_eq!(told.recv_timeout(PATIENCE).unwrap(), local(one.port()));
    one.transport.shut_down();
    assert_eq!(told.recv_timeout(PATIENCE).unwrap(), local(one.port()));
}

/// A restarted node names its peers while it loads its groups, before it has an observer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_that_is_named_before_the_start_is_reported_as_connected() {
    let ((one, observer), three) = (unobserved(1, |_| {}).await, end(3, |_| {}).await);
    one.transport.set_peer(id(3), vec![local(three.port())]);
    // Each of these handshakes gives node 1 the time for one of its own.
    let mut others = Vec::new();
    for peer in 4..8 {
        let other = end(peer, |_| {}).await;
        three
            .transport
            .set_peer(id(peer), vec![local(other.port())]);
        assert_eq!(three.next(), connection(peer, Established));
        others.push(other);
    }
    one.transport.set_observer(observer);
    assert_eq!(one.next(), connection(3, Established));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_ends_say_where_they_serve_clients() {
    let serves = |port| {
        move |config: &mut Config| {
            config.client_address = Some(PeerAddress {
                host: String::new(),
                port,
            });
        }
    };
    let (one, two) = (end(1, serves(11)).await, end(2, serves(22)).await);
    one.transport.set_peer(id(2), vec![local(two.port())]);
    assert!(matches!(one.next(), Seen::Connection(..)));
    assert!(matches!(two.next(), Seen::Connection(..)));
    let known = |end: &End| end.transport.client_addresses();
    assert_eq!(known(&one), BTreeMap::from([(id(2), local(22))]));
    assert_eq!(known(&two), BTreeMap::from([(id(1), local(11))]));
}
