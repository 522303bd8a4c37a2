#![allow(clippy::unwrap_used, reason = "tests end at the first surprise")]
//! The rules, one test for each that etcd has. That answers are the same is judged by `tests/etcd/clients`.

use std::time::Duration;

use multiraft_proto::authpb::UserAddOptions;
use multiraft_proto::etcdserverpb::compare::CompareTarget;
use multiraft_proto::etcdserverpb::request_op::Request as Op;
use multiraft_proto::etcdserverpb::{
    AuthDisableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGrantPermissionRequest,
    AuthRoleRevokePermissionRequest, AuthUserAddRequest, AuthUserChangePasswordRequest,
    AuthUserDeleteRequest, AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest, CompactionRequest,
    Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest,
    RequestOp, TxnRequest,
};
use multiraft_proto::kv_command::AuthEnabling;
use multiraft_proto::kv_command::auth_change::Change;

use super::*;
use crate::check::{MAX_NESTED_TXN_OPS, MAX_REQUEST_BYTES};
use crate::command::Request;
use crate::error::Refusal;
use crate::lease::Leases;

/// What bcrypt makes of `allmine`, from its tests in Go.
const HASH: &str = "$2a$10$XajjQvNhvvRt5GSeFk1xFeyqRrsxkhBkUiQeg0dt.wU1qD4aFDcga";

pub fn enable(key: u8) -> Change {
    Change::Enable(AuthEnabling {
        replaces_blank_key: false,
        token_key: vec![key; 32],
    })
}

/// A user without a password.
pub fn user(name: &str) -> Change {
    Change::UserAdd(AuthUserAddRequest {
        name: name.to_owned(),
        options: Some(UserAddOptions { no_password: true }),
        ..AuthUserAddRequest::default()
    })
}

pub fn grant(user: &str, role: &str) -> Change {
    Change::UserGrantRole(AuthUserGrantRoleRequest {
        user: user.to_owned(),
        role: role.to_owned(),
    })
}

fn ungrant(name: &str, role: &str) -> Change {
    Change::UserRevokeRole(AuthUserRevokeRoleRequest {
        name: name.to_owned(),
        role: role.to_owned(),
    })
}

pub fn delete_user(name: &str) -> Change {
    Change::UserDelete(AuthUserDeleteRequest {
        name: name.to_owned(),
    })
}

pub fn role(name: &str) -> Change {
    Change::RoleAdd(AuthRoleAddRequest {
        name: name.to_owned(),
    })
}

pub fn delete_role(role: &str) -> Change {
    Change::RoleDelete(AuthRoleDeleteRequest {
        role: role.to_owned(),
    })
}

fn permission(kind: Type, key: &str, end: &str) -> Permission {
    Permission {
        perm_type: kind as i32,
        key: key.to_owned().into(),
        range_end: end.to_owned().into(),
    }
}

pub fn allow(name: &str, kind: Type, key: &str, end: &str) -> Change {
    Change::RoleGrantPermission(AuthRoleGrantPermissionRequest {
        name: name.to_owned(),
        perm: Some(permission(kind, key, end)),
    })
}

fn disallow(role: &str, key: &str, end: &str) -> Change {
    Change::RoleRevokePermission(AuthRoleRevokePermissionRequest {
        role: role.to_owned(),
        key: key.to_owned().into(),
        range_end: end.to_owned().into(),
    })
}

fn password(name: &str, hash: &str) -> Change {
    use base64::Engine;
    Change::UserChangePassword(AuthUserChangePasswordRequest {
        name: name.to_owned(),
        hashed_password: base64::prelude::BASE64_STANDARD.encode(hash),
        ..AuthUserChangePasswordRequest::default()
    })
}

/// `root` may do everything; `ann` has role `team`: reads `a` to `c`, writes `b` to `d`.
fn rules() -> Auth {
    let mut auth = Auth::default();
    for change in [
        user("root"),
        grant("root", "root"),
        user("ann"),
        role("team"),
        allow("team", Type::Read, "a", "c"),
        allow("team", Type::Write, "b", "d"),
        grant("ann", "team"),
        enable(1),
    ] {
        auth.change(change).unwrap();
    }
    auth
}

fn caller(auth: &Auth, user: &str) -> Caller {
    auth.caller(&Credentials::CommonName(user.to_owned()))
        .unwrap()
}

