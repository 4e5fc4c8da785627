//! The main loop: replicates etcd's changes to the new cluster, and performs the cutover.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use kvraft_client::{Client, Error};
use tokio::time::{MissedTickBehavior, interval, timeout};

use super::{
    applier::{Applier, Response},
    changes::Change,
    etcd::{Changes, Etcd, Probe},
    leases::Leases,
    mirror::Mirror,
    verify::sync_compaction,
};
use crate::read_header;

/// Interval between polls of etcd.
const INTERVAL: Duration = Duration::from_secs(1);
/// Number of poll intervals between updates of the new cluster's leases and compact revision.
const SYNC_TICKS: u64 = 5;
/// Number of poll intervals between progress reports.
const PROGRESS_TICKS: u64 = 10;
/// Consecutive failed polls after which etcd is considered stopped.
const FAILED_POLLS_MAX: u32 = 3;
/// Maximum time that synchronizing leases and compaction may block the loop.
const SYNC_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum lag, in revisions, at which the cutover begins.
const CUTOVER_LAG_MAX: i64 = 500;
/// Timeout for the cutover, during which etcd rejects puts.
const CUTOVER_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct Follower<'a> {
    etcd: &'a Etcd<'a>,
    target: &'a Client,
    changes: Changes,
    applier: Applier,
    /// The latest known revision of etcd.
    newest: i64,
    failed_polls: u32,
    last_progress: String,
    /// Compares both clusters' changes. `None` after the cutover, or if no cutover was requested.
    mirror: Option<Mirror>,
    is_cut_over: bool,
}

enum LoopInput {
    Response(Response),
    Change(Option<Change>),
}

impl<'a> Follower<'a> {
    /// Starts after revision `applied`, at which both clusters are equal.
    pub(super) async fn new(
        etcd: &'a Etcd<'a>,
        target: &'a Client,
        applied: i64,
        wants_cutover: bool,
    ) -> Result<Self> {
        let leases = Leases::new(etcd.client.clone(), target.clone());
        Ok(Self {
            etcd,
            target,
            changes: Changes::open(&etcd.client, applied).await?,
            applier: Applier::new(target.clone(), leases, applied),
            newest: applied,
            failed_polls: 0,
            last_progress: String::new(),
            mirror: if wants_cutover { Some(Mirror::open(target, applied).await?) } else { None },
            is_cut_over: false,
        })
    }

