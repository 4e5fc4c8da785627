//! Selects the audited methods, and the fields of their requests that a line may contain.
//!
//! Invariants:
//! - a method that is not listed here is audited, without its arguments;
//! - a request that cannot be decoded is audited;
//! - no value, password or token is copied into a record.

use std::borrow::Cow;

use bytes::Bytes;
use kvraft_proto::{
    etcdserverpb::{
        self as pb, alarm_request::AlarmAction, request_op::Request as Op, response_op::Response,
    },
    kvraft::v1::SetQuotaRequest,
    v3electionpb::{CampaignRequest, LeaderRequest, ProclaimRequest, ResignRequest},
    v3lockpb::{LockRequest, UnlockRequest},
};
use kvraft_replica::policy::lock_queue::leader_request;
use prost::{DecodeError, Message as _};

use crate::observe::audit::{KeyAccess, KeyLease, Operation, Record, Revealed};

const READ_VALUES: Operation = Operation::Read(Revealed::Values);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Class {
    /// Logged only if it is denied, reads under an audited prefix, or its service requires a line.
    Unaudited,
    /// Logged, and needed to free space, so strict mode admits it.
    Essential,
    Audited,
}

impl Class {
    pub(super) fn of(record: &Record) -> Self {
        let has = |operation| record.keys.iter().any(|access| access.operation == operation);
        match &*record.action {
            _ if record.is_malformed || has(Operation::Put) => Self::Audited,
            "KV/Txn" if has(Operation::Delete) => Self::Essential,
            // Only a change of an alarm has details.
            "Maintenance/Alarm" if !record.details.is_empty() => Self::Essential,
            "KV/DeleteRange"
            | "KV/Compact"
            | "Lease/LeaseRevoke"
            | "Maintenance/Defragment"
            | "Auth/Authenticate" => Self::Essential,
            "KV/Range"
            | "KV/RangeStream"
            | "KV/Txn"
            | "Watch/Watch"
            | "Election/Leader"
            | "Election/Observe"
            | "Lease/LeaseKeepAlive"
            | "Lease/LeaseTimeToLive"
            | "Lease/LeaseLeases"
            | "Cluster/MemberList"
            | "Maintenance/Alarm"
            | "Maintenance/Status"
            | "Maintenance/Hash"
            | "Maintenance/HashKV"
            | "Auth/AuthStatus"
            | "Auth/UserGet"
            | "Auth/UserList"
            | "Auth/RoleGet"
            | "Auth/RoleList"
            | "Activity/Top"
            | "Activity/Changes"
            | "Activity/Queues"
            | "Backup/Metadata"
            | "Quotas/List"
            | "Session/Open"
            | "Session/Close"
            | "Health/Check"
            | "Health/Watch" => Self::Unaudited,
            _ => Self::Audited,
        }
    }
}

/// Whether health checks and clients call this method without a login, to identify a server.
pub(super) fn is_probe(record: &Record) -> bool {
    matches!(&*record.action, "Maintenance/Status" | "Cluster/MemberList")
}

/// Removes the package from a gRPC path.
pub(crate) fn action_of(path: &str) -> Cow<'static, str> {
    let packages =
        ["/etcdserverpb.", "/v3lockpb.", "/v3electionpb.", "/kvraft.v1.", "/grpc.health.v1."];
    let action = packages.into_iter().find_map(|package| path.strip_prefix(package));
    // The most frequent methods need no allocation.
    match action.unwrap_or(path) {
        "KV/Put" => Cow::Borrowed("KV/Put"),
        "KV/Range" => Cow::Borrowed("KV/Range"),
        "KV/Txn" => Cow::Borrowed("KV/Txn"),
        other => Cow::Owned(other.to_owned()),
    }
}

pub(crate) fn describe_range(range: &pb::RangeRequest, record: &mut Record) {
    let revealed = match range {
        pb::RangeRequest { count_only: true, .. } => Revealed::Count,
        pb::RangeRequest { keys_only: true, .. } => Revealed::Keys,
        _ => Revealed::Values,
    };
    let access = KeyAccess::new(Operation::Read(revealed), &range.key, &range.range_end);
    record.add(KeyAccess { revision: range.revision, ..access });
}

