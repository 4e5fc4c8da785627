//! Human-readable descriptions of messages, Raft events and log entries.

use std::sync::Arc;

use bytes::Bytes;
use kvraft_base::{Entry, EntryKind, Escaped, Instant, Members};
use kvraft_kv::{Answer, Command, PutResponse, RangeResponse, Request, RequestOp, Response};
use kvraft_raft::{AppendOutcome, Body, Event as Raft, Message};
use kvraft_replica::{Frame, Outcome, SEQ_HELD};
use kvraft_trace::{
    run::{Event, NodeId},
    sentences,
};

use crate::wording::{brief, debug_text, plain};

/// Describes a sent message for a trace line.
pub(crate) fn message_line(message: &Message) -> String {
    let event = Event::new(0, NodeId(0), message.body.name())
        .with("to", format!("server{}", message.to))
        .with("term", message.term.0);
    let event = describe_body(event, &message.body);
    sentences::action_with_fields(&event).unwrap_or_else(|| plain(message))
}

/// Describes a Raft event for a trace line.
pub(crate) fn raft_event_line(event: &Raft) -> String {
    let mut recorded = describe_raft(Instant::ZERO, NodeId(0), event);
    // A recording keeps the reason's exact name, because exported traces contain it.
    if let (Raft::Ignored { reason, .. }, Some(recorded)) = (event, &mut recorded)
        && let Some(field) = recorded.fields.iter_mut().find(|field| field.name == "reason")
    {
        field.value = plain(reason).into();
    }
    recorded.as_ref().and_then(sentences::action_with_fields).unwrap_or_else(|| plain(event))
}

/// Describes a response for a trace line. That of a simple put or get omits its empty fields.
pub(crate) fn outcome_line(outcome: &Outcome) -> String {
    match outcome {
        Outcome::Done(Ok(Response::Put(PutResponse {
            revision,
            prev_kv: None,
            deferred: None,
        }))) => format!("put done (revision {revision})"),
        Outcome::Answered(Ok(Answer::Range(RangeResponse { revision, count: 0, .. }))) => {
            format!("get finds nothing (revision {revision})")
        }
        Outcome::Answered(Ok(Answer::Range(RangeResponse { revision, count: 1, kvs, .. })))
            if let [pair] = &kvs[..] =>
        {
            format!("get finds {} = {} (revision {revision})", brief(&pair.key), brief(&pair.value))
        }
        _ => brief(outcome),
    }
}

/// Returns a send event for each message in a frame.
pub(super) fn describe_frame(
    now: Instant,
    node: NodeId,
    to: &Arc<str>,
    frame: &Frame,
) -> Vec<Event> {
    let event = |kind: &'static str| Event::new(now.0, node, kind).with("to", Arc::clone(to));
    vec![match frame {
        Frame::Raft(messages) => {
            let describe = |message: &Message| {
                let event = event(message.body.name()).with("term", message.term.0);
                describe_body(event, &message.body)
            };
            return messages.iter().map(describe).collect();
        }
        Frame::Forward { command, .. } => {
            event("Forward").with("what", kvraft_kv::describe(command))
        }
        Frame::ForwardChange { changes, .. } => {
            event("ForwardChange").with("what", debug_text(changes))
        }
        Frame::ChangeDone { index, members, .. } => {
            event("ChangeDone").with("index", index.0).with("members", members.to_string())
        }
        Frame::ForwardRefused { reason, .. } => {
            event("ForwardRefused").with("reason", debug_text(reason))
        }
        Frame::ForwardLost { .. } => event("ForwardLost"),
        Frame::ForwardLease { ask, .. } => {
            event("ForwardLease").with("lease", format!("{:x}", ask.lease))
        }
        Frame::LeaseResponse { told, .. } => {
            event("LeaseTold").with("left", told.map_or(0, |time| time.left_ms))
        }
        Frame::VersionsWanted { .. } => event("VersionsWanted"),
        Frame::Versions { versions, .. } => {
            event("Versions").with("newest", u64::from(versions.newest))
        }
        Frame::DiskIdentity(greeting) => {
            event("Greeting").with("new", yes_no(greeting.is_new)).with("knows", greeting.knows)
        }
        Frame::Room { refuses_growth } => {
            event("Room").with("nearly full", refuses_growth.to_string())
        }
        Frame::DeletionLimit(Some(limit)) => event("DeletionLimit").with("bytes", limit.size_bytes),
        Frame::DeletionLimit(None) => event("DeletionLimit"),
        Frame::Integrity(message) => event("Integrity").with("bytes", message.len() as u64),
        Frame::Limits(limits) => event("Limits").with("what", limits.to_string()),
        Frame::Priority { priority, is_ready } => event("Priority")
            .with("priority", u64::from(*priority))
            .with("ready", yes_no(*is_ready)),
        Frame::Health(health) => event("Health").with("health", debug_text(health)),
        Frame::NeededForQuorum { .. } => event("NeededForQuorum"),
        Frame::SnapshotChunk(chunk) => event("SnapshotChunk")
            .with("term", chunk.term.0)
            .with("index", chunk.position.index.0)
            .with("number", chunk.seq)
            .with("bytes", chunk.bytes.len() as u64),
        // These values are markers, not chunk numbers.
        Frame::SnapshotTaken { position, seq: SEQ_HELD.. } => {
            event("SnapshotTaken").with("index", position.index.0)
        }
        Frame::SnapshotTaken { position, seq } => {
            event("SnapshotTaken").with("index", position.index.0).with("number", *seq)
        }
        Frame::SnapshotUnknown { position } => {
            event("SnapshotUnknown").with("index", position.index.0)
        }
    }]
}

