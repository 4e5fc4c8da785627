//! The encoding of users and roles in the table.
//!
//! | key | row |
//! |---|---|
//! | `s` | enabled flag, auth revision, token key |
//! | `u` and a name | a user: password hash, no-password flag, revision of the password, roles |
//! | `r` and a name | a role: its permissions |
//!
//! Each row begins with its version.

use std::collections::BTreeSet;

use bytes::Bytes;
use kvraft_base::{DecodeError, Reader, Writer};

use super::{Role, User};
use crate::{
    api::auth::{AuthStatus, Password, Permission},
    types::codec::{check_version, unknown},
};

pub(super) enum Row {
    State { status: AuthStatus, token_key: Bytes },
    User(Bytes, User),
    Role(Bytes, Role),
}

pub(super) fn state_key() -> Bytes {
    Bytes::from_static(&[STATE])
}

pub(super) fn user_key(name: &[u8]) -> Bytes {
    [&[USER], name].concat().into()
}

pub(super) fn role_key(name: &[u8]) -> Bytes {
    [&[ROLE], name].concat().into()
}

pub(super) fn encode_state(status: AuthStatus, token_key: &[u8]) -> Bytes {
    let mut writer = Writer::new();
    writer.u8(VERSION).bool(status.enabled).u64(status.revision).bytes(token_key);
    writer.finish()
}

impl User {
    pub(super) fn encode(&self) -> Bytes {
        let mut writer = Writer::new();
        self.password.encode(writer.u8(VERSION));
        writer.u64(self.since).count(self.roles.len());
        self.roles.iter().for_each(|role| _ = writer.bytes(role));
        writer.finish()
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let password = Password::decode(reader)?;
        let since = reader.u64("user since")?;
        let count = reader.count("role count", 4)?;
        let roles = (0..count).map(|_| reader.bytes("role")).collect::<Result<BTreeSet<_>, _>>()?;
        Ok(Self { password, since, roles })
    }
}

impl Role {
    pub(super) fn encode(&self) -> Bytes {
        let mut writer = Writer::new();
        writer.u8(VERSION).count(self.permissions.len());
        for ((key, range_end), kind) in &self.permissions {
            Permission::encode_parts(*kind, key, range_end, &mut writer);
        }
        writer.finish()
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let count = reader.count("permission count", 9)?;
        let mut role = Self::default();
        for _ in 0..count {
            role.grant(Permission::decode(reader)?);
        }
        Ok(role)
    }
}

pub(super) fn decode(key: &[u8], row: &[u8]) -> Result<Row, DecodeError> {
    let mut reader = Reader::new(Bytes::copy_from_slice(row));
    check_version(&mut reader, "auth row version", VERSION)?;
    let (kind, name) = key.split_first().unwrap_or((&0, &[]));
    let name = Bytes::copy_from_slice(name);
    let row = match *kind {
        STATE if name.is_empty() => {
            let enabled = reader.bool("enabled")?;
            let status = AuthStatus { enabled, revision: reader.u64("auth revision")? };
            Row::State { status, token_key: reader.bytes("token key")? }
        }
        USER => Row::User(name, User::decode(&mut reader)?),
        ROLE => Row::Role(name, Role::decode(&mut reader)?),
        other => return Err(unknown("auth row kind", other)),
    };
    reader.finish()?;
    Ok(row)
}

const VERSION: u8 = 1;
const STATE: u8 = b's';
const USER: u8 = b'u';
const ROLE: u8 = b'r';
