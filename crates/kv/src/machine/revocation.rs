//! Lease revocation: deletes the leases' keys at one revision, in steps of bounded work.

use kvraft_base::{Damage, Index, LeaseId, Records, Revision};

use crate::{machine::kv::Kv, types::work_budget::WorkBudget};

/// A revocation in progress.
#[derive(Clone, Debug)]
pub(crate) struct Revocation {
    leases: Vec<LeaseId>,
    /// The index of the current lease.
    lease_index: usize,
    /// Whether a key was deleted.
    has_changed: bool,
}

impl Revocation {
    pub(crate) fn new(leases: Vec<LeaseId>) -> Self {
        Self { leases, lease_index: 0, has_changed: false }
    }

    /// Continues until all leases are deleted. Returns `None` if the budget runs out first.
    pub(crate) fn advance(
        &mut self,
        kv: &mut Kv,
        records: &dyn Records,
        at: Index,
        budget: &mut WorkBudget,
    ) -> Result<Option<Revision>, Damage> {
        while let Some(&lease) = self.leases.get(self.lease_index) {
            if !self.delete_keys(kv, records, lease, budget)? {
                return Ok(None);
            }
            kv.leases.remove(at, lease, &mut kv.overlay);
            self.lease_index += 1;
            budget.spend_changes(1);
            if budget.is_spent() && self.lease_index < self.leases.len() {
                return Ok(None);
            }
        }
        if self.has_changed {
            kv.meta.revision += 1;
        }
        Ok(Some(kv.revision()))
    }

    /// Deletes a lease's keys in order. Returns true when none is left.
    fn delete_keys(
        &mut self,
        kv: &mut Kv,
        records: &dyn Records,
        lease: LeaseId,
        budget: &mut WorkBudget,
    ) -> Result<bool, Damage> {
        loop {
            let Some(key) = kv.leases.keys(lease).next().cloned() else { return Ok(true) };
            if budget.is_spent() {
                return Ok(false);
            }
            if kv.quotas.covers(&key) {
                let found = kv.index.find(records, &key, i64::MAX, budget)?;
                let size_before = found.map_or(0, |found| found.change.size_bytes);
                kv.quotas.on_change(&key, size_before, 0);
            }
            let tombstone = kv.overlay.delete_record(kv.meta.revision + 1, &key);
            kv.index.delete(std::iter::once(&key[..]), |_| tombstone);
            kv.leases.detach(&key);
            self.has_changed = true;
            budget.spend_changes(1);
        }
    }
}
