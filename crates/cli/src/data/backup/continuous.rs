//! `kvraft backup --continuous`: a folder with every change, from which any state can be restored.
//!
//! A watch delivers key changes, and a poll delivers metadata and the current revision. The
//! [`Sequencer`] orders both; this file only moves data between it, the network and the disk.
//!
//! Reading continues during a sync, and everything that arrives meanwhile shares the next one.

mod bases;
mod lag;
mod poll;
mod watch;

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, anyhow, ensure};
use futures::StreamExt as _;
use kvraft_backup::{
    BackupError,
    archive::{ArchiveError, ArchiveWriter, Place, Sequencer},
};
use kvraft_base::{Index, Revision};
use kvraft_client::{
    Client, Error,
    proto::{
        etcdserverpb::{RangeRequest, ResponseHeader, WatchResponse},
        mvccpb::{self, event::EventType},
    },
};
use kvraft_kv::{KeyValue, Metadata};
use kvraft_server::RealDisk;
use tokio::{task::JoinSet, time::MissedTickBehavior};
use tonic::Code;

use self::{bases::Bases, lag::LagReport, poll::Poller, watch::KeyWatch};
use super::BackupArgs;

/// The interval for checking progress, and the pause before a retry.
const TICK: Duration = Duration::from_secs(1);

/// Runs until it fails.
pub(super) async fn run(args: &BackupArgs) -> Result<()> {
    let folder = || args.file.display().to_string();
    let disk = RealDisk::open(&args.file)?;
    let header = args.connection.ask(async |client| Ok(read_header(client).await?)).await?;
    let client = args.connection.client()?;
    let mut bases = Bases::new(args, client.clone(), disk.clone());
    let resumed = ArchiveWriter::resume(&disk).map_err(|error| match error {
        BackupError::Archive(ArchiveError::Damaged { broken, .. }) => {
            anyhow!("{broken}. Move the damaged file away to continue")
        }
        error => error.into(),
    });
    let mut writer = match resumed.with_context(folder)? {
        Some(writer) => {
            refuse_other_cluster(&client, writer.place(), header).await.with_context(folder)?;
            if let Some(broken) = writer.repaired() {
                eprintln!("{}: {broken}; fetching the missing changes again", folder());
            }
            println!("{}: goes on after revision {}", folder(), writer.place().revision);
            writer
        }
        None => start(&client, &disk, None).await.with_context(folder)?,
    };
    loop {
        bases.scan()?;
        writer = follow(args, &client, &disk, writer, &mut bases).await?;
        let newest = writer.place().revision;
        println!("{}: history after revision {newest} was compacted before it was saved", folder());
        writer = start(&client, &disk, Some(writer)).await.with_context(folder)?;
    }
}

/// Starts a new run of changes at the cluster's current state.
async fn start(
    client: &Client,
    disk: &RealDisk,
    previous: Option<ArchiveWriter>,
) -> Result<ArchiveWriter> {
    let sample = Poller::new(client, disk, Index::ZERO, Metadata::default()).next().await?;
    Ok(ArchiveWriter::start(disk, previous, sample.cluster, sample.update, sample.wall_ms)?)
}

/// Saves changes until the next one has been compacted, then returns the writer.
async fn follow(
    args: &BackupArgs,
    client: &Client,
    disk: &RealDisk,
    writer: ArchiveWriter,
    bases: &mut Bases<'_>,
) -> Result<ArchiveWriter> {
    let (cluster, mut sequencer) = (writer.place().cluster, writer.sequencer());
    let known = sequencer.metadata().cloned().unwrap_or_default();
    let samples = Poller::new(client, disk, sequencer.cursor(), known).into_stream();
    let mut samples = std::pin::pin!(samples);
    let mut watch = KeyWatch::open(&args.connection, sequencer.received())?;
    let mut lag = LagReport::new(&writer);
    let mut idle_writer = Some(writer);
    let mut writing = JoinSet::<Result<(ArchiveWriter, u64), ArchiveError>>::new();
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
                sequencer.add_update(sample.update, sample.wall_ms)?;
                bases.start_if_due(sequencer.metadata())?;
            }
            Some(written) = writing.join_next() => {
                let (writer, size_bytes) = written??;
                bases.on_changes_written(size_bytes);
                lag.on_written(&writer);
                idle_writer = Some(writer);
            }
            Some(saved) = bases.join_saving() => bases.on_saved(saved)?,
            _ = ticks.tick() => {
                watch.check_progress(&sequencer);
                lag.report(&args.file, bases.is_missing());
            }
        }
        let Some(mut writer) = idle_writer.take() else { continue };
        match sequencer.take_batch() {
            Some(batch) => {
                writing.spawn_blocking(move || writer.append(batch).map(|size| (writer, size)));
            }
            None if is_compacted => return Ok(writer),
            None => idle_writer = Some(writer),
        }
    }
}

/// Returns false if revisions before these events are missing.
fn add_events(sequencer: &mut Sequencer, cluster: u64, response: WatchResponse) -> Result<bool> {
    let is_same_cluster = response.header.is_none_or(|header| header.cluster_id == cluster);
    ensure!(is_same_cluster, ArchiveError::OtherCluster);
    Ok(response.events.into_iter().all(|event| {
        let is_tombstone = event.r#type() == EventType::Delete;
        event.kv.is_none_or(|kv| sequencer.add_change(&pair(kv), is_tombstone))
    }))
}

/// Reads the cluster id and the current revision, linearizably.
async fn read_header(client: &Client) -> Result<ResponseHeader, Error> {
    let response = client.range(RangeRequest { key: "\0".into(), ..Default::default() }).await?;
    Ok(response.header.unwrap_or_default())
}

fn wall_ms() -> u64 {
    let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(wall.as_millis()).unwrap_or(u64::MAX)
}

/// Whether a retry may succeed.
fn is_transient(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref::<Error>(), Some(Error::Unavailable { .. } | Error::Unknown { .. }))
}

/// Checks that the cluster's history contains the newest change in the folder.
async fn refuse_other_cluster(client: &Client, place: &Place, now: ResponseHeader) -> Result<()> {
    let continues = now.cluster_id == place.cluster && now.revision >= place.revision.0;
    ensure!(continues, ArchiveError::OtherCluster);
    let Some(row) = &place.newest else { return Ok(()) };
    let saved = KeyValue::decode(row.bytes.clone()).context("the newest change")?;
    let (key, revision) = (saved.key.clone(), place.revision.0);
    let found = match client.range(RangeRequest { key, revision, ..Default::default() }).await {
        // The revision is compacted, so a new base follows and histories cannot mix.
        Err(Error::Refused { code: Code::OutOfRange, .. }) => return Ok(()),
        found => found?.kvs.pop().map(pair),
    };
    let is_same = if row.is_tombstone { found.is_none() } else { found == Some(saved) };
    ensure!(is_same, ArchiveError::OtherCluster);
    Ok(())
}

fn pair(kv: mvccpb::KeyValue) -> KeyValue {
    KeyValue {
        key: kv.key,
        create_revision: Revision(kv.create_revision),
        mod_revision: Revision(kv.mod_revision),
        version: kv.version,
        value: kv.value,
        lease: kv.lease,
    }
}
