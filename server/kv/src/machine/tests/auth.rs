//! Users and roles as part of a group's state.

use multiraft_proto::authpb::permission::Type;
use multiraft_proto::etcdserverpb::LeaseRevokeRequest;
use multiraft_proto::kv_command::AuthChange;
use multiraft_proto::kv_command::auth_change::Change;

use super::restore::{restore, state_of};
use super::*;
use crate::auth::tests::{allow, delete_role, delete_user, enable, grant, role, user};
use crate::auth::{AuthRefusal, Caller, Need};
use crate::command::encode_command_of;
use crate::snapshot::tests::Source;

fn change(bench: &mut Bench, change: Change) -> Result<Response, Refusal> {
    let change = Some(change);
    bench.request(Request::Auth(AuthChange { change }))
}

/// `ann` may write `a`, and is asked for.
pub(super) fn guarded() -> Bench {
    let mut bench = Bench::new();
    bench.set("a", "1");
    for wanted in [
        user("root"),
        grant("root", "root"),
        user("ann"),
        role("team"),
        allow("team", Type::Write, "a", ""),
        grant("ann", "team"),
        enable(1),
    ] {
        change(&mut bench, wanted).unwrap();
    }
    bench
}

pub(super) fn ann() -> Credentials {
    Credentials::CommonName("ann".to_owned())
}

fn put_by(bench: &mut Bench, caller: &Caller, key: &'static str) -> Result<Response, Refusal> {
    let request = Request::Put(put(key, "2"));
    let payload = encode_command_of(caller.clone(), request).unwrap();
    let entry = bench.entry(EntryKind::Normal, payload);
    let outcome = bench.machine.apply(&[entry]).unwrap().remove(0);
    outcome.unwrap().result
}

fn refused(result: Result<(), KvError>) -> AuthRefusal {
    match result.unwrap_err() {
        KvError::Refused(Refusal::Auth(refusal)) => refusal,
        other => panic!("{other}"),
    }
}

#[test]
fn an_entry_is_checked_when_it_is_applied() {
    let mut bench = guarded();
    let caller = bench.machine.caller(GROUP, &ann()).unwrap();
    put_by(&mut bench, &caller, "a").unwrap();
    let denied = Err(Refusal::Auth(AuthRefusal::PermissionDenied));
    assert_eq!(put_by(&mut bench, &caller, "b"), denied);
    let nobody = bench.put(put("a", "3"));
    assert_eq!(nobody, Err(Refusal::Auth(AuthRefusal::UserEmpty)));
    let root = Credentials::CommonName("root".to_owned());
    let root = bench.machine.caller(GROUP, &root).unwrap();
    let request = Request::Auth(AuthChange {
        change: Some(role("new")),
    });
    let entry = bench.entry(EntryKind::Normal, encode_command_of(root, request).unwrap());
    assert!(bench.machine.apply(&[entry]).unwrap()[0].is_ok());
    let old = Err(Refusal::Auth(AuthRefusal::OldRevision));
    assert_eq!(put_by(&mut bench, &caller, "a"), old);
}

#[test]
fn users_survive_restarts_and_travel_with_snapshots() {
    let bench = guarded();
    bench.machine.flush().unwrap();
    let bench = bench.reopen();
    let machine = &bench.machine;
    let state = state_of(machine, GROUP);
    restore(machine, OTHER, bench.last(), Source::new(&state)).unwrap();
    for group in [GROUP, OTHER] {
        let read = machine.range_after(group, Index(1), &ann(), &range("a", ""));
        assert_eq!(refused(read.map(|_| ())), AuthRefusal::PermissionDenied);
        let caller = machine.caller_now(group, &ann()).unwrap();
        assert_eq!((&*caller.user, caller.revision > 1), ("ann", true));
        machine.check(group, &ann(), &Need::Known).unwrap();
        let root = machine.check(group, &ann(), &Need::Root);
        assert_eq!(refused(root), AuthRefusal::PermissionDenied);
    }
    assert_eq!(state_of(machine, OTHER), state);
}

#[test]
fn a_change_that_a_newer_version_brought_stops_the_group() {
    let mut bench = Bench::new();
    let entry = bench.request_entry(Request::Auth(AuthChange { change: None }));
    let outcome = bench.machine.apply(&[entry]).unwrap().remove(0);
    assert!(matches!(outcome, Err(GroupError::NewerVersion(_))));
}

