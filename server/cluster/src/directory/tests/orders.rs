//! Tables of the orders that the directory accepts, and of the groups that they affect.

use multiraft_engine::types::GroupId;
use multiraft_proto::cluster::submit_request::Order;
use multiraft_proto::cluster::{ReplaceGroupRequest, UndeleteGroupRequest};

use super::*;
use crate::internal::is_backed_up;
use crate::internal::leading::{Completion, completion, needs_reports};
use crate::record::port;

fn deletion(group: &str) -> DeleteGroupRequest {
    DeleteGroupRequest {
        group: group.to_owned(),
        ..DeleteGroupRequest::default()
    }
}

fn delete(directory: &mut Directory, group: &str) {
    let change = directory.delete_group(&deletion(group));
    write(directory, change.unwrap());
}

fn with_port(group: &str, port: u32) -> UpdateGroupRequest {
    UpdateGroupRequest {
        group: group.to_owned(),
        policy: Some(Policy {
            port,
            ..Policy::default()
        }),
        ..UpdateGroupRequest::default()
    }
}

fn with_name(group: &str, name: &str) -> UpdateGroupRequest {
    UpdateGroupRequest {
        group: group.to_owned(),
        name: Some(name.to_owned()),
        ..UpdateGroupRequest::default()
    }
}

#[test]
fn a_creation_is_accepted_up_to_each_limit() {
    let invalid = Some(Code::InvalidArgument);
    for case @ (zones, (key_bytes, value_bytes), port, want) in [
        (3, (1, 1), 0, None),
        (4, (1, 1), 0, Some(Code::FailedPrecondition)),
        (0, (96, 4000), 0, None),
        (0, (1, 4096), 0, invalid),
        (0, (0, 1), 0, invalid),
        (0, (1, 1), 65_535, None),
        (0, (1, 1), 65_536, invalid),
        (0, (1, 1), 5000, Some(Code::AlreadyExists)),
    ] {
        let change = cluster(3, 1).create_groups(&CreateGroupsRequest {
            names: vec!["new".to_owned()],
            zones,
            labels: [("k".repeat(key_bytes), "v".repeat(value_bytes))].into(),
            policy: with_port("new", port).policy,
            ..CreateGroupsRequest::default()
        });
        assert_eq!(change.err().map(|it| it.code()), want, "{case:?}");
    }
}

#[test]
fn a_name_and_a_port_are_free_only_after_their_group_has_logged_its_deletion() {
    for case @ (is_deleted, seconds, is_free) in
        [(false, 1, false), (true, 0, false), (true, 1, true)]
    {
        let mut directory = cluster(3, 2);
        update(&mut directory, "t0", with_port("t0", 7000));
        if is_deleted {
            delete(&mut directory, "t0");
        }
        pass(&mut directory, seconds, &[]);
        for (request, want) in [
            (with_port("t1", 7000), is_free),
            (with_name("t1", "t0"), is_free),
            (with_port("t1", 7001), true),
            (with_name("t1", "t2"), true),
        ] {
            assert_eq!(
                directory.update_group(&request).is_ok(),
                want,
                "{case:?} {request:?}"
            );
        }
        let back = directory.undelete_group(&UndeleteGroupRequest {
            group: "t0".to_owned(),
            ..UndeleteGroupRequest::default()
        });
        assert_eq!(
            port(&back.unwrap().response.groups[0]),
            Some(7000),
            "{case:?}"
        );
    }
}

#[test]
fn a_port_is_free_only_after_its_group_has_logged_the_change() {
    let mut directory = cluster(3, 2);
    update(&mut directory, "t0", with_port("t0", 7000));
    pass(&mut directory, 1, &[]);
    update(&mut directory, "t0", with_port("t0", 7001));
    let order = Order::UpdateGroup(with_port("t0", 7001));
    for is_logged in [false, true] {
        let found = completion(&directory.catalog, &order, GroupId(FIRST_GROUP_ID)).unwrap();
        let is_right = matches!(
            (&found, is_logged),
            (Completion::DoneBeforeFence(_), false) | (Completion::Done(_), true)
        );
        assert!(is_right, "{found:?}");
        assert!(directory.update_group(&with_port("t0", 7000)).is_ok());
        let taken = directory.update_group(&with_port("t1", 7000));
        assert_eq!(taken.is_ok(), is_logged);
        pass(&mut directory, 1, &[]);
    }
}

#[test]
fn a_deletion_means_the_live_group_or_else_the_last_one_with_that_name() {
    let mut directory = cluster(3, 3);
    edit(&mut directory, FIRST_GROUP_ID + 2, |it| it.name.clear());
    let nameless = (FIRST_GROUP_ID + 2).to_string();
    for group in ["t0", "t1", &nameless] {
        delete(&mut directory, group);
    }
    pass(&mut directory, 1, &[]);
    create(&mut directory, &["t0".to_owned(), "t1".to_owned()]).unwrap();
    pass(&mut directory, 1, &[]);
    delete(&mut directory, "t1");
    let own = crate::directory_group(0).to_string();
    for (group, want) in [
        ("t0", Some(3)),
        ("t1", Some(4)),
        (&nameless, Some(2)),
        ("", None),
        ("other", None),
        (&own, None),
    ] {
        let change = directory.delete_group(&deletion(group)).ok();
        let found = change.map(|it| it.response.groups[0].group_id - FIRST_GROUP_ID);
        assert_eq!(found, want, "{group:?}");
    }
}

