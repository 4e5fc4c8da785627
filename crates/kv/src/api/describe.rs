//! One-line descriptions of commands, for inspecting a log.

use std::fmt::Write as _;

use bytes::Bytes;
use kvraft_base::Escaped;

use crate::api::{
    command::Command,
    request::{
        Compare, CompareResult, CompareTarget, DeleteRangeRequest, PutRequest, RangeRequest,
        Request, RequestOp, TxnRequest,
    },
};

/// Formats the command in an entry's payload, as in `Put(k12,val12)`.
///
/// Every key is printed in full, so that it can be searched for. Long values are truncated.
#[must_use]
pub fn describe(payload: &Bytes) -> String {
    let command = match Command::decode(payload.clone()) {
        Ok(command) => command,
        Err(error) => return format!("Undecodable({error})"),
    };
    let mut text = describe_request(&command.request);
    if let Some(session) = command.session {
        let _ = write!(text, " session={} op={}", session.client, session.op);
    }
    text
}

fn describe_request(request: &Request) -> String {
    match request {
        Request::Put(put) => describe_put(put),
        Request::DeleteRange(delete) => describe_delete(delete),
        Request::Txn(txn) => describe_txn(txn),
        Request::Compact(compact) => format!("Compact({})", compact.revision),
        Request::OpenSession { ttl_ms } => format!("OpenSession({ttl_ms}ms)"),
        Request::CloseSession { client } => format!("CloseSession({client})"),
        Request::GrantLease { lease, ttl_s } => format!("GrantLease({lease:x},{ttl_s}s)"),
        Request::RevokeLease { lease } => format!("RevokeLease({lease:x})"),
        Request::TendLeases { left, ended } => {
            let ended = list(ended, ",", |lease| format!("{lease:x}"));
            format!("TendLeases(ended={ended} left={})", left.len())
        }
        Request::Auth(request) => request.name().to_owned(),
        Request::RaiseVersion { version } => format!("RaiseVersion({version})"),
        Request::SetLimits(limits) => format!("SetLimits({limits})"),
        Request::SetAlarm { alarm, is_raised: true } => format!("RaiseAlarm({alarm})"),
        Request::SetAlarm { alarm, is_raised: false } => format!("DisarmAlarm({alarm})"),
        Request::SetQuota { prefix, size_bytes_max: Some(size) } => {
            format!("SetQuota({},{size})", Escaped(prefix))
        }
        Request::SetQuota { prefix, size_bytes_max: None } => {
            format!("RemoveQuota({})", Escaped(prefix))
        }
    }
}

fn describe_put(put: &PutRequest) -> String {
    let value = if put.ignore_value { "(same)".to_owned() } else { describe_value(&put.value) };
    format!("Put({},{value})", Escaped(&put.key))
}

fn describe_range(range: &RangeRequest) -> String {
    format!("Get({})", describe_span(&range.key, &range.range_end))
}

fn describe_delete(delete: &DeleteRangeRequest) -> String {
    format!("DeleteRange({})", describe_span(&delete.key, &delete.range_end))
}

fn describe_span(key: &[u8], range_end: &[u8]) -> String {
    match range_end {
        [] => Escaped(key).to_string(),
        [0] => format!("{}..", Escaped(key)),
        end => format!("{}..{}", Escaped(key), Escaped(end)),
    }
}

/// Comparisons, then both branches: `Txn(if mod(k)=3 then Put(k,v) else Get(k))`.
/// A read that has entered the log as a transaction appears as that read: `Get(k)`.
fn describe_txn(txn: &TxnRequest) -> String {
    if let [RequestOp::Range(range)] = &txn.success[..]
        && txn.compare.is_empty()
        && txn.failure.is_empty()
    {
        return describe_range(range);
    }
    let compares = list(&txn.compare, " and ", describe_compare);
    let success = list(&txn.success, "; ", describe_op);
    let failure = list(&txn.failure, "; ", describe_op);
    let mut text = "Txn(".to_owned();
    if !compares.is_empty() {
        let _ = write!(text, "if {compares} then ");
    }
    text += &success;
    if !failure.is_empty() {
        let _ = write!(text, " else {failure}");
    }
    text + ")"
}

fn list<T>(items: &[T], between: &str, describe: fn(&T) -> String) -> String {
    items.iter().map(describe).collect::<Vec<_>>().join(between)
}

/// Recursive; the decoder bounds the depth.
fn describe_op(op: &RequestOp) -> String {
    match op {
        RequestOp::Range(range) => describe_range(range),
        RequestOp::Put(put) => describe_put(put),
        RequestOp::DeleteRange(delete) => describe_delete(delete),
        RequestOp::Txn(txn) => describe_txn(txn),
    }
}

fn describe_compare(compare: &Compare) -> String {
    let sign = match compare.result {
        CompareResult::Equal => "=",
        CompareResult::Greater => ">",
        CompareResult::Less => "<",
        CompareResult::NotEqual => "!=",
    };
    let (field, value) = match &compare.target {
        CompareTarget::Version(version) => ("version", version.to_string()),
        CompareTarget::Create(revision) => ("create", revision.to_string()),
        CompareTarget::Mod(revision) => ("mod", revision.to_string()),
        CompareTarget::Value(value) => ("value", describe_value(value)),
        CompareTarget::Lease(lease) => ("lease", lease.to_string()),
    };
    format!("{field}({}){sign}{value}", describe_span(&compare.key, &compare.range_end))
}

/// Formats a value, truncated at a character boundary if it is long.
fn describe_value(value: &[u8]) -> String {
    if value.len() <= VALUE_SIZE_BYTES_MAX {
        return Escaped(value).to_string();
    }

    // A UTF-8 character has at most three continuation bytes.
    let is_continuation = |at: &usize| value[*at] & 0xc0 == 0x80;
    let mut ends = (VALUE_SIZE_BYTES_MAX - 3..=VALUE_SIZE_BYTES_MAX).rev();
    let end = ends.find(|at| !is_continuation(at)).unwrap_or(VALUE_SIZE_BYTES_MAX);
    format!("{}… {} bytes", Escaped(&value[..end]), value.len())
}

/// The maximum number of bytes printed for a value.
const VALUE_SIZE_BYTES_MAX: usize = 32;