/// Whoever may write could fill the memory with them.
#[test]
fn leases_users_and_roles_count_in_the_size_of_their_group() {
    let mut bench = Bench::new();
    bench.set("a", "1");
    let size = |bench: &Bench| {
        let (_, bytes) = bench.machine.size(GROUP).unwrap();
        assert_eq!(bench.machine.bytes_now(GROUP), bytes);
        bytes
    };
    let mut sizes = vec![size(&bench)];
    super::leases::grant(&mut bench, 5, 60).unwrap();
    sizes.push(size(&bench));
    for wanted in [
        user("ann"),
        role("team"),
        allow("team", Type::Write, "a", "b"),
        grant("ann", "team"),
    ] {
        change(&mut bench, wanted).unwrap();
        sizes.push(size(&bench));
    }
    assert!(sizes.is_sorted_by(|one, next| one < next), "{sizes:?}");
    bench.machine.flush().unwrap();
    let mut bench = bench.reopen();
    assert_eq!(size(&bench), *sizes.last().unwrap());
    for wanted in [delete_role("team"), delete_user("ann")] {
        change(&mut bench, wanted).unwrap();
    }
    let revoked = Request::LeaseRevoke(LeaseRevokeRequest { id: 5 });
    bench.request(revoked).unwrap();
    assert_eq!(size(&bench), sizes[0]);
}

/// Tests allow a MiB, and a permission counts twice.
#[test]
fn the_permissions_of_all_users_are_bounded_also_after_a_restart() {
    fn ask(bench: &mut Bench, wanted: Change) -> Result<Response, Refusal> {
        let request = AuthChange {
            change: Some(wanted.clone()),
        };
        super::reach::work(&bench.machine, &Request::Auth(request))?;
        change(bench, wanted)
    }
    let mut bench = Bench::new();
    let large = |key: &str| allow("team", Type::Read, &key.repeat(200 << 10), "");
    for wanted in [
        role("team"),
        large("a"),
        user("ann"),
        user("bob"),
        user("cy"),
    ] {
        ask(&mut bench, wanted).unwrap();
    }
    for name in ["ann", "bob"] {
        ask(&mut bench, grant(name, "team")).unwrap();
    }
    bench.machine.flush().unwrap();
    let mut bench = bench.reopen();
    for wanted in [grant("cy", "team"), large("b")] {
        assert_eq!(ask(&mut bench, wanted), Err(Refusal::TooManyPermissions));
    }
    for wanted in [delete_user("bob"), grant("cy", "team")] {
        ask(&mut bench, wanted).unwrap();
    }
}

#[test]
fn a_user_is_not_taken_for_a_stranger_while_an_entry_is_applied() {
    let bench = guarded();
    let machine = &bench.machine;
    let token = |group: &Group| {
        group
            .auth
            .issue_token("ann", u64::MAX, crate::auth::TOKEN_LIFE)
            .unwrap()
    };
    let token = Credentials::Token(machine.inner.read_with_index(GROUP, token).unwrap());
    let forged = Credentials::Token("YW5u.9.9.AAAA".to_owned());
    let known = || {
        [&token, &forged, &Credentials::None].map(|from| machine.seems_authenticated(GROUP, from))
    };
    assert_eq!(known(), [true, false, false]);
    let slot = machine.inner.find_or_create_slot(GROUP);
    let _applying = slot.memory.write();
    assert_eq!(known(), [true, false, false]);
}

#[test]
fn the_rows_that_a_change_of_the_rules_writes_again_are_counted() {
    let (mut bench, long) = (Bench::new(), "r".repeat(10 << 10));
    for wanted in [role(&long), role("short"), user("ann"), user("bob")] {
        change(&mut bench, wanted).unwrap();
    }
    for (name, held) in [
        ("ann", &*long),
        ("ann", "short"),
        ("bob", &long),
        ("bob", "short"),
    ] {
        change(&mut bench, grant(name, held)).unwrap();
    }
    let change = Some(delete_role("short"));
    let work = super::reach::work(&bench.machine, &Request::Auth(AuthChange { change }));
    let work = work.unwrap().unwrap();
    assert_eq!((work.copied_bytes >> 10, work.read_bytes >> 10), (20, 20));
}
