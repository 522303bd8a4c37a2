//! Nodes of a cluster with a secret: a stranger does not join, whatever he has heard.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::support::node::{End, arrived, end, local, wait_until};
use crate::support::raw::{Hello, MESSAGES, Place};
use crate::support::{Seen, file, id, install};
use multiraft_engine::snapshot::SnapshotSending;
use multiraft_engine::traits::{ConnectionKind, ConnectionState, Transport};
use multiraft_transport::{Authentication, Secret};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

async fn node(node: u32, secret: &[u8]) -> End {
    let secret = Secret::new(secret).unwrap();
    end(node, |config| {
        config.authentication = Authentication::Secret(secret);
        config.introduce_after = Duration::from_millis(1);
    })
    .await
}

fn wait_connected(end: &End, node: u32) {
    let up = Seen::Connection(
        id(node),
        ConnectionKind::Messages,
        ConnectionState::Established,
    );
    while end.next() != up {}
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn those_who_know_the_secret_connect_for_all_that_there_is() {
    let (one, two) = (node(1, &[7; 32]).await, node(2, &[7; 32]).await);
    two.transport.set_peer(id(1), vec![local(one.port())]);
    wait_connected(&one, 2);
    wait_connected(&two, 1);
    two.store.put(1, 7, file(1 << 20));
    two.transport.send_snapshot(install(1, 2, 1, 7));
    assert_eq!(one.wait_received(), arrived(1, 2, 1));
    assert_eq!(two.wait_ended(1).last(), Some(&SnapshotSending::Completed));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn those_who_do_not_know_it_are_refused_at_both_ends() {
    let two = node(2, &[7; 32]).await;
    let plain = end(1, |_| {}).await;
    for (count, stranger) in (1..).zip([node(1, &[8; 32]).await, plain]) {
        stranger.transport.set_peer(id(2), vec![local(two.port())]);
        let refused = || two.transport.metrics().refused.get() >= count;
        wait_until("refused by the acceptor", refused).await;
        let failed = ConnectionState::Failed;
        let failed = Seen::Connection(id(2), ConnectionKind::Messages, failed);
        assert_eq!(stranger.next(), failed);
        stranger.transport.shut_down();
    }
    // An acceptor without it is no better: it may be anybody who took the address.
    let (one, plain) = (node(1, &[7; 32]).await, end(2, |_| {}).await);
    one.transport.set_peer(id(2), vec![local(plain.port())]);
    let refused = || plain.transport.metrics().refused.get() >= 1;
    wait_until("refused by the one without", refused).await;
    assert!(plain.seen.try_recv().is_err());
    assert!(two.seen.try_recv().is_err());
}

/// An acceptor that has no proof gets none of the messages.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_acceptor_has_to_prove_it_too() {
    let (one, place) = (node(1, &[7; 32]).await, Place::new().await);
    one.transport.set_peer(id(2), vec![local(place.port)]);
    let (mut stream, hello) = place.called().await;
    stream.write_all(&hello.reversed().encode()).await.unwrap();
    stream.write_all(&[5; 32]).await.unwrap();
    let mut proof = [0; 64];
    stream.read_exact(&mut proof).await.unwrap();
    // What the dialler has proved proves nothing here.
    stream.write_all(&proof[32..]).await.unwrap();
    assert_eq!(crate::support::raw::rest(stream).await, []);
    let failed = ConnectionState::Failed;
    let failed = Seen::Connection(id(2), ConnectionKind::Messages, failed);
    assert_eq!(one.next(), failed);
}

/// Forwards one connection, and keeps what its dialler says.
async fn overheard(place: Place, port: u16, heard: Arc<Mutex<Vec<u8>>>) {
    let (dialler, _) = place.listener.accept().await.unwrap();
    let acceptor = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let (mut from_dialler, mut to_dialler) = dialler.into_split();
    let (mut from_acceptor, mut to_acceptor) = acceptor.into_split();
    let back = async move { tokio::io::copy(&mut from_acceptor, &mut to_dialler).await };
    let there = async move {
        let mut buffer = [0; 4096];
        loop {
            let bytes = from_dialler.read(&mut buffer).await.unwrap();
            heard.lock().unwrap().extend(&buffer[..bytes]);
            if bytes == 0 || to_acceptor.write_all(&buffer[..bytes]).await.is_err() {
                return;
            }
        }
    };
    drop(tokio::join!(back, there));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_somebody_has_overheard_opens_nothing() {
    let (one, two) = (node(1, &[7; 32]).await, node(2, &[7; 32]).await);
    let (place, heard) = (Place::new().await, Arc::<Mutex<Vec<u8>>>::default());
    let port = place.port;
    let listening = tokio::spawn(overheard(place, two.port(), Arc::clone(&heard)));
    one.transport.set_peer(id(2), vec![local(port)]);
    wait_connected(&two, 1);
    let said = heard.lock().unwrap().clone();
    assert!(said.len() > 40 + 64, "a hello and a proof");

    let refused = two.transport.metrics().refused.get();
    let mut stream = TcpStream::connect(("127.0.0.1", two.port())).await.unwrap();
    stream.write_all(&said).await.unwrap();
    let is_refused = || two.transport.metrics().refused.get() > refused;
    wait_until("the replayed hello is refused", is_refused).await;
    assert!(
        two.seen.try_recv().is_err(),
        "the true connection has stayed"
    );

    // Nor does a hello without a proof.
    let hello = Hello {
        from: 1,
        to: 2,
        kind: MESSAGES,
    };
    let mut stream = TcpStream::connect(("127.0.0.1", two.port())).await.unwrap();
    stream.write_all(&hello.encode()).await.unwrap();
    let is_refused = || two.transport.metrics().refused.get() > refused + 1;
    wait_until("the bare hello is refused", is_refused).await;
    assert!(two.seen.try_recv().is_err());
    listening.abort();
}

#[test]
fn a_short_secret_is_none_and_no_secret_is_printed() {
    let error = Secret::new(&[7; 15]).unwrap_err();
    assert!(error.to_string().contains("16 bytes"));
    let secret = Secret::new(b"sixteen letters!").unwrap();
    assert_eq!(format!("{secret:?}"), "Secret");
}
