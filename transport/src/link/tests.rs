use multiraft_engine::raft::message::{Envelope, Message};
use multiraft_engine::traits::Unsent;
use multiraft_engine::types::{GroupId, Index, Term};

use super::*;
use crate::codec::weight;
use crate::config::Config;
use crate::credentials::Credentials;
use crate::error::Error;

fn at(port: u16) -> PeerAddress {
    let host = "peer".to_owned();
    PeerAddress { host, port }
}

fn id(node: u32) -> NodeId {
    NodeId::new(node).expect("above zero")
}

fn peer() -> Peer {
    Peer {
        incarnation: 0,
        client_address: None,
        process: NonZeroU64::MIN,
    }
}

fn link() -> Link {
    let common = Common::new(Config::new(1, id(1), 1), Credentials::None, at(1));
    Link::new(id(2), Arc::new(common))
}

fn send(link: &Link, request: u64) {
    link.push(vec![Envelope {
        group: GroupId(1),
        from: id(1),
        to: id(2),
        term: Term(1),
        incarnation: 0,
        message: Message::ReadIndex { request },
    }]);
}

fn append(group: u32) -> Envelope {
    Envelope {
        group: GroupId(group),
        from: id(1),
        to: id(2),
        term: Term(1),
        incarnation: 0,
        message: Message::AppendEntries {
            prev_index: Index(u64::from(group)),
            prev_term: Term(1),
            commit: Index(1),
            blocks: Vec::new(),
        },
    }
}

/// Takes the due messages and returns their number, or `None` if the connection of this generation has ended.
fn take_due_count(link: &Link, generation: u64) -> Option<usize> {
    let mut items = Vec::new();
    link.take_items(generation, &mut items).ok()?;
    Some(items.len())
}

#[test]
fn disconnect_of_an_older_connection_does_not_close_the_newer_one() {
    let link = link();
    let older = link.connect(Reached::Told(at(1)), peer());
    send(&link, 1);
    let newer = link.connect(Reached::Told(at(1)), peer());
    link.disconnect(older, &Error::Closed);
    send(&link, 2);
    assert_eq!(
        take_due_count(&link, older),
        None,
        "it takes nothing any more"
    );
    assert_eq!(take_due_count(&link, newer), Some(1));
    link.disconnect(newer, &Error::Closed);
    assert_eq!(take_due_count(&link, newer), None);
    assert!(link.is_idle());
}

#[test]
fn dropped_appends_are_returned() {
    let unsent = |group| Unsent {
        group: GroupId(group),
        to: id(2),
        prev: Index(u64::from(group)),
    };
    let mut link = link();
    assert_eq!(link.push(vec![append(1), append(2)]), [1, 2].map(unsent));
    let common = Arc::get_mut(&mut link.common).expect("no other link");
    common.config.queue_bytes = weight(&append(1).message);
    link.connect(Reached::Told(at(1)), peer());
    assert_eq!(link.push(vec![append(1), append(2)]), [unsent(2)]);
}

#[test]
fn one_dial_task_runs_while_an_address_is_known() {
    let link = link();
    assert!(link.is_idle());
    assert_eq!(link.name(vec![at(1)]), Seek::Begin);
    assert_eq!(link.name(vec![at(2)]), Seek::Nothing);
    assert_eq!(link.introduce(at(3)), Seek::Nothing);
    link.forget();
    assert_eq!(link.next_address(), Some(at(3)));
    link.on_unreachable(&at(3), &Error::Closed);
    assert!(!link.is_idle(), "the task has not ended yet");
    assert_eq!(link.next_address(), None);
    assert!(link.is_idle());
    assert_eq!(link.name(vec![at(1)]), Seek::Begin);
}
