//! Storage quotas per key prefix.
//!
//! A quota limits the total size of the newest records of the live keys under its prefix. Older
//! revisions do not count, so usage does not depend on compaction. Prefixes may be nested, and a
//! write must fit into every quota that covers its key.
//!
//! Each quota is a row `quota/PREFIX` in [`TableId::Meta`], with its limit and usage as `u64`.
//!
//! Invariants:
//! - between entries, a quota's usage equals the size of the live records under its prefix;
//! - an entry that would increase a usage to more than its limit is rejected before any change.
//!   Entries that do not increase it are accepted, even above the limit. So are puts with
//!   `ignore_value`, which add at most a few bytes of numbers;
//! - the usage changes of an entry become visible when the entry is complete.

use std::{
    collections::BTreeMap,
    ops::{Bound, ControlFlow},
};

use bytes::Bytes;
use kvraft_base::{
    Damage, DecodeError, Index, Reader, Records, Revision, TableId, Writer, checksum, mix,
};
use serde::{Deserialize, Serialize};

use crate::{
    damage::undecodable,
    key_value::{KeyValue, value_field_size},
    kv::Kv,
    overlay::Overlay,
    request::PutRequest,
    request_error::RequestError,
    response::Response,
    span::{Span, successor},
    view::{ReadError, View},
    work_budget::WorkBudget,
};

/// The maximum number of quotas.
pub const QUOTA_COUNT_MAX: usize = 1024;

/// The maximum length of a quota's prefix.
pub const QUOTA_PREFIX_SIZE_BYTES_MAX: usize = 1024;

/// The keys of the quotas' rows are `ROWS_FIRST..ROWS_END`.
const ROWS_FIRST: &[u8] = b"quota/";
const ROWS_END: &[u8] = b"quota0";

/// The limit and usage of one prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Quota {
    /// The limit, in bytes.
    pub size_bytes_max: u64,
    /// The size of the live records under the prefix, in bytes.
    pub used_bytes: u64,
}

impl Quota {
    fn decode(row: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(Bytes::copy_from_slice(row));
        let (size_bytes_max, used_bytes) = (reader.u64("quota")?, reader.u64("quota usage")?);
        reader.finish().map(|()| Self { size_bytes_max, used_bytes })
    }

    fn digest(self, prefix: &[u8]) -> u64 {
        mix(mix(mix(u64::from(checksum(prefix))) ^ self.size_bytes_max) ^ self.used_bytes)
    }
}

/// All quotas of a cluster.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Quotas {
    by_prefix: BTreeMap<Bytes, Quota>,
    /// The sum of the quotas' digests. It is 0 without quotas, so that states of earlier cluster
    /// versions keep their hash.
    digest: u64,
    /// The usage changes of the entry that is being applied.
    #[serde(skip)]
    pending: BTreeMap<Bytes, i64>,
}

