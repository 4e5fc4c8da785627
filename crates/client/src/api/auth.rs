//! Users, roles and permissions, as in etcd.
//!
//! Invariant: a change is sent at most once. If its outcome is unknown, the call returns
//! [`Error::Unknown`]; read the user or role to find out whether it was applied.

use bytes::Bytes;
use kvraft_proto::{
    authpb::{Permission, UserAddOptions},
    etcdserverpb::{
        AuthDisableRequest, AuthDisableResponse, AuthEnableRequest, AuthEnableResponse,
        AuthRoleAddRequest, AuthRoleAddResponse, AuthRoleDeleteRequest, AuthRoleDeleteResponse,
        AuthRoleGetRequest, AuthRoleGetResponse, AuthRoleGrantPermissionRequest,
        AuthRoleGrantPermissionResponse, AuthRoleListRequest, AuthRoleListResponse,
        AuthRoleRevokePermissionRequest, AuthRoleRevokePermissionResponse, AuthStatusRequest,
        AuthStatusResponse, AuthUserAddRequest, AuthUserAddResponse, AuthUserChangePasswordRequest,
        AuthUserChangePasswordResponse, AuthUserDeleteRequest, AuthUserDeleteResponse,
        AuthUserGetRequest, AuthUserGetResponse, AuthUserGrantRoleRequest,
        AuthUserGrantRoleResponse, AuthUserListRequest, AuthUserListResponse,
        AuthUserRevokeRoleRequest, AuthUserRevokeRoleResponse, AuthenticateResponse,
        auth_client::AuthClient,
    },
};
use kvraft_session::Kind;

use crate::{
    connection::{call::rpc, client::Client},
    error::Error,
};

/// Users, roles and permissions of a cluster; see [`Client::auth`].
#[derive(Clone, Debug)]
pub struct Auth(Client);

impl Client {
    /// Returns a handle for reading and changing users, roles and permissions.
    ///
    /// ```no_run
    /// # async fn run(client: kvraft_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use kvraft_client::{
    ///     Client, prefix_end,
    ///     proto::authpb::{Permission, permission::Type},
    /// };
    ///
    /// let auth = client.auth();
    /// auth.user_add("root", "a good password").await?;
    /// auth.role_add("root").await?;
    /// auth.user_grant_role("root", "root").await?;
    ///
    /// auth.role_add("web").await?;
    /// let permission = Permission {
    ///     perm_type: Type::Readwrite.into(),
    ///     key: "web/".into(),
    ///     range_end: prefix_end(b"web/"),
    /// };
    /// auth.role_grant_permission("web", permission).await?;
    /// auth.user_add("alice", "another password").await?;
    /// auth.user_grant_role("alice", "web").await?;
    /// auth.enable().await?;
    ///
    /// let alice = Client::builder().endpoints(["127.0.0.1:2379"]).user("alice", "another password");
    /// alice.build()?.put("web/color", "blue").await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn auth(&self) -> Auth {
        Auth(self.clone())
    }
}

