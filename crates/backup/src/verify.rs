//! Verifies that a restored data directory matches its backup and can be served.
//!
//! The sizes are fixed, and fit a small memory limit. Most reads are sequential, and the system's
//! page cache serves the others.

mod record_sum;

use kvraft_base::{Disk, Index, Instant, Records, Revision};
use kvraft_kv::{
    Answer, HashKvResponse, IndexContext, IndexOptions, Indexer, Kv, Query, Requester,
    VERSION_STORAGE, Versions,
};
use kvraft_store::{Options, Table};

use self::record_sum::RecordSum;
use super::{BackupError, Progress, Restored};

/// With this many records, or keys of this total size, the index is built on disk, in runs of about
/// that size.
const MEMTABLE_COUNT_MAX: u64 = 50_000;
const MEMTABLE_KEYS_SIZE_BYTES_MAX: u64 = 4 << 20;
const TABLE_CACHE_SIZE_BYTES: usize = 4 << 20;
const INDEX_CACHE_SIZE_BYTES: usize = 16 << 20;
/// The work of one step of the indexer, which bounds one write.
const SLICE_SIZE_BYTES: usize = 2 << 20;

/// Opens the directory as a server would, reads all records back, and returns its `HashKV`. etcd
/// computes the same hash for the same records. A large store first gets its key index, so that
/// neither this check nor the first start holds all keys in memory.
///
/// # Errors
/// [`BackupError::Differs`], or the reason why the directory cannot be served.
///
/// # Panics
/// If the state machine's response does not match the query.
pub fn verify(disk: &dyn Disk, restored: &Restored) -> Result<HashKvResponse, BackupError> {
    verify_with_progress(disk, restored, &mut |_| true)
}

/// As [`verify`], with the `progress` of [`verify_without_hash`].
///
/// # Errors
/// As [`verify`], and if `progress` cancels.
pub fn verify_with_progress(
    disk: &dyn Disk,
    restored: &Restored,
    progress: &mut Progress<'_>,
) -> Result<HashKvResponse, BackupError> {
    let (kv, table) = read_back(disk, restored, progress)?;
    newest_hash(&kv, &table.reader().view()?)
}

/// As [`verify`], without the further pass that computes the hash. `progress` receives the size of
/// each record once, and 0 during other work.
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
    let options = Options { cache_size_bytes: TABLE_CACHE_SIZE_BYTES, ..Options::default() };
    let mut table = kvraft_store::open(disk, &options, None)?.table;
    // Checksum the table's rows directly. The state machine's hash skips compacted records, which
    // the backup file may still contain.
    let mut sum = RecordSum::new();
    if is_large(restored) && restored.cluster_version >= VERSION_STORAGE {
        build_index(disk, &mut table, &mut sum, progress)?;
    }
    let reader = table.reader();
    let mut kv = sum.observe(&reader, progress, |records| Kv::load(records, Versions::OF_BUILD))?;
    kv.set_index_options(index_options());
    let found = sum.finish(&reader, progress)?;
    if found != restored.sum {
        return Err(BackupError::Differs { expected: restored.sum, found });
    }
    Ok((kv, table))
}

/// Whether a start without an index on disk would hold too many keys, or read too many bytes.
fn is_large(restored: &Restored) -> bool {
    restored.record_count >= MEMTABLE_COUNT_MAX
        || restored.keys_size_bytes >= MEMTABLE_KEYS_SIZE_BYTES_MAX
        || restored.size_bytes >= IndexOptions::default().memtable_size_bytes_max
}

fn index_options() -> IndexOptions {
    IndexOptions {
        memtable_count_max: MEMTABLE_COUNT_MAX,
        // Keys may take an eighth of this size.
        memtable_size_bytes_max: 8 * MEMTABLE_KEYS_SIZE_BYTES_MAX,
        cache_size_bytes: INDEX_CACHE_SIZE_BYTES,
        ..IndexOptions::default()
    }
}

fn build_index(
    disk: &dyn Disk,
    table: &mut Table,
    sum: &mut RecordSum,
    progress: &mut Progress<'_>,
) -> Result<(), BackupError> {
    let reader = table.reader();
    let Some(mut indexer) = Indexer::for_restored(&reader, index_options())? else {
        return Ok(());
    };
    let room_bytes = &|_| disk.free_bytes().unwrap_or(u64::MAX);
    let now = Instant::ZERO;
    let checkpointed = Index::ZERO;
    let context = IndexContext {
        now,
        checkpointed,
        is_removing: false,
        room_bytes,
        dead_bytes_max: u64::MAX,
    };
    while indexer.has_work(context) {
        let step = |records: &dyn Records| indexer.step(records, context, SLICE_SIZE_BYTES);
        let ops = sum.observe(&reader.view()?, progress, step)?.ops;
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
