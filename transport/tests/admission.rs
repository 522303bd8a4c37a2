//! A peer loses its connections when it is no longer trusted, and a copy of a connected peer gets none.

use std::time::Duration;

use crate::support::certificates::{Age, Authority};
use crate::support::node::{End, end, local};
use crate::support::raw::{self, Hello, INQUIRY, Place, call, rest};
use crate::support::{PATIENCE, Seen, file, id, install};
use multiraft_engine::traits::ConnectionState::{self, Broken, Established, Failed};
use multiraft_engine::traits::{ConnectionKind, Transport};
use multiraft_transport::certificates::Renewed;
use multiraft_transport::credentials::{Credentials, node_uri};
use multiraft_transport::handshake::{connect_for_messages, connect_for_snapshot};
use multiraft_transport::link::Common;
use multiraft_transport::stream::Stream;
use multiraft_transport::{Authentication, CertificateFiles, Config, Error};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};

/// A node that ends no connection for its silence.
async fn node(node: u32, authentication: Authentication) -> End {
    end(node, |config| {
        config.authentication = authentication;
        config.silence_timeout = 3 * PATIENCE;
        config.snapshots.stall_timeout = 3 * PATIENCE;
    })
    .await
}

/// A process of node 1 that makes handshakes and nothing else.
fn dialler(authentication: &Authentication) -> Option<Common> {
    let credentials = Credentials::open(authentication, 1, id(1)).ok()?;
    Some(Common::new(
        Config::new(1, id(1), 71),
        credentials,
        local(1),
    ))
}

/// A connection for messages and one for snapshots.
async fn connect(one: &Common, two: &End) -> Result<[Stream; 2], Error> {
    let address = local(two.port());
    let (messages, _) = connect_for_messages(one, id(2), &address).await?;
    Ok([messages, connect_for_snapshot(one, id(2), &address).await?])
}

/// The connections end, and no new one is accepted.
async fn shut_out(streams: [Stream; 2], one: &Common, two: &End) {
    for mut stream in streams {
        let mut pings = Vec::new();
        let ended = tokio::time::timeout(PATIENCE, stream.reader.read_to_end(&mut pings)).await;
        assert!(ended.is_ok(), "still connected");
    }
    assert!(connect(one, two).await.is_err());
}

