//! The `etcdserverpb.Auth` service: users, roles and login.
//!
//! Passwords never leave this layer. Only their hashes are replicated and written to the log.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use kvraft_kv::{
    Action, Answer, AuthAnswer, AuthQuery, AuthRequest, Password, Permission, PermissionKind,
    Query, Request, RequestError, Response, VERSION_AUTH,
};
use kvraft_proto::{
    authpb,
    etcdserverpb::{self as pb, auth_server::Auth},
};
use kvraft_replica::policy::tokens::{LoginError, expected_password};
use tonic::Status;

use super::{GrpcRequest, GrpcResult, Service, errors, expect_reply};
use crate::{
    api::{
        audit,
        auth::{HashError, Tokens},
    },
    runtime::request_memory::Urgency,
};

type Header = Option<pb::ResponseHeader>;

/// The size of the token signing key, equal to the output size of the signing hash.
const TOKEN_KEY_SIZE_BYTES: usize = 32;

impl Service {
    /// Proposes a change to users or roles, and waits until it is applied.
    pub(super) async fn change_auth(&self, request: AuthRequest) -> Result<Header, Status> {
        self.wait_for_version(VERSION_AUTH).await?;
        let response = self.propose(Request::Auth(request), 0, None).await?;
        expect_reply!(Response::Auth { revision } = response);
        Ok(self.header(revision))
    }

    async fn query_auth(&self, query: AuthQuery) -> Result<(Header, AuthAnswer), Status> {
        let answer = self.query(Query::Auth(query), true).await?;
        expect_reply!(Answer::Auth { revision, answer } = answer);
        Ok((self.header(revision), answer))
    }

    async fn query_names(&self, query: AuthQuery) -> Result<(Header, Vec<String>), Status> {
        expect_reply!((header, AuthAnswer::Names(names)) = self.query_auth(query).await?);
        Ok((header, names.iter().map(text).collect()))
    }

    /// Hashes a new password. Checks permission first, because hashing is expensive.
    async fn hash(&self, password: String) -> Result<Bytes, Status> {
        self.permit(Action::Admin).await?;
        self.0.passwords.hash(password).await.map_err(hash_error)
    }

    /// Fails if the user logs in only with a certificate. The state machine, like etcd's, accepts a
    /// new password for such a user and discards it.
    async fn check_password_user(&self, name: Bytes) -> Result<(), Status> {
        self.permit(Action::Admin).await?;
        let login = self.login(name, Urgency::Ordinary).await?;
        if login.user.is_some_and(|(password, _)| password.none) {
            return Err(Status::failed_precondition(
                "kvraft: a no-password user logs in only with a certificate, and cannot get a \
                 password; add a user with a password, and grant it the same roles",
            ));
        }
        Ok(())
    }
}

/// Decodes a hash that the client has computed. As in etcd, it is base64, and may be empty.
fn decode_hash(encoded: &str) -> Result<Bytes, Status> {
    let is_bcrypt = |hash: &String| hash.is_empty() || hash.parse::<bcrypt::HashParts>().is_ok();
    let hash = STANDARD.decode(encoded).ok().and_then(|hash| String::from_utf8(hash).ok());
    let invalid = || Status::invalid_argument("kvraft: hashedPassword is not a base64 bcrypt hash");
    hash.filter(is_bcrypt).map(Bytes::from).ok_or_else(invalid)
}

pub(super) fn random_token_key() -> Result<Bytes, Status> {
    let mut key = [0; TOKEN_KEY_SIZE_BYTES];
    let filled = ring::rand::SecureRandom::fill(&ring::rand::SystemRandom::new(), &mut key);
    filled.map_err(|_| Status::internal("kvraft: the system random number generator failed"))?;
    Ok(Bytes::copy_from_slice(&key))
}

#[tonic::async_trait]
impl Auth for Service {
    async fn auth_enable(
        &self,
        _: GrpcRequest<pb::AuthEnableRequest>,
    ) -> GrpcResult<pb::AuthEnableResponse> {
        let header =
            self.change_auth(AuthRequest::Enable { token_key: random_token_key()? }).await?;
        Ok(tonic::Response::new(pb::AuthEnableResponse { header }))
    }

    async fn auth_disable(
        &self,
        _: GrpcRequest<pb::AuthDisableRequest>,
    ) -> GrpcResult<pb::AuthDisableResponse> {
        let header = self.change_auth(AuthRequest::Disable).await?;
        Ok(tonic::Response::new(pb::AuthDisableResponse { header }))
    }

    async fn auth_status(
        &self,
        _: GrpcRequest<pb::AuthStatusRequest>,
    ) -> GrpcResult<pb::AuthStatusResponse> {
        let answer = self.query_auth(AuthQuery::Status).await?;
        expect_reply!((header, AuthAnswer::Status(status)) = answer);
        Ok(tonic::Response::new(pb::AuthStatusResponse {
            header,
            enabled: status.enabled,
            auth_revision: status.revision,
        }))
    }

