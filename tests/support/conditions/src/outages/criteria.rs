//! Checks that one bad member of three does not affect the clients that know all endpoints.
//!
//! Invariants, where `report` is the time at which that member dies or reports its fault:
//! - no request fails that starts at `report + GRACE_TIME` or later;
//! - from `report` on, no watch is silent for longer than [`WATCH_GAP_MAX`];
//! - no put fails that is sent to one of the other two members, whenever it starts;
//! - no lease with a TTL of [`KEPT_TTL_SECONDS_MIN`] or more is lost.

use std::{collections::BTreeMap, time::Duration};

use super::prober::Attempt;

const GRACE_TIME: Duration = Duration::from_secs(2);
const WATCH_GAP_MAX: Duration = Duration::from_secs(3);
const KEPT_TTL_SECONDS_MIN: u64 = 15;

/// Describes the first failure that the criteria forbid, among the attempts of one request probe.
pub(super) fn check_requests(
    attempts: &[&Attempt],
    report: Duration,
    bad_endpoint: &str,
) -> Option<String> {
    let must_succeed = |attempt: &Attempt| match &attempt.endpoint {
        Some(endpoint) => endpoint != bad_endpoint,
        None => attempt.start() >= report + GRACE_TIME,
    };
    let mut required = attempts.iter().filter(|attempt| must_succeed(attempt));
    let error = required.find_map(|attempt| attempt.error.as_ref())?;
    Some(format!("fails beside a healthy quorum: {error}"))
}

/// Checks a watch's longest time without an event after the report.
pub(super) fn check_watch(gap: Duration) -> Option<String> {
    (gap > WATCH_GAP_MAX).then(|| format!("is silent for {gap:.1?} beside a healthy quorum"))
}

/// Checks whether each lease was lost, by its TTL in seconds.
pub(super) fn check_leases(losses: &BTreeMap<u64, bool>) -> Option<String> {
    let (ttl, _) = losses.range(KEPT_TTL_SECONDS_MIN..).find(|(_, is_lost)| **is_lost)?;
    Some(format!("the lease of {ttl} s is lost beside a healthy quorum"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the criteria forbid a put to fail, after a report at 1 s.
    fn is_forbidden(start_ms: u64, endpoint: Option<&str>) -> bool {
        let put = Attempt {
            client: String::new(),
            probe: "put".to_owned(),
            endpoint: endpoint.map(str::to_owned),
            start_us: 1000 * start_ms,
            end_us: 1000 * (start_ms + 5000),
            error: Some("timeout".to_owned()),
            is_timeout: true,
        };
        check_requests(&[&put], Duration::from_secs(1), "bad").is_some()
    }

    #[test]
    fn request_may_fail_only_within_two_seconds_of_the_report() {
        assert!(!is_forbidden(2999, None));
        assert!(is_forbidden(3000, None));
    }

    #[test]
    fn put_through_one_member_may_fail_only_on_the_bad_member() {
        assert!(!is_forbidden(5000, Some("bad")));
        assert!(is_forbidden(900, Some("healthy")));
    }

    #[test]
    fn only_the_short_lease_may_be_lost() {
        assert!(check_leases(&[(5, true), (15, false)].into()).is_none());
        assert!(check_leases(&[(5, false), (15, true)].into()).is_some());
    }
}
