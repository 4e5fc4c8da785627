//! The trial's own requests, which prepare the cluster and read what it has stored.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kvraft_proto::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthUserAddRequest, AuthUserGrantRoleRequest,
    AuthenticateRequest, PutRequest, RangeRequest, StatusRequest, StatusResponse,
    auth_client::AuthClient, kv_client::KvClient, maintenance_client::MaintenanceClient,
};
use tonic::{Request, transport::Channel};

use super::{
    cell::{Store, Stored},
    rows::Access,
};
use crate::cluster::{WAIT_TIME_MAX, call, call_within};

const ROOT: &str = "root";
pub(super) const PASSWORD: &str = "secret";

pub(super) async fn enable_passwords(channel: &Channel) -> Result<()> {
    let mut auth = AuthClient::new(channel.clone());
    let user =
        AuthUserAddRequest { name: ROOT.into(), password: PASSWORD.into(), ..Default::default() };
    call(auth.user_add(user)).await?;
    call(auth.role_add(AuthRoleAddRequest { name: ROOT.into() })).await?;
    let grant = AuthUserGrantRoleRequest { user: ROOT.into(), role: ROOT.into() };
    call(auth.user_grant_role(grant)).await?;
    call(auth.auth_enable(AuthEnableRequest {})).await.map(drop)
}

/// A session with one member.
pub(super) struct Admin {
    channel: Channel,
    token: Option<String>,
}

impl Admin {
    pub(super) async fn log_in(channel: &Channel, access: Access) -> Result<Self> {
        let mut token = None;
        if access == Access::Password {
            let login = AuthenticateRequest { name: ROOT.into(), password: PASSWORD.into() };
            token = Some(call(AuthClient::new(channel.clone()).authenticate(login)).await?.token);
        }
        Ok(Self { channel: channel.clone(), token })
    }

    fn request<T>(&self, message: T) -> Result<Request<T>> {
        let mut request = Request::new(message);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.parse()?);
        }
        Ok(request)
    }

    async fn status(&self) -> Result<StatusResponse> {
        let mut client = MaintenanceClient::new(self.channel.clone());
        call(client.status(self.request(StatusRequest {})?)).await
    }

    pub(super) async fn member_id(&self) -> Result<u64> {
        Ok(self.status().await?.header.context("the status has no header")?.member_id)
    }

    /// Fails unless the member is the leader.
    pub(super) async fn leading_term(&self) -> Result<u64> {
        let status = self.status().await?;
        ensure!(status.leader == self.member_id().await?, "the leader has changed");
        Ok(status.raft_term)
    }

    /// Puts a key with this name below each prefix.
    pub(super) async fn write_below(&self, prefixes: &[&str], name: &str) -> Result<()> {
        for prefix in prefixes {
            self.put(format!("{prefix}{name}"), WAIT_TIME_MAX).await?;
        }
        Ok(())
    }

    pub(super) async fn put(&self, key: String, timeout: Duration) -> Result<()> {
        let request = self.request(PutRequest { key: key.into(), ..Default::default() })?;
        call_within(timeout, KvClient::new(self.channel.clone()).put(request)).await.map(drop)
    }

    pub(super) async fn read_all(&self) -> Result<Store> {
        let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
        let response = call(KvClient::new(self.channel.clone()).range(self.request(all)?)).await?;
        let pairs = response.kvs.into_iter().map(|pair| {
            let stored = Stored { revision: pair.mod_revision, write_count: pair.version };
            (String::from_utf8_lossy(&pair.key).into_owned(), stored)
        });
        Ok(pairs.collect())
    }
}
