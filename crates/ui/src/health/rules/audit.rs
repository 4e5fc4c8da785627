//! The rule about an audit log that cannot be written in time.

use super::Cluster;
use crate::health::{Finding, Kind, Observation};

pub(super) fn finding(cluster: &Cluster<'_>, member: &Observation) -> Option<Finding> {
    // The counters never decrease, so they cannot show that the problem has ended.
    let state = if member.is_set("kvraft_audit_blocked") {
        "is blocked"
    } else if member.is_set("kvraft_audit_recent_failure") {
        "was blocked within the last 10 minutes"
    } else {
        return None;
    };
    let cause = format!(
        "{}'s audit log {state}. Lines dropped since its start: {}. Requests rejected: {}.",
        member.name(),
        member.gauge("kvraft_audit_dropped_lines_total").unwrap_or(0.0),
        member.gauge("kvraft_audit_rejected_requests_total").unwrap_or(0.0),
    );
    let advice = "Check the destination's free space, permissions and speed. Do not restart the \
                  server, which would lose the queued lines. Its log names any write error.";
    let command = cluster.log_command(member);
    Some(Finding::new(Kind::AuditLog, &[member], cause, advice, command).critical())
}
