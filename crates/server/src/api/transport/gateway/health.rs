//! etcd's health checks: `/health` for older load balancers, and `/livez` and `/readyz` for
//! Kubernetes.

use std::fmt::Write as _;

use futures::future::try_join;
use kvraft_kv::AlarmKind;
use kvraft_proto::etcdserverpb::{RangeRequest, kv_server::Kv as _};
use kvraft_replica::{Failure, policy::Need};
use tonic::{
    Code, Status,
    body::Body,
    codegen::http::{Response, StatusCode},
};

use super::{JSON, TEXT, respond};
use crate::api::{auth::Caller, dispatch::Dispatcher, errors};

/// One of the checks that `/livez` or `/readyz` runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Check {
    /// For `/livez`. Fails only if a restart would help.
    Alive,
    SerializableRead,
    LinearizableRead,
    NonLearner,
    /// Fails while a `CORRUPT` alarm is raised, or no intact copy of a damaged record can be found.
    DataCorruption,
}

impl Check {
    fn name(self) -> &'static str {
        match self {
            Self::Alive | Self::SerializableRead => "serializable_read",
            Self::LinearizableRead => "linearizable_read",
            Self::NonLearner => "non_learner",
            Self::DataCorruption => "data_corruption",
        }
    }

    async fn run(self, dispatcher: &Dispatcher) -> Result<(), String> {
        let status = dispatcher.state().edge.status_cache.snapshot();
        let is_corrupt = status.alarms().iter().any(|alarm| alarm.kind == AlarmKind::Corrupt);
        let raft = status.raft;
        let integrity = &dispatcher.state().edge.metrics.integrity;
        let check = |serializable| async move {
            if let Some(cause) = dispatcher.state().edge.status_cache.stall() {
                return Err(format!("this server is stalled: {cause}"));
            }
            if is_audit_redirecting(dispatcher) {
                return Err("this server cannot write its audit log".to_owned());
            }
            let read = admitted_read(dispatcher, serializable).await;
            read.map_err(|status| status.message().to_owned())
        };
        match self {
            // A server that has lost its state or records counts as alive: only a peer can supply
            // them, so a restart would not help.
            Self::Alive if raft.state_missing || integrity.has_damaged_records() => Ok(()),
            // An overloaded server counts as alive, because a restart would not reduce the load.
            Self::Alive => match dispatcher.service.read_state(false).await {
                Err(status) if status.code() != Code::ResourceExhausted => {
                    Err(status.message().to_owned())
                }
                Ok(()) | Err(_) => Ok(()),
            },
            Self::SerializableRead => check(true).await,
            Self::LinearizableRead => check(false).await,
            Self::NonLearner if raft.membership.members.learner(raft.id).is_some() => {
                Err("this member is a learner".to_owned())
            }
            Self::DataCorruption if is_corrupt => Err("alarm activated: CORRUPT".to_owned()),
            Self::DataCorruption => integrity.data_loss().map_or(Ok(()), Err),
            Self::NonLearner => Ok(()),
        }
    }
}

/// Returns the checks for a path: all checks of a probe, or one by name.
pub(super) fn checks(path: &str) -> Option<Vec<Check>> {
    let path = path.strip_prefix('/')?;
    let (probe, name) = path.split_once('/').unwrap_or((path, ""));
    let all: &[_] = match probe {
        "livez" => &[Check::Alive],
        "readyz" => &[
            Check::DataCorruption,
            Check::SerializableRead,
            Check::LinearizableRead,
            Check::NonLearner,
        ],
        _ => return None,
    };
    let wanted = all.iter().filter(|check| name.is_empty() || check.name() == name);
    let wanted: Vec<_> = wanted.copied().collect();
    (!wanted.is_empty()).then_some(wanted)
}

