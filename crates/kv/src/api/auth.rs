//! Auth requests and responses, and their encoding.

use bytes::Bytes;
use kvraft_base::{DecodeError, LeaseId, Reader, Writer};
use serde::{Deserialize, Serialize};

use crate::types::codec::unknown;

/// The name of the superuser and of the role that grants all permissions.
pub const ROOT: &[u8] = b"root";

/// The authentication status and auth revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct AuthStatus {
    /// Whether clients must authenticate.
    pub enabled: bool,
    /// Incremented by every change to users, roles and permissions. Starts at 1, as in etcd.
    pub revision: u64,
}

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

/// The identity behind a request, as authenticated by the server that the client is connected to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Requester {
    /// The user name, or empty for an anonymous client.
    pub user: Bytes,
    /// The auth revision at which the user was authenticated, or 0 if it never was.
    pub auth_revision: u64,
}

impl Requester {
    /// The server's own identity, which has all permissions.
    #[must_use]
    pub fn server() -> Self {
        Self { user: Bytes::from_static(ROOT), auth_revision: u64::MAX }
    }
}

/// The access that a permission grants. The numbers match etcd's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum PermissionKind {
    /// Read access.
    Read,
    /// Write and delete access.
    Write,
    /// Read and write access.
    ReadWrite,
}

impl PermissionKind {
    const ALL: [Self; 3] = [Self::Read, Self::Write, Self::ReadWrite];

    /// Converts from etcd's number.
    #[must_use]
    pub fn from_number(number: i32) -> Option<Self> {
        usize::try_from(number).ok().and_then(|number| Self::ALL.get(number)).copied()
    }

    /// etcd's number.
    #[must_use]
    pub fn number(self) -> i32 {
        self as i32
    }
}

/// A permission for a key or a range.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Permission {
    /// The access granted.
    pub kind: PermissionKind,
    /// First key.
    pub key: Bytes,
    /// Exclusive end, as in a range request.
    pub range_end: Bytes,
}

impl Permission {
    /// The permission of the `root` role, as etcd reports it.
    pub(crate) fn all() -> Self {
        let range_end = Bytes::from_static(b"\0");
        Self { kind: PermissionKind::ReadWrite, key: Bytes::new(), range_end }
    }

    /// Whether the permission covers any key: a single key, an open range, or a range that ends
    /// after its start.
    pub(crate) fn is_valid(&self) -> bool {
        let is_range = matches!(self.range_end.as_ref(), [] | [0]) || self.key < self.range_end;
        !self.key.is_empty() && is_range
    }

    pub(crate) fn encode(&self, writer: &mut Writer) {
        Self::encode_parts(self.kind, &self.key, &self.range_end, writer);
    }

    pub(crate) fn encode_parts(
        kind: PermissionKind,
        key: &[u8],
        range_end: &[u8],
        writer: &mut Writer,
    ) {
        let kind = u8::try_from(kind.number()).expect("a permission kind is at most 2");
        writer.u8(kind).bytes(key).bytes(range_end);
    }

    pub(crate) fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let kind = reader.u8("permission kind")?;
        let kind = PermissionKind::from_number(kind.into())
            .ok_or_else(|| unknown("permission kind", kind))?;
        let key = reader.bytes("permission key")?;
        Ok(Self { kind, key, range_end: reader.bytes("permission range_end")? })
    }
}

/// A user's login credentials.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Password {
    /// The password hash, computed by the API layer. An empty hash matches no password.
    pub hash: Bytes,
    /// Whether the user can log in only with a certificate.
    pub none: bool,
}

impl Password {
    pub(crate) fn encode(&self, writer: &mut Writer) {
        writer.bytes(&self.hash).bool(self.none);
    }

    pub(crate) fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self { hash: reader.bytes("password hash")?, none: reader.bool("no password")? })
    }
}