fn messages(node: u32, state: ConnectionState) -> Seen {
    Seen::Connection(id(node), ConnectionKind::Messages, state)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revoked_certificate_ends_accepted_and_dialled_connections() {
    let authority = Authority::new();
    let crl = authority.dir.path().join("crl");
    std::fs::write(&crl, authority.revoke(&["other"]).der()).unwrap();
    let two = node(
        2,
        Authentication::Certificates(authority.node(2).with_crl(&crl)),
    )
    .await;
    let mut others = Vec::new();
    for other in [3, 4] {
        let end = node(other, authority.authentication(other)).await;
        two.transport.set_peer(id(other), vec![local(end.port())]);
        assert_eq!(two.next(), messages(other, Established));
        others.push(end);
    }
    let one = dialler(&authority.authentication(1)).unwrap();
    let streams = connect(&one, &two).await.unwrap();
    std::fs::write(&crl, authority.revoke(&["node-1", "node-3"]).pem().unwrap()).unwrap();
    shut_out(streams, &one, &two).await;
    loop {
        let seen = two.next();
        assert!(
            ![messages(4, Broken), messages(3, Established)].contains(&seen),
            "{seen:?}"
        );
        if seen == messages(3, Failed) {
            break;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_end_when_their_certificate_expires() {
    let authority = Authority::new();
    // A slow machine needs a certificate that lasts longer.
    for seconds in [1, 4, 16] {
        let two = node(2, authority.authentication(2)).await;
        let age = Age::Expiring(Duration::from_secs(seconds));
        let files = authority.sign("brief", Some(&node_uri(1, id(1))), age);
        if let Some(one) = dialler(&Authentication::Certificates(files))
            && let Ok(streams) = connect(&one, &two).await
        {
            return shut_out(streams, &one, &two).await;
        }
    }
    panic!("never connected");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_end_when_their_authority_is_no_longer_trusted() {
    let mut authority = Authority::new();
    let two = node(2, authority.authentication(2)).await;
    let one = dialler(&authority.authentication(1)).unwrap();
    let streams = connect(&one, &two).await.unwrap();
    authority.replace();
    authority.node(2);
    shut_out(streams, &one, &two).await;
}

#[test]
fn a_revocation_waits_for_no_key_and_an_older_list_does_not_take_it_back() {
    let authority = Authority::new();
    let path = authority.dir.path().join("crl");
    let publish = |names| std::fs::write(&path, authority.revoke(names).der()).unwrap();
    publish(&[]);
    let files = authority.node(1).with_crl(&path);
    let renewed = Renewed::open(files.clone(), |_, found| Ok(found.verifier.unwrap())).unwrap();
    let other = CertificateDer::from_pem_file(authority.node(2).certificate.path).unwrap();
    let passes = || {
        renewed.renew();
        renewed
            .current()
            .verify_client_cert(&other, &[], UnixTime::now())
            .is_ok()
    };
    assert!(passes());
    std::fs::remove_file(files.key.path).unwrap();
    publish(&["node-2"]);
    assert!(!passes());
    let first = renewed.shown();
    authority.node(1);
    publish(&[]);
    assert!(!passes());
    assert_ne!(
        renewed.shown(),
        first,
        "a new certificate waits for no list"
    );
}

#[test]
fn a_revocation_list_that_cannot_work_is_refused() {
    let authority = Authority::new();
    let path = authority.dir.path().join("crl");
    let files = authority.node(1).with_crl(&path);
    let list = |names| authority.revoke(names).pem().unwrap();
    let alone = CertificateFiles {
        authority: None,
        ..files.clone()
    };
    for (files, content, says) in [
        (&files, String::new(), "expected a revocation list"),
        (&files, list(&[]) + &list(&["node-2"]), "the same issuer"),
        (&files, list(&["node-1"]), "Revoked"),
        (
            &files,
            Authority::new().revoke(&[]).pem().unwrap(),
            "BadSignature",
        ),
        (&alone, list(&[]), "needs its authority"),
    ] {
        std::fs::write(&path, content).unwrap();
        let opened = Credentials::open(&Authentication::Certificates(files.clone()), 1, id(1));
        let error = opened.err().expect(says).to_string();
        assert!(error.contains(says), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_refused_nodes_change_while_the_transport_runs() {
    let two = node(2, Authentication::None).await;
    let one = dialler(&Authentication::None).unwrap();
    let place = Place::new().await;
    two.store.put(1, 7, file(100));
    two.transport.set_peer(id(1), vec![local(place.port)]);
    two.transport.send_snapshot(install(1, 2, 1, 7));
    let (mut outgoing, _) = place.answered().await;
    outgoing.read_u8().await.expect("the offer");
    let streams = connect(&one, &two).await.unwrap();
    two.transport.set_refused_nodes([id(1)]);
    shut_out(streams, &one, &two).await;
    rest(outgoing).await;
    two.transport.set_refused_nodes([]);
    connect(&one, &two).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_of_a_node_is_refused_until_the_connected_process_has_gone() {
    let two = node(2, Authentication::None).await;
    let [first, copy] = [(); 2].map(|()| dialler(&Authentication::None).unwrap());
    let streams = connect(&first, &two).await.unwrap();
    assert_eq!(two.next(), messages(1, Established));
    assert!(matches!(
        connect(&copy, &two).await,
        Err(Error::Duplicate(_))
    ));
    let snapshot = connect_for_snapshot(&copy, id(2), &local(two.port())).await;
    assert!(matches!(snapshot, Err(Error::Duplicate(_))));
    assert_eq!(two.transport.metrics().duplicates.get(), 2);
    assert!(two.seen.try_recv().is_err(), "the connection has stayed");
    // The first process may replace its own connection, which may be half-open.
    let newer = connect(&first, &two).await.unwrap();
    while two.next() != messages(1, Established) {}
    drop((streams, newer));
    assert_eq!(two.next(), messages(1, Broken));
    connect(&copy, &two).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_replaces_no_member_whose_former_address_belongs_to_a_peer() {
    const BACKOFF: Duration = Duration::from_millis(50);
    let two = node(2, Authentication::None).await;
    let member = dialler(&Authentication::None).unwrap();
    let _streams = connect(&member, &two).await.unwrap();
    assert_eq!(two.next(), messages(1, Established));
    let copy = end(1, |config| config.backoff_max = BACKOFF).await;
    // A detection lasts two backoffs. With this pause, it expires while the result of its dial is still valid.
    while two.transport.metrics().duplicates.get() < 5 {
        assert!(!copy.transport.may_displace(&local(two.port()), false));
        tokio::time::sleep(BACKOFF * 3 / 2).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_of_a_dialled_node_cannot_introduce_itself() {
    let (one, two) = (node(1, Authentication::None).await, end(2, |_| {}).await);
    one.transport.set_peer(id(2), vec![local(two.port())]);
    assert_eq!(one.next(), messages(2, Established));
    let copy = end(2, |config| config.introduce_after = Duration::ZERO).await;
    copy.transport.set_peer(id(1), vec![local(one.port())]);
    crate::support::node::wait_until("noticed", || one.transport.metrics().duplicates.get() > 0)
        .await;
    assert!(copy.seen.try_recv().is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_certified_node_gets_an_inquiry_through_and_only_a_short_one() {
    let (ours, other) = (Authority::new(), Authority::new());
    let certified =
        |authority: &Authority, id| node(id, Authentication::Certificates(authority.node(id)));
    let (one, two, stranger) = (
        certified(&ours, 1).await,
        certified(&ours, 2).await,
        certified(&other, 3).await,
    );
    let mut inquiries = two.transport.inquiries();
    tokio::spawn(async move {
        while let Some(inquiry) = inquiries.recv().await {
            drop(inquiry.answer.send(inquiry.question.repeat(1000)));
        }
    });
    let ask = async |from: &End, bytes| {
        from.transport
            .inquire(id(2), &local(two.port()), &vec![7; bytes], PATIENCE)
            .await
    };
    assert_eq!(ask(&one, 100).await.unwrap(), vec![7; 100_000]);
    assert!(matches!(ask(&one, 3000).await, Err(Error::Malformed(_))));
    assert!(matches!(ask(&one, 5000).await, Err(error) if !matches!(error, Error::Malformed(_))));
    ask(&stranger, 1).await.unwrap_err();
    two.transport.set_refused_nodes([id(1)]);
    ask(&one, 1).await.unwrap_err();
}

#[test]
fn a_list_goes_only_with_its_authority() {
    let both = ["first", "second"].map(Authority::named);
    let roots = both
        .each_ref()
        .map(|one| std::fs::read(one.path()).unwrap());
    let lists = both
        .each_ref()
        .map(|one| one.revoke(&["node-2"]).pem().unwrap());
    let path = both[0].dir.path().join("crl");
    std::fs::write(both[0].path(), roots.concat()).unwrap();
    std::fs::write(&path, lists.concat()).unwrap();
    let renewed = Renewed::open(both[0].node(1).with_crl(&path), |_, _| Ok(())).unwrap();
    let renewals = renewed.subscribe();
    std::fs::write(&path, &lists[0]).unwrap();
    renewed.renew();
    assert!(!renewals.has_changed().unwrap());
    std::fs::write(both[0].path(), &roots[0]).unwrap();
    renewed.renew();
    assert!(renewals.has_changed().unwrap());
}

#[test]
fn an_authority_is_removed_also_while_the_list_is_unusable() {
    let [kept, removed] = ["kept", "removed"].map(Authority::named);
    let roots = [&kept, &removed].map(|one| std::fs::read(one.path()).unwrap());
    let path = kept.dir.path().join("crl");
    std::fs::write(&path, removed.revoke(&[]).der()).unwrap();
    let trust = |pem: &[u8]| std::fs::write(kept.path(), pem).unwrap();
    trust(&roots.concat());
    let renewed = Renewed::open(kept.node(1).with_crl(&path), |_, found| {
        Ok(found.authorities.unwrap().len())
    })
    .unwrap();
    assert_eq!(renewed.current(), 2);
    std::fs::write(&path, "damaged").unwrap();
    for pem in [&roots[0], &roots.concat()] {
        trust(pem);
        renewed.renew();
        assert_eq!(
            renewed.current(),
            1,
            "trust shrinks, and does not grow without a list"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_revoked_itself_shuts_other_revoked_nodes_out() {
    let authority = Authority::new();
    let crl = authority.dir.path().join("crl");
    std::fs::write(&crl, authority.revoke(&[]).der()).unwrap();
    let files = authority.node(2).with_crl(&crl);
    let two = node(2, Authentication::Certificates(files)).await;
    let thief = dialler(&authority.authentication(1)).unwrap();
    let streams = connect(&thief, &two).await.unwrap();
    std::fs::write(&crl, authority.revoke(&["node-1", "node-2"]).der()).unwrap();
    shut_out(streams, &thief, &two).await;
}

#[test]
fn only_a_list_with_a_higher_number_leaves_a_certificate_out() {
    let authority = Authority::new();
    let path = authority.dir.path().join("crl");
    let publish = |names| std::fs::write(&path, authority.revoke(names).der()).unwrap();
    publish(&["node-2"]);
    let renewed = Renewed::open(authority.node(1).with_crl(&path), |_, _| Ok(())).unwrap();
    let renewals = renewed.subscribe();
    for (names, is_taken) in [(&["node-3"][..], false), (&["node-3", "node-4"], true)] {
        publish(names);
        renewed.renew();
        assert_eq!(renewals.has_changed().unwrap(), is_taken, "{names:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refused_node_has_no_use_of_an_open_inquiry_or_of_a_handshake_that_it_has_dragged_out() {
    let two = end(2, |config| {
        config.silence_timeout = 3 * PATIENCE;
        config.handshake_timeout = 3 * PATIENCE;
    })
    .await;
    let _inquiries = two.transport.inquiries();
    let hello = |kind| Hello {
        from: 1,
        to: 2,
        kind,
    };
    let inquiry = call(&two, hello(INQUIRY)).await;
    let mut dragged = call(&two, hello(raw::MESSAGES)).await;
    two.transport.set_refused_nodes([id(1)]);
    assert_eq!(rest(inquiry).await, []);
    let addresses = raw::told(b"127.0.0.1", 1).repeat(2);
    dragged.write_all(&addresses).await.unwrap();
    rest(dragged).await;
    assert!(two.seen.try_recv().is_err(), "it was connected");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_inquiry_whose_question_is_lost_ends_with_the_handshake_timeout() {
    let two = end(2, |config| {
        config.handshake_timeout = Duration::from_secs(2);
    })
    .await;
    let hello = Hello {
        from: 1,
        to: 2,
        kind: INQUIRY,
    };
    let inquiry = call(&two, hello).await;
    assert_eq!(rest(inquiry).await, []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_introduces_itself_is_no_peer_of_any_group() {
    let (one, place) = (node(1, Authentication::None).await, Place::new().await);
    raw::introduce(&one, 2, "127.0.0.1", place.port).await;
    let _stalled = place.called().await;
    assert!(one.transport.peers().is_empty());
    one.transport.set_peer(id(2), vec![local(place.port)]);
    assert!(one.transport.peers().contains_key(&id(2)));
}
