//! Logs the expiry of leases, which deletes keys without a client's request.
//!
//! The leader that has proposed an expiry logs it once it is applied. Only that server gets a reply,
//! so a cluster has one line for each, also after a restart.

use std::collections::BTreeMap;

use kvraft_base::{Entry, EntryKind, Index, LeaseId};
use kvraft_kv::{Command, Kv, Request, Response, is_lease_upkeep};
use kvraft_replica::{LaneOutput, MachineIn, Reply};

use super::{Admission, AuditLog, Outcome, Record};

#[derive(Default)]
pub(crate) struct ExpiryObserver {
    /// The expired leases of the entries that are committed, but not yet applied.
    pending: BTreeMap<Index, Vec<LeaseId>>,
}

impl ExpiryObserver {
    /// `kv` is the state after the step that has produced `outputs`.
    pub(crate) fn on_outputs(&mut self, log: &AuditLog, outputs: &[LaneOutput], kv: &Kv) {
        for output in outputs {
            match output {
                LaneOutput::Machine(MachineIn::Committed(entries)) => {
                    self.pending.extend(entries.iter().filter_map(expired_leases));
                }
                LaneOutput::Reply(reply) => self.on_reply(log, reply, kv),
                _ => {}
            }
        }
        let applied = kv.applied().index;
        while let Some(first) = self.pending.first_entry()
            && *first.key() <= applied
        {
            first.remove();
        }
    }

    fn on_reply(&mut self, log: &AuditLog, reply: &Reply, kv: &Kv) {
        let kvraft_replica::Outcome::Done(Ok(Response::LeasesTended { revision, .. })) =
            &reply.outcome
        else {
            return;
        };
        let leases = self.pending.remove(&reply.index).unwrap_or_default();
        // On a low disk, a lease with many keys outlives its expiry.
        for lease in leases.into_iter().filter(|lease| kv.lease(*lease).is_none()) {
            let action = "Lease/Expire".into();
            let mut record = Record { action, revision: revision.0, ..Record::default() };
            record.set_id("lease", lease.0.cast_unsigned());
            log.append(&mut record, Outcome::Success, Admission::BestEffort);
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
