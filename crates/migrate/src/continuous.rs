//! Continuous backup: a folder or bucket with every change, from which any state can be restored.
//!
//! A watch delivers key changes, and a poll delivers metadata and the current revision. The
//! [`Sequencer`] orders both; this file only moves data between it, the network and the disk.
//!
//! Changes are still received during an fsync, and are then written together in the next batch.

mod bases;
mod destination;
mod history;
mod lag;
mod metrics;
mod poll;
mod watch;

use std::{path::Path, sync::Arc, time::Duration};

use anyhow::{Context as _, Result, anyhow, ensure};
use futures::StreamExt as _;
use kvraft_backup::{
    BackupError,
    archive::{ArchiveError, ArchiveWriter, Sequencer},
};
use kvraft_base::{Index, LeaseId, Revision};
use kvraft_client::{
    Client, Error,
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
use self::{bases::Bases, destination::Destination, lag::LagReport, poll::Poller, watch::KeyWatch};
use crate::{Reporter, wall_ms};

/// The interval for checking progress, and the pause before a retry.
const TICK: Duration = Duration::from_secs(1);

/// The retention and frequency of full backups, which are called bases.
#[derive(Clone, Copy, Debug)]
pub struct Policy {
    /// The retention period. Older data is deleted.
    pub keep: Duration,
    /// Maximum time between bases.
    pub base_every: Duration,
}

/// Builds a client that tries these endpoints in order.
pub type Connect<'a> = &'a dyn Fn(&[String]) -> Result<Client>;

/// The source and destination of a backup.
#[derive(Clone)]
struct Backup {
    client: Client,
    destination: Destination,
    metrics: Metrics,
    reporter: Arc<dyn Reporter>,
}

/// Saves all changes to the directory or `s3://` prefix `path`. Runs until it fails.
pub async fn run(
    client: Client,
    connect: Connect<'_>,
    path: &Path,
    policy: Policy,
    reporter: Arc<dyn Reporter>,
) -> Result<()> {
    run_with_metrics(client, connect, path, policy, reporter, Metrics::default()).await
}

/// As [`run`], and keeps `metrics` current.
pub async fn run_with_metrics(
    client: Client,
    connect: Connect<'_>,
    path: &Path,
    policy: Policy,
    reporter: Arc<dyn Reporter>,
    metrics: Metrics,
) -> Result<()> {
    let stop = CancellationToken::new();
    let _stop_on_drop = stop.clone().drop_guard();
    let destination = Destination::open(path, &client, Arc::clone(&reporter), stop).await?;
    let backup = Backup { client, destination, metrics, reporter: Arc::clone(&reporter) };
    let name = || backup.destination.describe();
    let info = |message: String| reporter.info(&format!("{}: {message}", name()));
    let mut bases = Bases::new(backup.clone(), policy);
    let advice = backup.destination.repair_advice();
    let resumed = backup.destination.clone().update(move |disk| {
        ArchiveWriter::resume(disk).map_err(|error| match error {
            BackupError::Archive(ArchiveError::Damaged { broken, .. }) => {
                anyhow!("{broken}. {advice}")
            }
            error => error.into(),
        })
    });
    let mut writer = match resumed.await.with_context(name)? {
        Some(writer) => {
            history::check(&backup, writer.place()).await.with_context(name)?;
            if let Some(broken) = writer.repaired() {
                reporter.warn(&format!("{}: {broken}; fetching the missing changes again", name()));
            }
            info(format!("resuming after revision {}", writer.place().revision))?;
            writer
        }
        None => start(&backup, None).await.with_context(name)?,
    };
    loop {
        let scan = tokio::task::spawn_blocking(move || bases.scan().map(|()| bases));
        bases = scan.await?.with_context(name)?;
        writer = save_changes(&backup, connect, writer, &mut bases).await?;
        let newest = writer.place().revision;
        info(format!("history after revision {newest} was compacted before it was saved"))?;
        writer = start(&backup, Some(writer)).await.with_context(name)?;
    }
}

/// Starts saving changes from the cluster's current revision, at first use or after a gap.
async fn start(backup: &Backup, previous: Option<ArchiveWriter>) -> Result<ArchiveWriter> {
    let sample = Poller::new(backup, Index::ZERO, Metadata::default()).next().await?;
    let started = backup.destination.clone().update(move |disk| {
        Ok(ArchiveWriter::start(disk, previous, sample.cluster, sample.update, sample.wall_ms)?)
    });
    started.await
}

/// Saves changes continuously. Returns the writer if the cluster has compacted a revision that is
/// not saved yet.
async fn save_changes(
    backup: &Backup,
    connect: Connect<'_>,
    writer: ArchiveWriter,
    bases: &mut Bases,
) -> Result<ArchiveWriter> {
    let (cluster, mut sequencer) = (writer.place().cluster, writer.sequencer());
    let known = sequencer.metadata().cloned().unwrap_or_default();
    let samples = Poller::new(backup, sequencer.cursor(), known).into_stream();
    let mut samples = std::pin::pin!(samples);
    let mut watch = KeyWatch::open(connect, &backup.client, sequencer.received())?;
    let mut lag = LagReport::new(&writer);
    let mut durable = writer.place().clone();
    let mut idle_writer = Some(writer);
    let mut writing = JoinSet::<Result<(ArchiveWriter, u64)>>::new();
    let (mut next_write, mut is_write_due) = (Instant::now(), true);
    let mut ticks = tokio::time::interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut is_compacted = false;
    loop {
        tokio::select! {
            response = watch.next(), if sequencer.accepts_changes() && !is_compacted => {
                is_compacted = match response? {
                    Some(response) => !add_events(&mut sequencer, cluster, response)?,
                    None => true,
                };
            }
            Some(sample) = samples.next(), if sequencer.accepts_updates() => {
                let sample = sample?;
                ensure!(sample.cluster == cluster, ArchiveError::OtherCluster);
                if let Err(error) = sequencer.add_update(sample.update, sample.wall_ms) {
                    let name = || backup.destination.describe();
                    history::check(backup, &durable).await.with_context(name)?;
                    return Err(error.into());
                }
                bases.start_if_due(sequencer.metadata())?;
            }
            Some(written) = writing.join_next() => {
                let (writer, size_bytes) = written??;
                bases.on_changes_written(size_bytes);
                lag.on_written(&writer);
                durable = writer.place().clone();
                idle_writer = Some(writer);
            }
            Some(saved) = bases.join_saving() => bases.on_saved(saved)?,
            () = sleep_until(next_write), if !is_write_due => {}
            _ = ticks.tick() => {
                watch.check_progress(&sequencer, &*backup.reporter);
                lag.report(backup, bases.is_missing())?;
            }
        }
        backup.metrics.set(lag.durable(), bases.usable_since());
        is_write_due = Instant::now() >= next_write || !sequencer.accepts_changes();
        let Some(mut writer) = idle_writer.take_if(|_| is_write_due) else { continue };
        match sequencer.take_batch() {
            Some(batch) => {
                next_write = Instant::now() + backup.destination.write_interval();
                writing.spawn(
                    backup
                        .destination
                        .clone()
                        .update(move |_| Ok(writer.append(batch).map(|size| (writer, size))?)),
                );
            }
            None if is_compacted => return Ok(writer),
            None => idle_writer = Some(writer),
        }
    }
}

/// Passes watch events to the sequencer. Returns false if earlier revisions are missing.
fn add_events(sequencer: &mut Sequencer, cluster: u64, response: WatchResponse) -> Result<bool> {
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
