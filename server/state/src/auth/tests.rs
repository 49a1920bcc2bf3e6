//! Tests users, roles and the permissions that requests need.

#![allow(clippy::unwrap_used)]

use proptest::prelude::*;
use tenure_proto::authpb::Permission;
use tenure_proto::authpb::permission::Type;
use tenure_proto::etcdserverpb::alarm_request::AlarmAction;
use tenure_proto::etcdserverpb::request_op::Request;
use tenure_proto::etcdserverpb::*;
use tenure_proto::internal::auth_change::Change;
use tenure_proto::internal::command::Operation;
use tenure_proto::internal::{
    AuthChange, AuthEnable, Author, Claims, Command, KeyClaim, LeaseGrant, LeaseRevoke, LevelRaise,
    PasswordChange, UserAdd,
};

use super::*;
use crate::level;
use crate::outcome::Refusal;
use crate::solo::{Settings, Solo};

type Outcome = Result<(), Refusal>;

fn author(user: &str, auth_revision: u64) -> Author {
    Author { user: user.to_owned(), auth_revision }
}

fn apply_as(solo: &mut Solo, author: Option<Author>, operation: Operation) -> Outcome {
    solo.apply(&Command { author, operation: Some(operation), ..Command::default() }).result.map(drop)
}

/// Runs an operation as a user who authenticated at the newest revision.
fn run(solo: &mut Solo, user: &str, operation: Operation) -> Outcome {
    let revision = solo.machine().auth().revision();
    apply_as(solo, Some(author(user, revision)), operation)
}

fn change(solo: &mut Solo, user: &str, change: Change) -> Outcome {
    run(solo, user, Operation::AuthChange(AuthChange { change: Some(change) }))
}

fn denied(refusal: AuthRefusal) -> Outcome {
    Err(Refusal::Auth(refusal))
}

/// Returns whether a permission was missing. Panics on any other error.
#[track_caller]
fn is_denied(outcome: Outcome) -> bool {
    assert!(outcome.is_ok() || outcome == denied(AuthRefusal::PermissionDenied), "{outcome:?}");
    outcome.is_err()
}

fn put(key: &str) -> Operation {
    Operation::Put(PutRequest { key: key.to_owned().into(), ..PutRequest::default() })
}

fn delete(key: &str, range_end: &str) -> Operation {
    let key = key.to_owned().into();
    let range_end = range_end.to_owned().into();
    Operation::DeleteRange(DeleteRangeRequest { key, range_end, prev_kv: false })
}

fn add_user(name: &str) -> Change {
    Change::UserAdd(UserAdd { name: name.to_owned(), password_hash: "hash".into(), no_password: false })
}

fn grant_role(user: &str, role: &str) -> Change {
    Change::UserGrantRole(AuthUserGrantRoleRequest { user: user.to_owned(), role: role.to_owned() })
}

fn permission(perm_type: Type, key: &str, range_end: &str) -> Permission {
    let key = key.to_owned().into();
    let range_end = range_end.to_owned().into();
    Permission { perm_type: perm_type.into(), key, range_end }
}

fn grant_permission(role: &str, perm: Permission) -> Change {
    Change::RoleGrantPermission(AuthRoleGrantPermissionRequest { name: role.to_owned(), perm: Some(perm) })
}

/// Starts a server that has every feature, with the users `root` and `app`. The latter may read
/// and write `/app/` and read `shared`.
fn server_with_auth() -> Solo {
    server_at_level(level::LATEST)
}

fn server_at_level(level: u32) -> Solo {
    let mut solo = Solo::default();
    let raise = LevelRaise { level, members: Vec::new() };
    apply_as(&mut solo, None, Operation::LevelRaise(raise)).unwrap();

    for setup in [
        add_user("root"),
        grant_role("root", "root"),
        add_user("app"),
        Change::RoleAdd("app".to_owned()),
        grant_permission("app", permission(Type::Readwrite, "/app/", "/app0")),
        grant_permission("app", permission(Type::Read, "shared", "")),
        grant_role("app", "app"),
        Change::Enable(AuthEnable { signing_key: "key".into() }),
    ] {
        change(&mut solo, "", setup).unwrap();
    }
    solo
}

