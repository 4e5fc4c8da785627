//! The kinds of requests that a sweep counts in each transient state.

use kvraft_kv::{Command, Query, Request, WatchIn};
use kvraft_replica::{ClientRequest, LaneIn, LeaseRequest, NodeIn, TableIn};

use crate::plan::named_enum;

named_enum! {
    /// Requests that take the same path through a server.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub(crate) enum RequestKind;
    Put: "put",
    Delete: "delete",
    Txn: "txn",
    Compact: "compact",
    Session: "session",
    Grant: "grant",
    Revoke: "revoke",
    Auth: "auth",
    Alarm: "alarm",
    Quota: "quota",
    Get: "get",
    StaleGet: "stale-get",
    Page: "page",
    ReadTxn: "read-txn",
    Hash: "hash",
    Metadata: "metadata",
    Access: "access",
    KeepAlive: "keep-alive",
    TimeToLive: "time-to-live",
    Change: "change",
    Transfer: "transfer",
    Watch: "watch",
    Defragment: "defragment",
}

impl RequestKind {
    /// Returns `None` if the input is not a client's request.
    pub(crate) fn of(input: &LaneIn) -> Option<Self> {
        match input {
            LaneIn::Node(NodeIn::Client { request, .. }) => Self::of_request(request),
            LaneIn::Watch(WatchIn::Create { .. }) => Some(Self::Watch),
            LaneIn::Table(TableIn::Defragment) => Some(Self::Defragment),
            _ => None,
        }
    }

    pub(crate) fn of_lease(request: LeaseRequest) -> Self {
        if request.renew { Self::KeepAlive } else { Self::TimeToLive }
    }

    fn of_request(request: &ClientRequest) -> Option<Self> {
        match request {
            ClientRequest::Propose(payload) => {
                Self::of_write(&Command::decode(payload.clone()).ok()?.request)
            }
            ClientRequest::Query { query, linearizable } => Self::of_query(query, *linearizable),
            ClientRequest::Lease(request) => Some(Self::of_lease(*request)),
            ClientRequest::ChangeMembers(_) => Some(Self::Change),
            ClientRequest::Transfer { .. } => Some(Self::Transfer),
        }
    }

    fn of_write(request: &Request) -> Option<Self> {
        Some(match request {
            Request::Put(_) => Self::Put,
            Request::DeleteRange(_) => Self::Delete,
            Request::Txn(_) => Self::Txn,
            Request::Compact(_) => Self::Compact,
            Request::OpenSession { .. } | Request::CloseSession { .. } => Self::Session,
            Request::GrantLease { .. } => Self::Grant,
            Request::RevokeLease { .. } => Self::Revoke,
            Request::Auth(_) => Self::Auth,
            Request::SetAlarm { .. } => Self::Alarm,
            Request::SetQuota { .. } => Self::Quota,
            Request::TendLeases { .. } | Request::RaiseVersion { .. } | Request::SetLimits(_) => {
                return None;
            }
        })
    }

    fn of_query(query: &Query, is_linearizable: bool) -> Option<Self> {
        Some(match query {
            Query::OnBehalfOf { query, .. } => return Self::of_query(query, is_linearizable),
            Query::Range(_) if is_linearizable => Self::Get,
            Query::Range(_) => Self::StaleGet,
            Query::RangePage(_) => Self::Page,
            Query::Txn(_) => Self::ReadTxn,
            Query::Hash | Query::HashKv { .. } => Self::Hash,
            Query::Lease { .. }
            | Query::Leases
            | Query::Quotas
            | Query::Auth(_)
            | Query::Metadata { .. } => Self::Metadata,
            Query::CheckAccess(_) => Self::Access,
            // These are parts of other requests.
            Query::Pairs(_) | Query::KeysSize(_) => return None,
        })
    }
}
