//! The main loop: replicates etcd's changes to the new cluster, and performs the cutover.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use kvraft_client::{Client, Error};
use tokio::time::{MissedTickBehavior, interval, timeout};

use super::{
    applier::{Answer, Applier},
    changes::Change,
    copy::compact_like,
    etcd::{Changes, Etcd, Now, header},
    leases::Leases,
    mirror::Mirror,
    say,
};

/// Interval between polls of etcd.
const INTERVAL: Duration = Duration::from_secs(1);
/// Ticks between synchronizations of leases and compaction.
const TICKS_OF_TENDING: u64 = 5;
/// Ticks between progress lines.
const TICKS_OF_PROGRESS: u64 = 10;
/// Consecutive failed polls after which etcd is considered stopped.
const SILENT_COUNT_MAX: u32 = 3;
/// Maximum time that synchronizing leases and compaction may block the loop.
const TENDING_TIME_MAX: Duration = Duration::from_secs(30);
/// Maximum lag, in revisions, at which the cutover begins.
const BEHIND_MAX: i64 = 500;
/// Timeout for the cutover, during which etcd rejects puts.
const FINISH_TIME_MAX: Duration = Duration::from_secs(60);

pub(super) struct Follower<'a> {
    etcd: &'a Etcd,
    new: &'a Client,
    changes: Changes,
    applier: Applier,
    /// The latest known revision of etcd.
    newest: i64,
    silent_count: u32,
    /// The last progress line.
    told: String,
    /// Present from the start until the cutover, if one was requested.
    mirror: Option<Mirror>,
    is_finished: bool,
}

/// An event of the main loop.
enum Next {
    Answer(Answer),
    Change(Option<Change>),
}

