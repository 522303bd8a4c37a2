//! The users of a restored point. Their changes take no revision.

use multiraft_proto::etcdserverpb::{
    AuthDisableRequest, AuthUserAddRequest, AuthUserGrantRoleRequest,
};
use multiraft_proto::kv_command::auth_change::Change;
use multiraft_proto::kv_command::{AuthChange, AuthEnabling};

use super::*;

fn change(bench: &mut Bench, change: Change) {
    bench.apply(Request::Auth(AuthChange {
        change: Some(change),
    }));
}

/// A group with authentication in its base, and a later put at revision 2.
fn with_secret() -> Bench {
    let mut bench = Bench::new();
    for step in [
        Change::UserAdd(AuthUserAddRequest {
            name: "root".into(),
            ..AuthUserAddRequest::default()
        }),
        Change::UserGrantRole(AuthUserGrantRoleRequest {
            user: "root".into(),
            role: "root".into(),
        }),
        Change::Enable(AuthEnabling {
            token_key: [1; 32].into_iter().collect(),
            replaces_blank_key: false,
        }),
    ] {
        change(&mut bench, step);
    }
    bench.ship(Streams::Slice);
    bench.put("secret");
    bench
}

/// Whether the point lacks authentication, its time, and whether its users are uncertain.
fn restored(bench: &Bench, point: Point) -> (bool, Time, bool) {
    let plan = bench.plan(point).unwrap();
    let snapshot = bench.archive.fetch(&plan, &AtomicU64::new(0)).unwrap();
    bench.load(&plan).unwrap();
    (
        bench.machine.is_auth_disabled(COPY),
        snapshot.moment.time,
        snapshot.users_changed_by.is_some(),
    )
}

#[test]
fn a_revision_keeps_the_authentication_of_its_write() {
    for (shares_slice, streams) in [
        (false, Streams::Slice),
        (false, Streams::SliceAndBase),
        (true, Streams::SliceAndBase),
    ] {
        let mut bench = with_secret();
        let written = bench.now;
        if !shares_slice {
            bench.ship(Streams::Slice);
        }
        change(&mut bench, Change::Disable(AuthDisableRequest {}));
        bench.ship(streams);
        assert_eq!(
            restored(&bench, Point::Revision(2)),
            (false, written, shares_slice)
        );
        for point in [Point::Newest, Point::At(bench.now)] {
            assert_eq!(restored(&bench, point), (true, bench.now, false));
        }
    }
}
