//! Changes to users, roles and permissions, with the same checks as etcd in the same order.

use bytes::Bytes;
use kvraft_base::Index;

use super::{
    Auth, Role, User,
    ranges::Ranges,
    rows::{encode_state, role_key, state_key, user_key},
};
use crate::{
    api::{
        auth::{AuthRequest, Password, Permission, PermissionKind, ROOT},
        request_error::RequestError,
    },
    state::overlay::Overlay,
};

/// The maximum total size of all users, roles and permissions, in bytes. They all stay in memory,
/// and deleting a role revokes it from all its users in one entry.
pub const AUTH_SIZE_BYTES_MAX: usize = 16 << 20;

/// The maximum size of a user's or role's row, in bytes. Every change rewrites the whole row.
const ROW_SIZE_BYTES_MAX: usize = 1 << 20;

/// The index of the entry being applied, and the overlay that receives its rows.
struct RowSink<'a> {
    index: Index,
    overlay: &'a mut Overlay,
}

impl Auth {
    /// Applies a change. A rejected change has no effect.
    pub(crate) fn apply(
        &mut self,
        index: Index,
        request: AuthRequest,
        overlay: &mut Overlay,
    ) -> Result<(), RequestError> {
        let sink = &mut RowSink { index, overlay };
        let before = encode_state(self.status, &self.token_key);
        let has_state_row = self.size_bytes != 0;
        let has_changed = match request {
            AuthRequest::Enable { token_key } => self.enable(&token_key)?,
            AuthRequest::Disable => std::mem::replace(&mut self.status.enabled, false),
            AuthRequest::AddUser { name, password } => self.add_user(&name, password, sink)?,
            AuthRequest::DeleteUser { name } => self.delete_user(&name, sink)?,
            AuthRequest::ChangePassword { name, hash } => {
                self.change_password(&name, &hash, sink)?
            }
            AuthRequest::GrantRole { user, role } => self.grant_role(&user, &role, sink)?,
            AuthRequest::RevokeRole { user, role } => self.revoke_role(&user, &role, sink)?,
            AuthRequest::AddRole { name } => self.add_role(&name, sink)?,
            AuthRequest::DeleteRole { name } => self.delete_role(&name, sink)?,
            AuthRequest::GrantPermission { role, permission } => {
                self.grant_permission(&role, permission, sink)?
            }
            AuthRequest::RevokePermission { role, key, range_end } => {
                self.revoke_permission(&role, (key, range_end), sink)?
            }
        };
        self.status.revision = self.status.revision.saturating_add(has_changed.into());
        let state = encode_state(self.status, &self.token_key);
        if state != before {
            self.put(index, state_key(), has_state_row.then_some(&before), state, overlay);
        }
        Ok(())
    }

    /// Enables authentication. As in etcd, the auth revision does not change.
    fn enable(&mut self, token_key: &[u8]) -> Result<bool, RequestError> {
        if !self.status.enabled {
            let root = self.users.get(ROOT).ok_or(RequestError::RootUserMissing)?;
            if !root.is_root() {
                return Err(RequestError::RootRoleMissing);
            }
            self.status.enabled = true;
            self.token_key = Bytes::copy_from_slice(token_key);
        } else if self.token_key.is_empty() {
            // A state restored from a backup has no token key yet.
            self.token_key = Bytes::copy_from_slice(token_key);
        }
        Ok(false)
    }

    fn add_user(
        &mut self,
        name: &Bytes,
        password: Password,
        sink: &mut RowSink<'_>,
    ) -> ChangeResult {
        if name.is_empty() {
            return Err(RequestError::UserEmpty);
        }
        if self.users.contains_key(name) {
            return Err(RequestError::UserExists);
        }
        let password = Password { hash: Bytes::copy_from_slice(&password.hash), ..password };
        let since = self.status.revision.saturating_add(1);
        self.put_user(name, User { password, since, ..User::default() }, sink)
    }

    fn delete_user(&mut self, name: &Bytes, sink: &mut RowSink<'_>) -> ChangeResult {
        self.check_root(name == ROOT)?;
        let user = self.users.remove(name).ok_or(RequestError::UserNotFound)?;
        self.delete(sink.index, user_key(name), &user.encode(), sink.overlay);
        Ok(true)
    }

    fn change_password(
        &mut self,
        name: &Bytes,
        hash: &[u8],
        sink: &mut RowSink<'_>,
    ) -> ChangeResult {
        let mut user = self.user(name)?;
        if !user.password.none {
            user.password.hash = Bytes::copy_from_slice(hash);
        }
        user.since = self.status.revision.saturating_add(1);
        self.put_user(name, user, sink)
    }

    fn grant_role(&mut self, name: &Bytes, role: &Bytes, sink: &mut RowSink<'_>) -> ChangeResult {
        let mut user = self.user(name)?;
        if role != ROOT && !self.roles.contains_key(role) {
            return Err(RequestError::RoleNotFound);
        }
        match user.roles.insert(Bytes::copy_from_slice(role)) {
            true => self.put_user(name, user, sink),
            false => Ok(false),
        }
    }

    fn revoke_role(&mut self, name: &Bytes, role: &Bytes, sink: &mut RowSink<'_>) -> ChangeResult {
        self.check_root(name == ROOT && role == ROOT)?;
        let mut user = self.user(name)?;
        match user.roles.remove(role) {
            true => self.put_user(name, user, sink),
            false => Err(RequestError::RoleNotGranted),
        }
    }

