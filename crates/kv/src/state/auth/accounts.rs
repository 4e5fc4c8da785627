//! Bulk export and import of users and roles, for backup and restore.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvraft_base::{Damage, DecodeError, LeaseId, Records, TableId, TableOp};

use super::{Auth, Role, User, rows};
use crate::{
    api::{
        auth::{Accounts, AuthStatus, Permission},
        metadata::Metadata,
    },
    types::{damage::scan, span::Span},
};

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

impl Metadata {
    /// Combines accounts with leases, given as id and granted TTL in seconds.
    #[must_use]
    pub fn new(accounts: Accounts, leases: BTreeMap<LeaseId, i64>) -> Self {
        let rows = accounts.rows().into_iter().filter_map(|op| match op {
            TableOp::Put { key, value, .. } => Some((key, value)),
            TableOp::Delete { .. } => None,
        });
        Self { auth_rows: rows.collect(), leases }
    }

    /// Decodes the users, roles and authentication switch.
    ///
    /// # Errors
    /// [`DecodeError`] when a row is invalid.
    pub fn accounts(&self) -> Result<Accounts, DecodeError> {
        Accounts::decode(&self.auth_rows)
    }

    /// Decodes the authentication switch and the auth revision.
    ///
    /// # Errors
    /// [`DecodeError`] when their row is invalid.
    pub fn auth_status(&self) -> Result<AuthStatus, DecodeError> {
        Accounts::decode_status(&self.auth_rows)
    }
}
