//! Decides whether a client is worse off with kvraft than with etcd.

use std::time::Duration;

use super::{
    cell::{Cell, Lease},
    rows::{Endpoints, Row},
    scenario::Scenario,
};

/// The requests whose outcome depends on the exact moment of the fault or of the recovery.
const REQUEST_MARGIN: usize = 2;

/// The further margin for a [random](Row::is_random) row, in standard deviations.
const DEVIATION_COUNT: usize = 3;

/// The time after which etcd fails a request. A busy machine adds to the measured time.
const ETCD_REQUEST_TIMEOUT: Duration = Duration::from_secs(7);
const PATIENCE_MARGIN: Duration = Duration::from_millis(500);

/// The share of failed requests that Go clients with all endpoints must stay below.
const FAILURE_PERCENTAGE_LIMIT: usize = 5;

/// Describes each respect in which kvraft is worse.
pub(super) fn compare(row: Row, kvraft: &Cell, etcd: &Cell) -> Vec<String> {
    let mut causes = Vec::new();
    let mut compare_counts = |name: &str, count: fn(&Cell) -> usize, has_margin: bool| {
        let counts = [kvraft, etcd].map(count);
        let margin = if has_margin { margin(row, counts) } else { 0 };
        if counts[0] > counts[1] + margin {
            causes.push(format!("{} {name}, against {} with etcd", counts[0], counts[1]));
        }
    };
    compare_counts("failures during the outage", |it| it.outage_failures, true);
    compare_counts("failures after the recovery", |it| it.later_failures, true);
    compare_counts("early failures", |it| it.early_failures, true);
    compare_counts("failed but applied writes", |it| it.applied_failures, true);
    let may_repeat = etcd.repeated_writes > 0 || row.is_random();
    compare_counts("repeated writes", |it| it.repeated_writes, may_repeat);
    compare_counts("lost writes", |it| it.lost_writes, false);
    compare_counts("empty watch responses", |it| it.empty_responses, false);
    compare_counts("repeated events", |it| it.repeated_events, false);
    compare_counts("ended watches", |it| it.ended_watches, false);
    // A watch that hangs misses all later events, and their number differs between the systems.
    if kvraft.missed_events > 0 && etcd.missed_events == 0 {
        causes.push(format!("{} missed events, against 0 with etcd", kvraft.missed_events));
    }
    let is_too_soon = |time: Duration| match etcd.patience {
        Some(etcds) => time + PATIENCE_MARGIN < etcds.min(ETCD_REQUEST_TIMEOUT),
        // A random client may have sent no patient write to the target of etcd.
        None => !row.is_random(),
    };
    if let Some(time) = kvraft.patience.filter(|time| is_too_soon(*time)) {
        causes.push(format!("a patient write fails after {time:.1?}, while etcd still waits"));
    }
    if etcd.lease == Lease::Kept && kvraft.lease != Lease::Kept {
        causes.push("the lease is lost, but etcd keeps it".to_owned());
    }
    causes
}

fn margin(row: Row, [kvraft, etcd]: [usize; 2]) -> usize {
    // If each request fails with probability 1/2, the difference of two counts has half their sum
    // as its variance.
    let deviation = if row.is_random() { (kvraft + etcd).div_ceil(2).isqrt() } else { 0 };
    REQUEST_MARGIN + DEVIATION_COUNT * deviation
}

/// Checks the promise to Go clients with all endpoints, which holds whatever etcd does.
pub(super) fn check_failure_share(scenario: Scenario, row: Row, kvraft: &Cell) -> Option<String> {
    let applies = scenario == Scenario::CutOff
        && row.client.starts_with("go-")
        && row.endpoints == Endpoints::Three;
    let Cell { outage_failures, outage_requests, .. } = *kvraft;
    let is_too_high = 100 * outage_failures >= FAILURE_PERCENTAGE_LIMIT * outage_requests;
    (applies && is_too_high).then(|| {
        format!(
            "{outage_failures} of {outage_requests} requests fail during the outage, \
             which is not under {FAILURE_PERCENTAGE_LIMIT} %"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::{super::rows::Access, *};

    const GO: Row = Row::new("go-3.7", Endpoints::Three, Access::Open);
    const RANDOM: Row = Row::new("rust", Endpoints::Two, Access::Open);

    #[test]
    fn each_harm_fails_only_if_etcd_spares_the_client() {
        let harms: [fn(&mut Cell); 13] = [
            |cell| cell.outage_failures = 3,
            |cell| cell.later_failures = 3,
            |cell| cell.early_failures = 3,
            |cell| cell.applied_failures = 3,
            |cell| cell.repeated_writes = 1,
            |cell| cell.lost_writes = 1,
            |cell| cell.empty_responses = 1,
            |cell| cell.repeated_events = 1,
            |cell| cell.missed_events = 1,
            |cell| cell.ended_watches = 1,
            |cell| cell.patience = Some(Duration::from_secs(17)),
            |cell| cell.lease = Lease::Lost,
            |cell| cell.lease = Lease::Silent,
        ];
        let unharmed = Cell { lease: Lease::Kept, ..Cell::default() };
        for harm in harms {
            let mut harmed = unharmed.clone();
            harm(&mut harmed);
            assert_eq!(compare(GO, &harmed, &unharmed).len(), 1, "{harmed:?}");
            assert!(compare(GO, &harmed, &harmed).is_empty(), "{harmed:?}");
            assert!(compare(GO, &unharmed, &harmed).is_empty(), "{harmed:?}");
        }
    }

    #[test]
    fn only_a_random_client_has_a_wide_margin() {
        let failing = |outage_failures| Cell { outage_failures, ..Cell::default() };
        let is_worse =
            |row, kvraft, etcd| !compare(row, &failing(kvraft), &failing(etcd)).is_empty();
        assert!(!is_worse(GO, 22, 20));
        assert!(is_worse(GO, 23, 20));
        assert!(!is_worse(RANDOM, 35, 20));
        assert!(is_worse(RANDOM, 40, 20));
        assert!(is_worse(RANDOM, 9, 0));
    }

    #[test]
    fn patient_write_may_fail_half_a_second_before_etcds() {
        let after = |ms| Cell { patience: Some(Duration::from_millis(ms)), ..Cell::default() };
        assert!(compare(GO, &after(6500), &after(7000)).is_empty());
        assert_eq!(compare(GO, &after(6499), &after(7000)).len(), 1);
        assert!(compare(GO, &after(7000), &after(8000)).is_empty());
        assert!(compare(RANDOM, &after(7000), &Cell::default()).is_empty());
    }

    #[test]
    fn go_client_with_three_endpoints_must_fail_under_five_percent() {
        let check = |scenario, row, outage_failures| {
            let cell = Cell { outage_requests: 100, outage_failures, ..Cell::default() };
            check_failure_share(scenario, row, &cell)
        };
        assert!(check(Scenario::CutOff, GO, 4).is_none());
        assert!(check(Scenario::CutOff, GO, 5).is_some());
        assert!(check(Scenario::CutOff, RANDOM, 50).is_none());
        assert!(check(Scenario::Split, GO, 50).is_none());
    }
}
