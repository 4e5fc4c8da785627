//! Users, roles and permissions.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvraft_base::LeaseId;
use kvraft_kv::{
    Action as AuthAction, AuthAnswer, AuthQuery, AuthRequest, AuthStatus, DeleteRangeRequest,
    Login, Password, Permission, PermissionKind, PutRequest, Query, Request, RequestError,
    RequestOp, Requester, TxnRequest,
};

use super::{
    State,
    keys::{Keys, is_within},
};

/// The name of the superuser and of its role.
const ROOT: &[u8] = b"root";

/// The permissions of a role, by start key and range end.
pub(crate) type Grants = BTreeMap<(Bytes, Bytes), PermissionKind>;

#[derive(Clone, Debug, Default)]
pub(crate) struct Accounts {
    is_enabled: bool,
    change_count: u64,
    /// Empty until authentication is first enabled.
    pub(crate) token_key: Bytes,
    /// Each user's password, and the auth revision at which it was set.
    pub(crate) passwords: BTreeMap<Bytes, (Password, u64)>,
    /// The roles of each user.
    pub(crate) users: BTreeMap<Bytes, BTreeSet<Bytes>>,
    pub(crate) roles: BTreeMap<Bytes, Grants>,
}

fn require(condition: bool, error: RequestError) -> Result<(), RequestError> {
    condition.then_some(()).ok_or(error)
}

impl Accounts {
    pub(crate) fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    pub(crate) fn status(&self) -> AuthStatus {
        AuthStatus { enabled: self.is_enabled, revision: self.change_count + 1 }
    }

    fn user(&mut self, name: &Bytes) -> Result<&mut BTreeSet<Bytes>, RequestError> {
        self.users.get_mut(name).ok_or(RequestError::UserNotFound)
    }

    fn role(&mut self, name: &Bytes) -> Result<&mut Grants, RequestError> {
        self.roles.get_mut(name).ok_or(RequestError::RoleNotFound)
    }

    /// Applies a change. A rejected change has no effect.
    pub(super) fn apply(&mut self, request: &AuthRequest) -> Result<(), RequestError> {
        let is_enabled = self.is_enabled;
        let revision = self.status().revision + 1;
        let spare_root =
            |is_root| require(!(is_enabled && is_root), RequestError::InvalidAuthChange);
        match request {
            AuthRequest::Enable { token_key } => {
                let roles = self.users.get(ROOT).ok_or(RequestError::RootUserMissing)?;
                require(roles.contains(ROOT), RequestError::RootRoleMissing)?;
                if !is_enabled {
                    self.is_enabled = true;
                    self.token_key = token_key.clone();
                }
                return Ok(());
            }
            AuthRequest::Disable if !is_enabled => return Ok(()),
            AuthRequest::Disable => self.is_enabled = false,
            AuthRequest::AddUser { name, password } => {
                require(!self.users.contains_key(name), RequestError::UserExists)?;
                self.users.insert(name.clone(), BTreeSet::new());
                self.passwords.insert(name.clone(), (password.clone(), revision));
            }
            AuthRequest::DeleteUser { name } => {
                spare_root(name == ROOT)?;
                self.users.remove(name).ok_or(RequestError::UserNotFound)?;
                self.passwords.remove(name);
            }
            AuthRequest::ChangePassword { name, hash } => {
                let (old, since) =
                    self.passwords.get_mut(name).ok_or(RequestError::UserNotFound)?;
                *since = revision;
                if !old.none {
                    old.hash = hash.clone();
                }
            }
            AuthRequest::GrantRole { user, role } => {
                let is_known = role == ROOT || self.roles.contains_key(role);
                let roles = self.user(user)?;
                require(is_known, RequestError::RoleNotFound)?;
                if !roles.insert(role.clone()) {
                    return Ok(());
                }
            }
            AuthRequest::RevokeRole { user, role } => {
                spare_root(user == ROOT && role == ROOT)?;
                require(self.user(user)?.remove(role), RequestError::RoleNotGranted)?;
            }
            AuthRequest::AddRole { name } => {
                require(!self.roles.contains_key(name), RequestError::RoleExists)?;
                self.roles.insert(name.clone(), Grants::new());
            }
            AuthRequest::DeleteRole { name } => {
                spare_root(name == ROOT)?;
                self.roles.remove(name).ok_or(RequestError::RoleNotFound)?;
                self.users.values_mut().for_each(|roles| _ = roles.remove(name));
            }
            AuthRequest::GrantPermission { role, permission } => {
                let granted = permission.clone().ok_or(RequestError::PermissionNotGiven)?;
                self.role(role)?.insert((granted.key, granted.range_end), granted.kind);
            }
            AuthRequest::RevokePermission { role, key, range_end } => {
                let revoked = self.role(role)?.remove(&(key.clone(), range_end.clone()));
                revoked.ok_or(RequestError::PermissionNotGranted)?;
            }
        }
        self.change_count += 1;
        Ok(())
    }

