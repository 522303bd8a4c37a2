#![allow(clippy::unwrap_used, reason = "tests end at the first surprise")]

mod clocks;
mod copies;
mod orders;
mod replicas;
mod rollbacks;

use std::num::NonZeroU64;

use multiraft_proto::cluster::group_record::State;
use multiraft_proto::cluster::node_record::Wish;
use multiraft_proto::cluster::{
    CreateGroupsRequest, DeleteGroupRequest, GroupRecord, InitRequest, Move, NodeRecord, Policy,
    RestoreGroupRequest, TenantAuthority, UpdateGroupRequest, UpdateNodeRequest, Voter,
};
use tonic::Code;

use super::*;
use crate::internal::seats::{Unhealed, check_healed};
use crate::{FIRST_GROUP_ID, founding, is_directory};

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
        directory.check_invariants();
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
        is_forced: true, // no replica runs that could log the fence
    };
    let change = directory.delete_group(&request).unwrap();
    write(&mut directory, change);
    create(&mut directory, &names).unwrap();
    assert_eq!(directory.catalog.named("orders"), [FIRST_GROUP_ID + 1]);
    let wiped = directory.enrol(vec![node(3, 8)]).unwrap_err();
    assert_eq!(wiped.code(), Code::AlreadyExists);
}

#[test]
fn an_authority_needs_a_valid_key_and_room() {
    let request = |generation, key_bytes| UpdateGroupRequest {
        group: "t0".to_owned(),
        authority: Some(TenantAuthority {
            generation,
            public_key: vec![4; key_bytes],
        }),
        ..UpdateGroupRequest::default()
    };
    let mut directory = cluster(3, 1);
    for generation in (1..=8).chain([8]) {
        update(&mut directory, "t0", request(generation, 65));
    }
    for (request, words) in [
        (request(9, 0), "P-256"),
        (request(10, 65), "not the next"),
        (request(9, 65), "--revoke-older"),
    ] {
        let refusal = directory.update_group(&request).unwrap_err();
        assert!(refusal.message().contains(words), "{refusal}");
    }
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

/// Nodes in three zones that are up, with groups. A node is dead after a minute.
fn cluster(nodes: u32, groups: u32) -> Directory {
    let zoned = |id| NodeRecord {
        zone: format!("zone-{}", id % 3),
        ..node(id, 7)
    };
    let init = InitRequest {
        dead_after_millis: 60_000,
        ..InitRequest::default()
    };
    let records = founding::found(NonZeroU64::MIN, &init, 1, (1..=nodes).map(zoned).collect());
    let mut directory = Directory::new(records.unwrap(), Now::default());
    pass(&mut directory, 1, &[]);
    let names: Vec<_> = (0..groups).map(|number| format!("t{number}")).collect();
    create(&mut directory, &names).unwrap();
    pass(&mut directory, 10, &[]);
    directory
}

/// Lets seconds pass in which all other nodes report, and every move succeeds. Returns the moves of tenants.
fn pass(directory: &mut Directory, seconds: u32, silent: &[u32]) -> Vec<Move> {
    let mut moves = Vec::new();
    for _ in 0..seconds {
        let mut groups = Vec::new();
        for group in directory.catalog.groups() {
            let mut nodes = group.nodes.clone();
            if let Some(step) = group
                .r#move
                .filter(|it| !it.is_undone && !silent.contains(&it.to))
            {
                nodes.retain(|node| *node != step.from);
                nodes.extend(Some(step.to).filter(|node| *node != 0));
                nodes.sort_unstable();
                moves.extend((!is_directory(group.group_id)).then_some(step));
            }
            groups.push(sighting(group, nodes, group.configuration + 1));
        }
        let nodes = directory.catalog.nodes().cloned();
        let nodes: Vec<_> = nodes.filter(|it| !silent.contains(&it.node_id)).collect();
        for node in nodes {
            directory.observe(ReportRequest {
                node: Some(node),
                copy: Some(directory.cluster()),
                groups: groups.clone(),
                ..ReportRequest::default()
            });
        }
        let mut now = directory.now;
        now.led += Duration::from_secs(1);
        let change = directory.tick(now);
        write(directory, change);
    }
    moves
}

fn sighting(group: &GroupRecord, nodes: Vec<u32>, configuration: u64) -> Sighting {
    Sighting {
        group_id: group.group_id,
        revision: group.revision,
        nodes,
        configuration,
        is_fenced: group.pending.is_some(),
        ..Sighting::default()
    }
}

fn update(directory: &mut Directory, group: &str, request: UpdateGroupRequest) {
    let group = group.to_owned();
    let change = directory.update_group(&UpdateGroupRequest { group, ..request });
    write(directory, change.unwrap());
}

fn request_move(directory: &mut Directory, group: &str, destination: &[u32]) {
    let request = UpdateGroupRequest {
        destination: destination.to_vec(),
        ..UpdateGroupRequest::default()
    };
    update(directory, group, request);
}

fn set_pinned(directory: &mut Directory, group: &str, is_pinned: bool) {
    let request = UpdateGroupRequest {
        is_pinned: Some(is_pinned),
        ..UpdateGroupRequest::default()
    };
    update(directory, group, request);
}

fn wish(directory: &mut Directory, node_id: u32, wish: Wish) {
    let change = directory.update_node(&UpdateNodeRequest {
        node_id,
        wish: wish.into(),
        ..UpdateNodeRequest::default()
    });
    write(directory, change.unwrap());
}

/// Overwrites a record without an order.
fn edit(directory: &mut Directory, id: u32, change: impl FnOnce(&mut GroupRecord)) {
    let mut record = directory.catalog.group(id).unwrap().clone();
    change(&mut record);
    write(directory, Change::of_group(&GroupRecord::default(), record));
}

fn voters(directory: &Directory, group: &str) -> Vec<u32> {
    directory.catalog.find(group).unwrap().nodes.clone()
}

#[test]
fn a_destination_with_too_few_nodes_keeps_no_group_from_its_voters() {
    let mut directory = cluster(6, 1);
    edit(&mut directory, FIRST_GROUP_ID, |group| {
        (group.voters, group.destination) = (5, group.nodes.clone());
    });
    pass(&mut directory, 60, &[]);
    assert_eq!(voters(&directory, "t0").len(), 5);
}

#[test]
fn a_moved_group_stays_until_the_operator_hands_it_back() {
    let mut directory = cluster(6, 4);
    // Two of these nodes share a zone.
    for group in ["t0", "t1", "t2", "t3"] {
        request_move(&mut directory, group, &[1, 2, 4]);
    }
    pass(&mut directory, 20, &[]);
    for group in ["t0", "t1", "t2", "t3"] {
        assert_eq!(voters(&directory, group), [1, 2, 4]);
    }
    assert_eq!(directory.survey(1).blocked, []);
    set_pinned(&mut directory, "t0", false);
    pass(&mut directory, 20, &[]);
    assert_ne!(voters(&directory, "t0"), [1, 2, 4]);
}

#[test]
fn a_requested_place_is_given_up_with_any_of_its_nodes() {
    let ends = [
        (Wish::Retired, &[6][..], 5),
        (Wish::Leaving, &[], 5),
        (Wish::Active, &[6], 70),
    ];
    for ((end, silent, seconds), has_arrived) in
        ends.iter().flat_map(|it| [(it, false), (it, true)])
    {
        let mut directory = cluster(6, 1);
        request_move(&mut directory, "t0", &[1, 2, 3]);
        pass(&mut directory, 10, &[]);
        request_move(&mut directory, "t0", &[4, 5, 6]);
        pass(&mut directory, if has_arrived { 10 } else { 0 }, &[]);
        pass(
            &mut directory,
            if silent.is_empty() { 0 } else { 5 },
            silent,
        );
        wish(&mut directory, 6, *end);
        pass(&mut directory, 10 + seconds, silent);
        let group = directory.catalog.find("t0").unwrap();
        assert!(!group.nodes.contains(&6), "{group:?}");
        assert_eq!((group.nodes.len(), &group.destination[..]), (3, &[][..]));
        assert_eq!(directory.survey(1).blocked, []);
    }
}

#[test]
fn a_zone_that_returns_node_by_node_causes_no_move() {
    let mut directory = cluster(9, 90);
    let zone = [3, 6, 9];
    for first in 0..=3 {
        let seconds = if first == 0 { 300 } else { 25 };
        assert_eq!(pass(&mut directory, seconds, &zone[first..]), []);
    }
    // A node that stays away is replaced all the same.
    pass(&mut directory, 300, &zone);
    pass(&mut directory, 70, &zone[2..]);
    assert_eq!(directory.catalog.replicas(9), 0);
}

#[test]
fn a_deleted_group_is_reported_only_if_it_holds_up_a_node() {
    let mut directory = cluster(6, 1);
    let nodes = voters(&directory, "t0");
    set_pinned(&mut directory, "t0", true);
    let request = DeleteGroupRequest {
        group: "t0".to_owned(),
        ..DeleteGroupRequest::default()
    };
    let change = directory.delete_group(&request).unwrap();
    write(&mut directory, change);
    pass(&mut directory, 70, &nodes[..1]);
    let survey = directory.survey(1);
    assert_eq!((survey.blocked_count, survey.blocked), (0, vec![]));
    pass(&mut directory, 2, &[]);
    wish(&mut directory, nodes[0], Wish::Leaving);
    let blocked = directory.survey(1).blocked;
    assert!(blocked[0].obstacle.contains("--now"), "{blocked:?}");
}

#[test]
fn the_newest_blocked_group_is_listed_beside_a_thousand_others() {
    let mut directory = cluster(3, 1010);
    wish(&mut directory, 3, Wish::Leaving);
    let blocked = directory.survey(1).blocked;
    assert_eq!(blocked.len(), 1000);
    assert!(blocked.iter().any(|it| it.name == "t1009"));
}

#[test]
fn a_record_follows_only_its_own_group() {
    let mut directory = cluster(6, 1);
    let report = |directory: &mut Directory, id, nodes: &[u32], configuration| {
        let mut record = directory.catalog.group(id).cloned().unwrap_or_default();
        record.group_id = id;
        let seen = sighting(&record, nodes.to_vec(), configuration);
        let groups = Vec::from_iter(directory.record_after_sighting(&seen));
        let change = Change {
            groups,
            ..Change::default()
        };
        write(directory, change);
        directory.catalog.group(id).unwrap().nodes.clone()
    };
    assert_eq!(report(&mut directory, 7, &[1, 2, 3], 10), [1, 2, 3]);
    // Another group that was bootstrapped with this id.
    assert_eq!(report(&mut directory, 7, &[4, 5, 6], 99), [1, 2, 3]);
    // The quorum is recovered on one member.
    assert_eq!(report(&mut directory, 7, &[1], 12), [1]);
    // The lost members return, and elect a leader among themselves.
    assert_eq!(report(&mut directory, 7, &[1, 2, 3], 10), [1]);
    assert_eq!(report(&mut directory, 7, &[1, 4, 5], 14), [1, 4, 5]);
    // The survivor of another recovery has missed the last change.
    assert_eq!(report(&mut directory, 7, &[4], 13), [4]);
}

#[test]
fn a_recovery_on_a_former_member_wins_only_against_voters_that_do_not_answer() {
    for (answers, nodes, outcasts) in [(true, &[1, 2, 3][..], &[4][..]), (false, &[4], &[1, 2, 3])]
    {
        let mut directory = cluster(6, 1);
        request_move(&mut directory, "t0", &[1, 2, 3]);
        pass(&mut directory, 10, &[]);
        for _ in 0..40 {
            let seen = Sighting {
                epoch: 1,
                ..sighting(directory.catalog.find("t0").unwrap(), vec![4], 1)
            };
            let groups = Vec::from_iter(directory.record_after_sighting(&seen));
            write(
                &mut directory,
                Change {
                    groups,
                    ..Change::default()
                },
            );
            pass(
                &mut directory,
                1,
                if answers { &[] } else { &[1, 2, 3, 4, 5, 6] },
            );
        }
        let group = directory.catalog.find("t0").unwrap();
        assert_eq!((&group.nodes[..], &group.outcasts[..]), (nodes, outcasts));
    }
}

#[test]
fn lost_disks_with_running_successors_are_no_mass_failure() {
    let (mut directory, lost) = (cluster(5, 10), [1, 4]);
    pass(&mut directory, 200, &lost);
    assert!(lost.iter().all(|id| directory.catalog.replicas(*id) > 0));
    let successors = lost.map(|id| NodeRecord {
        node_id: 10_000 + id,
        ..directory.catalog.node(id).unwrap().clone()
    });
    let change = directory.enrol(successors.into()).unwrap();
    write(&mut directory, change);
    pass(&mut directory, 200, &lost);
    assert_eq!(lost.map(|id| directory.catalog.replicas(id)), [0, 0]);
}

#[test]
fn a_restore_after_a_purge_keeps_the_revocations() {
    let mut directory = cluster(3, 1);
    let backed_up = directory.catalog.find("t0").unwrap().clone();
    let policy = Some(Policy {
        credential_generation: 2,
        oldest_credential_generation: 2,
        ..Policy::default()
    });
    update(
        &mut directory,
        "t0",
        UpdateGroupRequest {
            policy,
            ..UpdateGroupRequest::default()
        },
    );
    let change = directory.delete_group(&DeleteGroupRequest {
        group: "t0".to_owned(),
        is_immediate: true,
        ..DeleteGroupRequest::default()
    });
    write(&mut directory, change.unwrap());
    pass(&mut directory, 10, &[]);
    assert_eq!(
        directory.catalog.group(backed_up.group_id).unwrap().state(),
        State::Purged
    );
    let change = directory.restore_group(&RestoreGroupRequest {
        wanted: Some(backed_up),
        importer: 1,
        ..RestoreGroupRequest::default()
    });
    assert_eq!(change.unwrap().groups[0].policy, policy);
}

#[test]
fn a_voter_without_a_replica_goes_before_an_undone_move_starts_again() {
    let mut directory = cluster(3, 1);
    let mut record = directory.catalog.group(FIRST_GROUP_ID).unwrap().clone();
    record.voters = 1;
    record.r#move = Some(Move {
        from: 3,
        ..Move::default()
    });
    write(
        &mut directory,
        Change::of_group(&GroupRecord::default(), record),
    );
    let revision = directory.cluster().revision;
    let mut round = |report: ReportRequest| {
        directory.observe(ReportRequest {
            node: directory.catalog.node(2).cloned(),
            copy: Some(directory.cluster()),
            ..report
        });
        let change = directory.tick(directory.now);
        write(&mut directory, change);
        directory.catalog.group(FIRST_GROUP_ID).unwrap().clone()
    };
    let undone = round(ReportRequest {
        absent: [(FIRST_GROUP_ID, revision)].into(),
        ..ReportRequest::default()
    });
    assert!(undone.r#move.unwrap().is_undone);
    let seen = Sighting {
        group_id: FIRST_GROUP_ID,
        revision: undone.revision,
        nodes: undone.nodes,
        ..Sighting::default()
    };
    let next = round(ReportRequest {
        groups: vec![seen],
        ..ReportRequest::default()
    });
    assert_eq!(
        next.r#move.map(|step| (step.from, step.is_undone)),
        Some((2, false))
    );
}

