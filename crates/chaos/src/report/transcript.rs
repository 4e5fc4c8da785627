//! The requests of a user's command, as the page and `requests.log` show them. No IO.

use std::{fmt, time::Duration};

use kvraft_trace::run::Outcome;

use crate::findings::{
    keys::quoted,
    log::{Log, Sender, WatchEnd},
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
    /// The first key, abbreviated. It is empty if the request has none.
    pub(crate) key: String,
    pub(crate) text: String,
    pub(crate) outcome: Outcome,
    pub(crate) answer: String,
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
    let new = |sender: Sender, sent_at, key: &[u8], (text, answer), answered_at, outcome| {
        RecordedRequest {
            sent_at,
            answered_at,
            process: log.processes.label(sender.process),
            client: log.processes.short_label(log.processes.worker(sender.process)),
            connection: sender.connection,
            server: sender.server,
            key: quoted(key).trim_matches('"').to_owned(),
            text,
            outcome,
            answer,
        }
    };
    let calls = log.calls.iter().map(|call| {
        let is_ok = call.reply.is_some_and(|reply| !reply.is_lost);
        let outcome = if is_ok { Outcome::Ok } else { Outcome::Unknown };
        let answered_at = Some(call.reply.map_or(call.sent_at, |reply| reply.at));
        new(
            call.sender,
            call.sent_at,
            call.first_key(),
            (call.text.clone(), call.outcome()),
            answered_at,
            outcome,
        )
    });
    let watches = log.watches.iter().map(|watch| {
        let outcome = match watch.ended {
            Some((_, WatchEnd::Broken | WatchEnd::Compacted(_))) => Outcome::Failed,
            _ => Outcome::Ok,
        };
        let answered_at = watch.created.map(|it| it.0).or_else(|| watch.ended.map(|it| it.0));
        new(
            watch.sender,
            watch.sent_at,
            &watch.range.start,
            (watch.text(), watch.outcome()),
            answered_at,
            outcome,
        )
    });
    let mut requests: Vec<_> = calls.chain(watches).collect();
    requests.sort_by_key(|request| request.sent_at);
    requests
}