    async fn authenticate(
        &self,
        request: GrpcRequest<pb::AuthenticateRequest>,
    ) -> GrpcResult<pb::AuthenticateResponse> {
        let pb::AuthenticateRequest { name, password } = request.into_inner();
        let read_login = || self.login_or_delegate(name.clone().into());
        let mut login = read_login().await.map_err(errors::login_unavailable)?;
        // Authentication is enabled, but no key signs tokens yet. Enabling it again stores one.
        if expected_password(&login) == Err(LoginError::KeyMissing) {
            let enable = AuthRequest::Enable { token_key: random_token_key()? };
            Self::as_server(self.change_auth(enable)).await?;
            login = read_login().await.map_err(errors::login_unavailable)?;
        }
        // An unknown name may be a password that was typed into the wrong field.
        if login.user.is_some() {
            audit::note(|record| record.user = Some((Bytes::from(name.clone()), "password")));
        }
        let (hash, since) = expected_password(&login).map_err(|error| match error {
            LoginError::Disabled => errors::auth_not_enabled(),
            LoginError::KeyMissing | LoginError::UnknownUser => errors::auth_failed(),
            LoginError::NoPassword => errors::no_password(),
        })?;
        let matches = self.0.passwords.matches(password, hash).await;
        if !matches.map_err(hash_error).map_err(errors::login_unavailable)? {
            tracing::info!(user = %name, "authentication failed: wrong password");
            return Err(errors::auth_failed());
        }
        let now_ms = crate::os::wall_ms();
        // If the password has changed since `login` was read, the token issued here is already
        // invalid.
        let token = match &*self.0.tokens {
            Tokens::Simple(tokens) => tokens.create(name.as_bytes(), since, &login, now_ms),
            Tokens::Jwt(jwt) => {
                let token = jwt.issue(&name, login.status.revision, now_ms);
                token.ok_or_else(errors::cannot_sign)?
            }
        };
        let header = self.current_header();
        Ok(tonic::Response::new(pb::AuthenticateResponse { header, token }))
    }

    async fn user_add(
        &self,
        request: GrpcRequest<pb::AuthUserAddRequest>,
    ) -> GrpcResult<pb::AuthUserAddResponse> {
        let pb::AuthUserAddRequest { name, password, options, .. } = request.into_inner();
        let has_no_password = options.is_some_and(|options| options.no_password);
        let hash = if has_no_password { Bytes::new() } else { self.hash(password.clone()).await? };
        // `hash` has checked the caller's permission.
        if !has_no_password && self.repeats_root_setup(&name, &password).await {
            let header = self.current_header();
            return Ok(tonic::Response::new(pb::AuthUserAddResponse { header }));
        }
        let password = Password { hash, none: has_no_password };
        let request = AuthRequest::AddUser { name: name.into(), password };
        let header = self.change_auth(request).await?;
        Ok(tonic::Response::new(pb::AuthUserAddResponse { header }))
    }

    async fn user_get(
        &self,
        request: GrpcRequest<pb::AuthUserGetRequest>,
    ) -> GrpcResult<pb::AuthUserGetResponse> {
        let name = request.into_inner().name.into();
        let (header, roles) = self.query_names(AuthQuery::User { name }).await?;
        Ok(tonic::Response::new(pb::AuthUserGetResponse { header, roles }))
    }

    async fn user_list(
        &self,
        _: GrpcRequest<pb::AuthUserListRequest>,
    ) -> GrpcResult<pb::AuthUserListResponse> {
        let (header, users) = self.query_names(AuthQuery::Users).await?;
        Ok(tonic::Response::new(pb::AuthUserListResponse { header, users }))
    }

    async fn user_delete(
        &self,
        request: GrpcRequest<pb::AuthUserDeleteRequest>,
    ) -> GrpcResult<pb::AuthUserDeleteResponse> {
        let name = request.into_inner().name.into();
        let header = self.change_auth(AuthRequest::DeleteUser { name }).await?;
        Ok(tonic::Response::new(pb::AuthUserDeleteResponse { header }))
    }

    async fn user_change_password(
        &self,
        request: GrpcRequest<pb::AuthUserChangePasswordRequest>,
    ) -> GrpcResult<pb::AuthUserChangePasswordResponse> {
        let pb::AuthUserChangePasswordRequest { name, password, hashed_password } =
            request.into_inner();
        let name = Bytes::from(name);
        // As in etcd, a request with neither a password nor a hash disables password login.
        let hash = match password.is_empty() {
            true => decode_hash(&hashed_password)?,
            false => self.hash(password).await?,
        };
        if !hash.is_empty() {
            self.check_password_user(name.clone()).await?;
        }
        let request = AuthRequest::ChangePassword { name, hash };
        let header = self.change_auth(request).await?;
        Ok(tonic::Response::new(pb::AuthUserChangePasswordResponse { header }))
    }

