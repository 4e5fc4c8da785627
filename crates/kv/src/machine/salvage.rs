//! Placeholders for the leases and sessions that a damaged table has lost.
//!
//! A salvage applies the log to the intact rows. Without placeholders, it would reject acknowledged
//! writes that use a lost lease or session. Lost users and roles get none, because permission
//! checks fail closed.
//!
//! Invariant: only a damaged table gets placeholders. A lease or session that an intact table lacks
//! has ended, so requests that use it are rejected, as they were originally.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvraft_base::{Damage, Entry, EntryKind, LeaseId, Records, TableId};

use crate::{
    api::{
        command::{Command, SessionOp},
        request::{Request, RequestOp, TxnRequest},
    },
    state::{leases::Leases, sessions::Sessions},
    types::damage::scan,
};

/// The source of the placeholders: the leases and sessions that the log uses.
pub(super) struct Placeholders<'a> {
    /// The tables that may have lost rows.
    pub(super) damaged_tables: &'a BTreeSet<TableId>,
    pub(super) log: &'a [Entry],
}

impl Placeholders<'_> {
    /// Loads the intact sessions, and adds placeholders for lost ones. The intact results of a lost
    /// session still deduplicate retries.
    pub(super) fn load_sessions(&self, records: &dyn Records) -> Result<Sessions, Damage> {
        let mut sessions = Sessions::default();
        if self.damaged_tables.contains(&TableId::Sessions) {
            let mut seen = BTreeSet::new();
            for command in self.commands() {
                let Some(SessionOp { client, .. }) = command.session else { continue };
                // A session's id is the index of the entry that opened it.
                let precedes_log = client.0 < self.log[0].index.0;
                let is_first_use = seen.insert(client);
                if precedes_log && is_first_use && !Sessions::is_stored(records, client)? {
                    sessions.add_placeholder(client);
                }
            }
        }
        scan(records, TableId::Sessions, &mut |key, row| {
            // Loading a result fails if its session is lost and has no placeholder. The log does
            // not use that session, so the error is ignored.
            drop(sessions.load(key, row));
            Ok(())
        })?;
        Ok(sessions)
    }

    /// Ensures that every lease in `attached` exists, by adding the lease or detaching the key.
    pub(super) fn reconcile_leases(
        &self,
        leases: &mut Leases,
        attached: &mut BTreeMap<Bytes, LeaseId>,
    ) {
        if self.damaged_tables.contains(&TableId::Leases) {
            for lease in attached.values().chain(&self.used_leases()) {
                leases.add_placeholder(*lease);
            }
        } else {
            // If a key's newest record is lost, the one before may have a lease that has ended.
            attached.retain(|_, lease| leases.contains(*lease));
        }
    }

    /// Includes the leases that the log grants, because a grant may be rejected or be a retry. One
    /// that is executed replaces its placeholder.
    fn used_leases(&self) -> Vec<LeaseId> {
        let mut used = Vec::new();
        for command in self.commands() {
            match &command.request {
                Request::Put(put) => used.push(put.lease),
                Request::Txn(txn) => collect_leases(txn, &mut used),
                _ => {}
            }
        }
        used.retain(|lease| *lease != LeaseId::NONE);
        used
    }

    fn commands(&self) -> impl Iterator<Item = Command> {
        let entries = self.log.iter().filter(|entry| entry.kind == EntryKind::Command);
        entries.flat_map(|entry| Command::decode(entry.payload.clone()))
    }
}

/// Collects the leases of the puts in both branches, at any depth.
fn collect_leases(txn: &TxnRequest, leases: &mut Vec<LeaseId>) {
    for op in txn.success.iter().chain(&txn.failure) {
        match op {
            RequestOp::Put(put) => leases.push(put.lease),
            RequestOp::Txn(nested) => collect_leases(nested, leases),
            RequestOp::Range(_) | RequestOp::DeleteRange(_) => {}
        }
    }
}
