//! Automatic compaction, like etcd's `--auto-compaction-retention`.
//!
//! The leader compacts revisions that exceed an age or a count. Every server samples the revision
//! over time, so that a new leader can continue immediately.
//!
//! Limitation: the samples are not persisted, so the retention period restarts with the process.

use std::{collections::VecDeque, time::Duration};

use kvraft_base::{Instant, Revision};

/// The amount of history that auto-compaction keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retention {
    /// Keeps the revisions of this period.
    Time(Duration),
    /// Keeps this many revisions.
    Revisions(u64),
}

impl Retention {
    /// The production interval between compactions.
    #[must_use]
    pub fn interval(self) -> Duration {
        match self {
            Self::Time(time) => time.clamp(Duration::from_millis(1), Duration::from_secs(60 * 60)),
            Self::Revisions(_) => Duration::from_secs(5 * 60),
        }
    }
}

/// Decides when to compact, and to which revision.
#[derive(Debug)]
pub struct Compactor {
    retention: Retention,
    interval: Duration,
    deadline: Instant,
    /// The revision at each interval within the retention period, oldest first.
    samples: VecDeque<(Instant, Revision)>,
}

impl Compactor {
    /// Creates the compactor of a server that starts at `revision`.
    #[must_use]
    pub fn new(retention: Retention, interval: Duration, now: Instant, revision: Revision) -> Self {
        Self { retention, interval, deadline: now + interval, samples: [(now, revision)].into() }
    }

    /// The time of the next step.
    #[must_use]
    pub fn deadline(&self) -> Instant {
        self.deadline
    }

    /// Samples the applied revision if that is due. Returns the revision to compact to, if any.
    pub fn step(
        &mut self,
        now: Instant,
        is_leader: bool,
        revision: Revision,
        compacted: Revision,
    ) -> Option<Revision> {
        if now < self.deadline {
            return None;
        }
        self.deadline = now + self.interval;
        let target = match self.retention {
            Retention::Revisions(count) => Revision(revision.0.saturating_sub_unsigned(count)),
            Retention::Time(time) => {
                self.samples.push_back((now, revision));
                let expired = self.samples.partition_point(|(at, _)| *at + time <= now);
                self.samples.drain(..expired).next_back()?.1
            }
        };
        (is_leader && target.0 > compacted.0.max(0)).then_some(target)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Steps a compactor once per revision and returns its targets. It starts at revision 1, and is
    /// the leader from step `leads_from` on.
    fn targets(retention: Retention, leads_from: usize, revisions: &[i64]) -> Vec<Option<i64>> {
        let mut it = Compactor::new(retention, retention.interval(), Instant::ZERO, Revision(1));
        assert_eq!(it.step(Instant(1), true, Revision(1_000), Revision(0)), None, "not due");
        let step = |(number, revision): (usize, &i64)| {
            let target =
                it.step(it.deadline(), number >= leads_from, Revision(*revision), Revision(0));
            target.map(|target| target.0)
        };
        revisions.iter().enumerate().map(step).collect()
    }

    #[test]
    fn revisions_of_the_retention_period_are_kept() {
        let hours = Retention::Time(Duration::from_secs(3 * 60 * 60));
        assert_eq!(targets(hours, 0, &[10, 20, 30, 40]), [None, None, Some(1), Some(10)]);
        assert_eq!(targets(hours, 3, &[10, 20, 30, 40]), [None, None, None, Some(10)]);
        assert_eq!(
            targets(Retention::Time(Duration::from_secs(1)), 0, &[9, 9]),
            [Some(1), Some(9)]
        );
    }

    #[test]
    fn last_revisions_are_kept() {
        assert_eq!(targets(Retention::Revisions(100), 0, &[100, 101]), [None, Some(1)]);
    }
}
