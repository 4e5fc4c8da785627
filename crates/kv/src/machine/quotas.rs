//! Enforces storage quotas on puts, and applies the entries that change a quota.
//!
//! [`crate::state::quotas`] lists the invariants.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvraft_base::{Damage, Index, Records, Revision};

use crate::{
    api::{
        quota::{QUOTA_COUNT_MAX, Quota},
        request::PutRequest,
        request_error::RequestError,
        response::Response,
    },
    machine::kv::Kv,
    read::view::{ReadError, View},
    state::quotas::Quotas,
    types::{
        key_value::{KeyValue, value_field_size},
        span::{Span, successor},
        work_budget::WorkBudget,
    },
};

impl Kv {
    /// The storage quotas after the last complete entry.
    #[must_use]
    pub fn quotas(&self) -> &Quotas {
        &self.quotas
    }

    /// Restores the quotas of a deserialized state, whose serialization omits them.
    pub fn restore_quotas(&mut self, quotas: Quotas) {
        self.quotas = quotas;
    }

    /// Sets the usage of every quota to the size of its live records. Writes no row.
    pub(super) fn measure_quotas(&mut self, records: &dyn Records) -> Result<(), Damage> {
        for (prefix, quota) in self.quotas.clone().iter() {
            let view = self.view_at(records, self.meta.revision);
            let mut budget = WorkBudget::UNLIMITED;
            let measured = QuotaChange::new(prefix.clone(), None).measure(&view, &mut budget)?;
            let used_bytes = measured.expect("an unlimited budget is never exhausted");
            self.quotas.replace(prefix, Some(Quota { used_bytes, ..quota }));
        }
        Ok(())
    }

    /// Rejects the puts of one entry if together they would exceed a quota. Deletes in the same
    /// entry are not credited.
    pub(crate) fn check_quotas<'a>(
        &self,
        records: &dyn Records,
        puts: impl IntoIterator<Item = &'a PutRequest>,
        budget: &mut WorkBudget,
    ) -> Result<(), ReadError> {
        if self.quotas.is_empty() {
            return Ok(());
        }
        let mut growths = BTreeMap::<&Bytes, i64>::new();
        // A put with `ignore_value` is always accepted, because it changes only numeric fields of
        // the record, which adds at most a few bytes.
        for put in puts.into_iter().filter(|put| !put.ignore_value && self.quotas.covers(&put.key))
        {
            let growth = self.growth_of(&self.view_at(records, self.meta.revision), put, budget)?;
            for prefix in self.quotas.covering(&put.key) {
                *growths.entry(prefix).or_default() += growth;
            }
        }
        for (prefix, growth) in growths {
            let Quota { size_bytes_max, used_bytes } =
                self.quotas.get(prefix).expect("a covering prefix has a quota");
            if growth > 0 && used_bytes.saturating_add_signed(growth) > size_bytes_max {
                let prefix = prefix.clone();
                return Err(RequestError::QuotaExceeded { prefix, size_bytes_max }.into());
            }
        }
        Ok(())
    }

    /// The size of the record that `put` would write, minus that of the record that it replaces.
    fn growth_of(
        &self,
        view: &View<'_>,
        put: &PutRequest,
        budget: &mut WorkBudget,
    ) -> Result<i64, Damage> {
        let main = self.meta.revision + 1;
        let found = view.find(&put.key, view.revision, budget)?;
        let generation = found.and_then(|found| found.generation);
        let head = KeyValue {
            key: put.key.clone(),
            create_revision: Revision(generation.map_or(main, |it| it.create_revision)),
            mod_revision: Revision(main),
            version: generation.map_or(1, |it| it.version.saturating_add(1)),
            value: Bytes::new(),
            lease: if put.ignore_lease { self.leases.of_key(&put.key) } else { put.lease },
        };
        let size_bytes = head.encode().len() + value_field_size(put.value.len());
        let before = found.map_or(0, |found| found.change.size_bytes);
        Ok(i64::try_from(size_bytes).expect("a record is below 4 GiB") - i64::from(before))
    }
}

/// A change of a quota in progress. A new quota first measures the keys under its prefix, in
/// slices.
#[derive(Clone, Debug)]
pub(crate) struct QuotaChange {
    prefix: Bytes,
    size_bytes_max: Option<u64>,
    /// The key at which measuring continues, and the size of the live records before it.
    from: Vec<u8>,
    used_bytes: u64,
}

impl QuotaChange {
    pub(crate) fn new(prefix: Bytes, size_bytes_max: Option<u64>) -> Self {
        Self { prefix, size_bytes_max, from: Vec::new(), used_bytes: 0 }
    }

    /// Continues until the change is done, or returns `None` when the budget is spent.
    pub(crate) fn advance(
        &mut self,
        kv: &mut Kv,
        records: &dyn Records,
        at: Index,
        budget: &mut WorkBudget,
    ) -> Result<Option<Result<Response, RequestError>>, Damage> {
        let before = kv.quotas.get(&self.prefix);
        let after = match (self.size_bytes_max, before) {
            (None, _) => None,
            (Some(size_bytes_max), Some(before)) => Some(Quota { size_bytes_max, ..before }),
            (Some(_), None) if kv.quotas.count() >= QUOTA_COUNT_MAX => {
                return Ok(Some(Err(RequestError::TooManyQuotas)));
            }
            (Some(size_bytes_max), None) => {
                let view = kv.view_at(records, kv.meta.revision);
                let Some(used_bytes) = self.measure(&view, budget)? else { return Ok(None) };
                Some(Quota { size_bytes_max, used_bytes })
            }
        };
        let has_changed = before != after;
        if has_changed {
            kv.quotas.store(at, &self.prefix, after, &mut kv.overlay);
        }
        Ok(Some(Ok(Response::Set { revision: kv.revision(), has_changed })))
    }

    /// Returns the size of the live records under the prefix, or `None` when the budget is spent.
    fn measure(&mut self, view: &View<'_>, budget: &mut WorkBudget) -> Result<Option<u64>, Damage> {
        let mut walk =
            view.walk(Span::new(&self.prefix, b"\0"), &self.from, view.revision, budget)?;
        while let Some((key, found)) = walk.next_key()?
            && key.starts_with(&self.prefix)
        {
            budget.spend_key();
            self.used_bytes += found.map_or(0, |found| u64::from(found.change.size_bytes));
            if budget.is_spent() {
                self.from = successor(key);
                return Ok(None);
            }
        }
        Ok(Some(self.used_bytes))
    }
}