#[test]
fn command_requires_user_with_permission() {
    let mut solo = server_with_auth();

    assert_eq!(run(&mut solo, "", put("/app/a")), denied(AuthRefusal::UserEmpty));
    assert_eq!(run(&mut solo, "app", put("/app/a")), Ok(()));
    assert_eq!(run(&mut solo, "app", put("other")), denied(AuthRefusal::PermissionDenied));
    assert_eq!(run(&mut solo, "app", put("shared")), denied(AuthRefusal::PermissionDenied));
    assert_eq!(run(&mut solo, "root", put("other")), Ok(()));
    assert_eq!(apply_as(&mut solo, None, put("other")), Ok(()), "internal commands are allowed");

    let compact = Operation::Compact(CompactionRequest { revision: 2, physical: false });
    assert_eq!(run(&mut solo, "app", compact), denied(AuthRefusal::PermissionDenied));
    assert_eq!(change(&mut solo, "app", add_user("friend")), denied(AuthRefusal::PermissionDenied));
    assert_eq!(run(&mut solo, "", Operation::Txn(TxnRequest::default())), Ok(()), "no key is accessed");
}

#[test]
fn token_is_invalidated_only_by_change_of_its_user() {
    let mut solo = server_with_auth();
    let issued = solo.machine().auth().revision();
    let put_with_old_token = |solo: &mut Solo| apply_as(solo, Some(author("app", issued)), put("/app/a"));

    change(&mut solo, "root", add_user("other")).unwrap();
    change(&mut solo, "root", grant_role("other", "app")).unwrap();
    assert_eq!(put_with_old_token(&mut solo), Ok(()));

    let password = PasswordChange { name: "app".to_owned(), password_hash: "new".into(), recovery: false };
    change(&mut solo, "root", Change::PasswordChange(password)).unwrap();
    assert_eq!(put_with_old_token(&mut solo), denied(AuthRefusal::InvalidToken));
    assert_eq!(run(&mut solo, "app", put("/app/a")), Ok(()), "authenticated again");

    let issued = solo.machine().auth().revision();
    change(&mut solo, "root", Change::UserDelete("app".to_owned())).unwrap();
    assert_eq!(run(&mut solo, "app", put("/app/a")), denied(AuthRefusal::InvalidToken));

    change(&mut solo, "root", add_user("app")).unwrap();
    change(&mut solo, "root", grant_role("app", "app")).unwrap();
    let stale = apply_as(&mut solo, Some(author("app", issued)), put("/app/a"));
    assert_eq!(stale, denied(AuthRefusal::InvalidToken), "another user of the same name");

    let certificate = Some(author("app", BY_CERTIFICATE));
    assert_eq!(apply_as(&mut solo, certificate, put("/app/a")), Ok(()));
    let unknown_user = Some(author("stranger", BY_CERTIFICATE));
    assert_eq!(apply_as(&mut solo, unknown_user, put("/app/a")), denied(AuthRefusal::PermissionDenied));
}

#[test]
fn disabling_authentication_invalidates_tokens() {
    let mut solo = server_with_auth();
    let issued = solo.machine().auth().revision();

    change(&mut solo, "root", Change::Disable(true)).unwrap();
    assert_eq!(run(&mut solo, "", put("other")), Ok(()));

    change(&mut solo, "", Change::Enable(AuthEnable::default())).unwrap();
    let stale = apply_as(&mut solo, Some(author("root", issued)), put("other"));
    assert_eq!(stale, denied(AuthRefusal::InvalidToken));
}

#[test]
fn storing_the_signing_key_does_not_undo_disabling() {
    let store_key = |key: &'static str| {
        Operation::AuthChange(AuthChange { change: Some(Change::SigningKey(key.into())) })
    };

    // As after a restore, authentication is enabled and there is no key.
    let mut solo = Solo::default();
    let raise = LevelRaise { level: level::LATEST, members: Vec::new() };
    apply_as(&mut solo, None, Operation::LevelRaise(raise)).unwrap();
    for setup in [add_user("root"), grant_role("root", "root"), Change::Enable(AuthEnable::default())] {
        change(&mut solo, "", setup).unwrap();
    }

    // Two logins began before authentication was disabled.
    change(&mut solo, "root", Change::Disable(true)).unwrap();
    apply_as(&mut solo, None, store_key("first")).unwrap();
    apply_as(&mut solo, None, store_key("second")).unwrap();
    assert!(!solo.machine().auth().is_enabled());
    assert_eq!(solo.machine().auth().signing_key(), Some(&Secret("first".into())));

    let restarted = Solo::restore(Settings::default(), solo.memory().clone(), solo.now());
    assert_eq!(restarted.machine().auth(), solo.machine().auth());
}

