//! A node that can dial, but cannot be dialled.

use std::collections::BTreeMap;
use std::num::NonZeroU64;

use multiraft_engine::enrolment::Roster;
use multiraft_engine::traits::ConnectionState::Established;
use multiraft_engine::traits::{ConnectionKind, Transport};

use crate::support::node::{local, unobserved};
use crate::support::raw::Place;
use crate::support::{Seen, id};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_whose_port_does_not_answer_is_reached_over_its_standby() {
    let silent = Place::new().await;
    let (one, observer_of_one) = unobserved(1, |_| {}).await;
    let (two, observer_of_two) =
        unobserved(2, |config| config.advertise = Some(local(silent.port))).await;
    let enrolled = BTreeMap::from([(id(1), 71), (id(2), 72)]);
    for end in [&one, &two] {
        end.transport
            .set_roster(Roster::new(NonZeroU64::MIN, enrolled.clone()));
    }
    one.transport.set_peer(id(2), vec![local(silent.port)]);
    two.transport.set_peer(id(1), vec![local(one.port())]);
    one.transport.set_observer(observer_of_one);
    two.transport.set_observer(observer_of_two);
    while one.next() != Seen::Connection(id(2), ConnectionKind::Messages, Established) {}
}
