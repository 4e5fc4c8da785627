//! Throttles the table's background work (upkeep) while clients are active.
//!
//! Removing compacted revisions and rewriting the table compete with requests for CPU and for the
//! disk. At full speed, they raise the p99 latency of puts several times over. Upkeep
//! therefore gets a tenth of the time, in small steps. To free much space, it gets three quarters.

use std::time::Duration;

use kvraft_base::Instant;

use crate::lanes::{machine::operation_counts::OperationCounts, table::TableLane};

/// Clients count as active for this long after an operation.
const ACTIVE_FOR: Duration = Duration::from_secs(1);
/// The pause after a step of background work is this many times as long as the step took.
const REST_FACTOR: u32 = 9;
/// While much space waits to be freed, the pause is instead this fraction of the step's time.
const BACKLOG_REST_DIVISOR: u32 = 3;
/// The maximum pause, so that upkeep still progresses on a slow disk.
const REST_MAX: Duration = Duration::from_millis(100);

/// Decides on the size of each step (slice) of the table's background work, and on the pauses
/// between steps.
#[derive(Debug, Default)]
pub struct UpkeepPace {
    counts: OperationCounts,
    /// When the counts of client operations were last seen to change. They are sampled only during
    /// upkeep, so upkeep may be throttled for its first second even if clients are already idle.
    active_at: Option<Instant>,
}

impl UpkeepPace {
    /// Sets the size of the next step of background work, and returns the delay before it. `took`
    /// is the duration of the last `TableLane::step`. `is_needed` means that a client waits for
    /// that work, or that a member is short of space.
    pub fn next_slice(
        &mut self,
        lane: &mut TableLane,
        now: Instant,
        took: Duration,
        counts: OperationCounts,
        is_needed: bool,
    ) -> Option<Duration> {
        let wanted =
            if lane.has_large_backlog() { took / BACKLOG_REST_DIVISOR } else { took * REST_FACTOR };
        let rest = self.rest(now, wanted, counts, is_needed || lane.is_upkeep_urgent());
        // A small step spends most of its time on the syncs of its commit.
        lane.set_throttled(rest.is_some() && !lane.has_large_backlog());
        rest
    }

    /// How long to pause after a step of background work, up to `wanted`; `None` means full speed.
    fn rest(
        &mut self,
        now: Instant,
        wanted: Duration,
        counts: OperationCounts,
        is_urgent: bool,
    ) -> Option<Duration> {
        if self.counts != counts {
            self.counts = counts;
            self.active_at = Some(now);
        }
        let is_active = self.active_at.is_some_and(|at| now < at + ACTIVE_FOR);
        (is_active && !is_urgent).then(|| wanted.min(REST_MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upkeep_rests_only_while_clients_are_active_and_nothing_is_urgent() {
        let mut pace = UpkeepPace::default();
        let start = Instant::ZERO;
        let ms = Duration::from_millis;
        for (at_ms, puts, ranges, is_urgent, took_ms, rest_ms) in [
            (0, 0, 0, false, 2, None),
            (10, 1, 0, false, 2, Some(18)),
            (20, 1, 0, true, 2, None),
            (1_000, 1, 0, false, 500, Some(100)),
            (1_010, 1, 0, false, 2, None),
            (1_020, 1, 1, false, 1, Some(9)),
        ] {
            let counts = OperationCounts { puts, ranges, ..OperationCounts::default() };
            let rest = pace.rest(start + ms(at_ms), ms(took_ms) * REST_FACTOR, counts, is_urgent);
            assert_eq!(rest, rest_ms.map(ms), "at {at_ms} ms");
        }
    }
}
