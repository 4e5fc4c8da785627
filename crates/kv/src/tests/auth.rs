//! Users and roles: etcd's rules, one per line, and a reference model of range permissions.

use bytes::Bytes;
use kvraft_base::{Checkpoint, Entry, EntryKind, LeaseId, Reader, Term, Writer};
use proptest::prelude::*;

use super::{
    harness::{Machine, compact, put, session},
    script::{parse_query, parse_request},
};
use crate::{
    Accounts, Action, Answer, AuthAnswer, AuthQuery, AuthRequest, AuthStatus, Command, Kv, Origin,
    Password, Permission, PermissionKind, Query, RangeRequest, ReadCursor, Redaction, Request,
    RequestError, Requester, TxnRequest, VERSION_AUTH, Versions, WorkBudget, describe,
    types::visits,
};

type Outcome = Result<(), RequestError>;

fn text(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn change(machine: &mut Machine, request: AuthRequest) -> Outcome {
    let by = Requester::server();
    machine.request_by(by, None, Request::Auth(request)).result.map(drop)
}

fn add_user(machine: &mut Machine, name: &str) -> Outcome {
    let password = Password { hash: text("hash"), none: false };
    change(machine, AuthRequest::AddUser { name: text(name), password })
}

fn add_role(machine: &mut Machine, name: &str) -> Outcome {
    change(machine, AuthRequest::AddRole { name: text(name) })
}

fn grant_role(machine: &mut Machine, user: &str, role: &str) -> Outcome {
    change(machine, AuthRequest::GrantRole { user: text(user), role: text(role) })
}

fn permission(kind: PermissionKind, key: &str, range_end: &str) -> Permission {
    Permission { kind, key: text(key), range_end: text(range_end) }
}

fn grant(machine: &mut Machine, role: &str, permission: Permission) -> Outcome {
    let permission = Some(permission);
    change(machine, AuthRequest::GrantPermission { role: text(role), permission })
}

fn revoke(machine: &mut Machine, role: &str, key: &str, range_end: &str) -> Outcome {
    let role = text(role);
    let key = text(key);
    let range_end = text(range_end);
    change(machine, AuthRequest::RevokePermission { role, key, range_end })
}

fn enable(machine: &mut Machine) -> Outcome {
    change(machine, AuthRequest::Enable { token_key: text("key") })
}

/// A machine with `root` and a user `u`, whose role may read and write `a..b`, read `c` and write
/// `d`.
fn machine_with_users() -> Machine {
    let machine = &mut Machine::at_version(VERSION_AUTH);
    for (user, role) in [("root", "root"), ("u", "r"), ("nobody", "")] {
        add_user(machine, user).unwrap();
        if !role.is_empty() {
            add_role(machine, role).unwrap();
            grant_role(machine, user, role).unwrap();
        }
    }
    grant(machine, "r", permission(PermissionKind::ReadWrite, "a", "b")).unwrap();
    grant(machine, "r", permission(PermissionKind::Read, "c", "")).unwrap();
    grant(machine, "r", permission(PermissionKind::Write, "d", "")).unwrap();
    for (lease, key) in [(1, "a1"), (2, "c"), (3, "x")] {
        machine.run(&format!("grant {lease} 60")).result.unwrap();
        machine.run(&format!("put {key} '' lease={lease}")).result.unwrap();
    }
    enable(machine).unwrap();
    machine.clone()
}

fn on_behalf_of(by: Requester, query: Query) -> Query {
    Query::OnBehalfOf { by, query: Box::new(query) }
}

fn identity(machine: &Machine, user: &str) -> Requester {
    Requester { user: text(user), auth_revision: machine.kv.auth_status().revision }
}

#[test]
fn auth_changes_are_undecodable_before_version_5() {
    let mut machine = Machine::default();
    assert_eq!(add_user(&mut machine, "root"), Err(RequestError::Undecodable));
    assert_eq!(machine.kv.auth_status(), AuthStatus { enabled: false, revision: 1 });
}

/// The errors and the order of the checks match etcd's.
#[test]
fn changes_follow_etcds_rules() {
    let machine = &mut Machine::at_version(VERSION_AUTH);
    assert_eq!(enable(machine), Err(RequestError::RootUserMissing));
    assert_eq!(add_user(machine, ""), Err(RequestError::UserEmpty));
    assert_eq!(add_user(machine, "root"), Ok(()));
    assert_eq!(add_user(machine, "root"), Err(RequestError::UserExists));
    assert_eq!(enable(machine), Err(RequestError::RootRoleMissing));
    assert_eq!(grant_role(machine, "x", "y"), Err(RequestError::UserNotFound));
    assert_eq!(grant_role(machine, "root", "y"), Err(RequestError::RoleNotFound));
    assert_eq!(grant_role(machine, "root", "root"), Ok(()), "the root role need not exist");
    let revision = machine.kv.auth_status().revision;
    assert_eq!(grant_role(machine, "root", "root"), Ok(()));
    assert_eq!(machine.kv.auth_status().revision, revision, "a repeated grant is a no-op");
    assert_eq!(add_role(machine, ""), Err(RequestError::RoleEmpty));
    assert_eq!(add_role(machine, "r"), Ok(()));
    assert_eq!(add_role(machine, "r"), Err(RequestError::RoleExists));
    let nothing = AuthRequest::GrantPermission { role: text("x"), permission: None };
    assert_eq!(change(machine, nothing), Err(RequestError::PermissionNotGiven));
    for (key, end) in [("", ""), ("", "\0"), ("b", "a"), ("b", "b")] {
        let invalid = permission(PermissionKind::Read, key, end);
        let result = grant(machine, "x", invalid);
        assert_eq!(result, Err(RequestError::InvalidAuthChange), "{key}..{end}");
    }
    let read = permission(PermissionKind::Read, "b", "\0");
    assert_eq!(grant(machine, "x", read.clone()), Err(RequestError::RoleNotFound));
    assert_eq!(grant(machine, "r", read), Ok(()));
    assert_eq!(revoke(machine, "x", "b", ""), Err(RequestError::RoleNotFound));
    assert_eq!(revoke(machine, "r", "b", ""), Err(RequestError::PermissionNotGranted));
    assert_eq!(revoke(machine, "r", "b", "\0"), Ok(()));
    assert_eq!(enable(machine), Ok(()));
    let delete_user = |name| AuthRequest::DeleteUser { name: text(name) };
    let delete_role = |name| AuthRequest::DeleteRole { name: text(name) };
    let revoke_role = |user, role| AuthRequest::RevokeRole { user: text(user), role: text(role) };
    assert_eq!(change(machine, delete_user("root")), Err(RequestError::InvalidAuthChange));
    assert_eq!(change(machine, delete_role("root")), Err(RequestError::InvalidAuthChange));
    assert_eq!(change(machine, revoke_role("root", "root")), Err(RequestError::InvalidAuthChange));
    assert_eq!(change(machine, revoke_role("root", "r")), Err(RequestError::RoleNotGranted));
    assert_eq!(change(machine, revoke_role("x", "r")), Err(RequestError::UserNotFound));
    assert_eq!(change(machine, delete_user("x")), Err(RequestError::UserNotFound));
    assert_eq!(change(machine, delete_role("x")), Err(RequestError::RoleNotFound));
    let password = AuthRequest::ChangePassword { name: text("x"), hash: text("h") };
    assert_eq!(change(machine, password), Err(RequestError::UserNotFound));
    assert_eq!(change(machine, AuthRequest::Disable), Ok(()));
    assert_eq!(change(machine, delete_user("root")), Ok(()));
    machine.crash();
}

/// A deleted role is revoked from all users, and a grant replaces the existing permission for the
/// same range.
#[test]
fn role_changes_apply_to_their_users() {
    let machine = &mut machine_with_users();
    let names = |machine: &Machine, query| {
        let query = on_behalf_of(Requester::server(), Query::Auth(query));
        match machine.query(&query) {
            Ok(Answer::Auth { answer: AuthAnswer::Names(names), .. }) => names,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(names(machine, AuthQuery::User { name: text("u") }), ["r"]);
    grant(machine, "r", permission(PermissionKind::Read, "a", "b")).unwrap();
    let by = identity(machine, "u");
    let denied = machine.request_by(by, None, put("a1", "")).result;
    assert_eq!(denied, Err(RequestError::PermissionDenied), "the permission is now read-only");
    change(machine, AuthRequest::DeleteRole { name: text("r") }).unwrap();
    assert_eq!(names(machine, AuthQuery::User { name: text("u") }), [""; 0]);
    assert_eq!(names(machine, AuthQuery::Roles), ["root"]);
    while machine.write_checkpoint(1) {}
    machine.crash();
}

/// Checks each kind of request as the user `u`, as an anonymous client and as the server.
#[test]
fn every_request_kind_is_authorized() {
    let allowed = Ok(());
    let denied = Err(RequestError::PermissionDenied);
    let scripted = [
        ("put a1 1 prev", &allowed),
        ("put b 1", &denied),
        ("put c 1", &denied),
        ("put d 1", &allowed),
        ("put d 1 prev", &denied),
        ("put a1 1 lease=1", &allowed),
        ("put a1 1 lease=3", &denied),
        ("del a b prev", &allowed),
        ("del a b0", &denied),
        (r"del a \0", &denied),
        ("del d", &allowed),
        ("del d prev", &denied),
        ("txn if then", &allowed),
        ("txn if version:x=0 then", &denied),
        ("txn if then ( txn if then ( get c ) )", &allowed),
        ("txn if then ( txn if then ( get x ) )", &denied),
        ("txn if then ( txn if then ( put d 1 prev ) )", &denied),
        ("txn if then ( txn if then ( put a1 1 lease=3 ) )", &denied),
        ("txn if then ( txn if then ( del d prev ) )", &denied),
        ("compact 2", &denied),
        ("grant 9 5", &allowed),
        ("revoke 1", &allowed),
        ("revoke 2", &denied),
        ("revoke 8", &Err(RequestError::LeaseNotFound)),
        ("open 0", &allowed),
    ];
    let cases = scripted.into_iter().map(|(line, expected)| (parse_request(line), expected));
    for (request, expected) in cases.chain([(Request::Auth(AuthRequest::Disable), &denied)]) {
        let ask = |by: &dyn Fn(&Machine) -> Requester| {
            let mut machine = machine_with_users();
            let by = by(&machine);
            machine.request_by(by, None, request.clone()).result.map(drop)
        };
        assert_eq!(ask(&|machine| identity(machine, "u")), *expected, "{request:?}");
        let is_empty = matches!(&request, Request::Txn(txn) if *txn == TxnRequest::default());
        if !is_empty {
            assert_eq!(ask(&|_| Requester::default()), Err(RequestError::UserEmpty), "{request:?}");
        }
        assert_ne!(ask(&|_| Requester::server()), denied, "{request:?}");
    }
}

/// Queries and watchers are authorized by the same rules as writes.
#[test]
fn every_query_kind_is_authorized() {
    let machine = &machine_with_users();
    let range = |key: &str, end: &str| parse_query(&format!("get {key} {end}"));
    let ask = |user: &str, query: &Query| {
        let by = if user.is_empty() { Requester::default() } else { identity(machine, user) };
        machine.query(&on_behalf_of(by, query.clone())).map(drop)
    };
    let allowed = Ok(());
    let denied = Err(RequestError::PermissionDenied);
    let user = |name| Query::Auth(AuthQuery::User { name: text(name) });
    let role = |name| Query::Auth(AuthQuery::Role { name: text(name) });
    for (query, expected) in [
        (range("a", "b"), &allowed),
        (range("a", "b0"), &denied),
        (range("a1", "\0"), &denied),
        (range("c", ""), &allowed),
        (range("d", ""), &denied),
        (range("a5", "a1"), &allowed),
        (range("b", "a"), &denied),
        (Query::Hash, &denied),
        (Query::Lease { lease: LeaseId(2) }, &allowed),
        (Query::Lease { lease: LeaseId(3) }, &denied),
        (Query::Leases, &denied),
        (Query::Metadata { after: kvraft_base::Index::ZERO }, &denied),
        (Query::CheckAccess(Action::Any), &allowed),
        (Query::CheckAccess(Action::Admin), &denied),
        (Query::CheckAccess(Action::KeepAlive { lease: LeaseId(1) }), &allowed),
        (Query::CheckAccess(Action::KeepAlive { lease: LeaseId(2) }), &denied),
        (Query::Auth(AuthQuery::Users), &denied),
        (user("u"), &allowed),
        (user("root"), &denied),
        (role("r"), &allowed),
        (role("root"), &denied),
        (Query::Auth(AuthQuery::Login { name: text("u") }), &denied),
    ] {
        assert_eq!(ask("u", &query), *expected, "{query:?}");
        assert!(ask("", &query).is_err(), "{query:?}");
        assert!(machine.query(&query).is_err(), "{query:?}");
    }
    assert_eq!(ask("", &Query::Auth(AuthQuery::Status)), allowed);
    assert_eq!(ask("stranger", &Query::CheckAccess(Action::Any)), allowed);
    let admin = Query::CheckAccess(Action::Admin);
    assert_eq!(ask("stranger", &admin), Err(RequestError::UserNotFound));
    assert_eq!(ask("stranger", &Query::Lease { lease: LeaseId(2) }), denied);
    let spans = vec![(text("a"), text("b")), (text("a"), text("\0")), (text("c"), text(""))];
    let query = Box::new(Query::CheckAccess(Action::Watch(spans)));
    let answer = machine.query(&Query::OnBehalfOf { by: identity(machine, "u"), query });
    let watchable = vec![true, false, true];
    assert_eq!(answer, Ok(Answer::Allowed { status: machine.kv.auth_status(), watchable }));
}

/// A request with an old auth revision is rejected. The session does not store the rejection, so
/// the operation can be retried.
#[test]
fn stale_auth_revision_is_rejected_but_retryable() {
    let machine = &mut machine_with_users();
    let old = identity(machine, "u");
    let opened = machine.request_by(old.clone(), None, Request::OpenSession { ttl_ms: 0 });
    let session = session(opened.position.index.0, 1, 0);
    let put = put("a", "");
    add_role(machine, "other").unwrap();
    let rejected = machine.request_by(old, session, put.clone());
    assert_eq!(rejected.result, Err(RequestError::AuthRevisionOld));
    let now = identity(machine, "u");
    let done = machine.request_by(now.clone(), session, put.clone());
    assert!(done.result.is_ok() && !done.duplicate);
    assert!(machine.request_by(now, session, put.clone()).duplicate);
    // No other user may access the session's results.
    for by in [identity(machine, "nobody"), Requester::server(), Requester::default()] {
        let rejected = machine.request_by(by, session, put.clone()).result;
        assert_eq!(rejected, Err(RequestError::SessionUnknown));
    }
    while machine.write_checkpoint(1) {}
    machine.crash();
}

/// A session opened before authentication was enabled is unusable afterwards, even by an anonymous
/// client.
#[test]
fn enabling_auth_invalidates_existing_sessions() {
    let machine = &mut Machine::at_version(VERSION_AUTH);
    let opened = machine.request(Request::OpenSession { ttl_ms: 0 });
    let session = session(opened.position.index.0, 1, 0);
    let put = put("a", "");
    machine.request_by(Requester::default(), session, put.clone()).result.unwrap();
    add_user(machine, "root").unwrap();
    add_role(machine, "root").unwrap();
    grant_role(machine, "root", "root").unwrap();
    enable(machine).unwrap();
    for by in [Requester::default(), Requester::server()] {
        let rejected = machine.request_by(by, session, put.clone()).result;
        assert_eq!(rejected, Err(RequestError::SessionUnknown));
    }
}

/// Auth requests round-trip through their encoding, and redaction leaves no name or hash.
#[test]
fn auth_messages_round_trip() {
    let name = || text("secret");
    let password = Password { hash: name(), none: true };
    let permission = Some(permission(PermissionKind::Write, "secret", "secret1"));
    for request in [
        AuthRequest::Enable { token_key: name() },
        AuthRequest::Disable,
        AuthRequest::AddUser { name: name(), password },
        AuthRequest::DeleteUser { name: name() },
        AuthRequest::ChangePassword { name: name(), hash: name() },
        AuthRequest::GrantRole { user: name(), role: name() },
        AuthRequest::RevokeRole { user: name(), role: name() },
        AuthRequest::AddRole { name: name() },
        AuthRequest::DeleteRole { name: name() },
        AuthRequest::GrantPermission { role: name(), permission },
        AuthRequest::GrantPermission { role: name(), permission: None },
        AuthRequest::RevokePermission { role: name(), key: name(), range_end: name() },
    ] {
        let command = Command::new(Origin::default(), 1, Request::Auth(request));
        let payload = command.clone().by(Requester::server()).encode();
        assert_eq!(Command::decode(payload.clone()), Ok(command.by(Requester::server())));
        let redacted = Redaction::Values.command(&payload);
        assert!(Command::decode(redacted.clone()).is_ok() && redacted.len() == payload.len());
        assert!(!redacted.escape_ascii().to_string().contains("secret"));
        assert!(!describe(&payload).contains("secret"));
    }
    let query = |query| on_behalf_of(Requester::server(), query);
    for query in [
        query(Query::Auth(AuthQuery::Status)),
        query(Query::Auth(AuthQuery::Users)),
        query(Query::Auth(AuthQuery::User { name: name() })),
        query(Query::Auth(AuthQuery::Roles)),
        query(Query::Auth(AuthQuery::Role { name: name() })),
        query(Query::Auth(AuthQuery::Login { name: name() })),
        query(Query::CheckAccess(Action::Any)),
        Query::CheckAccess(Action::Admin),
        Query::CheckAccess(Action::Watch(vec![(name(), name())])),
        Query::CheckAccess(Action::KeepAlive { lease: LeaseId(7) }),
    ] {
        let mut writer = Writer::new();
        query.encode(&mut writer);
        let mut reader = Reader::new(writer.finish());
        assert_eq!(Query::decode(&mut reader), Ok(query));
        assert_eq!(reader.finish(), Ok(()));
    }
}

/// The size of users and roles is bounded, and a change that frees space is never rejected.
#[test]
fn role_size_is_bounded() {
    let machine = &mut Machine::at_version(VERSION_AUTH);
    add_role(machine, "r").unwrap();
    let key = |number: u8| "k".repeat(400_000) + &number.to_string();
    for number in 0..2 {
        grant(machine, "r", permission(PermissionKind::Read, &key(number), "")).unwrap();
    }
    let third = permission(PermissionKind::Read, &key(2), "");
    assert_eq!(grant(machine, "r", third), Err(RequestError::AuthFull));
    revoke(machine, "r", &key(0), "").unwrap();
    machine.crash();
}

/// Ranges over keys of one or two letters, with every kind of `range_end`.
fn span() -> impl Strategy<Value = (String, String)> {
    let end = prop_oneof![Just(String::new()), Just("\0".to_owned()), "[abc]{1,2}"];
    ("[abc]{1,2}", end)
}

#[test]
fn read_restarted_by_compaction_is_authorized_again() {
    let machine = &mut machine_with_users();
    let as_server = |machine: &mut Machine, request| {
        machine.request_by(Requester::server(), None, request).result.unwrap().revision()
    };
    as_server(machine, put("a2", ""));
    as_server(machine, put("a3", ""));
    let mut reading = ReadCursor::new(on_behalf_of(identity(machine, "u"), parse_query("get a b")));
    let read = |machine: &Machine, reading: &mut ReadCursor| {
        machine.kv.read_within(&machine.memory, reading, &mut WorkBudget::of_bytes(1)).unwrap()
    };
    assert_eq!(read(machine, &mut reading), None, "the read is unfinished");
    revoke(machine, "r", "a", "b").unwrap();
    let revision = as_server(machine, put("x", ""));
    as_server(machine, compact(revision));
    assert_eq!(read(machine, &mut reading), Some(Err(RequestError::AuthRevisionOld)));
}

/// Backups from older versions of etcd can contain permissions for empty ranges.
#[test]
fn restored_empty_range_does_not_hide_other_permissions() {
    let machine = &mut machine_with_users();
    while machine.write_checkpoint(usize::MAX) {}
    let mut accounts = Accounts::read(&machine.memory).unwrap();
    let (_, permissions) = accounts.roles.iter_mut().find(|(name, _)| name == "r").unwrap();
    permissions.push(permission(PermissionKind::Read, "e", "z"));
    permissions.push(permission(PermissionKind::Read, "m", "a"));
    machine.memory.commit(Checkpoint { applied: machine.kv.applied(), ops: accounts.rows() });
    machine.kv = Kv::load(&machine.memory, Versions::OF_BUILD).unwrap();
    let by = identity(machine, "u");
    for key in ["f", "m", "n", "y"] {
        let query = on_behalf_of(by.clone(), parse_query(&format!("get {key}")));
        assert!(machine.query(&query).is_ok(), "{key}");
    }
}

/// All keys of at most three letters.
fn all_keys() -> Vec<String> {
    let extend = |key: String| ["", "a", "b", "c"].map(|letter| format!("{key}{letter}"));
    ["a", "b", "c"].map(String::from).into_iter().flat_map(extend).flat_map(extend).collect()
}

fn holds((key, end): &(String, String), one: &str) -> bool {
    match end.as_str() {
        "" => one == key,
        "\0" => key.as_str() <= one,
        end => key.as_str() <= one && one < end,
    }
}

/// Whether `u` may read a key, and the roles and ranges that the check visited.
fn check_read(machine: &Machine, key: &str) -> (bool, usize) {
    let range = Query::Range(RangeRequest { key: text(key), ..RangeRequest::default() });
    let query = on_behalf_of(identity(machine, "u"), range);
    visits::take();
    (machine.query(&query).is_ok(), visits::take())
}

#[test]
fn permission_check_does_not_visit_every_role() {
    let machine = &mut machine_with_users();
    for name in (0..100).map(|number| format!("k{number}")) {
        add_role(machine, &name).unwrap();
        grant(machine, &name, permission(PermissionKind::Read, &name, "")).unwrap();
        grant_role(machine, "u", &name).unwrap();
    }
    assert!(check_read(machine, "k7").0);
    assert_eq!([check_read(machine, "k8"), check_read(machine, "k")], [(true, 0), (false, 0)]);
    let user = text("u");
    let role = text("k8");
    let revoked = Request::Auth(AuthRequest::RevokeRole { user, role });
    // The harness would apply the entry to a copy, whose cache is empty.
    let command = Command::new(Origin::default(), 0, revoked).by(Requester::server()).encode();
    let index = machine.kv.applied().index.next();
    let entry = Entry::new(Term(1), index, EntryKind::Command, command);
    machine.kv.apply(&machine.memory, &entry).unwrap().unwrap().result.unwrap();
    assert!(!check_read(machine, "k8").0);
}

#[test]
fn changing_a_permission_does_not_merge_the_others_again() {
    let machine = &mut machine_with_users();
    for key in (0..100).map(|number| format!("k{number}")) {
        grant(machine, "r", permission(PermissionKind::ReadWrite, &key, "")).unwrap();
    }
    visits::take();
    grant(machine, "r", permission(PermissionKind::Write, "k7", "")).unwrap();
    revoke(machine, "r", "k8", "").unwrap();
    assert!(visits::take() < 10);
    assert_eq!(["k7", "k8", "k9"].map(|key| check_read(machine, key).0), [false, false, true]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    /// A range is readable if each of its keys is covered by a permission of some role.
    #[test]
    fn range_permissions_match_a_naive_model(
        permissions in proptest::collection::vec((span(), 0..2_usize, 0..3_i32), 0..9),
        revoked_count in 0..4_usize,
        asked in proptest::collection::vec(span(), 1..12),
    ) {
        let machine = &mut Machine::at_version(VERSION_AUTH);
        add_user(machine, "root").unwrap();
        grant_role(machine, "root", "root").unwrap();
        add_user(machine, "u").unwrap();
        for role in ["0", "1"] {
            add_role(machine, role).unwrap();
            grant_role(machine, "u", role).unwrap();
        }
        let mut readable = Vec::new();
        for ((key, end), role, kind) in permissions.clone() {
            let kind = PermissionKind::from_number(kind).unwrap();
            let role = role.to_string();
            if grant(machine, &role, permission(kind, &key, &end)).is_ok() {
                readable.retain(|(_, known)| *known != (role.clone(), key.clone(), end.clone()));
                if kind != PermissionKind::Write {
                    readable.push(((key.clone(), end.clone()), (role, key, end)));
                }
            }
        }
        for ((key, end), role, _) in permissions.into_iter().take(revoked_count) {
            let revoked = (role.to_string(), key, end);
            if revoke(machine, &revoked.0, &revoked.1, &revoked.2).is_ok() {
                readable.retain(|(_, known)| *known != revoked);
            }
        }
        enable(machine).unwrap();
        let keys = all_keys();
        for span in asked {
            let is_open = span.1 == "\0";
            let mut within = keys.iter().filter(|key| holds(&span, key)).peekable();
            // `all_keys` lists only short keys, but a range also covers the longer keys between and
            // after them, so check some of those too.
            let has_end = !is_open || readable.iter().any(|((_, end), _)| end == "\0");
            let is_known = |key: &String| {
                let beyond = [key.clone(), format!("{key}\0"), format!("{key}~")];
                let is_range = !span.1.is_empty();
                let reads = |one: &str| readable.iter().any(|(known, _)| holds(known, one));
                let checked = if is_range { &beyond[..] } else { &beyond[..1] };
                checked.iter().filter(|one| holds(&span, one)).all(|one| reads(one))
            };
            let expected = if within.peek().is_none() {
                is_known(&span.0) && readable.iter().any(|(known, _)| holds(known, &span.0))
            } else {
                has_end && within.all(is_known)
            };
            let key = text(&span.0);
            let range_end = text(&span.1);
            let range = Query::Range(RangeRequest { key, range_end, ..RangeRequest::default() });
            let by = identity(machine, "u");
            let found = machine.query(&on_behalf_of(by, range)).is_ok();
            prop_assert_eq!(found, expected, "{:?} of {:?}", span, readable);
        }
    }
}

/// Between its steps, the transaction leaves the lease without a key that would deny the user.
#[test]
fn keep_alive_is_denied_while_a_transaction_replaces_the_key_of_its_lease() {
    let mut machine = machine_with_users();
    let lease = LeaseId(9);
    for request in [Request::GrantLease { lease, ttl_s: 60 }, parse_request("put x v lease=9")] {
        machine.request_by(Requester::server(), None, request).result.unwrap();
    }
    let txn = parse_request("txn if then ( del x ) ( put z v ) ( put y v lease=9 )");
    let command = Command::new(Origin::default(), 0, txn).by(Requester::server());
    let index = machine.kv.applied().index.next();
    let entry = Entry::new(Term(1), index, EntryKind::Command, command.encode());
    let check =
        on_behalf_of(identity(&machine, "u"), Query::CheckAccess(Action::KeepAlive { lease }));
    let (applied, slice_count) = machine.apply_in_slices(&entry, 1, |machine| {
        assert!(machine.kv.can_read(&ReadCursor::new(check.clone())), "a keep-alive never waits");
        assert_eq!(machine.query(&check), Err(RequestError::PermissionDenied));
    });
    applied.unwrap().result.unwrap();
    assert!(slice_count >= 3, "{slice_count} slices");
}
