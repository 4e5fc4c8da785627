//! Responses to commands, and their rendering.

use std::io::{self, Write};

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
use crate::{
    common::json::Json,
    output::{WriteOut, print_with, write_json_line},
};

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

    /// Prints the reply, with a trailing newline.
    pub(crate) fn print(self, write_out: WriteOut) -> Result<()> {
        ensure!(
            write_out == WriteOut::Simple || !matches!(self, Self::Range(_, Show::Values)),
            "--print-value-only is only for -w simple"
        );
        print_with(|out| self.write(out, write_out))
    }

    pub(super) fn write(self, out: &mut impl Write, write_out: WriteOut) -> io::Result<()> {
        if write_out == WriteOut::Json {
            return write_json_line(out, &json::from_reply(self));
        }
        match &self {
            Self::Put(response) => simple::put(out, response),
            Self::Range(response, show) => simple::range(out, response, *show),
            Self::Delete(response) => simple::delete(out, response),
            Self::Txn(response) => simple::txn(out, response),
            Self::Compact(_, revision) => writeln!(out, "compacted revision {revision}"),
            Self::Status(members) => members.iter().try_for_each(|it| simple::status(out, it)),
            Self::Watch(response) => simple::watch(out, response),
        }
    }
}
