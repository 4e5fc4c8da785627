//! Logs the progress of moving an older table's records into segments.

use std::time::{Duration, Instant};

use kvraft_replica::Migration;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct MigrationLog(Option<Running>);

struct Running {
    began: Instant,
    logged_at: Instant,
    is_paused: bool,
}

impl MigrationLog {
    pub(super) fn observe(&mut self, migration: Option<Migration>) {
        let Some(Migration { remaining_count: remaining, obstacle }) = migration else {
            if let Some(running) = self.0.take() {
                tracing::info!(took = ?running.began.elapsed(), "record migration finished");
            }
            return;
        };
        let now = Instant::now();
        let running = self.0.get_or_insert_with(|| {
            tracing::info!(remaining, "record migration started: moving records to segment files");
            Running { began: now, logged_at: now, is_paused: false }
        });
        let was_paused = std::mem::replace(&mut running.is_paused, obstacle.is_some());
        match obstacle {
            Some(cause) if !was_paused => tracing::warn!(
                remaining,
                cause = cause.detail,
                "record migration paused for lack of disk space; the server keeps serving, and \
                 continues the migration once there is space"
            ),
            None if was_paused || now - running.logged_at >= PROGRESS_INTERVAL => {
                running.logged_at = now;
                tracing::info!(remaining, "record migration in progress");
            }
            Some(_) | None => {}
        }
    }
}
