//! Peers that speak another version of the protocol.

use multiraft_engine::traits::Transport;
use multiraft_transport::handshake::VERSION;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use crate::support::id;
use crate::support::node::{end, local, wait_until};
use crate::support::raw::{Hello, MESSAGES, Place, greet, rest};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dialled_peer_is_recorded_until_it_answers_in_this_version() {
    let (one, two) = (end(1, |_| {}).await, Place::new().await);
    one.transport.set_peer(id(2), vec![local(two.port)]);
    let recorded = || one.transport.other_version_of(id(2));
    for version in [VERSION - 1, VERSION + 1] {
        let (mut stream, hello) = two.called().await;
        let answer = hello.reversed().encode_as(version, 1);
        stream.write_all(&answer).await.unwrap();
        assert_eq!(rest(stream).await, []);
        assert_eq!(recorded(), Some(version));
    }
    drop(two.called().await);
    let (mut stream, hello) = two.called().await;
    assert_eq!(recorded(), Some(VERSION + 1), "a failed dial ends nothing");
    hello.answer(&mut stream).await;
    wait_until("the record ends", || recorded().is_none()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dialling_peer_gets_a_hello_and_is_recorded_until_it_dials_in_this_version() {
    let two = end(2, |_| {}).await;
    let dial = async || {
        TcpStream::connect(two.transport.local_addr())
            .await
            .unwrap()
    };
    // A node of another cluster is not node 1 of this cluster. Another version may have other kinds of connection.
    for (cluster, kind, recorded) in [(9, MESSAGES, None), (1, 99, Some(VERSION + 1))] {
        let hello = Hello {
            from: 1,
            to: 2,
            kind,
        };
        let mut stream = dial().await;
        stream
            .write_all(&hello.encode_as(VERSION + 1, cluster))
            .await
            .unwrap();
        assert_eq!(Hello::read(&mut stream).await, hello.reversed());
        assert_eq!(rest(stream).await, []);
        assert_eq!(two.transport.other_version_of(id(1)), recorded);
    }
    greet(&mut dial().await, 1, 2).await.unwrap();
    assert_eq!(two.transport.other_version_of(id(1)), None);
}