#[test]
fn permissions_are_checked_before_alarms() {
    let mut solo = server_with_auth();
    run(&mut solo, "root", put("secret")).unwrap();
    let alarm =
        AlarmRequest { action: AlarmAction::Activate.into(), member_id: 0, alarm: AlarmType::Nospace.into() };
    run(&mut solo, "root", Operation::Alarm(alarm)).unwrap();

    assert_eq!(run(&mut solo, "app", delete("secret", "")), denied(AuthRefusal::PermissionDenied));
    assert_eq!(change(&mut solo, "app", Change::Disable(true)), denied(AuthRefusal::PermissionDenied));
    assert_eq!(run(&mut solo, "app", put("/app/a")), Err(Refusal::NoSpace));
}

#[test]
fn lease_change_requires_write_access_to_its_keys() {
    let mut solo = server_with_auth();
    let grant = |id| Operation::LeaseGrant(LeaseGrant { id, ttl: 60, ends_with_keys: false });
    let attach = |key: &str, lease| {
        Operation::Put(PutRequest { key: key.to_owned().into(), lease, ..PutRequest::default() })
    };
    let revoke = |id| Operation::LeaseRevoke(LeaseRevoke { id, if_unused: false });

    run(&mut solo, "root", grant(1)).unwrap();
    run(&mut solo, "root", attach("secret", 1)).unwrap();
    assert_eq!(run(&mut solo, "app", attach("/app/a", 1)), denied(AuthRefusal::PermissionDenied));
    assert_eq!(run(&mut solo, "app", revoke(1)), denied(AuthRefusal::PermissionDenied));
    assert_eq!(run(&mut solo, "app", revoke(9)), Err(Refusal::LeaseNotFound));

    // Keys of the server's own services belong to the lease's owner.
    for (id, granted_by, key) in [
        (2, Some(author("app", u64::MAX)), "/_tenure/session/2"),
        (3, Some(author("root", u64::MAX)), "/_tenure/session/3"),
        (4, None, "/_tenure/notice/4"),
    ] {
        apply_as(&mut solo, granted_by, grant(id)).unwrap();
        apply_as(&mut solo, None, attach(key, id)).unwrap();
    }
    assert_eq!(run(&mut solo, "app", revoke(3)), denied(AuthRefusal::PermissionDenied));
    assert_eq!(run(&mut solo, "app", revoke(4)), denied(AuthRefusal::PermissionDenied));
    assert_eq!(run(&mut solo, "app", revoke(2)), Ok(()));
}

#[test]
fn users_with_equal_roles_share_their_rights() {
    let permit = |role: &str| {
        let perm = Permission {
            perm_type: Type::Write.into(),
            key: role.to_owned().into(),
            ..Permission::default()
        };
        Change::RoleGrantPermission(AuthRoleGrantPermissionRequest {
            name: role.to_owned(),
            perm: Some(perm),
        })
    };
    let mut auth = Auth::default();
    let mut apply = |changes: &[Change]| {
        for change in changes {
            auth.change(change).unwrap();
        }
        let [a, b] = ["a", "b"].map(|name| auth.users[name].rights.clone());
        (Arc::ptr_eq(&a, &b), [&a, &b].map(|rights| [b"x", b"y"].map(|key| rights.may_write(key, &[]))))
    };

    apply(&[add_user("a"), add_user("b"), Change::RoleAdd("x".into()), Change::RoleAdd("y".into())]);
    assert_eq!(apply(&[grant_role("a", "x"), grant_role("b", "x")]), (true, [[false, false]; 2]));
    assert_eq!(apply(&[permit("x"), permit("y")]), (true, [[true, false]; 2]));
    assert_eq!(apply(&[grant_role("b", "y")]), (false, [[true, false], [true, true]]));
    assert_eq!(apply(&[Change::RoleDelete("x".into())]), (false, [[false, false], [false, true]]));
}