/// A node reports a voter of the first group as unfit.
fn report_unfit(directory: &mut Directory, reporter: u32, node_id: u32) {
    let group_id = FIRST_GROUP_ID;
    directory.observe(ReportRequest {
        node: directory.catalog.node(reporter).cloned(),
        copy: Some(directory.cluster()),
        unfit: vec![Voter { group_id, node_id }],
        ..ReportRequest::default()
    });
}

#[test]
fn a_recovery_needs_a_majority_that_is_silent_or_has_no_state() {
    for case @ (silent, reports, is_allowed) in [
        (&[][..], &[][..], false),
        (&[3], &[], false),
        (&[2, 3], &[], true),
        (&[], &[(1, 2), (1, 3)], false),
        (&[], &[(2, 2), (3, 3)], true),
        (&[2], &[(3, 3)], true),
    ] {
        let mut directory = cluster(3, 1);
        pass(&mut directory, 4, silent);
        for &(reporter, node) in reports {
            report_unfit(&mut directory, reporter, node);
        }
        let survivors = sighting(directory.catalog.find("t0").unwrap(), vec![1], 0);
        assert_eq!(
            directory.check_recovery(&survivors).is_ok(),
            is_allowed,
            "{case:?}"
        );
    }
}

#[test]
fn an_unfit_voter_is_replaced_after_an_unbroken_series_and_beside_a_working_one() {
    for case @ (unfit, reports, interval, is_replaced) in [
        (1, 12, 5, false),
        (1, 13, 5, true),
        (2, 13, 5, true),
        (3, 13, 5, false),
        (1, 13, 15, false),
    ] {
        let (mut directory, mut moves) = (cluster(6, 1), Vec::new());
        let before = voters(&directory, "t0");
        for _ in 0..reports {
            for &node in &before[..unfit] {
                report_unfit(&mut directory, node, node);
            }
            moves.extend(pass(&mut directory, interval, &[]));
        }
        moves.extend(pass(&mut directory, 60, &[]));
        assert_eq!(
            moves.len(),
            if is_replaced { unfit } else { 0 },
            "{case:?}: {moves:?}"
        );
    }
}

#[test]
fn fewer_voters_are_remembered_until_the_operator_accepts_them() {
    let mut directory = cluster(5, 1);
    for (voters, former) in [(5, 0), (3, 0), (1, 3), (3, 0), (1, 3), (1, 0)] {
        update(
            &mut directory,
            "t0",
            UpdateGroupRequest {
                voters,
                ..UpdateGroupRequest::default()
            },
        );
        assert_eq!(directory.catalog.find("t0").unwrap().former_voters, former);
    }
}

#[test]
fn only_a_seat_retires_its_former_id_and_that_disk_is_not_ready_again() {
    for (node_id, is_seat) in [(10_003, true), (4, false)] {
        let mut directory = cluster(3, 1);
        let change = directory.enrol(vec![NodeRecord {
            node_id,
            ..node(3, 8)
        }]);
        write(&mut directory, change.unwrap());
        pass(&mut directory, 70, &[3]);
        assert_eq!(directory.catalog.is_retired(3), is_seat);
        assert_eq!(check_healed(&directory.catalog, node_id), Ok(()));
        assert_eq!(
            check_healed(&directory.catalog, 3).err(),
            is_seat.then_some(Unhealed::LaterVoter(node_id))
        );
    }
}