/// A step of the replacement of `t0` or `t1`, or of the restoration of another name or of a foreign tenant.
fn import(
    directory: &Directory,
    (name, tenant_id): (&str, u32),
    import_id: u32,
) -> Result<Change, Status> {
    let importer = u32::from(import_id == 0);
    match directory.catalog.find(name) {
        Ok(old) => directory.replace_group(&ReplaceGroupRequest {
            group_id: old.group_id,
            importer,
            successor: import_id,
            ..ReplaceGroupRequest::default()
        }),
        Err(_) => directory.restore_group(&RestoreGroupRequest {
            wanted: Some(GroupRecord {
                name: name.to_owned(),
                tenant_id,
                tenant_directory_id: 9,
                ..GroupRecord::default()
            }),
            importer,
            import_id,
            ..RestoreGroupRequest::default()
        }),
    }
}

#[test]
fn a_tenant_takes_only_its_own_import_and_only_with_a_quorum() {
    let tenants = [("t0", 0), ("t1", 0), ("a", 0), ("b", 0), ("a", 7), ("a", 8)];
    let mut directory = cluster(3, 2);
    let imports = tenants.map(|tenant| {
        let change = import(&directory, tenant, 0).unwrap();
        let id = change.groups[0].group_id;
        write(&mut directory, change);
        id
    });
    for case @ (state, voters, is_filled) in [
        (State::Creating, 3, false),
        (State::Active, 1, false),
        (State::Active, 2, true),
        (State::Active, 3, true),
        (State::Deleted, 3, false),
    ] {
        for id in imports {
            edit(&mut directory, id, |it| {
                (it.state, it.nodes) = (state.into(), (1..=voters).collect());
            });
        }
        for (tenant, own) in tenants.into_iter().zip(imports) {
            for id in directory.catalog.groups().map(|it| it.group_id) {
                let is_taken = import(&directory, tenant, id).is_ok();
                assert_eq!(is_taken, is_filled && id == own, "{case:?} {tenant:?} {id}");
            }
        }
    }
}

#[test]
fn only_an_order_that_frees_a_name_waits_for_the_fence() {
    for (order, waits) in [
        (Order::UpdateGroup(with_port("t0", 0)), false), // it sets nothing
        (Order::UpdateGroup(with_name("t0", "new")), true),
        (Order::DeleteGroup(deletion("t0")), true),
    ] {
        let mut directory = cluster(3, 1);
        update(&mut directory, "t0", with_name("t0", "new"));
        for waits in [waits, false] {
            let found = completion(&directory.catalog, &order, GroupId(FIRST_GROUP_ID)).unwrap();
            let is_right = matches!(
                (&found, waits),
                (Completion::Pending(_), true) | (Completion::Done(_), false)
            );
            assert!(is_right, "{order:?}: {found:?}");
            pass(&mut directory, 1, &[]);
        }
    }
}

#[test]
fn an_order_that_depends_on_health_waits_for_the_first_reports() {
    for (order, want) in [
        (Order::CheckRecovery(Sighting::default()), true),
        (Order::CreateGroups(CreateGroupsRequest::default()), true),
        (Order::DeleteGroup(deletion("t0")), true),
        (Order::UpdateGroup(with_name("t0", "new")), true),
        (Order::UpdateNode(UpdateNodeRequest::default()), true),
        (Order::ReplaceGroup(ReplaceGroupRequest::default()), true),
        (Order::Enrol(node(4, 7)), false),
        (Order::Register(Sighting::default()), false),
    ] {
        assert_eq!(needs_reports(&order), want, "{order:?}");
    }
}

#[test]
fn an_undeletion_cancels_a_purge_that_waits_for_its_fence() {
    let mut directory = cluster(3, 1);
    let change = directory.delete_group(&DeleteGroupRequest {
        is_immediate: true,
        ..deletion("t0")
    });
    write(&mut directory, change.unwrap());
    let change = directory.undelete_group(&UndeleteGroupRequest {
        group: "t0".to_owned(),
        ..UndeleteGroupRequest::default()
    });
    write(&mut directory, change.unwrap());
    pass(&mut directory, 2, &[]);
    assert_eq!(directory.catalog.named("t0"), [FIRST_GROUP_ID]);
}

#[test]
fn a_new_import_purges_an_earlier_one_unless_it_was_renamed() {
    for tenant in [("t0", 0), ("a", 7)] {
        let mut directory = cluster(3, 1);
        let change = import(&directory, tenant, 0).unwrap();
        let id = change.groups[0].group_id;
        write(&mut directory, change);
        let purges = |directory: &Directory| {
            let groups = import(directory, tenant, 0).unwrap().groups;
            groups.iter().any(|it| it.state() == State::Purged)
        };
        assert!(purges(&directory), "{tenant:?}");
        edit(&mut directory, id, |it| it.name = "kept".to_owned());
        assert!(!purges(&directory), "{tenant:?}");
    }
}