    /// Runs until the cutover is complete and etcd has stopped, or an error occurs.
    pub(super) async fn run(&mut self) -> Result<()> {
        let mut ticks = interval(INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut tick_count = 0;
        loop {
            tokio::select! {
                next = self.next() => {
                    if !self.handle(next?).await? {
                        return Ok(());
                    }
                }
                _ = ticks.tick() => {
                    if !self.poll_etcd().await? {
                        return self.check_complete().await;
                    }
                    self.do_periodic_work(tick_count).await?;
                    tick_count += 1;
                    if self.newest <= self.applier.applied() + CUTOVER_LAG_MAX {
                        self.try_cut_over().await?;
                    }
                }
            }
        }
    }

    /// Waits for the next event. Cancel safe.
    async fn next(&mut self) -> Result<LoopInput> {
        tokio::select! {
            Some(response) = self.applier.next_response() => Ok(LoopInput::Response(response)),
            change = self.changes.next(), if self.applier.has_capacity() => Ok(LoopInput::Change(change?)),
        }
    }

    /// Handles an event. Returns false if there is nothing more to follow.
    async fn handle(&mut self, next: LoopInput) -> Result<bool> {
        match next {
            LoopInput::Response(response) => match self.applier.on_response(response).await {
                // The change got a different revision than in etcd, so clients are already writing
                // to the new cluster.
                Err(error) if self.is_cut_over && !error.is::<Error>() => {
                    return self.leave_to_clients();
                }
                handled => handled?,
            },
            LoopInput::Change(None) if self.is_cut_over => {
                return self.check_complete().await.map(|()| false);
            }
            LoopInput::Change(None) => bail!("a different cluster responds at etcd's addresses"),
            LoopInput::Change(Some(change)) => {
                self.newest = self.newest.max(change.revision);
                // Check for other writers only while idle. A check per change would slow the copy,
                // and etcd could be stopped before all changes are copied.
                if self.is_cut_over && self.applier.is_idle() && !self.is_only_writer().await? {
                    return self.leave_to_clients();
                }
                if let Some(mirror) = &mut self.mirror {
                    mirror.add(&change);
                }
                self.applier.add(change).await?;
            }
        }
        Ok(true)
    }

    /// Called when etcd has stopped after the cutover. Fails if its last deletions were not
    /// replicated.
    async fn check_complete(&mut self) -> Result<()> {
        // Limit the wait, because the new cluster may have been stopped.
        timeout(SYNC_TIMEOUT, self.applier.drain()).await.unwrap_or(Ok(()))?;
        let applied = self.applier.applied();
        let newest = self.newest;
        ensure!(
            newest <= applied,
            "etcd has stopped, and the new cluster lacks its last deletions, revisions {} to \
             {newest}. Restart etcd, and rerun this command before clients use the new cluster",
            applied + 1
        );
        self.etcd.reporter.info("etcd has stopped; following is complete.")
    }

    /// Whether this command is the only client that has written to the new cluster. Call only while
    /// no change is in flight.
    async fn is_only_writer(&self) -> Result<bool> {
        Ok(read_header(self.target).await?.revision == self.applier.applied())
    }

    /// Polls etcd's revision. Returns false if etcd has stopped after the cutover.
    async fn poll_etcd(&mut self) -> Result<bool> {
        match self.etcd.probe().await? {
            Probe::At(revision) => {
                self.newest = revision;
                self.failed_polls = 0;
            }
            Probe::Unreachable => self.failed_polls += 1,
            Probe::Replaced => self.failed_polls = FAILED_POLLS_MAX,
        }
        Ok(!self.is_cut_over || self.failed_polls < FAILED_POLLS_MAX)
    }

    /// Periodically reports progress, and synchronizes leases and compaction.
    async fn do_periodic_work(&mut self, tick_count: u64) -> Result<()> {
        if tick_count.is_multiple_of(PROGRESS_TICKS) {
            self.report_progress()?;
        }
        if self.failed_polls > 0 || !tick_count.is_multiple_of(SYNC_TICKS) {
            return Ok(());
        }
        self.applier.drain().await?;
        let sync = async {
            // After the cutover, clients may have granted leases in the new cluster, which a sync
            // with etcd could revoke.
            if !self.is_cut_over {
                self.applier.leases.sync().await?;
            }
            // Do not compact while a cutover is pending: `mirror` still reads the new cluster's
            // history to compare it with etcd's.
            match self.mirror {
                Some(_) => Ok(()),
                None => sync_compaction(self.etcd, self.target, self.applier.applied()).await,
            }
        };
        // Limit the wait, because these requests block if etcd has stopped, and the main loop must
        // keep running to detect that.
        timeout(SYNC_TIMEOUT, sync).await.unwrap_or(Ok(()))
    }

    /// Reports the progress if it has changed.
    fn report_progress(&mut self) -> Result<()> {
        let applied = self.applier.applied();
        let text = match self.newest - applied {
            _ if self.failed_polls > 0 => format!("revision {applied}; etcd is unreachable"),
            behind if behind > 0 => format!("revision {applied}, {behind} behind etcd"),
            _ => format!("revision {applied}, in sync with etcd"),
        };
        if text != self.last_progress {
            self.etcd.reporter.info(&text)?;
            self.last_progress = text;
        }
        Ok(())
    }

    /// Performs the cutover if it was requested and is still pending.
    async fn try_cut_over(&mut self) -> Result<()> {
        let Some(mut mirror) = self.mirror.take() else { return Ok(()) };
        self.applier.drain().await?;
        // Compare most changes in advance, to shorten the time during which etcd rejects puts.
        mirror.compare(self.applier.applied()).await?;
        self.mirror = Some(mirror);
        match timeout(CUTOVER_TIMEOUT, self.cut_over()).await {
            Ok(finished) => finished,
            Err(_) => bail!(
                "etcd has rejected puts for {CUTOVER_TIMEOUT:?}, and the new cluster has not \
                 caught up. Try again under less load"
            ),
        }
    }

    /// Makes etcd reject puts, then applies and compares the remaining changes.
    async fn cut_over(&mut self) -> Result<()> {
        self.etcd.reject_puts().await?;
        let last = self.etcd.revision().await?;
        while self.applier.applied() < last {
            let next = self.next().await?;
            self.handle(next).await?;
        }
        self.applier.drain().await?;
        let revision = self.applier.applied();
        if let Some(mut mirror) = self.mirror.take() {
            mirror.compare(revision).await?;
        }
        self.applier.leases.sync().await?;
        sync_compaction(self.etcd, self.target, revision).await?;
        // Report first: if printing these instructions fails, the cutover must stay incomplete, so
        // that the cleanup lets etcd accept puts again.
        self.etcd.reporter.info(&format!(
            "The new cluster equals etcd at revision {revision}.\n\
             Stop etcd now, and leave this command running until it exits. Then switch clients to \
             the new cluster.\n\
             To keep etcd instead, stop this command and run `etcdctl alarm disarm` there."
        ))?;
        self.etcd.set_replaced();
        self.is_cut_over = true;
        Ok(())
    }

    /// Stops following because clients now write to the new cluster.
    fn leave_to_clients(&self) -> Result<bool> {
        self.etcd
            .reporter
            .info("Stopped following etcd: clients now write to the new cluster.")
            .map(|()| false)
    }
}