impl<'a> Follower<'a> {
    /// Starts after revision `applied`, at which both clusters are equal.
    pub(super) async fn begin(
        etcd: &'a Etcd,
        new: &'a Client,
        applied: i64,
        finishes: bool,
    ) -> Result<Self> {
        let leases = Leases::new(etcd.client.clone(), new.clone());
        Ok(Self {
            etcd,
            new,
            changes: Changes::open(&etcd.client, applied).await?,
            applier: Applier::new(new.clone(), leases, applied),
            newest: applied,
            silent_count: 0,
            told: String::new(),
            mirror: if finishes { Some(Mirror::open(new, applied).await?) } else { None },
            is_finished: false,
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
                    if self.newest <= self.applier.applied() + BEHIND_MAX {
                        self.try_take_over().await?;
                    }
                }
            }
        }
    }

    /// Waits for the next event. Cancel safe.
    async fn next(&mut self) -> Result<Next> {
        tokio::select! {
            Some(answer) = self.applier.answer() => Ok(Next::Answer(answer)),
            change = self.changes.next(), if self.applier.has_room() => Ok(Next::Change(change?)),
        }
    }

    /// Handles an event. Returns false if there is nothing more to follow.
    async fn handle(&mut self, next: Next) -> Result<bool> {
        match next {
            Next::Answer(answer) => match self.applier.take(answer).await {
                // The change was not rejected, but got a different revision.
                Err(error) if self.is_finished && !error.is::<Error>() => {
                    return leave_to_clients();
                }
                taken => taken?,
            },
            Next::Change(None) if self.is_finished => {
                return self.check_complete().await.map(|()| false);
            }
            Next::Change(None) => bail!("another cluster answers in etcd's place"),
            Next::Change(Some(change)) => {
                self.newest = self.newest.max(change.revision);
                // Check once per burst of changes, or etcd could be stopped before all are copied.
                if self.is_finished && self.applier.is_idle() && !self.is_alone().await? {
                    return leave_to_clients();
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
        // The new servers may have been stopped.
        timeout(TENDING_TIME_MAX, self.applier.settle()).await.unwrap_or(Ok(()))?;
        let (applied, newest) = (self.applier.applied(), self.newest);
        ensure!(
            newest <= applied,
            "etcd is gone, and the new cluster lacks what it has deleted last, revisions {} to {newest}. \
             Start etcd again, and run this again before clients use the new cluster",
            applied + 1
        );
        say("etcd is gone, so there is nothing more to follow.")
    }

    /// Whether no other client has written to the new cluster. No change may be in flight.
    async fn is_alone(&self) -> Result<bool> {
        Ok(header(self.new).await?.revision == self.applier.applied())
    }

    /// Polls etcd's revision. Returns false if etcd has stopped after the cutover.
    async fn poll_etcd(&mut self) -> Result<bool> {
        match self.etcd.now().await? {
            Now::At(revision) => (self.newest, self.silent_count) = (revision, 0),
            Now::Silent => self.silent_count += 1,
            Now::Replaced => self.silent_count = SILENT_COUNT_MAX,
        }
        Ok(!self.is_finished || self.silent_count < SILENT_COUNT_MAX)
    }

    /// Periodically reports progress, and synchronizes leases and compaction.
    async fn do_periodic_work(&mut self, tick_count: u64) -> Result<()> {
        if tick_count.is_multiple_of(TICKS_OF_PROGRESS) {
            self.report_progress()?;
        }
        if 0 < self.silent_count || !tick_count.is_multiple_of(TICKS_OF_TENDING) {
            return Ok(());
        }
        self.applier.settle().await?;
        let tending = async {
            // After the cutover, clients may have leases here that etcd never had.
            if !self.is_finished {
                self.applier.tend_leases().await?;
            }
            // The mirror still needs its history.
            match self.mirror {
                Some(_) => Ok(()),
                None => compact_like(self.etcd, self.new, self.applier.applied()).await,
            }
        };
        // Time out, so that the loop notices if etcd has stopped.
        timeout(TENDING_TIME_MAX, tending).await.unwrap_or(Ok(()))
    }

    /// Prints the progress if it has changed.
    fn report_progress(&mut self) -> Result<()> {
        let applied = self.applier.applied();
        let text = match self.newest - applied {
            _ if 0 < self.silent_count => format!("revision {applied}, and etcd does not answer"),
            behind if 0 < behind => format!("revision {applied}, {behind} behind etcd"),
            _ => format!("revision {applied}, as etcd"),
        };
        if text != self.told {
            say(&text)?;
            self.told = text;
        }
        Ok(())
    }

    /// Performs the cutover if it was requested and is still pending.
    async fn try_take_over(&mut self) -> Result<()> {
        let Some(mut mirror) = self.mirror.take() else { return Ok(()) };
        self.applier.settle().await?;
        // Compare now, so that little remains while etcd rejects puts.
        mirror.compare(self.applier.applied()).await?;
        self.mirror = Some(mirror);
        match timeout(FINISH_TIME_MAX, self.take_over()).await {
            Ok(finished) => finished,
            Err(_) => bail!(
                "etcd has refused puts for {FINISH_TIME_MAX:?}, and the new cluster still lacks some. Try \
                 again when there is less load"
            ),
        }
    }

    /// Makes etcd reject puts, then applies and compares the remaining changes.
    async fn take_over(&mut self) -> Result<()> {
        self.etcd.refuse_puts().await?;
        let last = self.etcd.revision().await?;
        while self.applier.applied() < last {
            let next = self.next().await?;
            self.handle(next).await?;
        }
        self.applier.settle().await?;
        let revision = self.applier.applied();
        if let Some(mut mirror) = self.mirror.take() {
            mirror.compare(revision).await?;
        }
        self.applier.tend_leases().await?;
        compact_like(self.etcd, self.new, revision).await?;
        // Print first: if that fails, etcd must return to service.
        say(&format!(
            "The new cluster equals etcd at revision {revision}.\n\
             Stop etcd now, and leave this command running until it ends by itself. Then let clients use \
             the new cluster.\n\
             To keep etcd after all, end this command and run `etcdctl alarm disarm` there."
        ))?;
        self.etcd.set_replaced();
        self.is_finished = true;
        Ok(())
    }
}

/// Stops following because clients now write to the new cluster.
fn leave_to_clients() -> Result<bool> {
    say("Clients write to the new cluster, so etcd is not followed any more.")?;
    Ok(false)
}
