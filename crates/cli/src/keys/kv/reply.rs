//! Responses to commands, and their rendering.

use anyhow::{Result, ensure};
use bytes::Bytes;
use kvraft_client::{
    Client,
    proto::etcdserverpb::{
        CompactionResponse, DeleteRangeResponse, PutResponse, RangeRequest, RangeResponse,
        StatusResponse, TxnResponse, WatchResponse,
    },
};

use super::{json, options::Show, simple};
use crate::{common::json::Json, output::WriteOut};

#[derive(Clone, Debug)]
pub(crate) struct MemberStatus {
    /// The endpoint as given by the user.
    pub(crate) endpoint: String,
    pub(crate) status: StatusResponse,
    /// JSON fields that etcdctl does not have.
    pub(crate) extra: Vec<(&'static str, Json)>,
}

#[derive(Clone, Debug)]
pub(crate) enum Reply {
    Put(PutResponse),
    Range(RangeResponse, Show),
    Delete(DeleteRangeResponse),
    Txn(TxnResponse),
    /// The `i64` is the revision up to which the user asked to compact.
    Compact(CompactionResponse, i64),
    Status(Vec<MemberStatus>),
    Watch(WatchResponse),
}

impl Reply {
    /// Reads a single key.
    pub(crate) async fn key(client: &Client, key: Bytes) -> Result<Self> {
        let found = client.range(RangeRequest { key, ..RangeRequest::default() }).await?;
        Ok(Self::Range(found, Show::Pairs))
    }

    /// Renders the reply, with a trailing newline.
    pub(crate) fn render(&self, write_out: WriteOut) -> Result<Vec<u8>> {
        if write_out == WriteOut::Json {
            ensure!(
                !matches!(self, Self::Range(_, Show::Values)),
                "--print-value-only is only for -w simple"
            );
            return json::render(self);
        }
        let mut out = Vec::new();
        match self {
            Self::Put(response) => simple::put(&mut out, response),
            Self::Range(response, show) => simple::range(&mut out, response, *show),
            Self::Delete(response) => simple::delete(&mut out, response),
            Self::Txn(response) => simple::txn(&mut out, response),
            Self::Compact(_, revision) => {
                simple::line(&mut out, format!("compacted revision {revision}").as_bytes());
            }
            Self::Status(members) => {
                for member in members {
                    simple::status(&mut out, member);
                }
            }
            Self::Watch(response) => simple::watch(&mut out, response),
        }
        Ok(out)
    }
}