fn describe_body(event: Event, body: &Body) -> Event {
    match body {
        Body::PreVoteRequest { campaign, last } => {
            event.with("campaign", campaign.0).with("last", last.index.0).with("of", last.term.0)
        }
        Body::PreVoteAnswer { campaign, granted } => {
            event.with("campaign", campaign.0).with("granted", yes_no(*granted))
        }
        Body::VoteRequest { last, transfer } => {
            let event = event.with("last", last.index.0).with("of", last.term.0);
            if *transfer { event.with("transfer", "yes") } else { event }
        }
        Body::VoteAnswer { granted } => event.with("granted", yes_no(*granted)),
        Body::Append { prev, commit, entries } => event
            .with("prev", prev.index.0)
            .with("of", prev.term.0)
            .with("entries", entries.len() as u64)
            .with("commit", commit.0),
        Body::AppendAnswer { outcome: AppendOutcome::Accepted { matched } } => {
            event.with("matched", matched.index.0)
        }
        Body::AppendAnswer { outcome: AppendOutcome::Conflict { rejected, hint, .. } } => {
            event.with("rejected", rejected.index.0).with("hint", hint.index.0)
        }
        Body::Heartbeat { round, commit } => event.with("round", *round).with("commit", commit.0),
        Body::HeartbeatAnswer { round, matched, .. } => {
            event.with("round", *round).with("matched", matched.index.0)
        }
        Body::CommitNotice { commit } => event.with("commit", commit.0),
        // The context that identifies a read request is omitted, because it is a random value that
        // means nothing to the viewer's user.
        Body::ReadAnswer { index: Some(index), .. } => event.with("index", index.0),
        Body::ReadAnswer { index: None, .. } => event.with("refused", "not the leader"),
        Body::SnapshotNotice { position } => event.with("index", position.index.0),
        Body::ReadRequest { .. } | Body::SnapshotWanted | Body::TimeoutNow => event,
    }
}

fn yes_no(is_so: bool) -> &'static str {
    if is_so { "yes" } else { "no" }
}