/// A change to users and roles. Only `root` may request one while authentication is enabled.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum AuthRequest {
    /// Enables authentication, starting with the next entry.
    Enable {
        /// The random key that signs tokens.
        token_key: Bytes,
    },
    /// Disables authentication.
    Disable,
    /// Adds a user.
    AddUser {
        /// The user name.
        name: Bytes,
        /// The user's credentials.
        password: Password,
    },
    /// Deletes a user.
    DeleteUser {
        /// The user name.
        name: Bytes,
    },
    /// Changes a user's password and invalidates all of the user's tokens.
    ChangePassword {
        /// The user name.
        name: Bytes,
        /// The hash of the new password.
        hash: Bytes,
    },
    /// Grants a role to a user.
    GrantRole {
        /// The user name.
        user: Bytes,
        /// The role name.
        role: Bytes,
    },
    /// Revokes a role from a user.
    RevokeRole {
        /// The user name.
        user: Bytes,
        /// The role name.
        role: Bytes,
    },
    /// Adds a role without permissions.
    AddRole {
        /// The role name.
        name: Bytes,
    },
    /// Deletes a role and revokes it from all users.
    DeleteRole {
        /// The role name.
        name: Bytes,
    },
    /// Grants a permission to a role.
    GrantPermission {
        /// The role name.
        role: Bytes,
        /// The permission, or `None` if the client omitted it.
        permission: Option<Permission>,
    },
    /// Revokes a role's permission for exactly this range.
    RevokePermission {
        /// The role name.
        role: Bytes,
        /// First key.
        key: Bytes,
        /// Exclusive end.
        range_end: Bytes,
    },
}

impl AuthRequest {
    /// The request's display name.
    #[must_use]
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Enable { .. } => "EnableAuth",
            Self::Disable => "DisableAuth",
            Self::AddUser { .. } => "AddUser",
            Self::DeleteUser { .. } => "DeleteUser",
            Self::ChangePassword { .. } => "ChangePassword",
            Self::GrantRole { .. } => "GrantRole",
            Self::RevokeRole { .. } => "RevokeRole",
            Self::AddRole { .. } => "AddRole",
            Self::DeleteRole { .. } => "DeleteRole",
            Self::GrantPermission { .. } => "GrantPermission",
            Self::RevokePermission { .. } => "RevokePermission",
        }
    }

    /// All client-supplied byte strings in the request.
    pub(crate) fn texts_mut(&mut self) -> Vec<&mut Bytes> {
        match self {
            Self::Disable => Vec::new(),
            Self::Enable { token_key: text }
            | Self::DeleteUser { name: text }
            | Self::AddRole { name: text }
            | Self::DeleteRole { name: text } => vec![text],
            Self::AddUser { name, password } => vec![name, &mut password.hash],
            Self::ChangePassword { name, hash } => vec![name, hash],
            Self::GrantRole { user, role } | Self::RevokeRole { user, role } => vec![user, role],
            Self::GrantPermission { role, permission: None } => vec![role],
            Self::GrantPermission { role, permission: Some(permission) } => {
                vec![role, &mut permission.key, &mut permission.range_end]
            }
            Self::RevokePermission { role, key, range_end } => vec![role, key, range_end],
        }
    }

    pub(crate) fn encode(&self, writer: &mut Writer) {
        match self {
            Self::Enable { token_key } => _ = writer.u8(1).bytes(token_key),
            Self::Disable => _ = writer.u8(2),
            Self::AddUser { name, password } => password.encode(writer.u8(3).bytes(name)),
            Self::DeleteUser { name } => _ = writer.u8(4).bytes(name),
            Self::ChangePassword { name, hash } => _ = writer.u8(5).bytes(name).bytes(hash),
            Self::GrantRole { user, role } => _ = writer.u8(6).bytes(user).bytes(role),
            Self::RevokeRole { user, role } => _ = writer.u8(7).bytes(user).bytes(role),
            Self::AddRole { name } => _ = writer.u8(8).bytes(name),
            Self::DeleteRole { name } => _ = writer.u8(9).bytes(name),
            Self::GrantPermission { role, permission } => {
                writer.u8(10).bytes(role).bool(permission.is_some());
                permission.iter().for_each(|permission| permission.encode(writer));
            }
            Self::RevokePermission { role, key, range_end } => {
                writer.u8(11).bytes(role).bytes(key).bytes(range_end);
            }
        }
    }

    pub(crate) fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let kind = reader.u8("auth request kind")?;
        if kind == 2 {
            return Ok(Self::Disable);
        }
        let name = reader.bytes("name")?;
        Ok(match kind {
            1 => Self::Enable { token_key: name },
            3 => Self::AddUser { name, password: Password::decode(reader)? },
            4 => Self::DeleteUser { name },
            5 => Self::ChangePassword { name, hash: reader.bytes("password hash")? },
            6 => Self::GrantRole { user: name, role: reader.bytes("role")? },
            7 => Self::RevokeRole { user: name, role: reader.bytes("role")? },
            8 => Self::AddRole { name },
            9 => Self::DeleteRole { name },
            10 => {
                let has_permission = reader.bool("has permission")?;
                let permission = has_permission.then(|| Permission::decode(reader)).transpose()?;
                Self::GrantPermission { role: name, permission }
            }
            11 => {
                let key = reader.bytes("permission key")?;
                let range_end = reader.bytes("permission range_end")?;
                Self::RevokePermission { role: name, key, range_end }
            }
            other => return Err(unknown("auth request kind", other)),
        })
    }
}

