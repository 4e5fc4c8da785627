//! Users and roles in etcd's buckets: `authpb.User`, `authpb.Role`, and two scalar values.
//!
//! kvraft and etcd hash passwords the same way, so passwords stay valid.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvraft_base::{DecodeError, DiskError, Records};
use kvraft_kv::{Accounts, AuthStatus, Password, Permission, PermissionKind};

use super::{
    AUTH, AUTH_ROLES, AUTH_USERS, BackupError, EtcdFile,
    protobuf::{Field, fields, put_bytes, put_number},
    row_error,
};
use crate::bolt::BoltWriter;

pub(super) const AUTH_ENABLED: &[u8] = b"authEnabled";
pub(super) const AUTH_REVISION: &[u8] = b"authRevision";

/// The name of the superuser and of its role. etcd requires both while authentication is on.
const ROOT: &str = "root";

/// Writes the three auth buckets, which are adjacent in name order.
pub(super) fn write_accounts(
    writer: &mut BoltWriter<'_>,
    records: &dyn Records,
) -> Result<(), BackupError> {
    let Accounts { status, users, roles } = Accounts::read(records)?;
    writer.bucket(AUTH)?;
    writer.put(AUTH_ENABLED, &[status.enabled.into()])?;
    writer.put(AUTH_REVISION, &status.revision.to_be_bytes())?;
    writer.bucket(AUTH_ROLES)?;
    for (name, permissions) in roles {
        let mut row = Vec::new();
        put_bytes(&mut row, 1, &name);
        for permission in permissions {
            put_bytes(&mut row, 2, &encode_permission(&permission));
        }
        writer.put(&name, &row)?;
    }
    writer.bucket(AUTH_USERS)?;
    users.into_iter().try_for_each(|user| write_user(writer, user))?;
    Ok(())
}

fn write_user(
    writer: &mut BoltWriter<'_>,
    (name, password, roles): (Bytes, Password, Vec<Bytes>),
) -> Result<(), DiskError> {
    let mut row = Vec::new();
    let mut options = Vec::new();
    put_bytes(&mut row, 1, &name);
    if !password.hash.is_empty() {
        put_bytes(&mut row, 2, &password.hash);
    }
    roles.iter().for_each(|role| put_bytes(&mut row, 3, role));
    put_number(&mut options, 1, password.none.into());
    put_bytes(&mut row, 4, &options);
    writer.put(&name, &row)
}

fn encode_permission(permission: &Permission) -> Vec<u8> {
    let mut row = Vec::new();
    put_number(&mut row, 1, permission.kind.number().unsigned_abs().into());
    put_bytes(&mut row, 2, &permission.key);
    if !permission.range_end.is_empty() {
        put_bytes(&mut row, 3, &permission.range_end);
    }
    row
}

/// Reads the users, roles and authentication status from an etcd file.
pub(super) fn read_accounts(file: &EtcdFile<'_>) -> Result<Accounts, BackupError> {
    let mut users = Vec::new();
    let mut roles = Vec::new();
    file.rows(AUTH_USERS, &mut |key, row| {
        users.push(read_user(key, row).map_err(row_error(AUTH_USERS, key))?);
        Ok(())
    })?;
    file.rows(AUTH_ROLES, &mut |key, row| {
        roles.push(read_role(key, row).map_err(row_error(AUTH_ROLES, key))?);
        Ok(())
    })?;
    let status = AuthStatus { enabled: file.has_auth, revision: file.auth_revision.max(1) };
    Ok(Accounts { status, users, roles })
}

/// Rejects accounts with which no user could administer the cluster.
pub(super) fn require_root(accounts: &Accounts) -> Result<(), BackupError> {
    let is_root = |(name, _, roles): &(Bytes, Password, Vec<Bytes>)| {
        name == ROOT && roles.iter().any(|role| role == ROOT)
    };
    match accounts.status.enabled && !accounts.users.iter().any(is_root) {
        true => Err(BackupError::NoRoot),
        false => Ok(()),
    }
}

fn read_user(name: &[u8], row: &[u8]) -> Result<(Bytes, Password, Vec<Bytes>), DecodeError> {
    let mut password = Password::default();
    let mut roles = Vec::new();
    let mut options = &[][..];
    fields(row, |number, field| match (number, field) {
        (2, Field::Bytes(hash)) => password.hash = Bytes::copy_from_slice(hash),
        (3, Field::Bytes(role)) => roles.push(Bytes::copy_from_slice(role)),
        (4, Field::Bytes(bytes)) => options = bytes,
        _ => {}
    })?;
    fields(options, |number, field| {
        password.none |= number == 1 && field != Field::Number(0);
    })?;
    Ok((Bytes::copy_from_slice(name), password, roles))
}

fn read_role(name: &[u8], row: &[u8]) -> Result<(Bytes, Vec<Permission>), DecodeError> {
    let mut rows = Vec::new();
    fields(row, |number, field| {
        if let (2, Field::Bytes(permission)) = (number, field) {
            rows.push(permission);
        }
    })?;
    // etcd can store several permissions for one range and grants their union, so merge them.
    let mut kinds = BTreeMap::new();
    for row in rows {
        let Some(Permission { kind, key, range_end }) = read_permission(row)? else { continue };
        let merged = kinds.entry((key, range_end)).or_insert(kind);
        if *merged != kind {
            *merged = PermissionKind::ReadWrite;
        }
    }
    let permission = |((key, range_end), kind)| Permission { kind, key, range_end };
    Ok((Bytes::copy_from_slice(name), kinds.into_iter().map(permission).collect()))
}

/// Returns `None` for an unknown permission kind, which etcd stores but which grants no access.
fn read_permission(row: &[u8]) -> Result<Option<Permission>, DecodeError> {
    let mut kind = 0;
    let mut key = Bytes::new();
    let mut range_end = Bytes::new();
    fields(row, |number, field| match (number, field) {
        (1, Field::Number(value)) => kind = value,
        (2, Field::Bytes(bytes)) => key = Bytes::copy_from_slice(bytes),
        (3, Field::Bytes(bytes)) => range_end = Bytes::copy_from_slice(bytes),
        _ => {}
    })?;
    let known = i32::try_from(kind).ok().and_then(PermissionKind::from_number);
    Ok(known.map(|kind| Permission { kind, key, range_end }))
}

#[cfg(test)]
mod tests {
    use PermissionKind::{Read, ReadWrite, Write};

    use super::*;

    #[test]
    fn permissions_for_one_range_are_merged() {
        let permission = |kind, range_end: &'static str| Permission {
            kind,
            key: "app".into(),
            range_end: range_end.into(),
        };
        for (kinds, merged) in [
            ([Read, Write], ReadWrite),
            ([Write, Read], ReadWrite),
            ([ReadWrite, Read], ReadWrite),
            ([Write, Write], Write),
        ] {
            let mut row = Vec::new();
            put_bytes(&mut row, 2, &encode_permission(&permission(Read, "")));
            for kind in kinds {
                put_bytes(&mut row, 2, &encode_permission(&permission(kind, "apq")));
            }
            // Kind 7 for the key "x".
            put_bytes(&mut row, 2, b"\x08\x07\x12\x01x");
            let (_, read) = read_role(b"role", &row).unwrap();
            assert_eq!(read, [permission(Read, ""), permission(merged, "apq")], "{kinds:?}");
        }
    }
}