pub(crate) fn describe_put(put: &pb::PutRequest, record: &mut Record) {
    let lease = match put.lease {
        _ if put.ignore_lease => KeyLease::Kept,
        0 => KeyLease::None,
        id => KeyLease::Id(id),
    };
    record.add(KeyAccess { lease, ..KeyAccess::new(Operation::Put, &put.key, &Bytes::new()) });
    if put.prev_kv {
        record.add_key(READ_VALUES, &put.key, &Bytes::new());
    }
}

pub(crate) fn describe_delete(delete: &pb::DeleteRangeRequest, record: &mut Record) {
    record.add_key(Operation::Delete, &delete.key, &delete.range_end);
    if delete.prev_kv {
        record.add_key(READ_VALUES, &delete.key, &delete.range_end);
    }
}

/// With a `response`, marks the operations of the branches that did not run.
pub(crate) fn describe_txn(
    txn: &pb::TxnRequest,
    response: Option<&pb::TxnResponse>,
    record: &mut Record,
) {
    // Repeated comparisons can reveal a value.
    for compare in &txn.compare {
        record.add_key(Operation::Read(Revealed::Comparison), &compare.key, &compare.range_end);
    }
    for (branch, is_success) in [(&txn.success, true), (&txn.failure, false)] {
        let first = record.keys.len();
        let taken = response.filter(|response| response.succeeded == is_success);
        describe_branch(branch, taken.map_or(&[], |response| &response.responses), record);
        if response.is_some() && taken.is_none() {
            record.keys[first..].iter_mut().for_each(|access| access.is_skipped = true);
        }
    }
}

fn describe_branch(branch: &[pb::RequestOp], responses: &[pb::ResponseOp], record: &mut Record) {
    for (position, operation) in branch.iter().enumerate() {
        match &operation.request {
            Some(Op::RequestRange(range)) => describe_range(range, record),
            Some(Op::RequestPut(put)) => describe_put(put, record),
            Some(Op::RequestDeleteRange(delete)) => describe_delete(delete, record),
            Some(Op::RequestTxn(nested)) => {
                let response = match responses.get(position).and_then(|it| it.response.as_ref()) {
                    Some(Response::ResponseTxn(response)) => Some(response),
                    _ => None,
                };
                describe_txn(nested, response, record);
            }
            None => {}
        }
    }
}

/// Describes a request that the dispatcher has not decoded.
pub(crate) fn describe_encoded(message: Bytes, record: &mut Record) -> Result<(), DecodeError> {
    let no_end = &Bytes::new();
    match &*record.action {
        "KV/RangeStream" => describe_range(&pb::RangeRequest::decode(message)?, record),
        "KV/Compact" => record.set("compact_to", pb::CompactionRequest::decode(message)?.revision),
        "Lease/LeaseRevoke" => {
            record.set_id("lease", pb::LeaseRevokeRequest::decode(message)?.id.cast_unsigned())
        }
        "Lock/Lock" => record.add_key(Operation::Lock, &LockRequest::decode(message)?.name, no_end),
        "Lock/Unlock" => {
            record.add_key(Operation::Delete, &UnlockRequest::decode(message)?.key, no_end)
        }
        "Election/Campaign" => {
            record.add_key(Operation::Lock, &CampaignRequest::decode(message)?.name, no_end)
        }
        "Election/Proclaim" => {
            let leader = ProclaimRequest::decode(message)?.leader.unwrap_or_default();
            let access = KeyAccess::new(Operation::Put, &leader.key, no_end);
            record.add(KeyAccess { lease: KeyLease::Id(leader.lease), ..access });
        }
        "Election/Resign" => {
            let leader = ResignRequest::decode(message)?.leader.unwrap_or_default();
            record.add_key(Operation::Delete, &leader.key, no_end);
        }
        "Election/Leader" | "Election/Observe" => {
            let range = leader_request(&LeaderRequest::decode(message)?.name);
            record.add_key(READ_VALUES, &range.key, &range.range_end);
        }
        "Quotas/Set" => {
            let SetQuotaRequest { prefix, size_bytes_max } = SetQuotaRequest::decode(message)?;
            record.add_key(Operation::Configure, &prefix, no_end);
            record.set(
                "quota",
                size_bytes_max.map_or_else(|| "none".to_owned(), |it| it.to_string()),
            );
        }
        action if action.starts_with("Auth/") => describe_auth(message, record)?,
        _ => describe_cluster(message, record)?,
    }
    Ok(())
}

