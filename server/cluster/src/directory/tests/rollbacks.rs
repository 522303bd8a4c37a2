//! Copies of the records from before and after a rollback, and from another founding.

use multiraft_engine::types::NodeId;
use multiraft_proto::cluster::Description;

use super::*;
use crate::internal::follow::{Contact, response};
use crate::internal::recovery::{Next, Recovery};
use crate::tenures;

/// Each digit is one revision, written in the tenure with that id.
const HISTORIES: [&str; 9] = ["", "1", "11", "111", "112", "1122", "13", "133", "13345"];

fn history(digits: &str) -> Directory {
    let mut directory = directory();
    for tenure in digits.bytes() {
        let mut change = Change {
            nodes: vec![node(1, 7)],
            ..Change::default()
        };
        let mut batches = change.batches(&directory.cluster());
        tenures::tag_batches(&mut batches, &directory.catalog, tenure.into());
        directory.apply(batches.remove(0));
    }
    directory
}

fn pairs() -> impl Iterator<Item = (&'static str, &'static str)> {
    HISTORIES
        .into_iter()
        .flat_map(|one| HISTORIES.map(|other| (one, other)))
}

fn are_one(one: &str, other: &str) -> bool {
    one.starts_with(other) || other.starts_with(one)
}

#[test]
fn a_copy_takes_exactly_the_records_that_continue_its_history() {
    for (own, other) in pairs() {
        let (copy, sender) = (history(own).catalog, history(other).catalog);
        for since in 0..=copy.cluster().unwrap().revision {
            let is_taken = copy.clone().apply(sender.since(since));
            assert_eq!(
                is_taken,
                other.starts_with(own) && other != own,
                "{own} {other} {since}"
            );
        }
        let recovered = founding::recover(sender.since(0), 1, &[]);
        assert_eq!(
            copy.clone().apply(recovered),
            are_one(own, other),
            "{own} {other}"
        );
        let mut foreign = sender.since(0);
        foreign.cluster.as_mut().unwrap().directory_id += 1;
        assert!(!copy.clone().apply(foreign), "{own} {other}");
    }
}

#[test]
fn records_that_have_passed_through_an_earlier_release_contradict_nothing() {
    let mut records = history("112").catalog.since(0);
    records.cluster.as_mut().unwrap().tenure = 0;
    records.groups[0].tenures.clear();
    let mut copy = history("1").catalog;
    assert!(copy.apply(records));
    for next in ["1122", "11223"] {
        let news = history(next).catalog.news_for(copy.cluster().unwrap());
        assert!(copy.apply(news.unwrap()), "{next}");
    }
}

#[test]
fn a_copy_catches_up_with_more_tenures_than_a_record_holds() {
    let newest = history(&"12".repeat(200)).catalog;
    assert_eq!(newest.directory().unwrap().tenures.len(), 256);
    assert!(history("1").catalog.apply(newest.since(2)));
}

#[test]
fn a_node_and_a_leader_of_two_histories_ignore_each_other() {
    for (own, other) in pairs() {
        let (mut copy, mut leader) = (history(own).catalog, history(other));
        let counts = leader.observe_node(ReportRequest {
            node: Some(node(2, 7)),
            copy: copy.cluster().copied(),
            ..ReportRequest::default()
        });
        assert_eq!(counts, other.starts_with(own), "{own} {other}");
        let mut response = response(&leader.catalog, copy.cluster().unwrap(), None, 1);
        copy.apply(response.records.take().unwrap_or_default());
        let contact = Contact::of(NodeId::new(1).unwrap(), &response, &copy, Duration::ZERO);
        assert_eq!(contact.is_some(), are_one(own, other), "{own} {other}");
    }
}

#[test]
fn a_recovery_refuses_survivors_of_two_histories() {
    for (own, other) in pairs() {
        let copy = history(own).catalog.since(0);
        let mut recovery = Recovery::new(NodeId::new(1).unwrap(), copy, Vec::new());
        let answer = Description {
            records: Some(history(other).catalog.since(0)),
            ..Description::default()
        };
        recovery.on_copy(&node(2, 7), Some(answer));
        assert_eq!(
            recovery.next().is_ok(),
            are_one(own, other),
            "{own} {other}"
        );
    }
}

#[test]
fn a_recovery_takes_the_newest_copy_unless_a_survivor_hears_a_leader() {
    for (hears_leader, want) in [(false, Some(5)), (true, None)] {
        let copy = history("1").catalog.since(0);
        let mut recovery = Recovery::new(NodeId::new(1).unwrap(), copy, Vec::new());
        for (id, digits) in [(2, "112"), (3, "11")] {
            let answer = Description {
                records: Some(history(digits).catalog.since(0)),
                hears_leader,
                ..Description::default()
            };
            recovery.on_copy(&node(id, 7), Some(answer));
        }
        let revision = recovery.next().ok().map(|next| match next {
            Next::CreateDirectory(records, _) => records.cluster.unwrap().revision,
            next => panic!("{next:?}"),
        });
        assert_eq!(revision, want);
    }
}
