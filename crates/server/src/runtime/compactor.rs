//! Proposes the compactions that [`policy::Compactor`] decides on.

use std::sync::Arc;

use kvraft_base::Revision;
use kvraft_kv::{Command, CompactRequest, Origin, Request, Requester};
use kvraft_raft::RoleName;
use kvraft_replica::{ClientRequest, Outcome, policy};

use crate::{
    config::{Retention, ServerConfig},
    runtime::{driver::Driver, status_cache::StatusCache},
};

pub(crate) struct Compactor {
    retention: policy::Retention,
    origin: Origin,
    driver: Arc<Driver>,
    status_cache: Arc<StatusCache>,
}

impl Compactor {
    /// Returns `None` if auto-compaction is disabled.
    pub(crate) fn new(
        config: &ServerConfig,
        incarnation: u64,
        driver: &Arc<Driver>,
        status_cache: &Arc<StatusCache>,
    ) -> Option<Self> {
        let retention = match config.auto_compaction? {
            Retention::Time(time) => policy::Retention::Time(time),
            Retention::Revisions(count) => policy::Retention::Revisions(count),
        };
        let origin = Origin { member: config.member, incarnation, ..Origin::default() };
        Some(Self {
            retention,
            origin,
            driver: Arc::clone(driver),
            status_cache: Arc::clone(status_cache),
        })
    }

    pub(crate) async fn compaction_loop(self) {
        let (retention, revision) =
            (self.retention, Revision(self.status_cache.snapshot().revision));
        let mut compactor =
            policy::Compactor::new(retention, retention.interval(), self.driver.now(), revision);
        loop {
            self.driver.sleep_until(compactor.deadline()).await;
            let status = self.status_cache.snapshot();
            let is_leader = status.raft.role == RoleName::Leader;
            let (revision, compacted) = (Revision(status.revision), Revision(status.compacted));
            if let Some(target) = compactor.step(self.driver.now(), is_leader, revision, compacted)
            {
                self.compact(target.0).await;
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