    pub(super) fn answer(&self, query: &AuthQuery) -> Result<AuthAnswer, RequestError> {
        Ok(match query {
            AuthQuery::Status => AuthAnswer::Status(self.status()),
            AuthQuery::Users => AuthAnswer::Names(self.users.keys().cloned().collect()),
            AuthQuery::Roles => AuthAnswer::Names(self.roles.keys().cloned().collect()),
            AuthQuery::User { name } => {
                let roles = self.users.get(name).ok_or(RequestError::UserNotFound)?;
                AuthAnswer::Names(roles.iter().cloned().collect())
            }
            AuthQuery::Role { name } => {
                let grants = self.roles.get(name).ok_or(RequestError::RoleNotFound)?.clone();
                if name == ROOT {
                    let kind = PermissionKind::ReadWrite;
                    let range_end = Bytes::from_static(b"\0");
                    let all = Permission { kind, key: Bytes::new(), range_end };
                    return Ok(AuthAnswer::Permissions(vec![all]));
                }
                let permission = |((key, range_end), kind)| Permission { kind, key, range_end };
                AuthAnswer::Permissions(grants.into_iter().map(permission).collect())
            }
            AuthQuery::Login { name } => AuthAnswer::Login(Login {
                status: self.status(),
                token_key: self.token_key.clone(),
                user: self.passwords.get(name).cloned(),
            }),
        })
    }

    /// Whether the roles' permissions cover a whole range. A gap can only begin at the range's
    /// first key or where a permission ends, so only those keys are checked.
    fn covers(
        &self,
        roles: &BTreeSet<Bytes>,
        wanted: PermissionKind,
        key: &[u8],
        end: &[u8],
    ) -> bool {
        let grants = roles.iter().filter_map(|role| self.roles.get(role)).flatten();
        let grants = grants.filter(|(_, kind)| [wanted, PermissionKind::ReadWrite].contains(kind));
        let ranges: Vec<_> = grants.map(|(range, _)| range).collect();
        let is_granted = |key: &[u8]| ranges.iter().any(|(first, end)| is_within(key, first, end));
        let ends = ranges.iter().map(|(first, end)| match end.is_empty() {
            true => [first.as_ref(), b"\0"].concat(),
            false => end.to_vec(),
        });
        is_granted(key) && ends.filter(|it| is_within(it, key, end)).all(|it| is_granted(&it))
    }
}

/// Decides what one requester may do in one state.
pub(super) struct Access<'a> {
    pub(super) keys: &'a Keys,
    pub(super) state: &'a State,
    pub(super) by: &'a Requester,
}