/// Records an import for a tenant, and lets it get its voters. Returns its id.
fn filled_import(directory: &mut Directory, tenant: (&str, u32)) -> u32 {
    let change = import(directory, tenant, 0).unwrap();
    let id = change.groups[0].group_id;
    write(directory, change);
    pass(directory, 10, &[]);
    id
}

fn rename(directory: &mut Directory, id: u32, name: &str) {
    let change = directory.update_group(&with_name(&id.to_string(), name));
    write(directory, change.unwrap());
    pass(directory, 2, &[]);
}

#[test]
fn a_restored_group_with_the_name_of_its_import_is_backed_up() {
    for tenant in [("t0", 0), ("a", 7)] {
        for is_undeleted in [false, true] {
            let mut directory = cluster(3, 1);
            let id = filled_import(&mut directory, tenant);
            let change = import(&directory, tenant, id);
            write(&mut directory, change.unwrap());
            pass(&mut directory, 5, &[]);
            assert_eq!(directory.catalog.named(tenant.0), [id]);
            let name = format!("restoring-{id}");
            if is_undeleted {
                delete(&mut directory, tenant.0);
                pass(&mut directory, 2, &[]);
                let change = directory.undelete_group(&UndeleteGroupRequest {
                    group: id.to_string(),
                    name: name.clone(),
                });
                write(&mut directory, change.unwrap());
            } else {
                rename(&mut directory, id, &name);
            }
            let group = directory.catalog.find(&name).unwrap();
            assert!(is_backed_up(group), "{is_undeleted}: {group:?}");
        }
    }
}

#[test]
fn a_kept_import_is_not_purged_after_it_gets_its_first_name_again() {
    for tenant in [("t0", 0), ("a", 7)] {
        let mut directory = cluster(3, 1);
        let id = filled_import(&mut directory, tenant);
        let name = format!("restoring-{id}");
        // A rename to the same name leaves the group an import.
        for (name, is_purged) in [(&*name, true), ("kept", false), (&*name, false)] {
            rename(&mut directory, id, name);
            let groups = import(&directory, tenant, 0).unwrap().groups;
            let purges = groups.iter().any(|it| it.state() == State::Purged);
            assert_eq!(purges, is_purged, "{tenant:?} {name}");
        }
    }
}

#[test]
fn a_group_with_the_name_of_the_next_import_blocks_no_restore() {
    for tenant in [("t0", 0), ("a", 7)] {
        let mut directory = cluster(3, 1);
        let name = format!("restoring-{}", FIRST_GROUP_ID + 2);
        create(&mut directory, std::slice::from_ref(&name)).unwrap();
        assert_eq!(filled_import(&mut directory, tenant), FIRST_GROUP_ID + 3);
        assert!(is_backed_up(directory.catalog.find(&name).unwrap()));
    }
}

#[test]
fn a_group_is_neither_replaced_nor_purged_before_it_has_logged_its_seal() {
    let mut directory = cluster(3, 2);
    for import_id in [0, FIRST_GROUP_ID + 2] {
        pass(&mut directory, 10, &[]);
        let change = import(&directory, ("t0", 0), import_id);
        write(&mut directory, change.unwrap());
    }
    delete(&mut directory, "t1");
    let ids = [FIRST_GROUP_ID, FIRST_GROUP_ID + 1];
    for (is_fenced, want) in [
        (false, [State::Active, State::Deleted]),
        (true, [State::Deleted, State::Purged]),
    ] {
        for id in ids {
            let record = directory.catalog.group(id).unwrap();
            let mut seen = sighting(record, record.nodes.clone(), record.configuration);
            seen.is_fenced = is_fenced;
            directory.sightings.insert(id, seen);
            let led = Duration::from_millis(2 * RETENTION_MILLIS);
            let change = directory.tick(Now { led, millis: 0 });
            write(&mut directory, change);
        }
        assert_eq!(
            ids.map(|id| directory.catalog.group(id).unwrap().state()),
            want
        );
    }
}

#[test]
fn a_restore_after_a_deletion_waits_for_the_seal_and_keeps_the_revocations() {
    let mut directory = cluster(3, 1);
    let mut backed_up = directory.catalog.find("t0").unwrap().clone();
    backed_up.name = "other".to_owned();
    let request = RestoreGroupRequest {
        wanted: Some(backed_up),
        importer: 1,
        ..RestoreGroupRequest::default()
    };
    let policy = Some(Policy {
        credential_generation: 2,
        oldest_credential_generation: 2,
        ..Policy::default()
    });
    edit(&mut directory, FIRST_GROUP_ID, |it| it.policy = policy);
    delete(&mut directory, "t0");
    let refusal = directory.restore_group(&request).unwrap_err();
    assert!(refusal.message().contains("not logged"), "{refusal}");
    pass(&mut directory, 2, &[]);
    let change = directory.restore_group(&request).unwrap();
    assert_eq!(change.groups[0].policy, policy);
}
