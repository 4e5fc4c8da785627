//! The metrics of a continuous backup. Ages are computed on each scrape, so that they keep growing
//! if the backup hangs.

use std::{
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use kvraft_backup::archive::Mark;
use parking_lot::Mutex;

/// The progress of a continuous backup. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Metrics(Arc<Mutex<Option<Durable>>>);

#[derive(Clone, Copy, Debug)]
struct Durable {
    mark: Mark,
    /// The time of the base from which the newest changes can be restored.
    base: Option<SystemTime>,
}

impl Metrics {
    pub(super) fn set(&self, mark: Mark, base: Option<SystemTime>) {
        *self.0.lock() = Some(Durable { mark, base });
    }

    /// Returns the metrics in Prometheus' text format. They have no series until the backup has
    /// started.
    #[must_use]
    pub fn encode(&self) -> String {
        let durable = *self.0.lock();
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
