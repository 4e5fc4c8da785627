use kvraft_kv::{Password, Permission};

use super::*;

fn grant(kind: PermissionKind, key: &'static str, end: &'static str) -> AuthRequest {
    let permission = Permission { kind, key: key.into(), range_end: end.into() };
    AuthRequest::GrantPermission { role: "r".into(), permission: Some(permission) }
}

/// Creates `root`, and the user `u` with the role `r`, which has the given permissions.
fn accounts(granted: &[AuthRequest]) -> Accounts {
    let user = |name: &'static str| AuthRequest::AddUser {
        name: name.into(),
        password: Password::default(),
    };
    let role = |user: &'static str, role: &'static str| AuthRequest::GrantRole {
        user: user.into(),
        role: role.into(),
    };
    let mut accounts = Accounts::default();
    let made = [user("root"), role("root", "root"), user("u")];
    let made = made.into_iter().chain([AuthRequest::AddRole { name: "r".into() }, role("u", "r")]);
    made.chain(granted.to_vec()).for_each(|request| accounts.apply(&request));
    accounts.apply(&AuthRequest::Enable { token_key: Bytes::new() });
    accounts
}

fn get(key: &'static str, end: &'static str) -> Operation {
    let end = (!end.is_empty()).then(|| end.into());
    Operation::One(Action::Range { key: key.into(), end })
}

fn may(accounts: &Accounts, user: &'static str, operation: &Operation) -> bool {
    let by = Requester { user: user.into(), auth_revision: accounts.change_count + 1 };
    accounts.allow(&by, operation)
}

/// Two adjacent ranges cover a request that spans both, but not if there is a gap of one key.
#[test]
fn range_is_allowed_only_if_fully_covered() {
    let kind = PermissionKind::ReadWrite;
    let whole = accounts(&[grant(kind, "k0", "k3"), grant(kind, "k3", "l")]);
    assert!(may(&whole, "u", &get("k0", "l")));
    let gap = accounts(&[grant(kind, "k0", "k3"), grant(kind, "k4", "l")]);
    assert!(!may(&gap, "u", &get("k0", "l")));
    assert!(may(&gap, "u", &get("k2", "")) && !may(&gap, "u", &get("k3", "")));
    assert!(may(&gap, "root", &get("k0", "l")) && !may(&gap, "", &get("k2", "")));
}

/// Read permission does not allow writes, and a user must authenticate again after a change.
#[test]
fn permission_kind_and_auth_revision_are_enforced() {
    let accounts = accounts(&[grant(PermissionKind::Read, "k0", "")]);
    let put = Operation::One(Action::Put { key: "k0".into(), value: "v".into() });
    assert!(may(&accounts, "u", &get("k0", "")) && !may(&accounts, "u", &put));
    let old = Requester { user: "u".into(), auth_revision: accounts.change_count };
    assert!(!accounts.allow(&old, &get("k0", "")));
    assert!(!may(&accounts, "u", &Operation::Compact { revision: 1 }));
}