fn describe_cluster(message: Bytes, record: &mut Record) -> Result<(), DecodeError> {
    let member = match &*record.action {
        "Cluster/MemberAdd" => {
            describe_peer_urls(&pb::MemberAddRequest::decode(message)?.peer_ur_ls, record);
            return Ok(());
        }
        "Cluster/MemberUpdate" => {
            let request = pb::MemberUpdateRequest::decode(message)?;
            describe_peer_urls(&request.peer_ur_ls, record);
            request.id
        }
        "Cluster/MemberRemove" => pb::MemberRemoveRequest::decode(message)?.id,
        "Cluster/MemberPromote" => pb::MemberPromoteRequest::decode(message)?.id,
        "Maintenance/MoveLeader" => pb::MoveLeaderRequest::decode(message)?.target_id,
        "Maintenance/Alarm" => {
            let request = pb::AlarmRequest::decode(message)?;
            if request.action() == AlarmAction::Get {
                return Ok(());
            }
            record.set("alarm", request.alarm().as_str_name());
            record.set("alarm_action", request.action().as_str_name());
            request.member_id
        }
        _ => return Ok(()),
    };
    record.set_id("member", member);
    Ok(())
}

/// Redacts each URL with user information, a query or a fragment, which may hold a password.
fn describe_peer_urls(urls: &[String], record: &mut Record) {
    let urls: Vec<&str> = urls
        .iter()
        .map(|url| if url.contains(['@', '?', '#']) { "(redacted)" } else { url.as_str() })
        .collect();
    record.set("peer_urls", urls.join(","));
}

fn describe_auth(message: Bytes, record: &mut Record) -> Result<(), DecodeError> {
    let target = &mut record.target_user;
    match &*record.action {
        "Auth/UserAdd" => *target = Some(pb::AuthUserAddRequest::decode(message)?.name),
        "Auth/UserGet" => *target = Some(pb::AuthUserGetRequest::decode(message)?.name),
        "Auth/UserDelete" => *target = Some(pb::AuthUserDeleteRequest::decode(message)?.name),
        "Auth/UserChangePassword" => {
            *target = Some(pb::AuthUserChangePasswordRequest::decode(message)?.name)
        }
        "Auth/UserGrantRole" => {
            let request = pb::AuthUserGrantRoleRequest::decode(message)?;
            *target = Some(request.user);
            record.set("role", request.role);
        }
        "Auth/UserRevokeRole" => {
            let request = pb::AuthUserRevokeRoleRequest::decode(message)?;
            *target = Some(request.name);
            record.set("role", request.role);
        }
        "Auth/RoleAdd" => record.set("role", pb::AuthRoleAddRequest::decode(message)?.name),
        "Auth/RoleGet" => record.set("role", pb::AuthRoleGetRequest::decode(message)?.role),
        "Auth/RoleDelete" => record.set("role", pb::AuthRoleDeleteRequest::decode(message)?.role),
        "Auth/RoleGrantPermission" => {
            let request = pb::AuthRoleGrantPermissionRequest::decode(message)?;
            record.set("role", request.name);
            if let Some(permission) = request.perm {
                record.set("permission", permission.perm_type().as_str_name());
                record.add_key(Operation::Configure, &permission.key, &permission.range_end);
            }
        }
        "Auth/RoleRevokePermission" => {
            let request = pb::AuthRoleRevokePermissionRequest::decode(message)?;
            record.set("role", request.role);
            record.add_key(Operation::Configure, &request.key, &request.range_end);
        }
        _ => {}
    }
    Ok(())
}
