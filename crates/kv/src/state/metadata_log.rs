//! The most recent metadata changes that this server has applied.
//!
//! The log is a cache in memory, not replicated state. Its cursors are Raft indexes, so a cursor
//! from one server is valid on every other.
//!
//! Invariant: it holds every change with `index > max(evicted, Kv::loaded)`.

use std::collections::VecDeque;

use kvraft_base::{Index, LeaseId, Revision, TableId, TableOp};

use crate::{
    api::{
        auth::Accounts,
        metadata::{MetadataChange, MetadataEdit},
    },
    state::backup_rows::read_lease_row,
};

#[derive(Clone, Debug, Default)]
pub(crate) struct MetadataLog {
    changes: VecDeque<MetadataChange>,
    size_bytes: usize,
    /// Index of the newest evicted change.
    evicted: Index,
}

impl MetadataLog {
    /// Records the metadata edits among the table operations of an applied entry.
    pub(crate) fn record(&mut self, index: Index, revision: Revision, ops: &[TableOp]) {
        let mut edits: Vec<MetadataEdit> = ops.iter().filter_map(edit_of).collect();
        if edits.is_empty() {
            return;
        }
        edits.shrink_to_fit();
        let change = MetadataChange { index, revision, edits };
        self.size_bytes += size_bytes(&change);
        self.changes.push_back(change);
    }

    /// Evicts the oldest changes that exceed the size limit.
    pub(crate) fn shrink_to(&mut self, size_bytes_max: usize) {
        while self.size_bytes > size_bytes_max {
            let oldest = self.changes.pop_front().expect("an empty log has size zero");
            self.size_bytes -= size_bytes(&oldest);
            self.evicted = oldest.index;
        }
    }

    /// Returns the changes after `cursor`, unless one of them was evicted.
    pub(crate) fn after(&self, cursor: Index) -> Option<Vec<MetadataChange>> {
        let first = self.changes.partition_point(|change| change.index <= cursor);
        (cursor >= self.evicted).then(|| self.changes.range(first..).cloned().collect())
    }
}

fn size_bytes(change: &MetadataChange) -> usize {
    size_of::<MetadataChange>() + change.edits.iter().map(MetadataEdit::size_bytes).sum::<usize>()
}

fn edit_of(op: &TableOp) -> Option<MetadataEdit> {
    match op {
        TableOp::Put { table: TableId::Leases, key, value } => {
            let (id, time) = read_lease_row(key, value).expect("this build encoded the row");
            // Skip updates of the remaining time, which are frequent and are not metadata.
            time.is_full().then_some(MetadataEdit::Lease { id, ttl_s: Some(time.ttl_s) })
        }
        TableOp::Delete { table: TableId::Leases, key } => {
            let id = key.as_ref().try_into().expect("this build encoded the key");
            Some(MetadataEdit::Lease { id: LeaseId(i64::from_be_bytes(id)), ttl_s: None })
        }
        TableOp::Put { table: TableId::Auth, key, value } => {
            let row = Some(Accounts::without_token_key(key, value));
            Some(MetadataEdit::Auth { key: key.clone(), row })
        }
        TableOp::Delete { table: TableId::Auth, key } => {
            Some(MetadataEdit::Auth { key: key.clone(), row: None })
        }
        TableOp::Put { .. } | TableOp::Delete { .. } => None,
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn cursor_before_an_evicted_change_gets_no_changes() {
        let mut log = MetadataLog::default();
        let value = Bytes::from(vec![0; 1_000]);
        let op = TableOp::Put { table: TableId::Auth, key: "ruser".into(), value };
        (1..=4).for_each(|index| log.record(Index(index), Revision(1), std::slice::from_ref(&op)));
        log.shrink_to(3_000);
        let count = |cursor| log.after(Index(cursor)).map(|changes| changes.len());
        assert_eq!([1, 2, 3, 4].map(count), [None, Some(2), Some(1), Some(0)]);
    }
}
