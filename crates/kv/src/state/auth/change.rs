//! Changes to users, roles and permissions, with the same checks as etcd in the same order.

use bytes::Bytes;
use kvraft_base::Index;

use super::{
    Auth, Role, User,
    merged_roles::MergedRoles,
    rows::{self, encode_state, role_key, state_key, user_key},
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
pub(crate) const AUTH_SIZE_BYTES_MAX: usize = 16 << 20;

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

        // The first change writes the state row, so that row exists if any row does.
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
        if has_changed {
            self.status.revision = self.status.revision.saturating_add(1);
            self.merged = MergedRoles::default();
        }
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
        let key = user_key(name);
        let user = User { password, since, ..User::default() };
        self.put_row(key.clone(), None, user.encode(), sink)?;

        // Take the name from the row key, because `name` would keep its log entry in memory.
        self.users.insert(key.slice(1..), user);
        Ok(true)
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
        let since = self.status.revision.saturating_add(1);
        self.edit_user(name, sink, |user| {
            if !user.password.none {
                user.password.hash = Bytes::copy_from_slice(hash);
            }
            user.since = since;
            Ok(true)
        })
    }

    fn grant_role(&mut self, name: &Bytes, role: &Bytes, sink: &mut RowSink<'_>) -> ChangeResult {
        let is_known = role == ROOT || self.roles.contains_key(role);
        self.edit_user(name, sink, |user| match is_known {
            true => Ok(user.roles.insert(Bytes::copy_from_slice(role))),
            false => Err(RequestError::RoleNotFound),
        })
    }

    fn revoke_role(&mut self, name: &Bytes, role: &Bytes, sink: &mut RowSink<'_>) -> ChangeResult {
        self.check_root(name == ROOT && role == ROOT)?;
        self.edit_user(name, sink, |user| {
            if user.roles.remove(role) { Ok(true) } else { Err(RequestError::RoleNotGranted) }
        })
    }

    fn add_role(&mut self, name: &Bytes, sink: &mut RowSink<'_>) -> ChangeResult {
        if name.is_empty() {
            return Err(RequestError::RoleEmpty);
        }
        if self.roles.contains_key(name) {
            return Err(RequestError::RoleExists);
        }
        let key = role_key(name);
        let role = Role::default();
        self.put_row(key.clone(), None, role.encode(), sink)?;

        // Take the name from the row key, because `name` would keep its log entry in memory.
        self.roles.insert(key.slice(1..), role);
        Ok(true)
    }

    fn delete_role(&mut self, name: &Bytes, sink: &mut RowSink<'_>) -> ChangeResult {
        self.check_root(name == ROOT)?;
        let role = self.roles.remove(name).ok_or(RequestError::RoleNotFound)?;
        self.delete(sink.index, role_key(name), &role.encode(), sink.overlay);
        let users = self.users.iter().filter(|(_, user)| user.roles.contains(name));
        for user in users.map(|(user, _)| user.clone()).collect::<Vec<_>>() {
            let revoked = self.edit_user(&user, sink, |user| Ok(user.roles.remove(name)));
            revoked.expect("a smaller row is never rejected");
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
        self.edit_role(name, sink, |role| {
            role.grant(Permission {
                kind: permission.kind,
                key: Bytes::copy_from_slice(&permission.key),
                range_end: Bytes::copy_from_slice(&permission.range_end),
            });
            Ok(())
        })
    }

    fn revoke_permission(
        &mut self,
        name: &Bytes,
        range: (Bytes, Bytes),
        sink: &mut RowSink<'_>,
    ) -> ChangeResult {
        self.edit_role(name, sink, |role| {
            role.permissions.remove(&range).ok_or(RequestError::PermissionNotGranted)?;
            role.merge_around(&range.0);
            Ok(())
        })
    }

    /// Rejects removing root's privileges while authentication is enabled, so that authentication
    /// can always be disabled again.
    fn check_root(&self, is_root: bool) -> Result<(), RequestError> {
        if self.status.enabled && is_root { Err(RequestError::InvalidAuthChange) } else { Ok(()) }
    }

    /// Changes a user in place. `edit` must change nothing if it fails.
    fn edit_user(
        &mut self,
        name: &Bytes,
        sink: &mut RowSink<'_>,
        edit: impl FnOnce(&mut User) -> ChangeResult,
    ) -> ChangeResult {
        let user = self.users.get_mut(name).ok_or(RequestError::UserNotFound)?;
        let before = user.encode();
        if !edit(user)? {
            return Ok(false);
        }
        let row = user.encode();
        self.put_row(user_key(name), Some(&before), row, sink)
    }

    /// Changes a role in place. `edit` must change nothing if it fails.
    fn edit_role(
        &mut self,
        name: &Bytes,
        sink: &mut RowSink<'_>,
        edit: impl FnOnce(&mut Role) -> Result<(), RequestError>,
    ) -> ChangeResult {
        let role = self.roles.get_mut(name).ok_or(RequestError::RoleNotFound)?;
        let before = role.encode();
        edit(role)?;
        let row = role.encode();
        self.put_row(role_key(name), Some(&before), row, sink)
    }

    /// Stores a user's or role's row. If it is too large, reverts the in-memory edit to `before`.
    fn put_row(
        &mut self,
        key: Bytes,
        before: Option<&Bytes>,
        row: Bytes,
        sink: &mut RowSink<'_>,
    ) -> ChangeResult {
        if let Err(full) = self.check_size(&key, before, &row) {
            if let Some(before) = before {
                self.set(rows::decode(&key, before).expect("this build encoded the row"));
            }
            return Err(full);
        }
        self.put(sink.index, key, before, row, sink.overlay);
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
        let total_bytes = self.size_bytes - before + size_bytes;
        // A change that shrinks a row is never rejected.
        let is_growing = before < size_bytes;
        let is_too_large = size_bytes > ROW_SIZE_BYTES_MAX || total_bytes > AUTH_SIZE_BYTES_MAX;
        if is_growing && is_too_large { Err(RequestError::AuthFull) } else { Ok(()) }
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
        if self.permissions.insert((key.clone(), range_end.clone()), kind).is_some() {
            self.merge_around(&key);
        }
        self.allow(kind, &key, &range_end);
    }

    /// Adds a range to the merged ranges, without recording it as a permission.
    pub(super) fn allow(&mut self, kind: PermissionKind, key: &Bytes, range_end: &Bytes) {
        if kind != PermissionKind::Write {
            self.readable.insert(key, range_end);
        }
        if kind != PermissionKind::Read {
            self.writable.insert(key, range_end);
        }
    }

    /// Rebuilds the merged ranges that contain `key`, after a permission that starts there has lost
    /// some access. Every permission in such a range also starts in it.
    fn merge_around(&mut self, key: &[u8]) {
        let Self { permissions, readable, writable } = self;
        for (ranges, excluded) in
            [(readable, PermissionKind::Write), (writable, PermissionKind::Read)]
        {
            let Some((first, end)) = ranges.remove_around(key) else { continue };
            let from_first = permissions.range((first, Bytes::new())..);
            let within =
                from_first.take_while(|((key, _), _)| end.as_ref().is_none_or(|end| key < end));
            for ((key, range_end), _) in within.filter(|(_, kind)| **kind != excluded) {
                ranges.insert(key, range_end);
            }
        }
    }
}
