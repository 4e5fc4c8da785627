//! Slows the table's upkeep while clients are active.
//!
//! Removing compacted revisions and rewriting the table compete with requests for CPU and for the
//! disk. At full speed, they multiply the 99th percentile of puts.

use std::time::{Duration, Instant};

use kvraft_replica::{OperationCounts, TableLane};

use super::quota_warning::QuotaWarning;
use crate::edge::ServerEdge;

/// Clients count as active for so long after an operation.
const ACTIVE_FOR: Duration = Duration::from_secs(1);
/// A rest is so many times as long as the slice before it.
const REST_FACTOR: u32 = 9;
/// A slow disk must not stretch the upkeep without limit.
const REST_MAX: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(super) struct UpkeepPace {
    counts: OperationCounts,
    /// When the counts were last seen to change.
    active_at: Option<Instant>,
}

impl UpkeepPace {
    /// Sets the size of the lane's next slice, and says when it is due. The last one `took` so long.
    pub(super) fn plan_slice(
        &mut self,
        lane: &mut TableLane,
        edge: &ServerEdge,
        quota_warning: &QuotaWarning,
        took: Duration,
    ) -> Instant {
        let (now, status) = (Instant::now(), edge.board.snapshot());
        let needs_room = quota_warning.is_raised() || !status.refusing_growth.is_empty();
        let is_urgent = needs_room || lane.is_upkeep_urgent();
        let rest = self.rest(now, status.operation_counts, took).filter(|_| !is_urgent);
        lane.set_gentle(rest.is_some());
        now + rest.unwrap_or_default()
    }

    /// How long to rest after a slice; `None` if no client would notice full speed.
    fn rest(&mut self, now: Instant, counts: OperationCounts, took: Duration) -> Option<Duration> {
        if self.counts != counts {
            (self.counts, self.active_at) = (counts, Some(now));
        }
        let is_active = self.active_at.is_some_and(|at| now < at + ACTIVE_FOR);
        is_active.then(|| (took * REST_FACTOR).min(REST_MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upkeep_rests_only_while_clients_are_active() {
        let (mut pace, start, ms) = (UpkeepPace::default(), Instant::now(), Duration::from_millis);
        for (at_ms, puts, ranges, took_ms, rest_ms) in [
            (0, 0, 0, 2, None),
            (10, 1, 0, 2, Some(18)),
            (1_000, 1, 0, 500, Some(100)),
            (1_010, 1, 0, 2, None),
            (1_020, 1, 1, 1, Some(9)),
        ] {
            let counts = OperationCounts { puts, ranges, ..OperationCounts::default() };
            assert_eq!(pace.rest(start + ms(at_ms), counts, ms(took_ms)), rest_ms.map(ms));
        }
    }
}
