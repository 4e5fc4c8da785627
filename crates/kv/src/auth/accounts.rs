//! Bulk export and import of users and roles, for backup and restore.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvraft_base::{Damage, DecodeError, Records, TableId, TableOp};

use super::{Auth, AuthStatus, Password, Permission, Role, User, rows};
use crate::{load::scan, span::Span};

/// All users and roles, and the authentication status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Accounts {
    /// Whether authentication is enabled, and the auth revision.
    pub status: AuthStatus,
    /// Name, password and roles of each user.
    pub users: Vec<(Bytes, Password, Vec<Bytes>)>,
    /// Name and permissions of each role.
    pub roles: Vec<(Bytes, Vec<Permission>)>,
}

impl Accounts {
    /// Reads the accounts from a table.
    ///
    /// # Errors
    /// [`Damage`].
    pub fn read(records: &dyn Records) -> Result<Self, Damage> {
        let mut auth = Auth::default();
        scan(records, TableId::Auth, &mut |key, row| auth.load(key, row))?;
        Ok(Self::of(auth))
    }

    /// Decodes rows of the auth table.
    pub(crate) fn decode<'a>(
        rows: impl IntoIterator<Item = (&'a Bytes, &'a Bytes)>,
    ) -> Result<Self, DecodeError> {
        let mut auth = Auth::default();
        rows.into_iter().try_for_each(|(key, row)| auth.load(key, row))?;
        Ok(Self::of(auth))
    }

    /// Decodes only the status from rows of the auth table.
    pub(crate) fn decode_status(rows: &BTreeMap<Bytes, Bytes>) -> Result<AuthStatus, DecodeError> {
        Ok(Self::decode(rows.get_key_value(&rows::state_key()))?.status)
    }

    /// Returns a row of the auth table without the secret that signs tokens.
    pub(crate) fn without_token_key(key: &Bytes, row: &Bytes) -> Bytes {
        if *key != rows::state_key() {
            return row.clone();
        }
        let state = Self::decode([(key, row)]).expect("this build encoded the row");
        rows::encode_state(state.status, &[])
    }

    pub(crate) fn of(auth: Auth) -> Self {
        let user =
            |(name, user): (Bytes, User)| (name, user.password, user.roles.into_iter().collect());
        let role = |(name, role): (Bytes, Role)| (name, role.permissions().collect());
        Self {
            status: auth.status,
            users: auth.users.into_iter().map(user).collect(),
            roles: auth.roles.into_iter().map(role).collect(),
        }
    }

    /// The accounts' rows for a new state. They include no token signing key: a key derived from
    /// the accounts could be computed by anyone who has a copy of them. A random key is generated
    /// at the first login.
    #[must_use]
    pub fn rows(self) -> Vec<TableOp> {
        let status = self.status;
        let users = self.users.into_iter().map(|(name, password, roles)| {
            let user =
                User { password, since: status.revision, roles: roles.into_iter().collect() };
            (rows::user_key(&name), user.encode())
        });
        let roles = self.roles.into_iter().map(|(name, permissions)| {
            let mut role = Role::default();
            // Skip empty ranges, which older versions of etcd could grant. Merging one would hide
            // the role's other permissions.
            let holds_keys = |it: &Permission| Span::new(&it.key, &it.range_end).bounds().is_some();
            permissions.into_iter().filter(holds_keys).for_each(|it| role.grant(it));
            (rows::role_key(&name), role.encode())
        });
        let state = (rows::state_key(), rows::encode_state(status, &[]));
        let rows = users.chain(roles).chain([state]);
        rows.map(|(key, value)| TableOp::Put { table: TableId::Auth, key, value }).collect()
    }
}
