//! Logs the expiry of leases, which deletes keys without a client's request.
//!
//! The leader that commits an expiry logs it once it is applied, so a cluster has one line for each.

use std::collections::BTreeMap;

use kvraft_base::{Entry, EntryKind, Index, LeaseId, MemberId};
use kvraft_kv::{Command, Kv, Request, is_lease_upkeep};
use kvraft_replica::{LaneOutput, MachineIn, Node};

use super::{AuditLog, Outcome, Record};

pub(crate) struct ExpiryObserver {
    member: MemberId,
    /// The end of the Raft log at startup. A restart commits the entries up to it again.
    replayed: Index,
    /// The expired leases of the entries that are committed, but not yet applied.
    pending: BTreeMap<Index, Vec<LeaseId>>,
}

impl ExpiryObserver {
    pub(crate) fn new(member: MemberId, node: &Node) -> Self {
        Self { member, replayed: node.raft().last().index, pending: BTreeMap::new() }
    }

    pub(crate) fn on_outputs(&mut self, outputs: &[LaneOutput], leader: Option<MemberId>) {
        for output in outputs {
            if let LaneOutput::Machine(MachineIn::Committed(entries)) = output
                && leader == Some(self.member)
            {
                let new = entries.iter().filter(|entry| entry.index > self.replayed);
                self.pending.extend(new.filter_map(expired_leases));
            }
        }
    }

    /// Logs the expiries that `kv` has applied.
    pub(crate) fn log_applied(&mut self, log: &AuditLog, kv: &Kv) {
        let applied = kv.applied().index;
        while let Some(first) = self.pending.first_entry()
            && *first.key() <= applied
        {
            // A later entry may have raised the revision. The line then has none.
            let is_last = *first.key() == applied && !kv.is_applying();
            let revision = if is_last { kv.revision().0 } else { 0 };
            // On a low disk, a lease with many keys outlives its expiry.
            for lease in first.remove().into_iter().filter(|lease| kv.lease(*lease).is_none()) {
                let action = "Lease/Expire".into();
                let mut record = Record { action, revision, ..Record::default() };
                record.set_id("lease", lease.0.cast_unsigned());
                log.append(&mut record, Outcome::Success, None);
            }
        }
    }
}

fn expired_leases(entry: &Entry) -> Option<(Index, Vec<LeaseId>)> {
    if entry.kind != EntryKind::Command || !is_lease_upkeep(&entry.payload) {
        return None;
    }
    match Command::decode(entry.payload.clone()).ok()?.request {
        Request::TendLeases { ended, .. } => Some((entry.index, ended)),
        _ => None,
    }
}