impl Auth {
    /// Enables authentication. Requires a user `root` with the role `root`, which has all
    /// permissions.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn enable(&self) -> Result<AuthEnableResponse, Error> {
        let request = AuthEnableRequest {};
        self.0.call(Kind::Once, request, rpc!(AuthClient::new, auth_enable)).await
    }

    /// Disables authentication, so that all clients have full access.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn disable(&self) -> Result<AuthDisableResponse, Error> {
        let request = AuthDisableRequest {};
        self.0.call(Kind::Once, request, rpc!(AuthClient::new, auth_disable)).await
    }

    /// Whether authentication is on.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn status(&self) -> Result<AuthStatusResponse, Error> {
        let request = AuthStatusRequest {};
        self.0.call(Kind::Repeatable, request, rpc!(AuthClient::new, auth_status)).await
    }

    /// Logs in and returns a token for use elsewhere. A client with
    /// [`Builder::user`](crate::Builder::user) logs in automatically.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn authenticate(
        &self,
        name: impl Into<String>,
        password: impl Into<String>,
    ) -> Result<AuthenticateResponse, Error> {
        self.0.authenticate(name.into(), password.into()).await
    }

    /// Adds a user with a password.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn user_add(
        &self,
        name: impl Into<String>,
        password: impl Into<String>,
    ) -> Result<AuthUserAddResponse, Error> {
        let request = AuthUserAddRequest {
            name: name.into(),
            password: password.into(),
            ..AuthUserAddRequest::default()
        };
        self.0.call(Kind::Once, request, rpc!(AuthClient::new, user_add)).await
    }

    /// Adds a user who can authenticate only with a certificate.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn user_add_without_password(
        &self,
        name: impl Into<String>,
    ) -> Result<AuthUserAddResponse, Error> {
        let request = AuthUserAddRequest {
            name: name.into(),
            options: Some(UserAddOptions { no_password: true }),
            ..AuthUserAddRequest::default()
        };
        self.0.call(Kind::Once, request, rpc!(AuthClient::new, user_add)).await
    }

    /// The roles of a user.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn user_get(&self, name: impl Into<String>) -> Result<AuthUserGetResponse, Error> {
        let request = AuthUserGetRequest { name: name.into() };
        self.0.call(Kind::Repeatable, request, rpc!(AuthClient::new, user_get)).await
    }

    /// All users.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn user_list(&self) -> Result<AuthUserListResponse, Error> {
        let request = AuthUserListRequest {};
        self.0.call(Kind::Repeatable, request, rpc!(AuthClient::new, user_list)).await
    }

    /// Removes a user.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn user_delete(
        &self,
        name: impl Into<String>,
    ) -> Result<AuthUserDeleteResponse, Error> {
        let request = AuthUserDeleteRequest { name: name.into() };
        self.0.call(Kind::Once, request, rpc!(AuthClient::new, user_delete)).await
    }

    /// Changes a user's password.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn user_change_password(
        &self,
        name: impl Into<String>,
        password: impl Into<String>,
    ) -> Result<AuthUserChangePasswordResponse, Error> {
        let request = AuthUserChangePasswordRequest {
            name: name.into(),
            password: password.into(),
            ..AuthUserChangePasswordRequest::default()
        };
        self.0.call(Kind::Once, request, rpc!(AuthClient::new, user_change_password)).await
    }

    /// Grants a role to a user.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn user_grant_role(
        &self,
        user: impl Into<String>,
        role: impl Into<String>,
    ) -> Result<AuthUserGrantRoleResponse, Error> {
        let request = AuthUserGrantRoleRequest { user: user.into(), role: role.into() };
        self.0.call(Kind::Once, request, rpc!(AuthClient::new, user_grant_role)).await
    }

    /// Revokes a role from a user.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn user_revoke_role(
        &self,
        user: impl Into<String>,
        role: impl Into<String>,
    ) -> Result<AuthUserRevokeRoleResponse, Error> {
        let request = AuthUserRevokeRoleRequest { name: user.into(), role: role.into() };
        self.0.call(Kind::Once, request, rpc!(AuthClient::new, user_revoke_role)).await
    }

    /// Adds a role, which has no permissions yet.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn role_add(&self, name: impl Into<String>) -> Result<AuthRoleAddResponse, Error> {
        let request = AuthRoleAddRequest { name: name.into() };
        self.0.call(Kind::Once, request, rpc!(AuthClient::new, role_add)).await
    }

    /// The permissions of a role.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn role_get(&self, role: impl Into<String>) -> Result<AuthRoleGetResponse, Error> {
        let request = AuthRoleGetRequest { role: role.into() };
        self.0.call(Kind::Repeatable, request, rpc!(AuthClient::new, role_get)).await
    }

    /// All roles.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn role_list(&self) -> Result<AuthRoleListResponse, Error> {
        let request = AuthRoleListRequest {};
        self.0.call(Kind::Repeatable, request, rpc!(AuthClient::new, role_list)).await
    }

    /// Deletes a role and revokes it from all users.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn role_delete(
        &self,
        role: impl Into<String>,
    ) -> Result<AuthRoleDeleteResponse, Error> {
        let request = AuthRoleDeleteRequest { role: role.into() };
        self.0.call(Kind::Once, request, rpc!(AuthClient::new, role_delete)).await
    }

    /// Grants a role read or write access to a key or range, replacing its previous permission for
    /// that key or range.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn role_grant_permission(
        &self,
        role: impl Into<String>,
        permission: Permission,
    ) -> Result<AuthRoleGrantPermissionResponse, Error> {
        let request = AuthRoleGrantPermissionRequest { name: role.into(), perm: Some(permission) };
        self.0.call(Kind::Once, request, rpc!(AuthClient::new, role_grant_permission)).await
    }

    /// Revokes a role's permission for exactly this `key` and `range_end`. For a single key,
    /// `range_end` is empty.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn role_revoke_permission(
        &self,
        role: impl Into<String>,
        key: impl Into<Bytes>,
        range_end: impl Into<Bytes>,
    ) -> Result<AuthRoleRevokePermissionResponse, Error> {
        let request = AuthRoleRevokePermissionRequest {
            role: role.into(),
            key: key.into(),
            range_end: range_end.into(),
        };
        self.0.call(Kind::Once, request, rpc!(AuthClient::new, role_revoke_permission)).await
    }
}