impl Quotas {
    /// Whether there is no quota.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.by_prefix.is_empty()
    }

    /// Iterates over the quotas, ordered by prefix.
    pub fn iter(&self) -> impl Iterator<Item = (&Bytes, Quota)> {
        self.by_prefix.iter().map(|(prefix, quota)| (prefix, *quota))
    }

    pub(crate) fn digest(&self) -> u64 {
        self.digest
    }

    /// Whether any quota applies to `key`.
    pub(crate) fn covers(&self, key: &[u8]) -> bool {
        !self.is_empty() && covering(&self.by_prefix, key).next().is_some()
    }

    /// Records that the live record of `key` changes its size. A key that is not live has size 0.
    pub(crate) fn on_change(&mut self, key: &[u8], size_before: u32, size_after: u32) {
        for prefix in covering(&self.by_prefix, key) {
            let change = i64::from(size_after) - i64::from(size_before);
            *self.pending.entry(prefix.clone()).or_default() += change;
        }
    }

    /// Stores the usage changes of the entry at `index`, which is complete.
    pub(crate) fn commit(&mut self, index: Index, overlay: &mut Overlay) {
        while let Some((prefix, change)) = self.pending.pop_first() {
            let mut quota = self.by_prefix[&prefix];
            if change != 0 {
                // Saturate at zero: if a salvage has lost a key's newest record, deleting the key
                // subtracts the size of an older record, which may be larger than the usage.
                quota.used_bytes = quota.used_bytes.saturating_add_signed(change);
                self.store(index, &prefix, Some(quota), overlay);
            }
        }
    }

    /// Sets or removes a quota as part of the entry at `index`.
    fn store(&mut self, index: Index, prefix: &[u8], quota: Option<Quota>, overlay: &mut Overlay) {
        self.replace(prefix, quota);
        let key = Bytes::from([ROWS_FIRST, prefix].concat());
        let Some(quota) = quota else { return overlay.delete(index, TableId::Meta, key) };
        let mut row = Writer::new();
        row.u64(quota.size_bytes_max).u64(quota.used_bytes);
        overlay.put(index, TableId::Meta, key, row.finish());
    }

    fn replace(&mut self, prefix: &[u8], quota: Option<Quota>) {
        let before = match quota {
            // The prefix is copied, because a slice would keep its log entry in memory.
            Some(quota) => self.by_prefix.insert(Bytes::copy_from_slice(prefix), quota),
            None => self.by_prefix.remove(prefix),
        };
        let digest = |quota: Option<Quota>| quota.map_or(0, |quota| quota.digest(prefix));
        self.digest = self.digest.wrapping_sub(digest(before)).wrapping_add(digest(quota));
    }

    pub(crate) fn load(records: &dyn Records) -> Result<Self, Damage> {
        let (mut quotas, mut outcome) = (Self::default(), Ok(()));
        records.scan(TableId::Meta, ROWS_FIRST, Some(ROWS_END), &mut |key, row| {
            let prefix = key.strip_prefix(ROWS_FIRST).unwrap_or(key);
            outcome = Quota::decode(row).map(|quota| quotas.replace(prefix, Some(quota)));
            if outcome.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        outcome.map(|()| quotas).map_err(|error| undecodable("quotas", &error))
    }
}

/// Iterates over the prefixes of `key` that have a quota, longest first.
fn covering<'a>(
    quotas: &'a BTreeMap<Bytes, Quota>,
    mut key: &[u8],
) -> impl Iterator<Item = &'a Bytes> {
    std::iter::from_fn(move || {
        loop {
            let up_to_key = (Bound::Unbounded, Bound::Included(key));
            let (nearest, _) = quotas.range::<[u8], _>(up_to_key).next_back()?;
            let shared = key.iter().zip(nearest).take_while(|(one, other)| one == other).count();
            if shared == nearest.len() {
                key = &key[..shared.checked_sub(1)?];
                return Some(nearest);
            }
            // No prefix of `key` longer than `shared` has a quota: it would sort after `nearest`,
            // so the search would have found it instead.
            key = &key[..shared];
        }
    })
}

/// Validates the prefix of a quota.
pub(crate) fn check_prefix(prefix: &[u8]) -> Result<(), RequestError> {
    let is_valid = (1..=QUOTA_PREFIX_SIZE_BYTES_MAX).contains(&prefix.len());
    if is_valid { Ok(()) } else { Err(RequestError::InvalidQuotaPrefix) }
}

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
            for prefix in covering(&self.quotas.by_prefix, &put.key) {
                *growths.entry(prefix).or_default() += growth;
            }
        }
        for (prefix, growth) in growths {
            let Quota { size_bytes_max, used_bytes } = self.quotas.by_prefix[prefix];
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
        let before = kv.quotas.by_prefix.get(&self.prefix).copied();
        let after = match (self.size_bytes_max, before) {
            (None, _) => None,
            (Some(size_bytes_max), Some(before)) => Some(Quota { size_bytes_max, ..before }),
            (Some(_), None) if kv.quotas.by_prefix.len() >= QUOTA_COUNT_MAX => {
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