impl Access<'_> {
    pub(super) fn request(&self, request: &Request) -> Result<(), RequestError> {
        match request {
            _ if !self.state.accounts.is_enabled => Ok(()),
            Request::Put(put) => self.put(put),
            Request::DeleteRange(delete) => self.delete(delete),
            Request::Txn(txn) => self.txn(txn),
            Request::RevokeLease { lease } => {
                self.known_user().and_then(|()| self.lease(PermissionKind::Write, *lease))
            }
            Request::OpenSession { .. }
            | Request::CloseSession { .. }
            | Request::GrantLease { .. } => self.known_user(),
            Request::Compact(_)
            | Request::Auth(_)
            | Request::SetAlarm { .. }
            | Request::SetQuota { .. } => self.root(),
            Request::TendLeases { .. } | Request::RaiseVersion { .. } | Request::SetLimits(_) => {
                Ok(())
            }
        }
    }

    pub(super) fn query(&self, query: &Query) -> Result<(), RequestError> {
        let roles = self.state.accounts.users.get(&self.by.user);
        match query {
            _ if !self.state.accounts.is_enabled => Ok(()),
            Query::Range(range) | Query::RangePage(range) => {
                self.read(&range.key, &range.range_end)
            }
            Query::Txn(txn) => self.txn(txn),
            Query::Lease { lease } => {
                self.known_user().and_then(|()| self.lease(PermissionKind::Read, *lease))
            }
            Query::Leases => {
                self.known_user()?;
                self.state.leases.keys().try_for_each(|it| self.lease(PermissionKind::Read, *it))
            }
            Query::CheckAccess(AuthAction::KeepAlive { lease }) => {
                self.known_user().and_then(|()| self.lease(PermissionKind::Write, *lease))
            }
            Query::CheckAccess(AuthAction::Any) => {
                require(!self.by.user.is_empty(), RequestError::UserEmpty)
            }
            Query::CheckAccess(AuthAction::Watch(_)) => self.current_roles().map(drop),
            Query::Auth(AuthQuery::Status) => Ok(()),
            Query::Auth(AuthQuery::User { name }) if roles.is_some() && *name == self.by.user => {
                Ok(())
            }
            Query::Auth(AuthQuery::Role { name }) if roles.is_some_and(|it| it.contains(name)) => {
                Ok(())
            }
            _ => self.root(),
        }
    }

    fn known_user(&self) -> Result<(), RequestError> {
        require(!self.by.user.is_empty(), RequestError::UserEmpty)?;
        require(
            self.state.accounts.users.contains_key(&self.by.user),
            RequestError::PermissionDenied,
        )
    }

    fn root(&self) -> Result<(), RequestError> {
        require(!self.by.user.is_empty(), RequestError::UserEmpty)?;
        let roles =
            self.state.accounts.users.get(&self.by.user).ok_or(RequestError::UserNotFound)?;
        require(roles.contains(ROOT), RequestError::PermissionDenied)
    }

    /// The requester's roles, if it has authenticated since the last change.
    fn current_roles(&self) -> Result<&BTreeSet<Bytes>, RequestError> {
        let accounts = &self.state.accounts;
        require(!self.by.user.is_empty(), RequestError::UserEmpty)?;
        require(self.by.auth_revision > accounts.change_count, RequestError::AuthRevisionOld)?;
        accounts.users.get(&self.by.user).ok_or(RequestError::PermissionDenied)
    }

    fn range(&self, wanted: PermissionKind, key: &[u8], end: &[u8]) -> Result<(), RequestError> {
        let roles = self.current_roles()?;
        let may = roles.contains(ROOT) || self.state.accounts.covers(roles, wanted, key, end);
        require(may, RequestError::PermissionDenied)
    }

    pub(super) fn read(&self, key: &[u8], end: &[u8]) -> Result<(), RequestError> {
        self.range(PermissionKind::Read, key, end)
    }

    fn lease(&self, wanted: PermissionKind, lease: LeaseId) -> Result<(), RequestError> {
        let keys = self.keys.of_lease(lease, self.state.revision);
        keys.iter().try_for_each(|key| self.range(wanted, key, b""))
    }

    fn put(&self, put: &PutRequest) -> Result<(), RequestError> {
        self.range(PermissionKind::Write, &put.key, b"")?;
        self.lease(PermissionKind::Write, put.lease)?;
        if put.prev_kv { self.read(&put.key, b"") } else { Ok(()) }
    }

    fn delete(&self, delete: &DeleteRangeRequest) -> Result<(), RequestError> {
        self.range(PermissionKind::Write, &delete.key, &delete.range_end)?;
        if delete.prev_kv { self.read(&delete.key, &delete.range_end) } else { Ok(()) }
    }

    /// Compared keys and both branches count, because the branch taken reveals the keys' state.
    fn txn(&self, txn: &TxnRequest) -> Result<(), RequestError> {
        txn.compare.iter().try_for_each(|it| self.read(&it.key, &it.range_end))?;
        txn.success.iter().chain(&txn.failure).try_for_each(|op| match op {
            RequestOp::Range(range) => self.read(&range.key, &range.range_end),
            RequestOp::Put(put) => self.put(put),
            RequestOp::DeleteRange(delete) => self.delete(delete),
            RequestOp::Txn(inner) => self.txn(inner),
        })
    }
}
