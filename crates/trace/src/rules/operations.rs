//! Rules about client operations and their results.

use std::collections::{BTreeMap, BTreeSet};

use super::{Facts, Finding, Rule};
use crate::action::{Action, OperationId};

/// The records and ids of client requests, by host and sequence number.
type Requests = BTreeMap<(u16, u64), Vec<(u32, OperationId)>>;

const NO_RESPONSE_TOKEN: &str = "the response had no trace token, so the order is unknown: start \
                                 the tracing server before the servers and clients";

/// A client receives a result only after the operation is committed.
pub(super) const RESULT_AFTER_COMMIT: Rule = Rule {
    name: "result-after-commit",
    says: "a client receives a result only after the operation is committed",
    needs: &["PutResultRecvd", "PutCommitted"],
    unless: None,
    needs_whole_trace: true,
    judge: |facts, findings| {
        let mut committed = BTreeMap::<OperationId, Vec<u32>>::new();
        for (place, action) in facts.each() {
            if matches!(action, Action::PutCommitted { .. } | Action::GetCommitted { .. })
                && let Some(id) = action.operation()
            {
                committed.entry(id).or_default().push(place);
            }
        }
        let requests = requests(facts);
        let clients: BTreeSet<_> =
            requests.keys().map(|(host, _)| facts.host_name(*host)).collect();
        for (place, action) in facts.each() {
            let Some((request, id)) = find_request(facts, &requests, place, action) else {
                continue;
            };
            let commits = committed.get(id).map_or(&[][..], Vec::as_slice);
            if commits.iter().any(|commit| facts.before(*commit, place)) {
                continue;
            }
            let Some(Action::Put { client_id, op_id, .. } | Action::Get { client_id, op_id, .. }) =
                facts.record(*request).action()
            else {
                continue;
            };
            let what = format!(
                "client {client_id} received the result of its operation {op_id} although no \
                 server had committed it yet"
            );
            // A lost trace record could have shown the commit. Only a server's records from after
            // the request qualify.
            let missing = facts.missing(Some(*request), place, |who| !clients.contains(who));
            let is_concurrent = commits.iter().any(|commit| !facts.before(place, *commit));
            let is_unordered = is_concurrent && !has_response_token(facts, *request, place);
            let doubt = is_unordered.then_some(NO_RESPONSE_TOKEN);
            findings.push(Finding { missing, doubt, ..facts.finding(&[*request, place], what) });
        }
    },
};

/// Groups client requests by host and sequence number. A group can hold several requests, because a
/// restarted client opens a new session and restarts its sequence numbers at 1.
fn requests(facts: &Facts<'_>) -> Requests {
    let mut requests = Requests::new();
    for (place, action) in facts.each() {
        if matches!(action, Action::Put { .. } | Action::Get { .. })
            && let Some(id) = action.operation()
        {
            requests.entry((facts.host(place), id.number)).or_default().push((place, id));
        }
    }
    requests
}

/// Finds the request that the record `result` answers. Returns `None` if its action is no result.
fn find_request<'a>(
    facts: &Facts<'_>,
    requests: &'a Requests,
    result: u32,
    action: &Action,
) -> Option<&'a (u32, OperationId)> {
    let (Action::PutResultRecvd { op_id, .. } | Action::GetResultRecvd { op_id, .. }) = action
    else {
        return None;
    };
    let answered = action.operation();
    let candidates = requests.get(&(facts.host(result), *op_id))?;
    // In older traces, results have no client id. Such a result matches the latest preceding
    // request.
    candidates.iter().rev().find(|(request, id)| {
        answered.as_ref().is_none_or(|it| it == id) && facts.before(*request, result)
    })
}

/// Whether the client received a token of this operation's trace between `request` and `result`.
/// Only that token orders the result after the server's records. A response has none until both
/// the client and the server have reached the tracing server.
fn has_response_token(facts: &Facts<'_>, request: u32, result: u32) -> bool {
    let own = facts.history.of_host(facts.host(result));
    let start = own.partition_point(|place| facts.before(*place, request));
    let end = own.partition_point(|place| facts.before(*place, result));
    own[start..end].iter().map(|place| facts.record(*place)).any(|record| {
        let is_in_trace = record.trace_id == facts.record(result).trace_id;
        is_in_trace && matches!(record.action(), Some(Action::ReceiveTokenTrace { .. }))
    })
}

/// Exactly-once semantics. A deduplicated retry has the revision of the first attempt.
pub(super) const COMMITTED_ONCE: Rule = Rule {
    name: "committed-once",
    says: "a put takes effect once, however often it is retried",
    needs: &["PutCommitted"],
    unless: None,
    needs_whole_trace: false,
    judge: |facts, findings| {
        let mut known = BTreeMap::<OperationId, (u32, Option<i64>)>::new();
        for (place, action) in facts.each() {
            let Action::PutCommitted { client_id, op_id, revision, .. } = action else { continue };
            // Skip puts without a client session, because a retry of one looks like a new put.
            let Some(id) = action.operation() else { continue };
            let (first, known) = *known.entry(id.clone()).or_insert((place, *revision));
            if first != place && (revision.is_none() || known != *revision) {
                let owner = match client_id.is_empty() {
                    true => format!("session {}", id.session),
                    false => format!("client {client_id}"),
                };
                let what = format!("operation {op_id} of {owner} is committed twice");
                findings.push(facts.finding(&[first, place], what));
            }
        }
    },
};

/// Every value that is read was written before.
pub(super) const READ_OF_A_PUT: Rule = Rule {
    name: "read-of-a-put",
    says: "a read returns only a value that an earlier put wrote to that key",
    needs: &["Put", "GetResultRecvd"],
    unless: None,
    needs_whole_trace: true,
    judge: |facts, findings| {
        let mut puts = BTreeMap::<(&str, &str), Vec<u32>>::new();
        for (place, action) in facts.each() {
            // Include the servers' records, which also cover puts by clients with tracing disabled.
            if let Action::Put { key, value, .. }
            | Action::PutRecvd { key, value, .. }
            | Action::PutCommitted { key, value, .. } = action
            {
                puts.entry((key, value)).or_default().push(place);
            }
        }
        let requests = requests(facts);
        for (place, action) in facts.each() {
            let Action::GetResultRecvd { key, value, .. } = action else { continue };
            let puts = puts.get(&(key.as_str(), value.as_str())).map_or(&[][..], Vec::as_slice);
            if value.is_empty() || puts.iter().any(|put| facts.before(*put, place)) {
                continue;
            }
            let what = format!(
                "a get returned {value:?} for key {key:?}, but no earlier put wrote that value"
            );
            let missing = facts.missing(None, place, |_| true);
            // Ignore puts that happened after the get: they cannot have supplied its value.
            let is_known = puts.iter().any(|put| !facts.before(place, *put));
            let lacks_token = find_request(facts, &requests, place, action)
                .is_some_and(|(request, _)| !has_response_token(facts, *request, place));
            let doubt = if is_known {
                lacks_token.then_some(NO_RESPONSE_TOKEN)
            } else {
                missing.is_empty().then_some(
                    "the value may have been written before the trace began, by a transaction, or \
                     through a server with tracing disabled",
                )
            };
            findings.push(Finding { missing, doubt, ..facts.finding(&[place], what) });
        }
    },
};
