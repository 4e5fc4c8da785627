//! Verifies that a restored data directory matches its backup and can be served.

use std::ops::ControlFlow;

use kvraft_base::{Disk, Index, Instant, Records, Revision, TableId, checksum, checksum_append};
use kvraft_kv::{
    Answer, HashKvResponse, IndexContext, IndexOptions, Indexer, Kv, Query, Requester, Versions,
};
use kvraft_store::{Options, Table};

use super::{BackupError, KEY, Progress, Restored};

/// Opens the directory as a server would, reads all of it back, and returns its `HashKV`. etcd
/// computes the same hash for the same records. A large store first gets its key index, so that
/// neither this check nor the first start holds all keys in memory.
///
/// # Errors
/// [`BackupError::Differs`], or the reason why the directory cannot be served.
///
/// # Panics
/// If the state machine's response does not match the query.
pub fn verify(disk: &dyn Disk, restored: &Restored) -> Result<HashKvResponse, BackupError> {
    let (kv, table) = read_back(disk, restored, &mut |_| true)?;
    newest_hash(&kv, &table.reader())
}

/// As [`verify`], without the further pass that computes the hash. `progress` receives the size of
/// the records once, and about as much again for building an index.
///
/// # Errors
/// As [`verify`], and if `progress` cancels.
pub fn verify_without_hash(
    disk: &dyn Disk,
    restored: &Restored,
    progress: &mut Progress<'_>,
) -> Result<(), BackupError> {
    read_back(disk, restored, progress).map(drop)
}

fn read_back(
    disk: &dyn Disk,
    restored: &Restored,
    progress: &mut Progress<'_>,
) -> Result<(Kv, Table), BackupError> {
    let mut table = kvraft_store::open(disk, &Options::default(), None)?.table;
    // The indexer would read the records only to count them.
    if restored.record_count >= IndexOptions::default().memtable_count_max {
        build_index(disk, &mut table, progress)?;
    }
    let reader = table.reader();
    let kv = Kv::load(&reader, Versions::OF_BUILD)?;
    // Checksum the table's rows directly. The state machine's hash skips compacted records, which
    // the backup file may still contain.
    let (mut found, mut is_cancelled) = (checksum(KEY.as_bytes()), false);
    reader.scan(TableId::Records, &[], None, &mut |key, row| {
        found = checksum_append(checksum_append(found, key), row);
        is_cancelled = !progress((key.len() + row.len()) as u64);
        if is_cancelled { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    })?;
    if is_cancelled {
        return Err(BackupError::Cancelled);
    }
    if found != restored.sum {
        return Err(BackupError::Differs { expected: restored.sum, found });
    }
    Ok((kv, table))
}

fn build_index(
    disk: &dyn Disk,
    table: &mut Table,
    progress: &mut Progress<'_>,
) -> Result<(), BackupError> {
    const SLICE_SIZE_BYTES: usize = 32 << 20;
    let reader = table.reader();
    let Some(mut indexer) = Indexer::for_restored(&reader, IndexOptions::default())? else {
        return Ok(());
    };
    let room_bytes = &|_| disk.free_bytes().unwrap_or(u64::MAX);
    let (now, checkpointed) = (Instant::ZERO, Index::ZERO);
    let context = IndexContext {
        now,
        checkpointed,
        is_removing: false,
        room_bytes,
        dead_bytes_max: u64::MAX,
    };
    while indexer.has_work(context) {
        if !progress(SLICE_SIZE_BYTES as u64) {
            return Err(BackupError::Cancelled);
        }
        let ops = indexer.step(&reader.view()?, context, SLICE_SIZE_BYTES)?.ops;
        if !ops.is_empty() {
            table.write_rows(&ops)?;
        }
    }
    Ok(())
}

/// Returns the `HashKV` of the newest revision.
pub(super) fn newest_hash(kv: &Kv, records: &dyn Records) -> Result<HashKvResponse, BackupError> {
    let query = Box::new(Query::HashKv { revision: Revision(0) });
    match kv.query(records, &Query::OnBehalfOf { by: Requester::server(), query })? {
        Ok(Answer::HashKv(hash)) => Ok(hash),
        other => unreachable!("expected a hash, got {other:?}"),
    }
}
