//! Placeholders for the leases and sessions that a damaged table has lost.
//!
//! A salvage applies the log to the intact rows. Without placeholders, it would reject acknowledged
//! writes that use a lost lease or session. Lost users and roles get none, because permission checks
//! fail closed.
//!
//! Invariant: only a damaged table gets placeholders. A lease or session that an intact table lacks
//! has ended, so requests that use it are rejected, as they were originally.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvraft_base::{ClientId, Damage, Entry, EntryKind, LeaseId, Records, TableId};

use crate::{
    api::{
        command::Command,
        request::{Request, RequestOp, TxnRequest},
    },
    state::{leases::Leases, sessions::Sessions},
    types::damage::scan,
};

/// The leases and sessions that a log uses without creating them.
#[derive(Default)]
pub(super) struct Placeholders {
    /// The tables that may have lost rows.
    damaged: BTreeSet<TableId>,
    leases: BTreeSet<LeaseId>,
    /// The user of each session's first request.
    session_owners: BTreeMap<ClientId, Bytes>,
}

impl Placeholders {
    pub(super) fn for_log(log: &[Entry], damaged: &BTreeSet<TableId>) -> Self {
        let mut placeholders = Self { damaged: damaged.clone(), ..Self::default() };
        let mut granted = BTreeSet::from([LeaseId::NONE]);
        let entries = log.iter().filter(|entry| entry.kind == EntryKind::Command);
        for command in entries.flat_map(|entry| Command::decode(entry.payload.clone())) {
            // A session's id is the index of the entry that opened it.
            if let Some(session) = command.session
                && session.client.0 < log[0].index.0
            {
                placeholders.session_owners.entry(session.client).or_insert(command.user);
            }
            let mut used = Vec::new();
            match &command.request {
                Request::GrantLease { lease, .. } => {
                    granted.insert(*lease);
                }
                Request::Put(put) => used.push(put.lease),
                Request::Txn(txn) => collect_leases(txn, &mut used),
                _ => {}
            }
            placeholders.leases.extend(used.iter().filter(|lease| !granted.contains(lease)));
        }
        placeholders
    }

    /// Ensures that every lease in `attached` exists, by adding the lease or detaching the key.
    pub(super) fn reconcile_leases(
        &self,
        leases: &mut Leases,
        attached: &mut BTreeMap<Bytes, LeaseId>,
    ) {
        if self.damaged.contains(&TableId::Leases) {
            for lease in attached.values().chain(&self.leases) {
                leases.add_placeholder(*lease);
            }
        } else {
            // If a key's newest record is lost, the one before may have a lease that has ended.
            attached.retain(|_, lease| leases.contains(*lease));
        }
    }

    /// Loads the sessions. A placeholder gets its intact results, which still deduplicate retries.
    pub(super) fn load_sessions(&self, records: &dyn Records) -> Result<Sessions, Damage> {
        let mut sessions = Sessions::default();
        if self.damaged.contains(&TableId::Sessions) {
            for (client, owner) in &self.session_owners {
                if !Sessions::is_stored(records, *client)? {
                    sessions.add_placeholder(*client, owner.clone());
                }
            }
        }
        scan(records, TableId::Sessions, &mut |key, row| {
            // This fails for a result whose session is lost, and which the log does not need.
            drop(sessions.load(key, row));
            Ok(())
        })?;
        Ok(sessions)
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
