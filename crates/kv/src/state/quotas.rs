//! Storage quotas per key prefix.
//!
//! A quota limits the total size of the newest records of the live keys under its prefix. Older
//! revisions do not count, so usage does not depend on compaction. Prefixes may be nested, and a
//! write must fit into every quota that covers its key.
//!
//! Each quota is a row `quota/PREFIX` in [`TableId::Meta`], with its limit and usage as `u64`.
//!
//! Quotas are checked when an entry is applied, so all members reject the same writes, but a
//! rejected write still passes through the log. The stored usage saves a scan at startup.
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
    Damage, DecodeError, Index, Reader, Records, TableId, TableOp, Writer, checksum, mix,
};
use serde::{Deserialize, Serialize};

use crate::{
    api::quota::Quota,
    state::overlay::Overlay,
    types::{damage::undecodable, span::Interval},
};

/// The keys of the quotas' rows are `ROWS_FIRST..ROWS_END`.
const ROWS_FIRST: &[u8] = b"quota/";
const ROWS_END: &[u8] = b"quota0";

fn row_key(prefix: &[u8]) -> Bytes {
    [ROWS_FIRST, prefix].concat().into()
}

impl Quota {
    /// The row of a new state in which `prefix` has this quota.
    #[must_use]
    pub fn row(self, prefix: &[u8]) -> TableOp {
        TableOp::Put { table: TableId::Meta, key: row_key(prefix), value: self.encode() }
    }

    fn encode(self) -> Bytes {
        let mut row = Writer::new();
        row.u64(self.size_bytes_max).u64(self.used_bytes);
        row.finish()
    }

    fn decode(row: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(Bytes::copy_from_slice(row));
        let size_bytes_max = reader.u64("quota")?;
        let used_bytes = reader.u64("quota usage")?;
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
    /// Creates quotas with these limits and no usage.
    #[must_use]
    pub fn with_limits(limits: &BTreeMap<Bytes, u64>) -> Self {
        let mut quotas = Self::default();
        for (prefix, &size_bytes_max) in limits {
            quotas.replace(prefix, Some(Quota { size_bytes_max, used_bytes: 0 }));
        }
        quotas
    }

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

    pub(crate) fn count(&self) -> usize {
        self.by_prefix.len()
    }

    pub(crate) fn get(&self, prefix: &[u8]) -> Option<Quota> {
        self.by_prefix.get(prefix).copied()
    }

    /// Iterates over the prefixes of `key` that have a quota, longest first.
    pub fn covering(&self, key: &[u8]) -> impl Iterator<Item = &Bytes> {
        covering(&self.by_prefix, key)
    }

    /// Whether any quota applies to `key`.
    #[must_use]
    pub fn covers(&self, key: &[u8]) -> bool {
        !self.is_empty() && covering(&self.by_prefix, key).next().is_some()
    }

    /// Whether any quota applies to any of `keys`.
    pub(crate) fn overlaps(&self, keys: &Interval<'_>) -> bool {
        let from = (Bound::Included(&*keys.first), Bound::Unbounded);
        let next = self.by_prefix.range::<[u8], _>(from).next();
        self.covers(&keys.first) || next.is_some_and(|(prefix, _)| keys.contains(prefix))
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
                quota.used_bytes = quota.used_bytes.saturating_add_signed(change);
                self.store(index, &prefix, Some(quota), overlay);
            }
        }
    }

    /// Sets or removes a quota as part of the entry at `index`.
    pub(crate) fn store(
        &mut self,
        index: Index,
        prefix: &[u8],
        quota: Option<Quota>,
        overlay: &mut Overlay,
    ) {
        self.replace(prefix, quota);
        let key = row_key(prefix);
        let Some(quota) = quota else { return overlay.delete(index, TableId::Meta, key) };
        overlay.put(index, TableId::Meta, key, quota.encode());
    }

    pub(crate) fn replace(&mut self, prefix: &[u8], quota: Option<Quota>) {
        let before = match quota {
            // The prefix is copied, because a slice would keep its log entry in memory.
            Some(quota) => self.by_prefix.insert(Bytes::copy_from_slice(prefix), quota),
            None => self.by_prefix.remove(prefix),
        };
        let digest = |quota: Option<Quota>| quota.map_or(0, |quota| quota.digest(prefix));
        self.digest = self.digest.wrapping_sub(digest(before)).wrapping_add(digest(quota));
    }

    /// Reads the quotas from a table.
    ///
    /// # Errors
    /// [`Damage`].
    pub fn load(records: &dyn Records) -> Result<Self, Damage> {
        let mut quotas = Self::default();
        let mut outcome = Ok(());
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