#[test]
fn a_range_is_granted_if_all_its_keys_are() {
    let all = [
        ("b", "d"),
        ("d", "f"), // touches the one before
        ("g", ""),
        ("g\0", "h"), // touches that key
        ("k", "m"),
        ("l", "l5"),
        ("x", "\0"),
    ];
    let all = all.map(|(key, end)| permission(Type::Read, key, end));
    let ranges = ranges_of(all.iter());
    for (key, end, want) in [
        ("a", "", false),
        ("b", "", true),
        ("e", "", true),
        ("f", "", false),
        ("b", "f", true),
        ("b", "f\0", false),
        ("a", "c", false),
        ("b", "\0", false),
        ("g", "h", true),
        ("l7", "m", true),
        ("m", "", false),
        ("x", "\0", true),
        ("y", "z", true),
        ("c", "a", true), // as etcd sees it: its first key
        ("w", "a", false),
    ] {
        let granted = ranges.contains(key.as_bytes(), end.as_bytes());
        assert_eq!(granted, want, "{key:?} to {end:?}");
    }
    assert!(!Ranges::default().contains(b"a", b""));
}

#[test]
fn each_request_meets_its_rules() {
    let auth = rules();
    let mut leases = Leases::default();
    for (id, key) in [(1, "b"), (2, "z")] {
        leases.grant(id, 60, multiraft_engine::types::Index(1));
        leases.attach(id, key.as_bytes());
    }
    let put = |key: &str, lease, prev_kv| PutRequest {
        key: key.to_owned().into(),
        lease,
        prev_kv,
        ..PutRequest::default()
    };
    let delete = |key: &str, end: &str, prev_kv| DeleteRangeRequest {
        key: key.to_owned().into(),
        range_end: end.to_owned().into(),
        prev_kv,
    };
    let read = |key: &str| {
        Op::RequestRange(RangeRequest {
            key: key.to_owned().into(),
            ..RangeRequest::default()
        })
    };
    let txn = |compared: &str, success: Vec<Op>, failure: Vec<Op>| {
        let ops = |ops: Vec<Op>| ops.into_iter().map(|op| RequestOp { request: Some(op) });
        TxnRequest {
            compare: vec![Compare {
                key: compared.to_owned().into(),
                target: CompareTarget::Version as i32,
                ..Compare::default()
            }],
            success: ops(success).collect(),
            failure: ops(failure).collect(),
        }
    };
    let revoke = |id| Request::LeaseRevoke(LeaseRevokeRequest { id });
    let inner = |txn| Op::RequestTxn(txn);
    for (request, want) in [
        (Request::Put(put("b", 0, true)), true),
        (Request::Put(put("a", 0, false)), false),
        (Request::Put(put("c", 0, false)), true),
        (Request::Put(put("c", 0, true)), false), // cannot be read
        (Request::Put(put("b", 1, false)), true),
        (Request::Put(put("b", 2, false)), false), // another's lease
        (Request::Put(put("b", 3, false)), true),  // refused later: there is none
        (Request::DeleteRange(delete("b", "d", false)), true),
        (Request::DeleteRange(delete("b", "d", true)), false),
        (Request::DeleteRange(delete("b", "e", false)), false),
        (Request::Txn(txn("a", vec![read("b")], vec![])), true),
        (Request::Txn(txn("c", vec![], vec![])), false),
        (Request::Txn(txn("a", vec![], vec![read("c")])), false),
        (
            Request::Txn(txn("a", vec![inner(txn("c", vec![], vec![]))], vec![])),
            false,
        ),
        (Request::Compact(CompactionRequest::default()), false),
        (Request::LeaseGrant(LeaseGrantRequest::default()), true),
        (revoke(1), true),
        (revoke(2), false),
        (revoke(3), true),
    ] {
        for (user, want, refusal) in [
            ("ann", want, AuthRefusal::PermissionDenied),
            ("root", true, AuthRefusal::PermissionDenied),
            ("", false, AuthRefusal::UserEmpty),
        ] {
            let nobody = user.is_empty();
            let guard = Guard {
                auth: &auth,
                leases: &leases,
                caller: &if nobody {
                    Caller::default()
                } else {
                    caller(&auth, user)
                },
            };
            let want = want.then_some(()).ok_or(refusal);
            assert_eq!(guard.check(&request), want, "{user:?}: {request:?}");
        }
        let guard = Guard {
            auth: &Auth::default(),
            leases: &leases,
            caller: &Caller::default(),
        };
        assert_eq!(guard.check(&request), Ok(()), "auth is off");
    }
    // What a node does by itself has no user.
    let guard = Guard {
        auth: &auth,
        leases: &leases,
        caller: &Caller::default(),
    };
    let compaction = Request::AutoCompact(CompactionRequest::default());
    assert_eq!(guard.check(&compaction), Ok(()));
}