/// Runs the checks. Lists their results if one fails or `verbose` is set.
pub(super) async fn probe(
    dispatcher: &Dispatcher,
    checks: &[Check],
    query: &str,
) -> Response<Body> {
    let mut report = String::new();
    let mut has_failed = false;
    for check in checks.iter().filter(|check| !has_parameter(query, "exclude", check.name())) {
        let name = check.name();
        let line = match check.run(dispatcher).await {
            Ok(()) => writeln!(report, "[+]{name} ok"),
            Err(reason) => {
                has_failed = true;
                writeln!(report, "[-]{name} failed: {reason}")
            }
        };
        line.expect("writing to a string cannot fail");
    }
    if has_failed {
        return respond(StatusCode::SERVICE_UNAVAILABLE, TEXT, report);
    }
    let is_verbose = query.split('&').any(|part| part.split('=').next() == Some("verbose"));
    respond(StatusCode::OK, TEXT, if is_verbose { report + "ok\n" } else { "ok\n".to_owned() })
}

/// Serves `/health`, which fails on an alarm, a redirect, or a failed read. With
/// `serializable=true` it is a liveness probe and ignores redirects and unknown permissions, since
/// a restart would interrupt a snapshot transfer.
pub(super) async fn health(dispatcher: &Dispatcher, query: &str) -> Response<Body> {
    let serializable = has_parameter(query, "serializable", "true");
    let snapshot = dispatcher.state().edge.status_cache.snapshot();
    let mut alarms = snapshot.alarms().into_iter().map(|alarm| alarm.kind.name());
    let reason = if let Some(name) = alarms.find(|name| !has_parameter(query, "exclude", name)) {
        format!("ALARM {name}")
    } else if !serializable && let Some(cause) = snapshot.condition.stall {
        format!("STALLED: {cause}")
    } else if !serializable && is_audit_redirecting(dispatcher) {
        "AUDIT LOG BLOCKED".to_owned()
    } else if !serializable && snapshot.raft.leader.is_none() {
        "RAFT NO LEADER".to_owned()
    } else {
        let read = match serializable {
            true => read(dispatcher, true).await,
            false => admitted_read(dispatcher, false).await,
        };
        read.err().map_or(String::new(), |status| format!("RANGE ERROR:{}", status.message()))
    };
    let is_healthy = reason.is_empty();
    dispatcher.state().edge.metrics.count_health(is_healthy);
    let status = if is_healthy { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    // The value is a string, and clients compare it as one.
    let body = serde_json::json!({ "health": is_healthy.to_string(), "reason": reason });
    respond(status, JSON, body.to_string())
}

/// If all logs are blocked, the members stay ready, so that requests that free space reach them.
fn is_audit_redirecting(dispatcher: &Dispatcher) -> bool {
    *dispatcher.state().edge.redirects.is_audit_redirecting.borrow()
}

/// Reads as a client would, but does not wait for a leader that is overdue.
async fn admitted_read(dispatcher: &Dispatcher, serializable: bool) -> Result<(), Status> {
    let service = &dispatcher.service;
    let reading =
        try_join(service.wait_for_gate(Need::CurrentState), read(dispatcher, serializable));
    let needs_leader = !serializable || service.gate().auth_status().is_none();
    tokio::select! {
        // A rejection by the gate has the more precise cause.
        biased;
        result = reading => result.map(drop),
        () = service.leader_overdue(), if needs_leader => Err(errors::failed(Failure::NoLeader)),
        () = dispatcher.state().edge.status_cache.wait_until_cut_off(), if !serializable => {
            Err(errors::failed(Failure::NoLeader))
        }
    }
}

async fn read(dispatcher: &Dispatcher, serializable: bool) -> Result<(), Status> {
    let key = b"health".as_slice().into();
    let range = RangeRequest { key, serializable, count_only: true, ..RangeRequest::default() };
    Caller::Server.run(dispatcher.service.range(tonic::Request::new(range))).await.map(drop)
}

/// Whether the query string contains `key=value`.
fn has_parameter(query: &str, key: &str, value: &str) -> bool {
    query.split('&').any(|part| part.split_once('=') == Some((key, value)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checks_are_found_by_path() {
        assert_eq!(checks("/livez"), Some(vec![Check::Alive]));
        assert_eq!(checks("/readyz/non_learner"), Some(vec![Check::NonLearner]));
        assert_eq!(checks("/readyz").map(|all| all.len()), Some(4));
        for path in ["", "/", "/readyz/nothing", "/livez/non_learner", "/readyzz"] {
            assert_eq!(checks(path), None, "{path}");
        }
        assert!(
            has_parameter("a&exclude=x&exclude=y", "exclude", "y")
                && !has_parameter("exclude", "exclude", "")
        );
    }
}