    async fn user_grant_role(
        &self,
        request: GrpcRequest<pb::AuthUserGrantRoleRequest>,
    ) -> GrpcResult<pb::AuthUserGrantRoleResponse> {
        let pb::AuthUserGrantRoleRequest { user, role } = request.into_inner();
        let request = AuthRequest::GrantRole { user: user.into(), role: role.into() };
        let header = self.change_auth(request).await?;
        Ok(tonic::Response::new(pb::AuthUserGrantRoleResponse { header }))
    }

    async fn user_revoke_role(
        &self,
        request: GrpcRequest<pb::AuthUserRevokeRoleRequest>,
    ) -> GrpcResult<pb::AuthUserRevokeRoleResponse> {
        let pb::AuthUserRevokeRoleRequest { name, role } = request.into_inner();
        let request = AuthRequest::RevokeRole { user: name.into(), role: role.into() };
        let header = self.change_auth(request).await?;
        Ok(tonic::Response::new(pb::AuthUserRevokeRoleResponse { header }))
    }

    async fn role_add(
        &self,
        request: GrpcRequest<pb::AuthRoleAddRequest>,
    ) -> GrpcResult<pb::AuthRoleAddResponse> {
        let name = request.into_inner().name.into();
        let header = self.change_auth(AuthRequest::AddRole { name }).await?;
        Ok(tonic::Response::new(pb::AuthRoleAddResponse { header }))
    }

    async fn role_get(
        &self,
        request: GrpcRequest<pb::AuthRoleGetRequest>,
    ) -> GrpcResult<pb::AuthRoleGetResponse> {
        let name = request.into_inner().role.into();
        let answer = self.query_auth(AuthQuery::Role { name }).await?;
        expect_reply!((header, AuthAnswer::Permissions(permissions)) = answer);
        let perm = permissions.into_iter().map(permission_to_proto).collect();
        Ok(tonic::Response::new(pb::AuthRoleGetResponse { header, perm }))
    }

    async fn role_list(
        &self,
        _: GrpcRequest<pb::AuthRoleListRequest>,
    ) -> GrpcResult<pb::AuthRoleListResponse> {
        let (header, roles) = self.query_names(AuthQuery::Roles).await?;
        Ok(tonic::Response::new(pb::AuthRoleListResponse { header, roles }))
    }

    async fn role_delete(
        &self,
        request: GrpcRequest<pb::AuthRoleDeleteRequest>,
    ) -> GrpcResult<pb::AuthRoleDeleteResponse> {
        let name = request.into_inner().role.into();
        let header = self.change_auth(AuthRequest::DeleteRole { name }).await?;
        Ok(tonic::Response::new(pb::AuthRoleDeleteResponse { header }))
    }

    async fn role_grant_permission(
        &self,
        request: GrpcRequest<pb::AuthRoleGrantPermissionRequest>,
    ) -> GrpcResult<pb::AuthRoleGrantPermissionResponse> {
        let pb::AuthRoleGrantPermissionRequest { name, perm } = request.into_inner();
        let permission = perm.map(permission_from_proto).transpose()?;
        let request = AuthRequest::GrantPermission { role: name.into(), permission };
        let header = self.change_auth(request).await?;
        Ok(tonic::Response::new(pb::AuthRoleGrantPermissionResponse { header }))
    }

    async fn role_revoke_permission(
        &self,
        request: GrpcRequest<pb::AuthRoleRevokePermissionRequest>,
    ) -> GrpcResult<pb::AuthRoleRevokePermissionResponse> {
        let pb::AuthRoleRevokePermissionRequest { role, key, range_end } = request.into_inner();
        let request = AuthRequest::RevokePermission { role: role.into(), key, range_end };
        let header = self.change_auth(request).await?;
        Ok(tonic::Response::new(pb::AuthRoleRevokePermissionResponse { header }))
    }
}

/// Converts a user or role name to a string. Nothing is lost, because names are always valid UTF-8.
fn text(name: &Bytes) -> String {
    String::from_utf8_lossy(name).into_owned()
}

fn permission_to_proto(permission: Permission) -> authpb::Permission {
    let Permission { kind, key, range_end } = permission;
    authpb::Permission { perm_type: kind.number(), key, range_end }
}

/// Rejects an unknown permission type. etcd stores it, but grants nothing for it.
fn permission_from_proto(permission: authpb::Permission) -> Result<Permission, Status> {
    let authpb::Permission { perm_type, key, range_end } = permission;
    let kind = PermissionKind::from_number(perm_type);
    let kind = kind.ok_or_else(|| errors::refused(RequestError::PermissionNotGiven))?;
    Ok(Permission { kind, key, range_end })
}

fn hash_error(why: HashError) -> Status {
    match why {
        HashError::Busy => errors::failed(kvraft_replica::Failure::Busy),
        HashError::TooLong => Status::unknown("bcrypt: password length exceeds 72 bytes"),
    }
}