/// Were its keys looked at for each put, the entry would take minutes.
#[test]
fn a_lease_is_looked_at_once_for_all_puts_of_a_transaction() {
    let auth = rules();
    let mut leases = Leases::default();
    leases.grant(1, 60, multiraft_engine::types::Index(1));
    for key in 0..20_000 {
        leases.attach(1, format!("b{key}").as_bytes());
    }
    let put = |key: usize| RequestOp {
        request: Some(Op::RequestPut(PutRequest {
            key: format!("b{key}").into(),
            lease: 1,
            ..PutRequest::default()
        })),
    };
    let request = TxnRequest {
        success: (0..MAX_NESTED_TXN_OPS).map(put).collect(),
        ..TxnRequest::default()
    };
    let nested = TxnRequest {
        failure: vec![RequestOp {
            request: Some(Op::RequestTxn(request)),
        }],
        ..TxnRequest::default()
    };
    for (key, want) in [("b", Ok(())), ("z", Err(AuthRefusal::PermissionDenied))] {
        leases.attach(1, key.as_bytes());
        let guard = Guard {
            auth: &auth,
            leases: &leases,
            caller: &caller(&auth, "ann"),
        };
        assert_eq!(guard.check(&Request::Txn(nested.clone())), want);
    }
}

#[test]
fn what_was_true_at_an_older_revision_counts_no_more() {
    let mut auth = rules();
    let ann = caller(&auth, "ann");
    assert_eq!(auth.check_read(&ann, b"a", b""), Ok(()));
    auth.change(ungrant("ann", "team")).unwrap();
    let old = Err(AuthRefusal::OldRevision);
    assert_eq!(auth.check_read(&ann, b"a", b""), old);
    let ann = caller(&auth, "ann");
    let denied = Err(AuthRefusal::PermissionDenied);
    assert_eq!(auth.check_read(&ann, b"a", b""), denied);
}

#[test]
fn a_refused_change_changes_nothing() {
    let (off, on) = (Auth::default(), rules());
    let empty = allow("team", Type::Read, "b", "a");
    let nothing = Change::RoleGrantPermission(AuthRoleGrantPermissionRequest {
        name: "team".to_owned(),
        perm: None,
    });
    let no_hash = Change::UserAdd(AuthUserAddRequest {
        name: "bob".to_owned(),
        hashed_password: "!".to_owned(),
        ..AuthUserAddRequest::default()
    });
    let no_key = Change::Enable(AuthEnabling::default());
    let long = "x".repeat(MAX_REQUEST_BYTES);
    for (mut auth, change, want) in [
        (off, enable(1), AuthRefusal::RootUserMissing.into()),
        (rules(), user(""), AuthRefusal::UserEmpty.into()),
        (rules(), user("ann"), AuthRefusal::UserExists.into()),
        (rules(), user(&long), Refusal::TooLarge),
        (rules(), no_hash, AuthRefusal::NoPasswordUser.into()),
        (rules(), role(""), AuthRefusal::RoleEmpty.into()),
        (rules(), role("team"), AuthRefusal::RoleExists.into()),
        (
            rules(),
            delete_user("root"),
            AuthRefusal::InvalidManagement.into(),
        ),
        (
            rules(),
            delete_user("bob"),
            AuthRefusal::UserNotFound.into(),
        ),
        (
            rules(),
            delete_role("root"),
            AuthRefusal::InvalidManagement.into(),
        ),
        (
            rules(),
            ungrant("root", "root"),
            AuthRefusal::InvalidManagement.into(),
        ),
        (rules(), delete_role("x"), AuthRefusal::RoleNotFound.into()),
        (rules(), grant("ann", "x"), AuthRefusal::RoleNotFound.into()),
        (
            rules(),
            grant("bob", "team"),
            AuthRefusal::UserNotFound.into(),
        ),
        (
            rules(),
            ungrant("root", "team"),
            AuthRefusal::RoleNotGranted.into(),
        ),
        (
            rules(),
            password("bob", HASH),
            AuthRefusal::UserNotFound.into(),
        ),
        (rules(), empty, AuthRefusal::InvalidManagement.into()),
        (rules(), nothing, AuthRefusal::PermissionNotGiven.into()),
        (
            rules(),
            allow("x", Type::Read, "a", ""),
            AuthRefusal::RoleNotFound.into(),
        ),
        (
            rules(),
            allow("team", Type::Read, &long, ""),
            Refusal::TooLarge,
        ),
        (
            on,
            disallow("team", "a", ""),
            AuthRefusal::PermissionNotGranted.into(),
        ),
        (off_with_root(), no_key, Refusal::Undecodable),
    ] {
        auth.take_rows();
        let before: Vec<AuthRow> = auth.rows().collect();
        let said = format!("{change:.80?}");
        assert_eq!(auth.change(change), Err(want), "{said}");
        assert!(auth.take_rows().is_empty(), "{said}");
        assert_eq!(auth.rows().collect::<Vec<_>>(), before, "{said}");
    }
}