    fn add_role(&mut self, name: &Bytes, sink: &mut RowSink<'_>) -> ChangeResult {
        if name.is_empty() {
            return Err(RequestError::RoleEmpty);
        }
        match self.roles.contains_key(name) {
            true => Err(RequestError::RoleExists),
            false => self.put_role(name, Role::default(), sink),
        }
    }

    fn delete_role(&mut self, name: &Bytes, sink: &mut RowSink<'_>) -> ChangeResult {
        self.check_root(name == ROOT)?;
        let role = self.roles.remove(name).ok_or(RequestError::RoleNotFound)?;
        self.delete(sink.index, role_key(name), &role.encode(), sink.overlay);
        let users = self.users.iter().filter(|(_, user)| user.roles.contains(name));
        let users: Vec<_> = users.map(|(name, user)| (name.clone(), user.clone())).collect();
        for (user_name, mut user) in users {
            user.roles.remove(name);
            self.put_user(&user_name, user, sink).expect("a smaller row is never rejected");
        }
        Ok(true)
    }

    fn grant_permission(
        &mut self,
        name: &Bytes,
        permission: Option<Permission>,
        sink: &mut RowSink<'_>,
    ) -> ChangeResult {
        let permission = permission.ok_or(RequestError::PermissionNotGiven)?;
        if !permission.is_valid() {
            return Err(RequestError::InvalidAuthChange);
        }
        let mut role = self.roles.get(name).cloned().ok_or(RequestError::RoleNotFound)?;
        role.grant(Permission {
            kind: permission.kind,
            key: Bytes::copy_from_slice(&permission.key),
            range_end: Bytes::copy_from_slice(&permission.range_end),
        });
        self.put_role(name, role, sink)
    }

    fn revoke_permission(
        &mut self,
        name: &Bytes,
        range: (Bytes, Bytes),
        sink: &mut RowSink<'_>,
    ) -> ChangeResult {
        let mut role = self.roles.get(name).cloned().ok_or(RequestError::RoleNotFound)?;
        role.permissions.remove(&range).ok_or(RequestError::PermissionNotGranted)?;
        role.merge();
        self.put_role(name, role, sink)
    }

    fn user(&self, name: &Bytes) -> Result<User, RequestError> {
        self.users.get(name).cloned().ok_or(RequestError::UserNotFound)
    }

    /// Rejects removing root's privileges while authentication is enabled, so that authentication
    /// can always be disabled again.
    fn check_root(&self, is_root: bool) -> Result<(), RequestError> {
        if self.status.enabled && is_root { Err(RequestError::InvalidAuthChange) } else { Ok(()) }
    }

    fn put_user(&mut self, name: &Bytes, user: User, sink: &mut RowSink<'_>) -> ChangeResult {
        let before = self.users.get(name).map(User::encode);
        let (key, row) = (user_key(name), user.encode());
        self.check_size(&key, before.as_ref(), &row)?;
        self.put(sink.index, key.clone(), before.as_ref(), row, sink.overlay);
        self.users.insert(key.slice(1..), user);
        Ok(true)
    }

    fn put_role(&mut self, name: &Bytes, role: Role, sink: &mut RowSink<'_>) -> ChangeResult {
        let before = self.roles.get(name).map(Role::encode);
        let (key, row) = (role_key(name), role.encode());
        self.check_size(&key, before.as_ref(), &row)?;
        self.put(sink.index, key.clone(), before.as_ref(), row, sink.overlay);
        self.roles.insert(key.slice(1..), role);
        Ok(true)
    }

    fn check_size(
        &self,
        key: &[u8],
        before: Option<&Bytes>,
        row: &[u8],
    ) -> Result<(), RequestError> {
        let before = before.map_or(0, |before| key.len() + before.len());
        let size_bytes = key.len() + row.len();
        let all = self.size_bytes - before + size_bytes;
        // A change that shrinks a row is never rejected.
        let is_growing = before < size_bytes;
        match is_growing && (size_bytes > ROW_SIZE_BYTES_MAX || all > AUTH_SIZE_BYTES_MAX) {
            true => Err(RequestError::AuthFull),
            false => Ok(()),
        }
    }
}

/// Whether a change increments the auth revision.
type ChangeResult = Result<bool, RequestError>;

impl Role {
    pub(super) fn permissions(&self) -> impl Iterator<Item = Permission> {
        self.permissions.iter().map(|((key, range_end), kind)| Permission {
            kind: *kind,
            key: key.clone(),
            range_end: range_end.clone(),
        })
    }

    /// Grants a permission, replacing any existing permission for the same range.
    pub(super) fn grant(&mut self, permission: Permission) {
        let Permission { kind, key, range_end } = permission;
        match self.permissions.insert((key.clone(), range_end.clone()), kind) {
            Some(_) => self.merge(),
            None => self.allow(kind, &key, &range_end),
        }
    }

    fn allow(&mut self, kind: PermissionKind, key: &Bytes, range_end: &Bytes) {
        if kind != PermissionKind::Write {
            self.readable.insert(key, range_end);
        }
        if kind != PermissionKind::Read {
            self.writable.insert(key, range_end);
        }
    }

    fn merge(&mut self) {
        (self.readable, self.writable) = (Ranges::default(), Ranges::default());
        let permissions: Vec<_> = self.permissions().collect();
        permissions.iter().for_each(|it| self.allow(it.kind, &it.key, &it.range_end));
    }
}