#[test]
fn rights_of_lease_owners_wait_for_their_feature_level() {
    let grant = |id| Operation::LeaseGrant(LeaseGrant { id, ttl: 60, ends_with_keys: false });
    let attach = |key: &str, lease| {
        Operation::Put(PutRequest { key: key.to_owned().into(), lease, ..PutRequest::default() })
    };
    let revoke = |id| Operation::LeaseRevoke(LeaseRevoke { id, if_unused: false });

    for (level, is_active) in [(level::OWNER_RIGHTS - 1, false), (level::OWNER_RIGHTS, true)] {
        let mut solo = server_at_level(level);
        run(&mut solo, "root", grant(1)).unwrap();
        assert_eq!(is_denied(run(&mut solo, "app", attach("/app/a", 1))), is_active, "another's empty lease");
        apply_as(&mut solo, None, grant(2)).unwrap();
        assert_eq!(is_denied(run(&mut solo, "app", attach("/app/a", 2))), is_active, "the server's lease");

        // A session with a lock for which its owner has no permission.
        run(&mut solo, "app", grant(3)).unwrap();
        let holder = "/_tenure/lock/a/holder/3/o";
        for key in ["/_tenure/session/3", "/_tenure/slot/3/0", holder, "/app/b"] {
            apply_as(&mut solo, None, attach(key, 3)).unwrap();
        }
        let machine = solo.machine();
        let access = machine.access(Some(&author("app", u64::MAX))).unwrap();
        let lease = machine.leases().get(crate::LeaseId(3)).unwrap();
        let forfeited: Vec<&[u8]> = access.forfeited_keys(lease).map(|key| &key[..]).collect();
        assert_eq!(forfeited, Vec::from_iter(is_active.then_some(holder.as_bytes())));
        assert_eq!(is_denied(run(&mut solo, "app", revoke(3))), !is_active);

        // Sessions without an owner are protected by their grants, but not by ended ones.
        for (id, role, is_usable) in [(4, "ended", is_active), (5, "holder", false)] {
            apply_as(&mut solo, None, grant(id)).unwrap();
            apply_as(&mut solo, None, attach(&format!("/_tenure/session/{id}"), id)).unwrap();
            apply_as(&mut solo, None, attach(&format!("/_tenure/lock/a/{role}/{id}/o"), id)).unwrap();
            assert_eq!(is_denied(run(&mut solo, "app", revoke(id))), !is_usable, "{role}");
        }
    }
}

#[test]
fn rules_for_lease_owners_wait_for_their_feature_level() {
    let grant = |id| Operation::LeaseGrant(LeaseGrant { id, ttl: 60, ends_with_keys: false });
    let revoke = |id| Operation::LeaseRevoke(LeaseRevoke { id, if_unused: false });

    for (level, is_active) in [(level::LEASE_OWNERS - 1, false), (level::LEASE_OWNERS, true)] {
        let mut solo = server_at_level(level);
        run(&mut solo, "root", grant(1)).unwrap();
        assert_eq!(is_denied(run(&mut solo, "app", revoke(1))), is_active, "another user's empty lease");

        // A session as earlier versions opened it while authentication was off.
        let record = PutRequest { key: "/_tenure/session/2".into(), lease: 2, ..PutRequest::default() };
        apply_as(&mut solo, None, grant(2)).unwrap();
        apply_as(&mut solo, None, Operation::Put(record)).unwrap();
        assert_eq!(is_denied(run(&mut solo, "app", revoke(2))), !is_active, "a session without an owner");
    }
}

#[test]
fn command_with_claims_is_authorized_by_its_claims_instead_of_its_keys() {
    let mut solo = server_with_auth();
    let claiming = |key: &str, write| Command {
        author: Some(author("app", u64::MAX)),
        claims: Some(Claims {
            keys: vec![KeyClaim { key: key.to_owned().into(), range_end: "".into(), write }],
            ..Claims::default()
        }),
        operation: Some(put("/_tenure/lock/a/state")),
        ..Command::default()
    };

    assert_eq!(solo.apply(&claiming("/app/a", true)).result.map(drop), Ok(()));
    assert_eq!(solo.apply(&claiming("shared", false)).result.map(drop), Ok(()));
    let refused = solo.apply(&claiming("shared", true)).result.map(drop);
    assert_eq!(refused, denied(AuthRefusal::PermissionDenied));
}

