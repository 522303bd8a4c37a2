//! Questions to whoever listens at an address.

use std::collections::BTreeMap;
use std::num::NonZeroU64;

use crate::support::certificates::Authority;
use crate::support::id;
use crate::support::node::{end, local};
use crate::support::raw::{Hello, MESSAGES, rest, say_hello};
use multiraft_engine::enrolment::Roster;
use multiraft_transport::inquiry::inquire_at;
use multiraft_transport::{Authentication, Config, Error, Secret};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unenrolled_node_identifies_and_asks_an_enrolled_one() {
    let authority = Authority::new();
    let secret = Authentication::Secret(Secret::new(&[7; 32]).unwrap());
    for [asking, asked] in [
        [Authentication::None, Authentication::None],
        [secret.clone(), secret],
        [1, 2].map(|node| authority.authentication(node)),
    ] {
        let two = end(2, |config| config.authentication = asked).await;
        let wiped = BTreeMap::from([(id(1), 9)]);
        two.transport
            .set_roster(Roster::new(NonZeroU64::MIN, wiped));
        let address = local(two.port());
        let one = end(1, |config| config.authentication = asking.clone()).await;
        assert_eq!(one.transport.identify(&address).await.unwrap(), id(2));

        let mut inquiries = two.transport.inquiries();
        let answering = async {
            let inquiry = inquiries.recv().await.unwrap();
            assert_eq!((inquiry.from, &inquiry.question[..]), (id(1), &b"who"[..]));
            inquiry.answer.send(b"two".to_vec()).unwrap();
        };
        let mut config = Config::new(1, id(1), 71);
        config.authentication = asking;
        let (answer, ()) = tokio::join!(inquire_at(config, &address, b"who"), answering);
        assert_eq!(answer.unwrap(), b"two");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_node_that_cannot_be_asked_is_refused_with_its_reason() {
    let one = end(1, |config| config.refused_nodes = vec![id(3)]).await;
    let identify = async |port| one.transport.identify(&local(port)).await.unwrap_err();
    let error = identify(one.port()).await;
    assert!(
        matches!(error, Error::Duplicate(node) if node == id(1)),
        "{error}"
    );
    let foreign = end(2, |config| config.cluster_id = 2).await;
    let error = identify(foreign.port()).await;
    assert!(
        matches!(error, Error::Cluster { theirs: 2, ours: 1 }),
        "{error}"
    );
    let refused = end(3, |_| {}).await;
    let error = identify(refused.port()).await;
    assert!(matches!(error, Error::Banned(3)), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_for_messages_must_name_its_receiver() {
    let two = end(2, |_| {}).await;
    let hello = Hello {
        from: 1,
        to: 0,
        kind: MESSAGES,
    };
    assert_eq!(rest(say_hello(&two, hello).await).await, []);
}
