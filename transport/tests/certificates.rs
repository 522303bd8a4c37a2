//! Nodes with certificates: who is let in, who is believed, and what changes while they run.

use crate::support::certificates::{Age, Authority, dial, show};
use crate::support::node::{End, arrived, end, local, wait_until};
use crate::support::raw::{HELLO_BYTES, greeting};
use crate::support::{Seen, file, id};
use multiraft_engine::raft::message::{Envelope, Message};
use multiraft_engine::snapshot::SnapshotSending;
use multiraft_engine::traits::{ConnectionKind, ConnectionState, PeerAddress, Transport};
use multiraft_engine::types::{GroupId, Term};
use multiraft_transport::certificates::{Certificates, Renewed};
use multiraft_transport::credentials::{Credentials, node_uri};
use multiraft_transport::handshake::connect_for_messages;
use multiraft_transport::link::Common;
use multiraft_transport::{Authentication, CertificateFiles, Config, Error};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// A node of cluster 1 with a certificate of this authority.
async fn node(authority: &Authority, node: u32) -> End {
    end(node, |config| {
        config.authentication = authority.authentication(node);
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

/// Node 1 dials node 2; both know it when this returns.
fn connect(one: &End, two: &End) {
    one.transport.set_peer(id(2), vec![local(two.port())]);
    wait_connected(two, 1);
    wait_connected(one, 2);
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

fn exchange((low, one): (u32, &End), (high, two): (u32, &End), request: u64) {
    for (from, to, a, b) in [(one, two, low, high), (two, one, high, low)] {
        from.transport.send(vec![read_index(a, b, request)]);
        let got = Seen::Messages(vec![read_index(a, b, request)]);
        while to.next() != got {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_introductions_and_snapshots_travel_within_tls() {
    let authority = Authority::new();
    let one = node(&authority, 1).await;
    let two = end(2, |config| {
        config.authentication = authority.authentication(2);
        config.introduce_after = std::time::Duration::from_millis(1);
    })
    .await;
    // Node 1 dials, and only an introduction tells it where.
    two.transport.set_peer(id(1), vec![local(one.port())]);
    wait_connected(&one, 2);
    wait_connected(&two, 1);
    exchange((1, &one), (2, &two), 5);
    // Larger than all buffers on the way.
    let bytes = 20 << 20;
    two.store.put(1, 7, file(bytes));
    two.transport
        .send_snapshot(crate::support::install(1, 2, 1, 7));
    assert_eq!(one.wait_received(), arrived(1, 2, 1));
    assert_eq!(one.store.get(1, 7), Some(file(bytes)));
    let told = two.wait_ended(1);
    assert_eq!(told.last(), Some(&SnapshotSending::Completed));
    let payload = bytes::Bytes::from(vec![7; 5 << 20]);
    let message = Message::Propose {
        first_request: 1,
        payloads: vec![payload],
    };
    let large = Envelope {
        message,
        ..read_index(1, 2, 0)
    };
    one.transport.send(vec![large.clone()]);
    let large = Seen::Messages(vec![large]);
    while two.next() != large {}
}

/// Whoever has no certificate for the node that he says he is gets no connection, and ends none.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dialler_needs_a_certificate_for_the_node_that_it_says_it_is() {
    let (authority, other) = (Authority::new(), Authority::new());
    let (one, two) = (node(&authority, 1).await, node(&authority, 2).await);
    connect(&one, &two);
    let uri = |cluster, node| node_uri(cluster, id(node));
    let sign = |name, uri: &str, age| Some(authority.sign(name, Some(uri), age));
    let strangers: [(&str, Option<CertificateFiles>); 7] = [
        ("no certificate", None),
        ("another authority's", Some(other.node(1))),
        (
            "one that has expired",
            sign("old", &uri(1, 1), Age::Expired),
        ),
        ("of another cluster", sign("far", &uri(9, 1), Age::Valid)),
        ("of another node", sign("three", &uri(1, 3), Age::Valid)),
        ("almost of the node", sign("ten", &uri(1, 10), Age::Valid)),
        (
            "a client's",
            Some(authority.sign("client", None, Age::Valid)),
        ),
    ];
    let address = local(two.port());
    for (count, (what, files)) in (1..).zip(strangers) {
        // The client's end of the handshake may succeed: the other end looks at the certificate after it.
        if let Ok(mut stream) = dial(&address, &authority.path(), files.as_ref()).await {
            drop(stream.write_all(&greeting(1, 2)).await);
            let mut answer = Vec::new();
            drop(stream.read_to_end(&mut answer).await);
            assert!(answer.len() <= HELLO_BYTES, "{what}: the handshake went on");
        }
        let refused = || two.transport.metrics().refused.get() >= count;
        wait_until(what, refused).await;
        exchange((1, &one), (2, &two), count);
    }
    assert!(two.seen.try_recv().is_err(), "the connection has stayed");

    // The node's own process must leave first, or the next one would be refused as its twin.
    one.transport.shut_down();
    while two.next() != Seen::Down(id(1)) {}
    let own = authority.node(1);
    let mut stream = dial(&address, &authority.path(), Some(&own)).await.unwrap();
    stream.write_all(&greeting(1, 2)).await.unwrap();
    wait_connected(&two, 1);
}

/// What node 1 gets when it dials node 2 there.
async fn dialled(authority: &Authority, address: &PeerAddress) -> Result<(), Error> {
    let authentication = authority.authentication(1);
    let credentials = Credentials::open(&authentication, 1, id(1)).unwrap();
    let common = Common::new(Config::new(1, id(1), 1), credentials, local(1));
    let connected = connect_for_messages(&common, id(2), address).await;
    connected.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_acceptor_needs_a_certificate_for_the_node_that_is_meant() {
    let (authority, other) = (Authority::new(), Authority::new());
    let three = node(&authority, 3).await;
    let result = dialled(&authority, &local(three.port())).await;
    assert!(matches!(&result, Err(Error::Identity { found, .. }) if found.ends_with("/3")));

    let stranger = node(&other, 2).await;
    let result = dialled(&authority, &local(stranger.port())).await;
    assert!(matches!(result, Err(Error::Tls(_))), "{result:?}");

    let expired = authority.sign("old", Some(&node_uri(1, id(2))), Age::Expired);
    let result = dialled(&authority, &local(show(&expired).await)).await;
    assert!(matches!(result, Err(Error::Tls(_))), "{result:?}");

    // One in the clear does not answer at all; its own log says what to do.
    let plain = end(2, |_| {}).await;
    dialled(&authority, &local(plain.port())).await.unwrap_err();

    let two = node(&authority, 2).await;
    dialled(&authority, &local(two.port())).await.unwrap();
}

/// A node speaks for itself only, whatever its messages say.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_is_from_and_for_the_ends_of_its_connection() {
    let authority = Authority::new();
    let (one, two) = (node(&authority, 1).await, node(&authority, 2).await);
    connect(&one, &two);
    let spoofed = Envelope {
        from: id(3),
        ..read_index(1, 2, 5)
    };
    one.transport.send(vec![spoofed]);
    assert_eq!(two.next(), Seen::Messages(vec![read_index(1, 2, 5)]));
    one.store.put(1, 7, file(100));
    one.transport.send_snapshot(Envelope {
        from: id(3),
        ..crate::support::install(1, 1, 2, 7)
    });
    assert_eq!(two.wait_received(), arrived(1, 1, 2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_certificates_are_used_without_a_restart_and_end_no_connection() {
    let mut authority = Authority::new();
    let (one, two) = (node(&authority, 1).await, node(&authority, 2).await);
    connect(&one, &two);
    let former = Authority::new();
    std::fs::copy(authority.path(), former.path()).unwrap();
    let old = authority.sign("old", Some(&node_uri(1, id(1))), Age::Valid);

    let before = two.transport.certificate();
    // The former authority stays trusted.
    authority.rotate();
    for node in [1, 2, 3] {
        authority.node(node);
    }
    // The new node is let in as soon as the others have looked at their files.
    let three = node(&authority, 3).await;
    for end in [&one, &two] {
        end.transport.set_peer(id(3), vec![local(three.port())]);
        wait_connected(end, 3);
    }
    exchange((1, &one), (3, &three), 1);
    exchange((1, &one), (2, &two), 2);
    wait_until("renewed", || two.transport.certificate() != before).await;
    let shown = dial(&local(two.port()), &former.path(), Some(&old)).await;
    assert!(shown.is_err(), "the old certificate is gone");
    for (end, peer) in [(&one, 2), (&two, 1)] {
        let is_up = |seen: &Seen| matches!(seen, Seen::Connection(node, ..) if *node == id(peer));
        assert!(!end.seen.try_iter().any(|seen| is_up(&seen)), "{peer}");
    }
}

#[test]
fn files_that_cannot_be_used_change_nothing_until_they_can() {
    let authority = Authority::new();
    let files = authority.node(1);
    let path = files.certificate.path.clone();
    let shown = |_: &CertificateFiles, found: Certificates| Ok(found.chain[0].to_vec());
    let renewed = Renewed::open(files, shown).unwrap();
    let (first, renewals) = (renewed.current(), renewed.subscribe());
    for change in [&|| std::fs::write(&path, "-----BEGIN"), &|| {
        std::fs::remove_file(&path)
    }] as [&dyn Fn() -> std::io::Result<()>; 2]
    {
        change().unwrap();
        renewed.renew();
        assert_eq!(renewed.current(), first);
        assert!(!renewals.has_changed().unwrap());
    }
    authority.node(1);
    renewed.renew();
    assert_ne!(renewed.current(), first);
    assert!(renewals.has_changed().unwrap());
}

#[tokio::test]
async fn where_others_reach_a_node_it_needs_certificates_or_a_word() {
    let authority = Authority::new();
    let bind = async |change: &dyn Fn(&mut Config)| {
        let mut config = Config {
            host: "0.0.0.0".to_owned(),
            ..Config::new(1, id(1), 1)
        };
        change(&mut config);
        let (store, runtime) = (
            crate::support::store::MemoryStore::default(),
            tokio::runtime::Handle::current(),
        );
        multiraft_transport::TcpTransport::bind(config, store.shared(), runtime)
            .await
            .map(drop)
    };
    assert!(matches!(bind(&|_| {}).await, Err(Error::Exposed(_))));
    let secret = multiraft_transport::Secret::new(&[7; 32]).unwrap();
    let secret = Authentication::Secret(secret);
    let result = bind(&|config| config.authentication = secret.clone()).await;
    assert!(matches!(result, Err(Error::Exposed(_))));
    bind(&|config| config.is_exposed = true).await.unwrap();
    bind(&|config| config.authentication = authority.authentication(1))
        .await
        .unwrap();
}

#[test]
fn a_node_does_not_begin_with_certificates_that_nobody_would_take() {
    let (authority, other) = (Authority::new(), Authority::new());
    let open = |files| {
        let authentication = Authentication::Certificates(files);
        Credentials::open(&authentication, 1, id(1)).map(drop)
    };
    let good = authority.node(1);
    open(good.clone()).unwrap();
    for (files, says) in [
        (authority.node(2), "multiraft://1/node/1"),
        (
            authority.sign("old", Some(&node_uri(1, id(1))), Age::Expired),
            "expired",
        ),
        (
            CertificateFiles {
                authority: good.authority.clone(),
                ..other.sign("foreign", Some(&node_uri(1, id(1))), Age::Valid)
            },
            "would refuse it",
        ),
        (authority.sign("client", None, Age::Valid), "no node"),
        (
            CertificateFiles {
                key: other.node(1).key,
                ..good.clone()
            },
            "the key",
        ),
        (
            CertificateFiles {
                key: good.certificate.clone(),
                ..good.clone()
            },
            "the certificate",
        ),
        (
            CertificateFiles {
                authority: None,
                ..good.clone()
            },
            "authority",
        ),
        (
            CertificateFiles {
                authority: Some(good.key.clone()),
                ..good
            },
            "no certificate",
        ),
    ] {
        let error = open(files).unwrap_err().to_string();
        assert!(error.contains(says), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refused_node_is_kept_out_though_its_certificate_is_valid() {
    let authority = Authority::new();
    let two = end(2, |config| {
        config.authentication = authority.authentication(2);
        config.refused_nodes = vec![id(1)];
    })
    .await;
    dialled(&authority, &local(two.port())).await.unwrap_err();
    wait_until("refused", || two.transport.metrics().refused.get() == 1).await;
}