fn off_with_root() -> Auth {
    let mut auth = rules();
    auth.change(Change::Disable(AuthDisableRequest {})).unwrap();
    auth
}

#[test]
fn a_deleted_role_is_nobodys() {
    let mut auth = rules();
    auth.change(delete_role("team")).unwrap();
    auth.change(role("team")).unwrap();
    let change = allow("team", Type::Readwrite, "\0", "\0");
    auth.change(change).unwrap();
    let ann = caller(&auth, "ann");
    assert_eq!(auth.user_roles(&ann, "ann"), Ok(vec![]));
    let denied = Err(AuthRefusal::PermissionDenied);
    assert_eq!(auth.check_read(&ann, b"a", b""), denied);
}

#[test]
fn what_was_stored_is_loaded() {
    let mut auth = Auth::default();
    let mut stored = BTreeMap::new();
    for change in [
        user("root"),
        grant("root", "root"),
        user("gone"),
        role("gone"),
        role("team"),
        allow("team", Type::Read, "a", "c"),
        user("ann"),
        grant("ann", "team"),
        password("ann", HASH),
        delete_user("gone"),
        delete_role("gone"),
        enable(1),
    ] {
        auth.change(change).unwrap();
        for (key, row) in auth.take_rows() {
            match row {
                Some(row) => stored.insert(key, row),
                None => stored.remove(&key),
            };
        }
    }
    let rows = auth.rows().map(|row| (row.key(), row.encode()));
    assert_eq!(rows.collect::<BTreeMap<_, _>>(), stored);
    let mut loaded = Auth::default();
    for (key, row) in &stored {
        loaded.load(AuthRow::decode(key[0], &key[1..], row).unwrap());
        assert_eq!(AuthRow::decode(key[0], b"other", row), None);
        assert_eq!(AuthRow::decode(0, &key[1..], row), None);
    }
    loaded.refresh(|_| true);
    assert_eq!(
        loaded.rows().collect::<Vec<_>>(),
        auth.rows().collect::<Vec<_>>()
    );
    let ann = caller(&loaded, "ann");
    assert_eq!(loaded.check_read(&ann, b"a", b"c"), Ok(()));
    let token = auth.issue_token("ann", auth.revision, TOKEN_LIFE).unwrap();
    assert_eq!(loaded.caller(&Credentials::Token(token)), Ok(ann));
}

#[test]
fn damaged_rows_do_not_decode() {
    for (kind, name, row) in [
        (2, &b""[..], &[0; 7][..]),
        (2, b"", &[0; 9]),
        (2, b"name", &[0; 8]),
        (3, b"a", &[0; 7]),
        (3, b"a", &[0; 8]),
        (3, b"", &[0, 0, 0, 0, 0, 0, 0, 0, 0xff]),
        (4, b"\xff", &[10, 1, 0xff]),
    ] {
        assert_eq!(AuthRow::decode(kind, name, row), None, "{kind} {row:?}");
    }
}

