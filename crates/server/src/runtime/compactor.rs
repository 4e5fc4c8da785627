//! Automatic compaction, like etcd's `--auto-compaction-retention`.
//!
//! The leader compacts revisions that exceed an age or a count. Every server samples the revision
//! over time, so that a new leader can continue immediately.
//!
//! Limitation: the samples are not persisted, so the retention period restarts with the process.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use kvraft_base::Revision;
use kvraft_kv::{Command, CompactRequest, Origin, Request, Requester};
use kvraft_raft::RoleName;
use kvraft_replica::{ClientRequest, Outcome};
use tokio::{
    sync::watch,
    time::{Instant, MissedTickBehavior},
};

use crate::{
    config::{Retention, ServerConfig},
    runtime::{board::Board, driver::Driver},
};

/// Maximum compaction interval for time-based retention.
const INTERVAL_MAX: Duration = Duration::from_secs(60 * 60);

/// Compaction interval for revision-based retention.
const COUNT_INTERVAL: Duration = Duration::from_secs(5 * 60);

pub(crate) struct Compactor {
    retention: Retention,
    origin: Origin,
    driver: Arc<Driver>,
    board: Arc<Board>,
}

impl Compactor {
    /// Returns `None` if auto-compaction is disabled.
    pub(crate) fn new(
        config: &ServerConfig,
        incarnation: u64,
        driver: &Arc<Driver>,
        board: &Arc<Board>,
    ) -> Option<Self> {
        let retention = config.auto_compaction?;
        let origin = Origin { member: config.member, incarnation, ..Origin::default() };
        Some(Self { retention, origin, driver: Arc::clone(driver), board: Arc::clone(board) })
    }

    /// Runs until the server stops.
    pub(crate) async fn run(self, mut stopping: watch::Receiver<bool>) {
        tokio::select! {
            _ = stopping.wait_for(|stop| *stop) => {}
            () = self.compact_again_and_again() => {}
        }
    }

    async fn compact_again_and_again(&self) {
        let interval = interval(self.retention);
        let mut ticks = tokio::time::interval_at(Instant::now() + interval, interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut reached = VecDeque::from([self.board.snapshot().revision]);
        loop {
            ticks.tick().await;
            let snapshot = self.board.snapshot();
            let target = target(self.retention, &mut reached, snapshot.revision);
            if snapshot.raft.role == RoleName::Leader
                && let Some(revision) = target.filter(|target| snapshot.compacted < *target)
            {
                self.compact(revision).await;
            }
        }
    }

    async fn compact(&self, revision: i64) {
        let time_ms = self.driver.wall_ms();
        let request =
            Request::Compact(CompactRequest { revision: Revision(revision), physical: false });
        let outcome = self.driver.ask(|ticket| {
            let command = Command::new(Origin { ticket, ..self.origin }, time_ms, request);
            let command = command.by(Requester::server());
            ClientRequest::Propose(command.encode())
        });
        match outcome.await {
            Some(Outcome::Done(Ok(_))) => tracing::info!(revision, "compacted"),
            // Another leader or a client has already compacted further.
            outcome => tracing::info!(revision, "did not compact: {outcome:?}"),
        }
    }
}

fn interval(retention: Retention) -> Duration {
    match retention {
        Retention::Time(time) => time.min(INTERVAL_MAX),
        Retention::Revisions(_) => COUNT_INTERVAL,
    }
}

/// Returns the revision to compact to. `reached` holds the revision at each recent interval, oldest
/// first.
fn target(retention: Retention, reached: &mut VecDeque<i64>, current: i64) -> Option<i64> {
    match retention {
        Retention::Revisions(count) => {
            let count = i64::try_from(count).unwrap_or(i64::MAX);
            Some(current.saturating_sub(count)).filter(|target| 0 < *target)
        }
        Retention::Time(time) => {
            reached.push_back(current);
            let intervals = time.as_millis().div_ceil(interval(retention).as_millis());
            (intervals < reached.len() as u128).then(|| reached.pop_front()).flatten()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_younger_than_the_time_is_kept() {
        let retention = Retention::Time(Duration::from_secs(3 * 60 * 60));
        assert_eq!(interval(retention), INTERVAL_MAX);
        let mut reached = VecDeque::from([1]);
        let targets = [10, 20, 30, 40].map(|now| target(retention, &mut reached, now));
        assert_eq!(targets, [None, None, Some(1), Some(10)]);
        let short = Retention::Time(Duration::from_secs(1));
        let mut reached = VecDeque::from([5]);
        assert_eq!(target(short, &mut reached, 9), Some(5));
        assert_eq!(target(short, &mut reached, 9), Some(9));
    }

    #[test]
    fn the_last_revisions_are_kept() {
        let of = |now| target(Retention::Revisions(100), &mut VecDeque::new(), now);
        assert_eq!((of(100), of(101)), (None, Some(1)));
    }
}
