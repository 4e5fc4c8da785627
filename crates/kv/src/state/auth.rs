//! Users, roles and permissions.
//!
//! All of this is replicated state. [`permit`](Auth::permit) authorizes each entry against the
//! state at that entry, so every member reaches the same decision.
//!
//! Invariants:
//! - nothing is denied while authentication is disabled;
//! - as in etcd, every change increments the auth revision, so a server can detect that a client's
//!   authentication may be stale;
//! - passwords arrive as hashes and are verified by the API layer;
//! - the total size of users and roles is bounded.
//!
//! See `rows` for the layout of [`TableId::Auth`].

mod accounts;
mod change;
mod merged_roles;
mod permit;
mod ranges;
mod rows;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvraft_base::{DecodeError, Index, TableId, checksum, mix};
use serde::{Deserialize, Serialize};

pub(crate) use self::permit::Operation;
use self::{merged_roles::MergedRoles, ranges::Ranges};
use crate::{
    api::{
        auth::{
            AuthAnswer, AuthQuery, AuthStatus, Login, Password, Permission, PermissionKind, ROOT,
        },
        request_error::RequestError,
    },
    state::overlay::Overlay,
    types::visits,
};

/// The users, roles and authentication status.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Auth {
    status: AuthStatus,
    /// Signs tokens. It is regenerated whenever authentication is enabled, which invalidates all
    /// older tokens.
    token_key: Bytes,
    users: BTreeMap<Bytes, User>,
    roles: BTreeMap<Bytes, Role>,
    /// The total size of all rows, in bytes.
    size_bytes: usize,
    /// A digest of all rows, or 0 if there are none.
    digest: u64,
    #[serde(skip)]
    merged: MergedRoles,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct User {
    password: Password,
    /// The auth revision at which the password was last set. Older tokens are invalid.
    since: u64,
    roles: BTreeSet<Bytes>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Role {
    /// The permission kind for each range, keyed by its first key and its end.
    permissions: BTreeMap<(Bytes, Bytes), PermissionKind>,
    /// The merged ranges of `permissions`.
    readable: Ranges,
    writable: Ranges,
}

impl Default for Auth {
    fn default() -> Self {
        Self {
            status: AuthStatus { enabled: false, revision: 1 },
            token_key: Bytes::new(),
            users: BTreeMap::new(),
            roles: BTreeMap::new(),
            size_bytes: 0,
            digest: 0,
            merged: MergedRoles::default(),
        }
    }
}

impl User {
    fn is_root(&self) -> bool {
        self.roles.contains(ROOT)
    }
}

impl Auth {
    pub(crate) fn status(&self) -> AuthStatus {
        self.status
    }

    /// A digest of the auth state, or 0 if auth has never been used.
    pub(crate) fn digest(&self) -> u64 {
        self.digest
    }

    pub(crate) fn answer(&self, query: &AuthQuery) -> Result<AuthAnswer, RequestError> {
        let user = |name: &Bytes| self.users.get(name);
        Ok(match query {
            AuthQuery::Status => AuthAnswer::Status(self.status),
            AuthQuery::Users => AuthAnswer::Names(self.users.keys().cloned().collect()),
            AuthQuery::Roles => AuthAnswer::Names(self.roles.keys().cloned().collect()),
            AuthQuery::User { name } => {
                let user = user(name).ok_or(RequestError::UserNotFound)?;
                AuthAnswer::Names(user.roles.iter().cloned().collect())
            }
            AuthQuery::Role { name } => {
                let role = self.roles.get(name).ok_or(RequestError::RoleNotFound)?;
                AuthAnswer::Permissions(match name.as_ref() {
                    ROOT => vec![Permission::all()],
                    _ => role.permissions().collect(),
                })
            }
            AuthQuery::Login { name } => AuthAnswer::Login(Login {
                status: self.status,
                token_key: self.token_key.clone(),
                user: user(name).map(|user| (user.password.clone(), user.since)),
            }),
        })
    }

    fn roles_of<'a>(&'a self, user: &'a User) -> impl Iterator<Item = &'a Role> {
        user.roles.iter().inspect(|_| visits::record()).filter_map(|name| self.roles.get(name))
    }

    /// Writes a row as part of the entry at `index`, and updates the size and digest.
    fn put(
        &mut self,
        index: Index,
        key: Bytes,
        before: Option<&Bytes>,
        row: Bytes,
        overlay: &mut Overlay,
    ) {
        self.remove_from_totals(&key, before);
        self.add_to_totals(&key, &row);
        overlay.put(index, TableId::Auth, key, row);
    }

    fn delete(&mut self, index: Index, key: Bytes, before: &Bytes, overlay: &mut Overlay) {
        self.remove_from_totals(&key, Some(before));
        overlay.delete(index, TableId::Auth, key);
    }

    fn add_to_totals(&mut self, key: &[u8], row: &[u8]) {
        self.size_bytes += key.len() + row.len();
        self.digest = self.digest.wrapping_add(digest(key, row));
    }

    fn remove_from_totals(&mut self, key: &[u8], row: Option<&Bytes>) {
        if let Some(row) = row {
            self.size_bytes -= key.len() + row.len();
            self.digest = self.digest.wrapping_sub(digest(key, row));
        }
    }

    /// Loads one row from the table.
    pub(crate) fn load(&mut self, key: &[u8], row: &[u8]) -> Result<(), DecodeError> {
        self.set(rows::decode(key, row)?);
        self.add_to_totals(key, row);
        Ok(())
    }

    fn set(&mut self, row: rows::Row) {
        match row {
            rows::Row::State { status, token_key } => {
                self.status = status;
                self.token_key = token_key;
            }
            rows::Row::User(name, user) => drop(self.users.insert(name, user)),
            rows::Row::Role(name, role) => drop(self.roles.insert(name, role)),
        }
    }
}

fn digest(key: &[u8], row: &[u8]) -> u64 {
    mix(mix(u64::from(checksum(key)) << 32 | key.len() as u64) ^ u64::from(checksum(row)))
}
