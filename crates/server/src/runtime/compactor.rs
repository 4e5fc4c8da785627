//! Proposes the compactions that [`policy::Compactor`] decides on.

use std::sync::Arc;

use kvraft_base::Revision;
use kvraft_kv::{Command, CompactRequest, Origin, Request, Requester};
use kvraft_raft::RoleName;
use kvraft_replica::{ClientRequest, Outcome, policy};

use crate::{
    config::Retention,
    runtime::{driver::Driver, status_cache::StatusCache},
};

/// Runs until cancelled.
pub(crate) async fn compaction_loop(
    retention: Retention,
    origin: Origin,
    driver: Arc<Driver>,
    status_cache: Arc<StatusCache>,
) {
    let retention = match retention {
        Retention::Time(time) => policy::Retention::Time(time),
        Retention::Revisions(count) => policy::Retention::Revisions(count),
    };
    let first = Revision(status_cache.snapshot().revision);
    let mut compactor =
        policy::Compactor::new(retention, retention.interval(), driver.now(), first);
    loop {
        driver.sleep_until(compactor.deadline()).await;
        let status = status_cache.snapshot();
        let is_leader = status.raft.role == RoleName::Leader;
        let revision = Revision(status.revision);
        let compacted = Revision(status.compacted);
        if let Some(target) = compactor.step(driver.now(), is_leader, revision, compacted) {
            compact(&driver, origin, target).await;
        }
    }
}

async fn compact(driver: &Driver, origin: Origin, revision: Revision) {
    let request = Request::Compact(CompactRequest { revision, physical: false });
    let outcome = driver.ask(|ticket| {
        let command = Command::new(Origin { ticket, ..origin }, crate::os::wall_ms(), request);
        ClientRequest::Propose(command.by(Requester::server()).encode())
    });
    match outcome.await {
        Some(Outcome::Done(Ok(_))) => tracing::info!(revision = revision.0, "compacted"),
        // For example, another leader or a client has already compacted past this revision.
        outcome => tracing::info!(revision = revision.0, ?outcome, "auto-compaction was skipped"),
    }
}
