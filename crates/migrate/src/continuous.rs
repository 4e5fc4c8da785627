//! Continuous backup: a folder or bucket with every change, from which any state can be restored.
//!
//! A watch delivers key changes, and a poll delivers metadata and the current revision. The
//! [`Sequencer`] orders both; this file only moves data between it, the network and the disk.
//!
//! Changes are still received during an fsync, and are then written together in the next batch.
//!
//! Users, roles and leases have no revisions, so only a poll finds their changes. The cost is that
//! a key change waits up to 100 ms for the next poll.

mod bases;
mod destination;
mod folder;
mod history;
mod lag;
mod metrics;
mod poll;
mod shutdown;
mod source;
mod watch;

use std::{path::Path, sync::Arc, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use futures::StreamExt as _;
use kvraft_backup::{
    BackupError,
    archive::{Archive, ArchiveError, ArchiveWriter, Place, Sequencer},
};
use kvraft_base::{Index, LeaseId, Revision};
use kvraft_client::{
    Builder, Client, Error,
    proto::{
        etcdserverpb::WatchResponse,
        mvccpb::{self, event::EventType},
    },
};
use kvraft_kv::{KeyValue, Metadata};
use tokio::{
    task::JoinSet,
    time::{Instant, MissedTickBehavior, sleep_until},
};
use tokio_util::sync::CancellationToken;

pub use self::metrics::Metrics;
use self::{
    bases::Bases,
    destination::Destination,
    lag::LagReport,
    poll::{Poller, Replaced, Sample},
    shutdown::Shutdown,
    source::{Finder, Source},
    watch::KeyWatch,
};
use crate::{Reporter, wall_ms};

/// The interval for checking progress, and the pause before a retry.
const TICK: Duration = Duration::from_secs(1);
/// The limit for an orderly stop. Kubernetes kills a pod after 30 s by default.
const STOP_TIMEOUT: Duration = Duration::from_secs(25);

/// The retention and frequency of full backups, which are called bases.
#[derive(Clone, Copy, Debug)]
pub struct Policy {
    /// The retention period. Older data is deleted.
    pub keep: Duration,
    /// Maximum time between bases.
    pub base_every: Duration,
}

/// The source and destination of a backup.
#[derive(Clone)]
struct Backup {
    source: Source,
    /// A client of `source`.
    client: Client,
    finder: Finder,
    destination: Destination,
    metrics: Metrics,
    reporter: Arc<dyn Reporter>,
}

/// The reason why [`save_changes`] has returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    /// The cluster has compacted a revision that is not saved yet.
    Compacted,
    /// A saved file is lost.
    Loss,
    Stopped {
        has_caught_up: bool,
    },
}

/// Saves all changes to the directory or `s3://` prefix `path`, and keeps `metrics` current. After
/// `stop` is cancelled, succeeds once every change that the cluster had acknowledged can be
/// restored, or fails within 25 s.
///
/// After a recovery or restore of the cluster, it continues with the new cluster.
pub async fn run(
    builder: Builder,
    path: &Path,
    policy: Policy,
    reporter: Arc<dyn Reporter>,
    metrics: Metrics,
    stop: &CancellationToken,
) -> Result<()> {
    let ended = CancellationToken::new();
    let _end_on_drop = ended.clone().drop_guard();
    let saving = async {
        let finder = Finder::new(builder, path)?;
        let source = finder.clone().find(&*reporter).await?;
        let client = source.builder.clone().build()?;
        poll::check_permission(&client).await?;
        let open = Destination::open(path, &source, &client, Arc::clone(&reporter), ended);
        let destination = open.await?;
        let mut backup = Backup { source, client, finder, destination, metrics, reporter };
        loop {
            let Err(error) = save(&backup, policy, stop).await else { return Ok(()) };
            backup.source = *error.downcast::<Replaced>()?.0;
            backup.client = backup.source.builder.clone().build()?;
        }
    };
    let timeout = async {
        stop.cancelled().await;
        tokio::time::sleep(STOP_TIMEOUT).await;
    };
    tokio::select! {
        saved = saving => saved,
        () = timeout => bail!(
            "{}: the backup did not finish within {STOP_TIMEOUT:?}, and may lack the newest \
             changes: start it again to save them",
            path.display()
        ),
    }
}

