//! The requests of a user's command, as the page and `requests.log` show them. No IO.

use std::{fmt, time::Duration};

use bytes::Bytes;
use kvraft_trace::run::{Order, Outcome};

use crate::findings::{
    Evidence,
    log::{Call, Log, Watch, WatchEnd},
};

/// A call or a watch.
#[derive(Clone, Debug)]
pub(crate) struct RecordedRequest {
    pub(crate) sent_at: Duration,
    pub(crate) answered_at: Option<Duration>,
    /// The process that sent the request.
    process: String,
    /// The row of the page that shows the request.
    pub(crate) client: String,
    connection: u64,
    server: u64,
    pub(crate) keys: Vec<Bytes>,
    pub(crate) text: String,
    pub(crate) outcome: Outcome,
    pub(crate) answer: String,
    /// The position that the revision of the response proves.
    pub(crate) order: Option<Order>,
    /// The line that stands for this request in a finding.
    pub(crate) evidence: Evidence,
}

impl fmt::Display for RecordedRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { sent_at, process, connection, server, text, answer, .. } = self;
        let at = sent_at.as_secs_f64();
        write!(
            f,
            "{at:.3}s {process}, connection {connection}: {text} on server {server}: {answer}"
        )
    }
}

/// Lists the calls and watches in order of arrival.
pub(crate) fn requests(log: &Log) -> Vec<RecordedRequest> {
    let calls = log.calls.iter().map(|call| of_call(log, call));
    let watches = log.watches.iter().map(|watch| of_watch(log, watch));
    let mut requests: Vec<_> = calls.chain(watches).collect();
    requests.sort_by_key(|request| request.sent_at);
    requests
}

fn of_call(log: &Log, call: &Call) -> RecordedRequest {
    let is_ok = call.reply.is_some_and(|reply| !reply.is_lost);
    let order = call.reply.and_then(|reply| {
        let revision = u64::try_from(reply.revision).ok()?;
        Some(if reply.has_written { Order::of_write(revision) } else { Order::of_read(revision) })
    });
    let compared = call.comparisons.iter().map(|comparison| &comparison.range.start);
    RecordedRequest {
        sent_at: call.sent_at,
        answered_at: Some(call.reply.map_or(call.sent_at, |reply| reply.at)),
        process: log.processes.label(call.sender.process),
        client: log.processes.client_label(call.sender.process),
        connection: call.sender.connection,
        server: call.sender.server,
        keys: call.keys().chain(compared).cloned().collect(),
        text: call.text.clone(),
        outcome: if is_ok { Outcome::Ok } else { Outcome::Unknown },
        answer: call.outcome(),
        order,
        evidence: call.evidence(log),
    }
}

fn of_watch(log: &Log, watch: &Watch) -> RecordedRequest {
    let created_at = watch.created.map(|(at, _)| at);
    RecordedRequest {
        sent_at: watch.sent_at,
        answered_at: created_at.or_else(|| watch.ended.map(|(at, _)| at)),
        process: log.processes.label(watch.sender.process),
        client: log.processes.client_label(watch.sender.process),
        connection: watch.sender.connection,
        server: watch.sender.server,
        keys: vec![watch.range.start.clone()],
        text: watch.text(),
        outcome: match watch.ended {
            Some((_, WatchEnd::Broken | WatchEnd::Compacted(_))) => Outcome::Failed,
            _ if created_at.is_none() => Outcome::Unknown,
            _ => Outcome::Ok,
        },
        answer: watch.outcome(),
        order: None,
        evidence: watch.evidence(log),
    }
}