#[test]
fn a_token_ends_with_its_time_password_user_and_key() {
    let known = |auth: &Auth, token: &str| auth.caller(&Credentials::Token(token.to_owned()));
    let invalid = Err(AuthRefusal::InvalidToken);
    let mut auth = rules();
    let token = auth.issue_token("ann", auth.revision, TOKEN_LIFE).unwrap();
    auth.change(role("other")).unwrap();
    let ann = known(&auth, &token).unwrap();
    assert_eq!((&*ann.user, ann.revision), ("ann", auth.revision));

    let past = auth.token_until("ann", auth.revision, Duration::from_secs(9));
    assert_eq!(known(&auth, &past.unwrap()), invalid);
    let (text, hash) = token.rsplit_once('.').unwrap();
    let of_root = auth.issue_token("root", auth.revision, TOKEN_LIFE).unwrap();
    let root = of_root.rsplit_once('.').unwrap().0;
    for forged in [
        "",
        ".",
        text,
        &format!("{root}.{hash}"),
        &format!("{text}."),
        &format!("{token}."),
    ] {
        assert_eq!(known(&auth, forged), invalid, "{forged}");
    }

    let before = auth.revision;
    auth.change(password("ann", HASH)).unwrap();
    assert_eq!(known(&auth, &token), invalid);
    let late = auth.issue_token("ann", before, TOKEN_LIFE).unwrap(); // for the password before
    assert_eq!(known(&auth, &late), invalid);

    let token = auth.issue_token("ann", auth.revision, TOKEN_LIFE).unwrap();
    auth.change(delete_user("ann")).unwrap();
    assert_eq!(known(&auth, &token), invalid);
    auth.change(user("ann")).unwrap();
    assert_eq!(known(&auth, &token), invalid);

    let token = auth.issue_token("ann", auth.revision, TOKEN_LIFE).unwrap();
    let disable = Change::Disable(AuthDisableRequest {});
    auth.change(disable).unwrap();
    assert_eq!(known(&auth, &token), Ok(Caller::default()));
    auth.change(enable(2)).unwrap();
    assert_eq!(known(&auth, &token), invalid);
}

#[test]
fn passwords_are_hashed_as_in_etcd() {
    assert!(password::verify("allmine", HASH.as_bytes()));
    assert!(!password::verify("allmines", HASH.as_bytes()));
    assert!(!password::verify("", b""));
    let long = "p".repeat(73);
    assert_eq!(password::hash(&long, 0), Err(AuthRefusal::PasswordTooLong));
    let hash = password::decode(&password::hash(&long[1..], 0).unwrap()).unwrap();
    assert!(hash.starts_with(b"$2a$10$"));
    assert!(password::verify(&long[1..], &hash));
}

#[test]
fn a_hash_that_would_take_too_long_is_no_password() {
    use base64::Engine;
    let mut auth = rules();
    let costly = HASH.replace("$10$", "$31$");
    let add = |hash: &str| {
        Change::UserAdd(AuthUserAddRequest {
            name: "bob".to_owned(),
            hashed_password: base64::prelude::BASE64_STANDARD.encode(hash),
            ..AuthUserAddRequest::default()
        })
    };
    let refused = Err(Refusal::Auth(AuthRefusal::PasswordTooCostly));
    assert_eq!(auth.change(add(&costly)), refused);
    auth.change(add(HASH)).unwrap();
    assert_eq!(auth.change(password("bob", &costly)), refused);
    auth.change(password("bob", &HASH.replace("$10$", "$12$")))
        .unwrap();
    assert!(!password::verify("allmine", costly.as_bytes()));
    let encoded = |hash: &str| base64::prelude::BASE64_STANDARD.encode(hash);
    assert_eq!(password::check(&encoded(HASH)), Ok(()));
    let long = password::check(&encoded(&"x".repeat(101)));
    assert_eq!(long, Err(AuthRefusal::NoPasswordUser), "kept for ever");
}

#[test]
fn a_blank_key_opens_no_token_and_is_replaced_once() {
    let replace = |key| {
        Change::Enable(AuthEnabling {
            replaces_blank_key: true,
            token_key: vec![key; 32],
        })
    };
    let login = |auth: &Auth| {
        Credentials::Token(auth.issue_token("root", auth.revision, TOKEN_LIFE).unwrap())
    };
    let mut auth = rules();
    auth.key = None;
    auth.change(replace(1)).unwrap();
    assert!(!auth.is_enabled());
    auth.change(enable(0)).unwrap();
    assert_eq!(
        auth.caller(&login(&auth)).err(),
        Some(AuthRefusal::InvalidToken)
    );
    auth.change(replace(2)).unwrap();
    let token = login(&auth);
    auth.change(replace(3)).unwrap();
    assert_eq!(auth.caller(&token).unwrap().user, "root");
}
