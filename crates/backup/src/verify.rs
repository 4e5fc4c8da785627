//! Verifies that a restored data directory matches its backup and can be served.

use std::ops::ControlFlow;

use kvraft_base::{Disk, Records, Revision, TableId, checksum, checksum_append};
use kvraft_kv::{Answer, HashKvResponse, Kv, Query, Requester, Versions};
use kvraft_store::Options;

use super::{BackupError, KEY, Restored};

/// Opens the directory as a server would, reads all of it back, and returns its `HashKV`. etcd
/// computes the same hash for the same records.
///
/// # Errors
/// [`BackupError::Differs`], or the reason why the directory cannot be served.
///
/// # Panics
/// If the state machine's response does not match the query.
pub fn verify(disk: &dyn Disk, restored: &Restored) -> Result<HashKvResponse, BackupError> {
    let opened = kvraft_store::open(disk, &Options::default(), None)?;
    let reader = opened.table.reader();
    let kv = Kv::load(&reader, Versions::OF_BUILD)?;
    let ask = |query| {
        let query = Query::OnBehalfOf { by: Requester::server(), query: Box::new(query) };
        kv.query(&reader, &query)
            .map(|answer| answer.expect("the newest revision is not compacted"))
    };
    // The state's own hash is unsuitable here, because the file may still contain compacted
    // records.
    let mut found = checksum(KEY.as_bytes());
    reader.scan(TableId::Records, &[], None, &mut |key, row| {
        found = checksum_append(checksum_append(found, key), row);
        ControlFlow::Continue(())
    })?;
    if found != restored.sum {
        return Err(BackupError::Differs { expected: restored.sum, found });
    }
    match ask(Query::HashKv { revision: Revision(0) })? {
        Answer::HashKv(response) => Ok(response),
        other => unreachable!("expected a hash, got {other:?}"),
    }
}
