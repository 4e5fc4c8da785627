//! Starts a writer, and schedules its background work.
//!
//! An idle writer rarely commits, but polls its token, and commits if that is gone. A second
//! process therefore deletes the token, and takes over only if no commit follows. Safety does not
//! depend on that wait or on clocks.

use std::{
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use tokio_util::sync::CancellationToken;

use super::{
    BucketWriter, Store,
    audit::Scope,
    block_on,
    commits::{Newest, other_writer, revoke_tokens},
};
use crate::{Reporter, wall_ms};

const TICK: Duration = Duration::from_secs(1);
/// The ticks without a commit after which a second process takes over.
const TAKEOVER_TICKS: u32 = 10;
const POLL_TICKS: u32 = 4;
/// The ticks between two rounds of checking and deleting objects.
const ROUND_TICKS: u32 = 600;
/// One of this many rounds checks all files.
const FULL_AUDIT_ROUNDS: u64 = 36;
/// The objects of a removed file stay this long, for readers of an earlier manifest.
const GRACE_MS: u64 = 60 * 60 * 1000;

impl BucketWriter {
    /// Becomes the only writer of the prefix. The background work ends when `stop` is cancelled.
    pub(crate) fn start(
        store: Store,
        cluster: u64,
        has_successor: bool,
        reporter: Arc<dyn Reporter>,
        stop: CancellationToken,
    ) -> Result<Arc<Self>> {
        let wait = |newest: &Newest| wait_for_writer(&store, newest, &*reporter, &stop);
        let mut writer = Self::take_over(&store, cluster, has_successor, wait)?;
        writer.disk.store = store.clone().retry_until(stop.clone(), Arc::clone(&reporter));
        warn(&*reporter, "checking the objects", writer.audit(&store, Scope::Newest));
        let writer = Arc::new(writer);
        let shared = Arc::clone(&writer);
        let stopped = stop.clone();
        // The next update reports a failed heartbeat.
        thread::Builder::new().spawn(move || {
            while (0..POLL_TICKS).all(|_| tick(&stopped))
                && shared.heartbeat(Instant::now()).is_ok()
            {}
        })?;
        let shared = Arc::clone(&writer);
        thread::Builder::new().spawn(move || shared.run_rounds(&store, &*reporter, &stop))?;
        Ok(writer)
    }

    fn run_rounds(&self, store: &Store, reporter: &dyn Reporter, stop: &CancellationToken) {
        warn(reporter, "deleting unfinished objects", self.delete_orphans(store));
        for round in (0_u64..).take_while(|_| !stop.is_cancelled()) {
            warn(reporter, "deleting old manifests", self.prune_manifests(store));
            let deleted = self.delete_retired(store, wall_ms().saturating_sub(GRACE_MS));
            warn(reporter, "deleting expired objects", deleted);
            let is_full = round.is_multiple_of(FULL_AUDIT_ROUNDS);
            let audited = self.audit(store, if is_full { Scope::All } else { Scope::Newest });
            warn(reporter, "checking the objects", audited);
            for _ in 0..ROUND_TICKS {
                // Other objects may have been deleted together with the token.
                if !tick(stop) || self.take_token_loss() {
                    break;
                }
            }
        }
    }
}

/// Fails if the writer of `newest` is still running.
fn wait_for_writer(
    store: &Store,
    newest: &Newest,
    reporter: &dyn Reporter,
    stop: &CancellationToken,
) -> Result<()> {
    let url = store.url("");
    reporter.info(&format!("{url}: checking for another writer for {TAKEOVER_TICKS} s"))?;
    let revoked = block_on(revoke_tokens(store, newest.manifest.epoch + 1));
    warn(reporter, "checking for an idle writer", revoked.map_err(Into::into));
    for _ in 0..TAKEOVER_TICKS {
        ensure!(tick(stop), "the backup was cancelled");
        let found = block_on(Newest::read(store))?;
        ensure!(found.is_some_and(|it| it.manifest == newest.manifest), other_writer(store));
    }
    Ok(())
}

fn warn(reporter: &dyn Reporter, task: &str, outcome: Result<()>) {
    if let Err(error) = outcome {
        reporter.warn(&format!("{task} failed: {error:#}"));
    }
}

/// Sleeps for a tick. Returns false if the writer must stop.
fn tick(stop: &CancellationToken) -> bool {
    thread::sleep(TICK);
    !stop.is_cancelled()
}