#[test]
fn root_cannot_be_locked_out() {
    let mut solo = server_with_auth();
    let invalid = denied(AuthRefusal::InvalidManagement);
    let revoke = AuthUserRevokeRoleRequest { name: "root".to_owned(), role: "root".to_owned() };

    for attempt in [
        Change::UserDelete("root".to_owned()),
        Change::RoleDelete("root".to_owned()),
        Change::UserRevokeRole(revoke),
    ] {
        assert_eq!(change(&mut solo, "root", attempt), invalid);
    }
}

#[test]
fn users_and_roles_survive_a_restart() {
    let mut solo = server_with_auth();
    change(&mut solo, "root", Change::RoleAdd("spare".to_owned())).unwrap();
    change(&mut solo, "root", grant_role("app", "spare")).unwrap();
    change(&mut solo, "root", Change::RoleDelete("spare".to_owned())).unwrap();
    change(&mut solo, "root", add_user("gone")).unwrap();
    change(&mut solo, "root", Change::UserDelete("gone".to_owned())).unwrap();

    let restarted = Solo::restore(Settings::default(), solo.memory().clone(), solo.now());
    assert_eq!(restarted.machine().auth(), solo.machine().auth());
}

#[test]
fn empty_auth_changes_do_not_panic() {
    let empty = [
        Change::Enable(Default::default()),
        Change::SigningKey(Default::default()),
        Change::Disable(false),
        Change::UserAdd(Default::default()),
        Change::UserDelete(String::new()),
        Change::PasswordChange(Default::default()),
        Change::UserGrantRole(Default::default()),
        Change::UserRevokeRole(Default::default()),
        Change::RoleAdd(String::new()),
        Change::RoleDelete(String::new()),
        Change::RoleGrantPermission(Default::default()),
        Change::RoleGrantPermission(AuthRoleGrantPermissionRequest {
            name: "app".to_owned(),
            perm: Some(Permission::default()),
        }),
        Change::RoleRevokePermission(Default::default()),
    ];

    let mut solo = server_with_auth();
    for change in empty.map(Some).into_iter().chain([None]) {
        let operation = Operation::AuthChange(AuthChange { change });
        assert!(run(&mut solo, "", operation.clone()).is_err());
        let _result = run(&mut solo, "root", operation);
    }
}

#[test]
fn auth_changes_require_feature_level() {
    let mut solo = Solo::default();
    assert_eq!(change(&mut solo, "", add_user("root")), Err(Refusal::UnknownCommand));
}

#[test]
fn secrets_are_not_printed() {
    let solo = server_with_auth();
    let printed = format!("{:?}", solo.machine().auth());
    assert!(!printed.contains("hash\"") && printed.contains("secret of 4 bytes"), "{printed}");
}

/// Keys of one or two letters, few enough to check an interval key by key.
fn any_key() -> impl Strategy<Value = String> {
    "[a-c]{1,2}"
}

fn any_range_end() -> impl Strategy<Value = String> {
    prop_oneof![Just(String::new()), Just("\0".to_owned()), any_key()]
}

fn any_permissions() -> impl Strategy<Value = Vec<Permission>> {
    let any_permission = (0..3_i32, any_key(), any_range_end());
    let any_permission =
        any_permission.prop_map(|(kind, key, end)| permission(Type::try_from(kind).unwrap(), &key, &end));
    prop::collection::vec(any_permission, 0..6)
}

/// Returns every key that the strategies generate, the successor of each, and one greater key.
fn all_keys() -> Vec<String> {
    let letters = ["a", "b", "c"];
    let pairs = letters.iter().flat_map(|first| letters.iter().map(move |second| format!("{first}{second}")));
    let short: Vec<String> = letters.iter().map(|letter| (*letter).to_owned()).chain(pairs).collect();
    short.iter().flat_map(|key| [key.clone(), format!("{key}\0")]).chain(["zz".to_owned()]).collect()
}

fn in_range(key: &str, start: &str, end: &str) -> bool {
    match end {
        "" => key == start,
        "\0" => key >= start,
        end => start <= key && key < end,
    }
}

