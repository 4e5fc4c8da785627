//! Reads deferred pairs directly from the table, so that a large response does not occupy the
//! thread that applies entries.
//!
//! This needs no state: records never change, and each [`PairRef`] has its record's checksum. Any
//! pair that cannot be read and verified this way is left to [`Query::Pairs`](crate::Query::Pairs),
//! which also finds records that are not checkpointed yet, and reports damage and compactions.

use bytes::Bytes;
use kvraft_base::Records;

use crate::{
    api::deferred::{PairBatch, PairRef},
    types::rev_key::RevKey,
};

/// The encoded pairs of a batch, with gaps for those that were not read.
#[derive(Debug)]
pub struct StoredPairs {
    rows: Vec<Option<Bytes>>,
}

impl PairBatch {
    /// The ascending table keys to prefetch before this batch is read, so that the disk stays one
    /// batch ahead: those of the next batch, and in a response's first batch also its own.
    #[must_use]
    pub fn prefetch_keys(&self) -> Vec<Bytes> {
        let mut revs = self.following.to_vec();
        if !self.has_predecessor {
            revs.extend(self.pairs.iter().filter_map(PairRef::whole_record).map(|it| it.rev));
        }
        revs.sort_unstable();
        RevKey::encode_all(revs.into_iter())
    }

    /// Reads the pairs that are intact in the table, in storage order. Also returns a batch of the
    /// others, if there are any.
    #[must_use]
    pub fn read_stored(mut self, table: &dyn Records) -> (StoredPairs, Option<Self>) {
        if self.has_events() {
            // Finding a previous value needs the index.
            return (StoredPairs { rows: vec![None] }, Some(self));
        }
        let head = |pair: &PairRef| match pair {
            PairRef::Head(head) => Some(Bytes::copy_from_slice(head)),
            PairRef::Record { .. } => None,
        };
        let mut rows: Vec<_> = self.pairs.iter().map(head).collect();
        // Skip pairs whose value is omitted: the batch's size limit does not cover their records.
        let pairs = self.pairs.iter().enumerate();
        let mut changes: Vec<_> =
            pairs.filter_map(|(at, it)| Some((at, it.whole_record()?))).collect();
        changes.sort_unstable_by_key(|(_, change)| change.rev);
        let keys = RevKey::encode_all(changes.iter().map(|(_, change)| change.rev));
        for ((at, change), row) in changes.into_iter().zip(table.read_unverified(&keys)) {
            rows[at] = row.filter(|row| change.matches(row));
        }

        // Leave only the unread pairs in the batch.
        let mut found = rows.iter();
        self.pairs.retain(|_| found.next().is_some_and(Option::is_none));
        (StoredPairs { rows }, (!self.pairs.is_empty()).then_some(self))
    }
}

impl StoredPairs {
    /// Fills the gaps with `rest`, the result of the remaining batch, and returns all pairs.
    ///
    /// # Panics
    /// If `rest` has too few pairs.
    #[must_use]
    pub fn complete(self, rest: Vec<Bytes>) -> Vec<Bytes> {
        let mut rest = rest.into_iter();
        let rows = self.rows.into_iter().map(|row| row.or_else(|| rest.next()));
        rows.map(|row| row.expect("the remaining batch has a pair for each gap")).collect()
    }
}
