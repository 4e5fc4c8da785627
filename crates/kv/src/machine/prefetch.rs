//! The table reads that entries and queries will need, as work for other threads.
//!
//! A prefetch only fills the table's caches. It holds no reference to the state, and neither its
//! results nor its errors matter: the state machine reads everything again.

use bytes::Bytes;
use kvraft_base::{Damage, Entry, EntryKind, Records, TableId};

use crate::{
    api::{
        command::Command,
        request::{Query, RangeRequest, Request, RequestOp, TxnRequest},
    },
    index::{
        Found, Walk,
        runs::{BlockCache, Run, RunReader, Target},
    },
    machine::kv::Kv,
    types::span::Span,
};

/// The maximum number of keys that are prefetched at the start of a range.
const RANGE_COUNT_MAX: usize = 256;

/// The size of each prefetching thread's cache of index blocks. Its reads pass through the same
/// upper blocks, and each read from the table copies a block.
const CACHE_SIZE_BYTES: usize = 256 << 10;

/// A list of independent reads.
#[derive(Debug, Default)]
pub struct Prefetch {
    runs: Vec<Run>,
    block_size_bytes: usize,
    reads: Vec<Read>,
}

#[derive(Debug)]
enum Read {
    /// The row key of a record that a memtable refers to.
    Record(Bytes),
    /// The index blocks for a span's count and its first `key_count` live keys, and optionally the
    /// records of those keys.
    Span { key: Bytes, range_end: Bytes, key_count: usize, needs_records: bool },
}

impl Prefetch {
    /// Creates an empty list for the current runs of `kv`.
    #[must_use]
    pub fn new(kv: &Kv) -> Self {
        let runs = kv.index.manifest().map(|manifest| manifest.runs.clone());
        let block_size_bytes = kv.index.block_size_bytes();
        Self { runs: runs.unwrap_or_default(), block_size_bytes, reads: Vec::new() }
    }

    /// The number of reads.
    #[must_use]
    pub fn len(&self) -> usize {
        self.reads.len()
    }

    /// Whether there is nothing to read.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.reads.is_empty()
    }

    /// Adds the reads of an entry. Both branches of a transaction are included.
    pub fn add_entry(&mut self, kv: &Kv, entry: &Entry) {
        if entry.kind != EntryKind::Command {
            return;
        }
        match Command::decode(entry.payload.clone()).map(|command| command.request) {
            Ok(Request::Put(put)) => self.add_op(kv, &RequestOp::Put(put)),
            Ok(Request::DeleteRange(delete)) => self.add_op(kv, &RequestOp::DeleteRange(delete)),
            Ok(Request::Txn(txn)) => self.add_txn(kv, &txn),
            _ => {}
        }
    }

    /// Adds the first reads of a query.
    pub fn add_query(&mut self, kv: &Kv, query: &Query) {
        match query {
            Query::Range(range) | Query::RangePage(range) => self.add_range(kv, range),
            Query::Txn(txn) => self.add_txn(kv, txn),
            Query::OnBehalfOf { query, .. } => self.add_query(kv, query),
            _ => {}
        }
    }

    fn add_txn(&mut self, kv: &Kv, txn: &TxnRequest) {
        for compare in &txn.compare {
            self.add_span(kv, &compare.key, &compare.range_end, compare.compares_value());
        }
        txn.success.iter().chain(&txn.failure).for_each(|op| self.add_op(kv, op));
    }

    fn add_op(&mut self, kv: &Kv, op: &RequestOp) {
        match op {
            RequestOp::Range(range) => self.add_range(kv, range),
            RequestOp::Put(put) => {
                let needs_record = put.prev_kv || put.ignore_value || put.ignore_lease;
                self.add_span(kv, &put.key, &Bytes::new(), needs_record);
            }
            RequestOp::DeleteRange(it) => self.add_span(kv, &it.key, &it.range_end, it.prev_kv),
            RequestOp::Txn(txn) => self.add_txn(kv, txn),
        }
    }

    fn add_range(&mut self, kv: &Kv, range: &RangeRequest) {
        let needs_records = range.needs_values() && !range.count_only;
        self.add(kv, &range.key, &range.range_end, range.read_max(), needs_records);
    }

    fn add_span(&mut self, kv: &Kv, key: &Bytes, range_end: &Bytes, needs_records: bool) {
        self.add(kv, key, range_end, usize::MAX, needs_records);
    }

    fn add(
        &mut self,
        kv: &Kv,
        key: &Bytes,
        range_end: &Bytes,
        key_count: usize,
        needs_records: bool,
    ) {
        // A single key that a memtable has needs no index blocks.
        if range_end.is_empty()
            && let Some(found) = kv.index.find_in_memory(key, i64::MAX)
        {
            if needs_records && found.is_live() {
                self.reads.push(Read::Record(found.change.rev.encode()));
            }
            return;
        }
        self.reads.push(Read::Span {
            key: key.clone(),
            range_end: range_end.clone(),
            key_count,
            needs_records,
        });
    }

    /// Performs every `part_count`-th read, starting with read number `part`.
    pub fn fetch(&self, records: &dyn Records, part: usize, part_count: usize) {
        let reader = RunReader { records, cache: &BlockCache::new(CACHE_SIZE_BYTES) };
        for read in self.reads.iter().skip(part).step_by(part_count.max(1)) {
            drop(self.perform(reader, read));
        }
    }

    fn perform(&self, reader: RunReader<'_>, read: &Read) -> Result<(), Damage> {
        let read_row = |key: &[u8]| reader.records.read(TableId::Records, key).map(drop);
        let (span, mut keys_left, needs_records) = match read {
            Read::Record(key) => return read_row(key),
            Read::Span { key, range_end, key_count, needs_records } => {
                (Span::new(key, range_end), *key_count, *needs_records)
            }
        };
        let mut walk = match (span.single(), span.interval(&[])) {
            (Some(key), _) => {
                let found = reader.find(&self.runs, Target::at(key, i64::MAX))?.map(Found::from);
                Walk::Single(Some((key, found.filter(Found::is_live))))
            }
            (None, Some(keys)) => {
                // The sum is discarded: computing it loads the blocks that the count will read.
                reader.sum(&self.runs, &keys)?;
                let runs = (reader, &self.runs[..]);
                Walk::merged(std::iter::empty(), runs, &keys, i64::MAX, self.block_size_bytes)?
            }
            (None, None) => return Ok(()),
        };
        for _ in 0..RANGE_COUNT_MAX {
            if keys_left == 0 {
                break;
            }
            let Some((_, found)) = walk.next_key()? else { break };
            let Some(found) = found else { continue };
            keys_left -= 1;
            if needs_records {
                found.change.rev.with_encoded(read_row)?;
            }
        }
        Ok(())
    }
}
