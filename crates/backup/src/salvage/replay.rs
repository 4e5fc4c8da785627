//! Applies the log to the intact rows of a table, without writing to disk.
//!
//! The log has requests, but not their results or revisions. If lost data changes one result, all
//! later revisions can shift, so even a comparison of an intact key can have another result.
//!
//! The replay ends at the first entry that cannot be applied. Lost data has these effects:
//! - a write that uses a lost lease or session is saved, even if the cluster rejected it;
//! - without its session, a retried write can be applied twice;
//! - a write is saved only if the remaining users and roles permit it;
//! - without the table's revision or log position, no write is saved, unless the journal still has
//!   its first entry.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvraft_base::{Entry, Escaped, Revision, TableId};
use kvraft_kv::{
    Applied, Command, DeleteRangeRequest, Kv, PutRequest, Request, RequestOp, StateError,
    TxnRequest,
};
use kvraft_store::SalvagedTable;

use super::LostChange;
use crate::stopped::Changed;

/// A replay of the log, and the writes whose original result it cannot determine.
#[derive(Default)]
pub(super) struct Replay {
    /// The tables that may have lost rows.
    damaged_tables: BTreeSet<TableId>,
    /// The revision before the first entry, once the state is loaded.
    table_revision: Option<Revision>,
    /// For each key that the log writes, whether its last write was accepted without a condition.
    is_key_certain: BTreeMap<Bytes, bool>,
    problems: BTreeSet<String>,
}

impl Replay {
    pub(super) fn new(damaged_tables: BTreeSet<TableId>) -> Self {
        Self { damaged_tables, ..Self::default() }
    }

    /// Applies the entries after the table's checkpoint. Stops at the first entry that fails.
    pub(super) fn run<'a>(&mut self, table: &'a SalvagedTable, entries: &[Entry]) -> Changed<'a> {
        if entries.is_empty() {
            return Changed::new(table, Vec::new());
        }
        let mut kv = match Kv::load_salvaged(table, &self.damaged_tables, entries) {
            Ok(kv) => kv,
            Err(error) => {
                self.record_omitted(entries.len(), &error);
                return Changed::new(table, Vec::new());
            }
        };
        self.table_revision = Some(kv.revision());
        for (applied_count, entry) in entries.iter().enumerate() {
            match kv.apply(table, entry) {
                Ok(Some(applied)) => self.record_command(entry, &applied),
                Ok(None) => {}
                Err(error) => {
                    self.record_omitted(entries.len() - applied_count, &error);
                    break;
                }
            }
        }
        Changed::after(table, &kv)
    }

    /// Returns the warnings, with one for each key that the operator must check.
    pub(super) fn into_problems(mut self, lost: &[LostChange]) -> BTreeSet<String> {
        // An outdated value can have an outdated lease, whose expiry in the log deletes the key.
        if let Some(table_revision) = self.table_revision {
            let changed = lost.iter().filter(|lost| lost.saved > Some(table_revision));
            for key in changed.filter_map(|lost| lost.name.key.clone()) {
                self.is_key_certain.entry(key).or_insert(false);
            }
        }
        for (key, is_certain) in &self.is_key_certain {
            if !is_certain {
                let key = Escaped(key);
                self.problems
                    .insert(format!("check {key}: its last write may depend on lost data"));
            }
        }
        self.problems
    }

    fn record_omitted(&mut self, count: usize, error: &StateError) {
        self.problems.insert(format!("the last {count} log entries are left out: {error}"));
    }

    fn record_command(&mut self, entry: &Entry, applied: &Applied) {
        if self.damaged_tables.is_empty() || applied.duplicate {
            return;
        }
        let Ok(command) = Command::decode(entry.payload.clone()) else { return };
        let problem = "the log was applied without the lost data, so the results and revisions of \
                       its writes may differ from the original ones";
        self.problems.insert(problem.to_owned());
        if command.session.is_some() && self.damaged_tables.contains(&TableId::Sessions) {
            let problem = "client sessions are missing, so a retried write may be applied twice";
            self.problems.insert(problem.to_owned());
        }
        let is_accepted = applied.result.is_ok();
        match &command.request {
            Request::Put(put) => self.record_put(put, is_accepted),
            Request::DeleteRange(delete) => self.record_delete(delete, is_accepted),
            Request::Txn(txn) => self.record_txn(txn, is_accepted),
            _ => {}
        }
    }

    fn record_put(&mut self, put: &PutRequest, is_certain: bool) {
        let reads_key = put.ignore_value || put.ignore_lease;
        self.is_key_certain.insert(put.key.clone(), is_certain && !reads_key);
    }

    fn record_delete(&mut self, delete: &DeleteRangeRequest, is_certain: bool) {
        if delete.range_end.is_empty() {
            self.is_key_certain.insert(delete.key.clone(), is_certain);
        } else if !is_certain {
            self.problems.insert(format!(
                "check the keys from {} to {}: their deletion may depend on lost data",
                Escaped(&delete.key),
                Escaped(&delete.range_end)
            ));
        }
    }

    fn record_txn(&mut self, txn: &TxnRequest, is_certain: bool) {
        let is_certain = is_certain && txn.compare.is_empty();
        let failure = if txn.compare.is_empty() { &[][..] } else { &txn.failure };
        for op in txn.success.iter().chain(failure) {
            match op {
                RequestOp::Put(put) => self.record_put(put, is_certain),
                RequestOp::DeleteRange(delete) => self.record_delete(delete, is_certain),
                RequestOp::Txn(nested) => self.record_txn(nested, is_certain),
                RequestOp::Range(_) => {}
            }
        }
    }
}