fn any_operation(depth: u32) -> BoxedStrategy<RequestOp> {
    let get = (any_key(), any_range_end()).prop_map(|(key, end)| {
        Request::RequestRange(RangeRequest { key: key.into(), range_end: end.into(), ..Default::default() })
    });
    let set = (any_key(), any::<bool>()).prop_map(|(key, prev_kv)| {
        Request::RequestPut(PutRequest { key: key.into(), prev_kv, ..Default::default() })
    });
    let remove = (any_key(), any_range_end(), any::<bool>()).prop_map(|(key, end, prev_kv)| {
        Request::RequestDeleteRange(DeleteRangeRequest { key: key.into(), range_end: end.into(), prev_kv })
    });
    let simple = prop_oneof![get, set, remove].prop_map(|request| RequestOp { request: Some(request) });
    if depth == 0 {
        return simple.boxed();
    }

    let ops = || prop::collection::vec(any_operation(depth - 1), 0..3);
    let nested = (prop::option::of(any_key()), ops(), ops()).prop_map(|(compared, success, failure)| {
        let compare = compared.into_iter().map(|key| Compare { key: key.into(), ..Default::default() });
        let txn = TxnRequest { compare: compare.collect(), success, failure };
        RequestOp { request: Some(Request::RequestTxn(txn)) }
    });
    prop_oneof![2 => simple, 1 => nested].boxed()
}

/// Returns the simple operations within one operation, and the keys that are compared.
fn flatten(op: &RequestOp, compared: &mut Vec<Bytes>) -> Vec<RequestOp> {
    match &op.request {
        Some(Request::RequestTxn(txn)) => {
            compared.extend(txn.compare.iter().map(|compare| compare.key.clone()));
            txn.success.iter().chain(&txn.failure).flat_map(|op| flatten(op, compared)).collect()
        }
        _ => vec![op.clone()],
    }
}

proptest! {
    #[test]
    fn rights_cover_an_interval_if_they_cover_each_key(
        permissions in any_permissions(), key in any_key(), end in any_range_end()
    ) {
        let rights = Rights::of(permissions.clone().into_iter());
        let text = |bytes: &Bytes| String::from_utf8(bytes.to_vec()).unwrap();

        for (reads, allowed) in [(true, rights.may_read(key.as_bytes(), end.as_bytes())),
                              (false, rights.may_write(key.as_bytes(), end.as_bytes()))] {
            // As in etcd, an empty interval counts as its start key.
            let is_empty = !end.is_empty() && end != "\0" && end <= key;
            let requested = |candidate: &String| {
                if is_empty { *candidate == key } else { in_range(candidate, &key, &end) }
            };
            let covered = |candidate: &String| permissions.iter().any(|permission| {
                let (can_read, can_write) = allows(permission.perm_type);
                let applies = if reads { can_read } else { can_write };
                applies && in_range(candidate, &text(&permission.key), &text(&permission.range_end))
            });

            let all = all_keys();
            prop_assert_eq!(allowed, all.iter().filter(|key| requested(key)).all(covered));
        }
    }

    #[test]
    fn txn_is_allowed_if_every_operation_is(permissions in any_permissions(), op in any_operation(3)) {
        let rights = Rights::of(permissions.into_iter());
        let auth = Auth::default();
        let access = Access::Limited { name: "app", rights: &rights, level: level::LATEST, auth: &auth };
        let leases = crate::lease::Leases::default();
        let authorize = |op: RequestOp| {
            access.check_txn(&TxnRequest { success: vec![op], ..TxnRequest::default() }, &leases)
        };

        let mut compared = Vec::new();
        let each = flatten(&op, &mut compared).into_iter().all(|part| authorize(part).is_ok())
            && compared.iter().all(|key| rights.may_read(key, &[]));
        prop_assert_eq!(authorize(op).is_ok(), each);
    }
}

#[test]
fn name_that_the_store_cannot_hold_is_refused_when_applied() {
    let mut solo = server_with_auth();
    let longest = "n".repeat(NAME_BYTES_MAX);
    let too_long = "n".repeat(NAME_BYTES_MAX + 1);

    for add in [add_user, |name: &str| Change::RoleAdd(name.to_owned())] {
        let revision = solo.machine().auth().revision();
        assert_eq!(change(&mut solo, "root", add(&too_long)), denied(AuthRefusal::NameTooLong));
        assert_eq!(solo.machine().auth().revision(), revision);
        assert_eq!(change(&mut solo, "root", add(&longest)), Ok(()));
    }
    assert!(AuthRefusal::NameTooLong.error().text().contains(&NAME_BYTES_MAX.to_string()));
}
