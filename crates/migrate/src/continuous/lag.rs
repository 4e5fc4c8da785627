//! Reports a continuous backup's lag: the age of the newest cluster state that it has durably
//! saved.

use std::time::{Duration, Instant};

use anyhow::Result;
use kvraft_backup::archive::{ArchiveWriter, Mark};

use super::{Backup, wall_ms};

const WARNING_INTERVAL: Duration = Duration::from_secs(10);
const STATUS_INTERVAL: Duration = Duration::from_secs(60);

pub(super) struct LagReport {
    durable: Mark,
    /// The time of the last lag report, and whether it was a warning.
    last_line: Option<(Instant, bool)>,
    /// Whether to skip the next report: at the first tick, nothing can have been written yet.
    is_first_tick: bool,
}

impl LagReport {
    pub(super) fn new(writer: &ArchiveWriter) -> Self {
        Self { durable: writer.mark(), last_line: None, is_first_tick: true }
    }

    pub(super) fn on_written(&mut self, writer: &ArchiveWriter) {
        self.durable = writer.mark();
    }

    pub(super) fn durable(&self) -> Mark {
        self.durable
    }

    /// Reports when the backup falls behind or catches up, and at intervals.
    pub(super) fn report(&mut self, backup: &Backup, lacks_base: bool) -> Result<()> {
        let lag = Duration::from_millis(wall_ms().saturating_sub(self.durable.wall_ms));
        let is_behind = lag > backup.destination.lag_max();
        let interval = if is_behind { WARNING_INTERVAL } else { STATUS_INTERVAL };
        let is_due =
            |(at, was_behind): (Instant, bool)| was_behind != is_behind || at.elapsed() >= interval;
        if std::mem::take(&mut self.is_first_tick) || !self.last_line.is_none_or(is_due) {
            return Ok(());
        }
        self.last_line = Some((Instant::now(), is_behind));
        let path = backup.destination.describe();
        let revision = self.durable.revision;
        let lag = lag.as_secs_f32();
        let base = if lacks_base { "; not restorable until the base is saved" } else { "" };
        let status = format!("saved up to revision {revision}, lag {lag:.1} s{base}");
        if !is_behind {
            return backup.reporter.info(&format!("{path}: {status}"));
        }
        backup.reporter.warn(&format!("{path}: the backup is behind the cluster: {status}"));
        Ok(())
    }
}
