#![allow(clippy::unwrap_used, reason = "tests end at the first surprise")]

use std::num::NonZeroU64;

use multiraft_proto::cluster::{CreateGroupsRequest, DeleteGroupRequest, InitRequest, NodeRecord};
use tonic::Code;

use super::*;
use crate::{FIRST_GROUP_ID, founding};

fn node(id: u32, incarnation: u64) -> NodeRecord {
    NodeRecord {
        node_id: id,
        incarnation,
        raft_address: format!("node-{id}:5000"),
        ..NodeRecord::default()
    }
}

/// Three nodes that are up.
fn directory() -> Directory {
    let nodes: Vec<_> = (1..=3).map(|id| node(id, 7)).collect();
    let records = founding::found(NonZeroU64::MIN, &InitRequest::default(), 1, nodes.clone());
    let mut directory = Directory::new(records.unwrap(), Now::default());
    for node in nodes {
        directory.observe(ReportRequest {
            node: Some(node),
            copy: Some(directory.cluster()),
            ..ReportRequest::default()
        });
    }
    directory
}

fn write(directory: &mut Directory, mut change: Change) {
    for batch in change.batches(&directory.cluster()) {
        directory.apply(batch);
    }
}

fn create(directory: &mut Directory, names: &[String]) -> Result<(), Status> {
    let change = directory.create_groups(&CreateGroupsRequest {
        names: names.to_vec(),
        ..CreateGroupsRequest::default()
    })?;
    write(directory, change);
    Ok(())
}

#[test]
fn a_name_is_used_again_and_an_id_is_not() {
    let (mut directory, names) = (directory(), ["orders".to_owned()]);
    for _ in 0..2 {
        create(&mut directory, &names).unwrap();
        assert_eq!(directory.catalog.named("orders"), [FIRST_GROUP_ID]);
    }
    let request = DeleteGroupRequest {
        group: "orders".to_owned(),
        is_immediate: true,
    };
    let change = directory.delete_group(&request).unwrap();
    write(&mut directory, change);
    create(&mut directory, &names).unwrap();
    assert_eq!(directory.catalog.named("orders"), [FIRST_GROUP_ID + 1]);
    let wiped = directory.enrol(vec![node(3, 8)]).unwrap_err();
    assert_eq!(wiped.code(), Code::AlreadyExists);
}

#[test]
fn one_bad_name_creates_no_group() {
    let mut directory = directory();
    let before = directory.cluster();
    create(&mut directory, &["good".to_owned(), "Bad".to_owned()]).unwrap_err();
    assert_eq!(directory.cluster(), before);
    assert!(directory.catalog.named("good").is_empty());
}

#[test]
fn a_copy_takes_only_records_that_leave_no_gap() {
    let mut directory = directory();
    let mut copy = directory.catalog.clone();
    let names: Vec<_> = (0..300).map(|number| format!("t{number}")).collect();
    create(&mut directory, &names).unwrap();
    let newest = &directory.catalog;
    assert!(!copy.apply(newest.since(directory.cluster().revision - 1)));
    assert!(copy.apply(newest.news_for(copy.cluster().unwrap()).unwrap()));
    assert_eq!(copy.since(0), newest.since(0));
    assert!(copy.apply(founding::recover(newest.since(0), 2, &[1])));
    assert!(!copy.apply(newest.since(0)), "an earlier generation");
}
