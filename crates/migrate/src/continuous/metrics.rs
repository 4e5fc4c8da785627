//! The metrics of a continuous backup. Ages are computed on each scrape, so that they keep growing
//! if the backup hangs.

use std::{
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context as _, Result, ensure};
use kvraft_backup::archive::Mark;
use parking_lot::Mutex;

use crate::wall_ms;

/// The age above which a backup is not ready, as in the alert `KvraftBackupBehind`.
const READY_AGE_MS_MAX: u64 = 60_000;

/// The progress of a continuous backup. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Metrics(Arc<Mutex<State>>);

#[derive(Clone, Copy, Debug, Default)]
struct State {
    durable: Option<Durable>,
    base_interval: Option<Duration>,
    last_loss: Option<SystemTime>,
}

#[derive(Clone, Copy, Debug)]
struct Durable {
    mark: Mark,
    /// The time of the base from which the newest changes can be restored.
    base: Option<SystemTime>,
}

impl Metrics {
    pub(super) fn set(&self, mark: Mark, base: Option<SystemTime>) {
        self.0.lock().durable = Some(Durable { mark, base });
    }

    pub(super) fn set_base_interval(&self, interval: Duration) {
        self.0.lock().base_interval = Some(interval);
    }

    /// Records a loss. The backup counts as not restorable until the next [`Self::set`].
    pub(super) fn on_loss(&self) {
        let mut state = self.0.lock();
        state.last_loss = Some(SystemTime::now());
        state.durable = state.durable.map(|it| Durable { base: None, ..it });
    }

    /// Fails with the reason unless the backup can restore a state from the last minute.
    pub fn check_ready(&self) -> Result<()> {
        let durable = self.0.lock().durable.context("the backup is starting")?;
        ensure!(durable.base.is_some(), "the backup has no base for its newest changes");
        let age_ms = wall_ms().saturating_sub(durable.mark.wall_ms);
        ensure!(age_ms <= READY_AGE_MS_MAX, "the backup is {} s old", age_ms / 1000);
        Ok(())
    }

    /// Returns the metrics in Prometheus' text format. They have no series until the backup has
    /// started.
    #[must_use]
    pub fn encode(&self) -> String {
        let State { durable, base_interval, last_loss } = *self.0.lock();
        let age = |at: SystemTime| format!("{:.3}", at.elapsed().unwrap_or_default().as_secs_f64());
        let gauges = [
            (
                "kvraft_backup_age_seconds",
                "Age of the newest cluster state that is durable in the backup.",
                durable.map(|it| age(UNIX_EPOCH + Duration::from_millis(it.mark.wall_ms))),
            ),
            (
                "kvraft_backup_base_age_seconds",
                "Age of the base from which the newest state can be restored.",
                durable.and_then(|it| it.base).map(age),
            ),
            (
                "kvraft_backup_base_interval_seconds",
                "Configured maximum time between two bases.",
                base_interval.map(|it| it.as_secs_f64().to_string()),
            ),
            (
                "kvraft_backup_loss_age_seconds",
                "Time since this process last found a lost or damaged file; absent if it has not.",
                last_loss.map(age),
            ),
            (
                "kvraft_backup_restorable",
                "Whether the backup has a base from which the newest state can be restored.",
                durable.map(|it| u8::from(it.base.is_some()).to_string()),
            ),
            (
                "kvraft_backup_revision",
                "Revision of the newest cluster state that is durable in the backup.",
                durable.map(|it| it.mark.revision.to_string()),
            ),
        ];
        let encode = |(name, help, value): (&str, &str, Option<String>)| {
            let series = value.map(|value| format!("{name} {value}\n")).unwrap_or_default();
            format!("# HELP {name} {help}\n# TYPE {name} gauge\n{series}")
        };
        gauges.map(encode).concat()
    }
}

#[cfg(test)]
mod tests {
    use kvraft_base::Revision;

    use super::*;

    #[test]
    fn readiness_needs_a_base_and_a_recent_state() {
        let metrics = Metrics::default();
        let reason = || metrics.check_ready().unwrap_err().to_string();
        let mark = |wall_ms| Mark { revision: Revision(1), wall_ms, metadata_version: None };
        assert!(reason().contains("starting"));
        metrics.set(mark(wall_ms() - 2 * READY_AGE_MS_MAX), Some(UNIX_EPOCH));
        assert!(reason().contains("s old"));
        metrics.set(mark(wall_ms()), Some(UNIX_EPOCH));
        metrics.check_ready().unwrap();
        metrics.on_loss();
        assert!(reason().contains("no base"));
    }
}