/// Describes a Raft event. Returns `None` if a state change already shows it.
pub(super) fn describe_raft(now: Instant, node: NodeId, event: &Raft) -> Option<Event> {
    let of = |kind: &'static str| Event::new(now.0, node, kind);
    Some(match event {
        Raft::CommitAdvanced { .. } => return None,
        Raft::BecameFollower { term, leader } => {
            let event = of("BecameFollower").with("term", term.0);
            match leader {
                Some(leader) => event.with("leader", format!("server{leader}")),
                None => event,
            }
        }
        Raft::BecamePreCandidate { term } => of("BecamePreCandidate").with("term", term.0),
        Raft::BecameCandidate { term } => of("BecameCandidate").with("term", term.0),
        Raft::BecameLeader { term } => of("BecameLeader").with("term", term.0),
        Raft::VoteGranted { term, candidate } => {
            of("VoteGranted").with("term", term.0).with("candidate", format!("server{candidate}"))
        }
        Raft::QuorumLost { term } => of("QuorumLost").with("term", term.0),
        Raft::ConflictFound { rejected, hint } => {
            of("ConflictFound").with("rejected", rejected.index.0).with("hint", hint.index.0)
        }
        Raft::LogTruncated { first, promises_dropped } => {
            of("LogTruncated").with("first", first.0).with("dropped", *promises_dropped as u64)
        }
        Raft::MembersChanged { index } => of("MembersChanged").with("index", index.0),
        Raft::MembersCommitted { index } => of("MembersCommitted").with("index", index.0),
        Raft::LearnerPromoted { id } => of("LearnerPromoted").with("who", format!("server{id}")),
        Raft::DiskHangs { term } => of("DiskHangs").with("term", term.0),
        Raft::Dismissed { term } => of("Dismissed").with("term", term.0),
        Raft::TransferBegun { to } => of("TransferBegun").with("whom", format!("server{to}")),
        Raft::TransferDone { to } => of("TransferDone").with("whom", format!("server{to}")),
        Raft::TransferFailed { to } => of("TransferFailed").with("whom", format!("server{to}")),
        Raft::SnapshotNeeded { peer, next } => {
            of("SnapshotNeeded").with("who", format!("server{peer}")).with("next", next.0)
        }
        Raft::SnapshotInstalled { position } => {
            of("SnapshotInstalled").with("index", position.index.0)
        }
        Raft::FollowerRegressed { peer, matched, last } => of("FollowerRegressed")
            .with("who", format!("server{peer}"))
            .with("matched", matched.0)
            .with("last", last.0),
        Raft::AppendLost { peer, matched } => {
            of("AppendLost").with("who", format!("server{peer}")).with("matched", matched.0)
        }
        Raft::LogPadded { peer, last, .. } => {
            of("LogPadded").with("who", format!("server{peer}")).with("last", last.0)
        }
        Raft::Admitted => of("Admitted"),
        Raft::HigherPriorityFound { peer, priority } => of("HigherPriorityFound")
            .with("who", format!("server{peer}"))
            .with("priority", u64::from(*priority)),
        Raft::AdmissionAwaited { silent } => {
            of("AdmissionAwaited").with("silent", silent.len() as u64)
        }
        Raft::StrangerMet { peer, .. } => of("StrangerMet").with("who", format!("server{peer}")),
        Raft::LogRepaired { durable } => of("Unmuted").with("durable", durable.0),
        Raft::Ignored { from, message, reason } => of("Ignored")
            .with("sender", format!("server{from}"))
            .with("message", *message)
            .with("reason", debug_text(reason)),
    })
}

/// Returns an entry's description, and its key if it affects exactly one.
pub(super) fn describe_entry(entry: &Entry) -> (Arc<str>, Arc<str>) {
    let (text, key) = match entry.kind {
        EntryKind::Noop => ("no-op".to_owned(), String::new()),
        EntryKind::Config => {
            let members = Members::decode(entry.payload.clone());
            let text = members.map_or_else(|error| error.to_string(), |m| m.to_string());
            (format!("members {text}"), String::new())
        }
        EntryKind::Command => {
            let command = Command::decode(entry.payload.clone());
            let key = command.as_ref().ok().and_then(|command| key_of(&command.request));
            let key = key.map(|key| Escaped(key).to_string());
            (kvraft_kv::describe(&entry.payload), key.unwrap_or_default())
        }
    };
    (text.into(), key.into())
}

pub(super) fn describe_outcome(outcome: &Outcome) -> String {
    match outcome {
        Outcome::Done(Ok(_)) | Outcome::Answered(Ok(_)) => "done".to_owned(),
        Outcome::Done(Err(refused)) | Outcome::Answered(Err(refused)) => {
            format!("refused: {refused}")
        }
        Outcome::Failed(why) => format!("failed: {why}"),
        Outcome::Unknown(why) => format!("unknown: {why}"),
        Outcome::Changed(_) => "members changed".to_owned(),
        Outcome::Transferred(_) => "leadership moved".to_owned(),
        Outcome::Lease(Some(_)) => "lease is alive".to_owned(),
        Outcome::Lease(None) => "no such lease".to_owned(),
    }
}

fn key_of(request: &Request) -> Option<&Bytes> {
    match request {
        Request::Put(put) => Some(&put.key),
        Request::DeleteRange(delete) if delete.range_end.is_empty() => Some(&delete.key),
        Request::Txn(txn) => {
            let ops = txn.success.iter().chain(&txn.failure);
            let mut keys = ops.filter_map(|op| match op {
                RequestOp::Put(put) => Some(&put.key),
                RequestOp::DeleteRange(delete) => Some(&delete.key),
                RequestOp::Range(_) | RequestOp::Txn(_) => None,
            });
            let first = keys.next()?;
            keys.all(|key| key == first).then_some(first)
        }
        _ => None,
    }
}
