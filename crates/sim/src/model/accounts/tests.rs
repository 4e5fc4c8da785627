use bytes::Bytes;
use kvraft_kv::{
    AuthRequest, Permission, PermissionKind, PutRequest, Request, RequestError, Requester,
};

use super::*;
use crate::model::{Model, State, keys::Keys};

fn grant(kind: PermissionKind, key: &'static str, end: &'static str) -> AuthRequest {
    let permission = Permission { kind, key: key.into(), range_end: end.into() };
    AuthRequest::GrantPermission { role: "r".into(), permission: Some(permission) }
}

/// Creates `root`, and the user `u` with the role `r`, which has the given permissions.
fn state(granted: &[AuthRequest]) -> State {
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
    made.chain(granted.to_vec()).for_each(|request| accounts.apply(&request).unwrap());
    accounts.apply(&AuthRequest::Enable { token_key: Bytes::new() }).unwrap();
    State { accounts: accounts.into(), ..Model::default().newest().clone() }
}

fn may_read(state: &State, user: &'static str, key: &str, end: &str) -> bool {
    let by = Requester { user: user.into(), auth_revision: state.accounts.status().revision };
    Access { keys: &Keys::default(), state, by: &by }.read(key.as_bytes(), end.as_bytes()).is_ok()
}

/// Two adjacent ranges cover a request that spans both, but not if there is a gap of one key.
#[test]
fn range_is_allowed_only_if_fully_covered() {
    let kind = PermissionKind::ReadWrite;
    let whole = state(&[grant(kind, "k0", "k3"), grant(kind, "k3", "l")]);
    assert!(may_read(&whole, "u", "k0", "l") && !may_read(&whole, "u", "k0", "\0"));
    let gap = state(&[grant(kind, "k0", "k3"), grant(kind, "k4", "l")]);
    assert!(!may_read(&gap, "u", "k0", "l"));
    assert!(may_read(&gap, "u", "k2", "") && !may_read(&gap, "u", "k3", ""));
    assert!(may_read(&gap, "root", "k0", "l") && !may_read(&gap, "", "k2", ""));
}

/// Read permission does not allow writes, and a user must authenticate again after a change.
#[test]
fn permission_kind_and_auth_revision_are_enforced() {
    let state = &state(&[grant(PermissionKind::Read, "k0", "")]);
    let keys = &Keys::default();
    let mut by = Requester { user: "u".into(), auth_revision: state.accounts.status().revision };
    let put = Request::Put(PutRequest { key: "k0".into(), ..PutRequest::default() });
    assert!(may_read(state, "u", "k0", ""));
    assert_eq!(Access { keys, state, by: &by }.request(&put), Err(RequestError::PermissionDenied));
    by.auth_revision -= 1;
    assert_eq!(
        Access { keys, state, by: &by }.read(b"k0", b""),
        Err(RequestError::AuthRevisionOld)
    );
}
