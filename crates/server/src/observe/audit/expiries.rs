//! Logs the expiry of leases, which deletes keys without a client's request.
//!
//! The leader that commits an expiry logs it, so that a cluster has one line for each.

use kvraft_base::{Entry, EntryKind, Index, MemberId};
use kvraft_kv::{Command, Request, is_lease_upkeep};

use super::{Admission, AuditLog, Outcome, Record};

pub(crate) struct ExpiryObserver {
    member: MemberId,
    /// The end of the Raft log at startup. A restart commits the entries up to it again.
    replayed: Index,
}

impl ExpiryObserver {
    pub(crate) fn new(member: MemberId, last: Index) -> Self {
        Self { member, replayed: last }
    }

    pub(crate) fn on_committed(&self, log: &AuditLog, entries: &[Entry], leader: Option<MemberId>) {
        if leader != Some(self.member) {
            return;
        }
        for entry in entries {
            if entry.index > self.replayed
                && entry.kind == EntryKind::Command
                && is_lease_upkeep(&entry.payload)
                && let Ok(command) = Command::decode(entry.payload.clone())
                && let Request::TendLeases { ended, .. } = command.request
            {
                for lease in ended {
                    let mut record = Record { action: "Lease/Expire".into(), ..Record::default() };
                    record.set_id("lease", lease.0.cast_unsigned());
                    log.append(&mut record, Outcome::Success, Admission::BestEffort);
                }
            }
        }
    }
}
