//! etcdctl's simple format, the only one that it guarantees to be stable.

use std::io::{self, Write};

use kvraft_base::units::format_etcdctl_size;
use kvraft_client::proto::{
    etcdserverpb::{
        DeleteRangeResponse, PutResponse, RangeResponse, TxnResponse, WatchResponse,
        response_op::Response,
    },
    mvccpb::KeyValue,
};

use super::{options::Show, reply::MemberStatus};

fn line(out: &mut impl Write, text: &[u8]) -> io::Result<()> {
    out.write_all(text)?;
    out.write_all(b"\n")
}

fn pair(out: &mut impl Write, record: &KeyValue) -> io::Result<()> {
    line(out, &record.key)?;
    line(out, &record.value)
}

pub(super) fn put(out: &mut impl Write, response: &PutResponse) -> io::Result<()> {
    line(out, b"OK")?;
    if let Some(record) = &response.prev_kv {
        pair(out, record)?;
    }
    Ok(())
}

pub(super) fn range(out: &mut impl Write, response: &RangeResponse, show: Show) -> io::Result<()> {
    if show == Show::Count {
        line(out, response.count.to_string().as_bytes())?;
    }
    for record in &response.kvs {
        match show {
            Show::Pairs => pair(out, record)?,
            Show::Values => line(out, &record.value)?,
            Show::Count => {}
        }
    }
    Ok(())
}

pub(super) fn delete(out: &mut impl Write, response: &DeleteRangeResponse) -> io::Result<()> {
    line(out, response.deleted.to_string().as_bytes())?;
    for record in &response.prev_kvs {
        pair(out, record)?;
    }
    Ok(())
}

/// Formats a transaction's response. Avoids recursion, so that deep nesting cannot overflow the
/// stack.
pub(super) fn txn(out: &mut impl Write, response: &TxnResponse) -> io::Result<()> {
    let verdict = |response: &TxnResponse| -> &[u8] {
        if response.succeeded { b"SUCCESS" } else { b"FAILURE" }
    };
    line(out, verdict(response))?;
    let mut pending: Vec<_> = response.responses.iter().rev().collect();
    while let Some(next) = pending.pop() {
        line(out, b"")?;
        match &next.response {
            Some(Response::ResponsePut(response)) => put(out, response)?,
            Some(Response::ResponseRange(response)) => range(out, response, Show::Pairs)?,
            Some(Response::ResponseDeleteRange(response)) => delete(out, response)?,
            Some(Response::ResponseTxn(response)) => {
                line(out, verdict(response))?;
                pending.extend(response.responses.iter().rev());
            }
            None => {}
        }
    }
    Ok(())
}

pub(super) fn watch(out: &mut impl Write, response: &WatchResponse) -> io::Result<()> {
    if response.events.is_empty() {
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        line(out, format!("progress notify: {revision}").as_bytes())?;
    }
    for event in &response.events {
        line(out, event.r#type().as_str_name().as_bytes())?;
        for record in event.prev_kv.iter().chain(&event.kv) {
            pair(out, record)?;
        }
    }
    Ok(())
}

pub(super) fn status(out: &mut impl Write, member: &MemberStatus) -> io::Result<()> {
    let status = &member.status;
    let id = status.header.as_ref().map_or(0, |header| header.member_id);
    let size = format_etcdctl_size(u64::try_from(status.db_size).unwrap_or(0));
    let fields = [
        member.endpoint.clone(),
        format!("{id:x}"),
        status.version.clone(),
        size,
        (id == status.leader).to_string(),
        status.is_learner.to_string(),
        status.raft_term.to_string(),
        status.raft_index.to_string(),
        status.raft_applied_index.to_string(),
        status.errors.join(", "),
    ];
    let mut text = fields.join(", ");
    // Appended after etcdctl's fields, and only if the server reports a cluster version.
    if status.kvraft_cluster_version != 0 {
        text.push_str(&format!(", cluster version {}", status.kvraft_cluster_version));
    }
    line(out, text.as_bytes())
}