/// A query about users and roles.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum AuthQuery {
    /// Returns whether authentication is enabled. Requires no permission.
    Status,
    /// Lists all users.
    Users,
    /// Lists a user's roles.
    User {
        /// The user name.
        name: Bytes,
    },
    /// Lists all roles.
    Roles,
    /// Lists a role's permissions.
    Role {
        /// The role name.
        name: Bytes,
    },
    /// Returns the data needed to authenticate a user. Only the server itself may query it.
    Login {
        /// The user name.
        name: Bytes,
    },
}

impl AuthQuery {
    pub(crate) fn name_mut(&mut self) -> Option<&mut Bytes> {
        match self {
            Self::User { name } | Self::Role { name } | Self::Login { name } => Some(name),
            Self::Status | Self::Users | Self::Roles => None,
        }
    }

    pub(crate) fn encode(&self, writer: &mut Writer) {
        match self {
            Self::Status => writer.u8(1),
            Self::Users => writer.u8(2),
            Self::User { name } => writer.u8(3).bytes(name),
            Self::Roles => writer.u8(4),
            Self::Role { name } => writer.u8(5).bytes(name),
            Self::Login { name } => writer.u8(6).bytes(name),
        };
    }

    pub(crate) fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match reader.u8("auth query kind")? {
            1 => Self::Status,
            2 => Self::Users,
            3 => Self::User { name: reader.bytes("user")? },
            4 => Self::Roles,
            5 => Self::Role { name: reader.bytes("role")? },
            6 => Self::Login { name: reader.bytes("user")? },
            other => return Err(unknown("auth query kind", other)),
        })
    }
}

/// The response to an [`AuthQuery`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum AuthAnswer {
    /// The authentication status.
    Status(AuthStatus),
    /// User or role names, sorted.
    Names(Vec<Bytes>),
    /// A role's permissions, sorted by key.
    Permissions(Vec<Permission>),
    /// Login data, for the server itself.
    Login(Login),
}

/// The data that a server needs to authenticate a user.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Login {
    /// Whether authentication is enabled, and the auth revision of this data.
    pub status: AuthStatus,
    /// The key that signs tokens.
    pub token_key: Bytes,
    /// The user's credentials and the revision at which they were set, or `None` if the user does
    /// not exist.
    pub user: Option<(Password, u64)>,
}

/// Ranges: first key and exclusive end of each.
pub(crate) type Spans = Vec<(Bytes, Bytes)>;

/// An action that needs only a permission check, with no log entry or other query.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// An action open to any client that presents a user name, even if no such user exists.
    Any,
    /// An action restricted to `root`.
    Admin,
    /// Watching key ranges. The response reports for each range whether it is permitted.
    Watch(Spans),
    /// Keeping a lease alive, and with it all of its keys.
    KeepAlive {
        /// The lease id.
        lease: LeaseId,
    },
}

impl Action {
    pub(crate) fn encode(&self, writer: &mut Writer) {
        match self {
            Self::Any => _ = writer.u8(1),
            Self::Admin => _ = writer.u8(2),
            Self::Watch(spans) => {
                writer.u8(3).count(spans.len());
                spans.iter().for_each(|(key, end)| _ = writer.bytes(key).bytes(end));
            }
            Self::KeepAlive { lease } => _ = writer.u8(4).i64(lease.0),
        }
    }

    pub(crate) fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match reader.u8("action")? {
            1 => Self::Any,
            2 => Self::Admin,
            3 => {
                let count = reader.count("range count", 8)?;
                let span = |reader: &mut Reader| Ok((reader.bytes("key")?, reader.bytes("end")?));
                let spans = (0..count).map(|_| span(reader)).collect::<Result<_, DecodeError>>();
                Self::Watch(spans?)
            }
            4 => Self::KeepAlive { lease: LeaseId(reader.i64("lease")?) },
            other => return Err(unknown("action", other)),
        })
    }
}