/// Saves the changes of one cluster. Fails with [`Replaced`] once it has a successor.
async fn save(backup: &Backup, policy: Policy, stop: &CancellationToken) -> Result<()> {
    let name = || backup.destination.describe();
    let info = |message: String| backup.reporter.info(&format!("{}: {message}", name()));
    let mut bases = Bases::new(backup.clone(), policy);
    let mut writer = resume(backup).await.with_context(name)?;
    loop {
        let file = writer.file_name();
        bases.report_losses(&file);
        if backup.destination.intact_after().is_none() || backup.destination.lacks(&file) {
            writer = start_after_damage(backup, writer.place()).await.with_context(name)?;
        }
        let scan = tokio::task::spawn_blocking(move || bases.scan().map(|()| bases));
        bases = scan.await?.with_context(name)?;
        let end;
        (writer, end) = save_changes(backup, writer, &mut bases, stop).await?;
        let newest = writer.place().revision;
        match end {
            End::Loss => {}
            End::Compacted => {
                info(format!("history after revision {newest} was compacted before it was saved"))?;
                history::check(backup, writer.place()).await.with_context(name)?;
                writer = start(backup, Some(writer)).await.with_context(name)?;
            }
            End::Stopped { has_caught_up } => {
                let quotas = if has_caught_up { bases.save_quotas().await } else { Ok(()) };
                backup.destination.clone().stop().await?;
                let stopped = format!("{}: stopped after revision {newest}", name());
                let is_restorable = !bases.is_missing() && !bases.has_losses(&writer.file_name());
                ensure!(is_restorable, "{stopped}, without a base for it: start the backup again");
                ensure!(has_caught_up, "{stopped}, but the cluster may have later changes");
                quotas.with_context(|| format!("{stopped}, but the quotas may be outdated"))?;
                return backup.reporter.info(&stopped);
            }
        }
    }
}

/// Continues after the saved changes, if there are any.
async fn resume(backup: &Backup) -> Result<ArchiveWriter> {
    let resumed = backup.destination.clone().update(|disk| match ArchiveWriter::resume(disk) {
        Err(BackupError::Archive(ArchiveError::Damaged { broken, reached })) => {
            Ok(Err((broken, reached, Archive::open(disk)?.last_readable_change()?)))
        }
        resumed => Ok(Ok(resumed?)),
    });
    let resumed = resumed.await?;
    if let Some(predecessor) = backup.source.predecessor {
        let cluster = backup.source.cluster;
        backup.reporter.info(&format!(
            "{}: continuing with cluster {cluster:x}, the successor of cluster {predecessor:x}",
            backup.destination.describe()
        ))?;
        let previous = match resumed {
            Ok(previous) => previous.map(|writer| writer.hand_over(cluster)),
            Err((broken, ..)) => backup.destination.mark_damaged(&broken).map(|()| None)?,
        };
        return start(backup, previous).await;
    }
    let writer = match resumed {
        Ok(Some(writer)) => writer,
        Ok(None) => return start(backup, None).await,
        Err((broken, revision, last_change)) => {
            backup.destination.mark_damaged(&broken)?;
            if let Some(place) = last_change {
                history::check(backup, &place).await?;
            }
            // Opening a bucket has already compared the cluster's id.
            let cluster = backup.source.cluster;
            return start_after_damage(backup, &Place { cluster, revision, newest: None }).await;
        }
    };
    history::check(backup, writer.place()).await?;
    let name = backup.destination.describe();
    let revision = writer.place().revision;
    if let Some(broken) = writer.repaired() {
        backup.reporter.warn(&format!("{name}: {broken}; fetching the missing changes again"));
    }
    backup.reporter.info(&format!("{name}: resuming after revision {revision}"))?;
    Ok(writer)
}

/// Starts a new changes file, because the newest one cannot be read to its end.
async fn start_after_damage(backup: &Backup, known: &Place) -> Result<ArchiveWriter> {
    history::check(backup, known).await?;
    start(backup, None).await
}

/// Starts saving changes from the cluster's current revision, at first use or after a gap.
async fn start(backup: &Backup, previous: Option<ArchiveWriter>) -> Result<ArchiveWriter> {
    let sample = Poller::new(backup, Index::ZERO, Metadata::default()).next().await?;
    ensure!(sample.cluster == backup.source.cluster, ArchiveError::OtherCluster);
    let destination = backup.destination.clone();
    let started = backup.destination.clone().update(move |disk| {
        destination.prepare_start(sample.cluster, sample.update.revision);
        Ok(ArchiveWriter::start(disk, previous, sample.cluster, sample.update, sample.wall_ms)?)
    });
    started.await
}

/// Saves changes continuously. Writes everything that is ready before it returns.
async fn save_changes(
    backup: &Backup,
    writer: ArchiveWriter,
    bases: &mut Bases,
    stop: &CancellationToken,
) -> Result<(ArchiveWriter, End)> {
    let cluster = writer.place().cluster;
    let mut sequencer = writer.sequencer();
    let known = sequencer.metadata().cloned().unwrap_or_default();
    let samples = Poller::new(backup, sequencer.cursor(), known).into_stream();
    let mut samples = std::pin::pin!(samples);
    let mut watch = KeyWatch::open(backup.source.builder.clone(), sequencer.received())?;
    let mut lag = LagReport::new(&writer);
    let mut durable = writer.place().clone();
    let mut file = writer.file_name();
    let mut idle_writer = Some(writer);
    let mut writing = JoinSet::<Result<(ArchiveWriter, u64)>>::new();
    let mut next_write = Instant::now();
    let mut is_write_due = true;
    let mut ticks = start_ticks();
    let mut shutdown = Shutdown::new(stop);
    let mut end = None;
    loop {
        let is_polling = shutdown.needs_samples() && matches!(end, None | Some(End::Compacted));
        tokio::select! {
            response = watch.next(), if sequencer.accepts_changes() && end.is_none() => {
                let is_contiguous = add_events(&mut sequencer, cluster, response?)?;
                end = (!is_contiguous).then_some(End::Compacted);
            }
            Some(sample) = samples.next(), if sequencer.accepts_updates() && is_polling => {
                let mut sample = settle_if_replaced(sample, &mut writing, bases).await?;
                bases.on_quotas(sample.quotas.take());
                add_sample(backup, &mut sequencer, &durable, sample).await?;
                bases.start_if_due(sequencer.metadata())?;
                shutdown.on_sample(bases.is_missing());
            }
            Some(written) = writing.join_next() => {
                let (writer, size_bytes) = written??;
                bases.on_changes_written(size_bytes);
                lag.on_written(&writer);
                durable = writer.place().clone();
                file = writer.file_name();
                idle_writer = Some(writer);
            }
            Some(saved) = bases.join_saving() => bases.on_saved(saved)?,
            () = sleep_until(next_write), if !is_write_due => {}
            _ = ticks.tick() => {
                // If the cluster is lost for good, its last poll is the last restorable time.
                sequencer.mark_latest_poll();
                watch.check_progress(&sequencer, &*backup.reporter);
                lag.report(backup, bases.is_missing())?;
                end = end.or_else(|| bases.has_losses(&file).then_some(End::Loss));
            }
        }
        backup.metrics.set(lag.durable(), bases.usable_since());
        let stopped = shutdown.outcome(sequencer.is_watch_behind(), Instant::now().into_std());
        end = end.or_else(|| stopped.map(|has_caught_up| End::Stopped { has_caught_up }));
        if end.is_some() {
            sequencer.mark_latest_poll();
        }
        let is_urgent = end.is_some() || !sequencer.accepts_changes();
        is_write_due = is_urgent || Instant::now() >= next_write;
        if !is_write_due {
            continue;
        }
        let Some(writer) = idle_writer.take() else { continue };
        match (sequencer.take_batch(), end) {
            (Some(batch), _) => {
                next_write = Instant::now() + backup.destination.write_interval();
                writing.spawn(backup.destination.clone().append(writer, batch));
            }
            (None, Some(end)) => return Ok((writer, end)),
            (None, None) => idle_writer = Some(writer),
        }
    }
}

/// Waits for all pending writes if the poll has found a successor, which will use the same files.
async fn settle_if_replaced(
    sample: Result<Sample>,
    writing: &mut JoinSet<Result<(ArchiveWriter, u64)>>,
    bases: &mut Bases,
) -> Result<Sample> {
    if sample.as_ref().is_err_and(anyhow::Error::is::<Replaced>) {
        writing.join_next().await.transpose()?.transpose()?;
        // The successor needs a base of its own, so this one may fail.
        drop(bases.join_saving().await);
    }
    sample
}

/// Passes a poll to the sequencer. `durable` is the end of the saved changes.
async fn add_sample(
    backup: &Backup,
    sequencer: &mut Sequencer,
    durable: &Place,
    sample: Sample,
) -> Result<()> {
    ensure!(sample.cluster == durable.cluster, ArchiveError::OtherCluster);
    if let Err(error) = sequencer.add_update(sample.update, sample.wall_ms) {
        history::check(backup, durable).await.with_context(|| backup.destination.describe())?;
        return Err(error.into());
    }
    Ok(())
}

/// Missed ticks are not made up for, because a burst of them would look like a stalled watch.
fn start_ticks() -> tokio::time::Interval {
    let mut ticks = tokio::time::interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

/// Passes the result of [`KeyWatch::next`] to the sequencer. Returns false if earlier revisions are
/// missing.
fn add_events(
    sequencer: &mut Sequencer,
    cluster: u64,
    response: Option<WatchResponse>,
) -> Result<bool> {
    let Some(response) = response else { return Ok(false) };
    let is_same_cluster = response.header.is_none_or(|header| header.cluster_id == cluster);
    ensure!(is_same_cluster, ArchiveError::OtherCluster);
    Ok(response.events.into_iter().all(|event| {
        let is_tombstone = event.r#type() == EventType::Delete;
        event.kv.is_none_or(|kv| sequencer.add_change(&key_value(kv), is_tombstone))
    }))
}

/// Whether a retry may succeed.
fn is_transient(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref::<Error>(), Some(Error::Unavailable { .. } | Error::Unknown { .. }))
}

fn key_value(kv: mvccpb::KeyValue) -> KeyValue {
    KeyValue {
        key: kv.key,
        create_revision: Revision(kv.create_revision),
        mod_revision: Revision(kv.mod_revision),
        version: kv.version,
        value: kv.value,
        lease: LeaseId(kv.lease),
    }
}
