//! Leases: sets of keys that are deleted together when keep-alives stop.
//!
//! The state tracks the leases and their attached keys, but has no clock. The leader runs the
//! timers and expires leases through the log ([`crate::Request::TendLeases`]).
//!
//! Invariants:
//! - a key is attached only to the lease that its newest record references;
//! - a lease and all its keys are deleted in one entry, at one revision.
//!
//! Rows in [`TableId::Leases`]: the id as a big-endian `i64` → row version, TTL in seconds,
//! remaining time in milliseconds.

mod deleted_range;

use std::{
    collections::{BTreeMap, BTreeSet, btree_set},
    ops::Bound,
};

use bytes::Bytes;
use kvraft_base::{Damage, DecodeError, Index, LeaseId, Reader, TableId, Writer, mix};
use serde::{Deserialize, Serialize};

use self::deleted_range::DeletedRange;
use crate::{
    api::request_error::RequestError,
    state::overlay::Overlay,
    types::{codec::check_version, damage::lost, span::KeyRange},
};

/// The maximum TTL of a lease, in seconds. Matches etcd's.
pub const LEASE_TTL_S_MAX: i64 = 9_000_000_000;
/// The maximum number of leases. Further grants are rejected.
pub(crate) const LEASE_COUNT_MAX: usize = 1 << 20;

/// The approximate memory of a lease with its timer and the first node of its keys, and of an
/// attached key without its bytes.
const LEASE_MEMORY_BYTES: usize = 600;
const KEY_MEMORY_BYTES: usize = 170;

/// A lease's TTL and remaining time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LeaseTime {
    /// The granted TTL, in seconds. Each keep-alive restores it.
    pub ttl_s: i64,
    /// The remaining time that the leader last wrote to the Raft log, in milliseconds. The lease
    /// has had no keep-alive since then.
    pub left_ms: u64,
}

impl LeaseTime {
    /// The time of a lease that was just granted or kept alive.
    #[must_use]
    pub fn full(ttl_s: i64) -> Self {
        Self { ttl_s, left_ms: ttl_s.unsigned_abs().saturating_mul(1000) }
    }

    /// Whether the remaining time equals the full TTL, which holds until the leader writes a
    /// shorter remaining time to the Raft log.
    #[must_use]
    pub fn is_full(self) -> bool {
        self == Self::full(self.ttl_s)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Lease {
    time: LeaseTime,
    keys: BTreeSet<Bytes>,
    /// Whether a salvage has added the lease, and no key has shown yet that it existed.
    #[serde(skip)]
    is_placeholder: bool,
}

/// Aggregate counters over all leases.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Totals {
    pub(crate) count: usize,
    /// A digest of all leases. Their attached keys are covered by the records' digest.
    pub(crate) digest: u64,
}

/// All leases.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Leases {
    leases: BTreeMap<LeaseId, Lease>,
    /// The lease of each key in `leases`.
    attached: BTreeMap<Bytes, LeaseId>,
    /// The total size of the keys in `attached`. A replay starts at 0.
    #[serde(skip)]
    keys_size_bytes: usize,
    /// Hides the keys of a range tombstone in `leases` and `attached`.
    #[serde(skip)]
    deleted: Option<DeletedRange>,
    digest: u64,
}

impl Leases {
    pub(crate) fn grant(
        &mut self,
        index: Index,
        lease: LeaseId,
        ttl_s: i64,
        overlay: &mut Overlay,
    ) -> Result<i64, RequestError> {
        if ttl_s > LEASE_TTL_S_MAX {
            return Err(RequestError::LeaseTooLong);
        }
        if lease == LeaseId::NONE {
            return Err(RequestError::LeaseNotFound);
        }
        self.remove_unused_placeholder(lease);
        if self.leases.contains_key(&lease) {
            return Err(RequestError::LeaseExists);
        }
        if self.leases.len() >= LEASE_COUNT_MAX {
            return Err(RequestError::TooManyLeases);
        }
        let ttl_s = ttl_s.max(1);
        self.insert(lease, LeaseTime::full(ttl_s));
        self.write(index, lease, overlay);
        Ok(ttl_s)
    }

    fn insert(&mut self, lease: LeaseId, time: LeaseTime) {
        self.digest = self.digest.wrapping_add(digest(lease, time));
        self.leases.insert(lease, Lease { time, keys: BTreeSet::new(), is_placeholder: false });
    }

    /// Sets a lease's remaining time, if the lease exists.
    pub(crate) fn set_left(
        &mut self,
        index: Index,
        lease: LeaseId,
        left_ms: u64,
        overlay: &mut Overlay,
    ) {
        let Some(found) = self.leases.get_mut(&lease) else { return };
        let before = found.time;
        found.time.left_ms = left_ms.min(LeaseTime::full(before.ttl_s).left_ms);
        let changed = digest(lease, found.time).wrapping_sub(digest(lease, before));
        self.digest = self.digest.wrapping_add(changed);
        self.write(index, lease, overlay);
    }

    /// Removes a lease that has no keys left.
    pub(crate) fn remove(&mut self, index: Index, lease: LeaseId, overlay: &mut Overlay) {
        assert!(self.keys(lease).next().is_none(), "the keys of a lease are deleted first");
        let Some(removed) = self.leases.remove(&lease) else { return };
        self.digest = self.digest.wrapping_sub(digest(lease, removed.time));
        overlay.delete(index, TableId::Leases, row_key(lease));
    }

    fn write(&self, index: Index, lease: LeaseId, overlay: &mut Overlay) {
        let row = encode(self.leases[&lease].time);
        overlay.put(index, TableId::Leases, row_key(lease), row);
    }

    pub(crate) fn contains(&self, lease: LeaseId) -> bool {
        self.leases.contains_key(&lease)
    }

    pub(crate) fn time(&self, lease: LeaseId) -> Option<LeaseTime> {
        self.leases.get(&lease).map(|found| found.time)
    }

    /// All leases, ordered by id.
    pub(crate) fn all(&self) -> impl Iterator<Item = (LeaseId, LeaseTime)> {
        self.leases.iter().map(|(id, lease)| (*id, lease.time))
    }

    /// The keys that are attached to a lease, in order.
    pub(crate) fn keys(&self, lease: LeaseId) -> impl Iterator<Item = &Bytes> {
        self.keys_from(lease, &[])
    }

    fn keys_from<'a>(
        &'a self,
        lease: LeaseId,
        from: &[u8],
    ) -> impl Iterator<Item = &'a Bytes> + use<'a> {
        let keys = self.leases.get(&lease).map(|found| &found.keys);
        let stored = move |from: &[u8]| keys.map(|keys| keys_from(keys, from)).unwrap_or_default();
        let recreated = self.deleted.as_ref().map(|deleted| deleted.keys_of(lease, from));
        deleted_range::visible(self.deleted.as_ref(), from, stored, recreated.unwrap_or_default())
    }

    /// The lease that a key is attached to, or [`LeaseId::NONE`].
    pub(crate) fn of_key(&self, key: &[u8]) -> LeaseId {
        let attached = match &self.deleted {
            Some(deleted) if deleted.contains(key) => &deleted.attached,
            _ => &self.attached,
        };
        attached.get(key).copied().unwrap_or(LeaseId::NONE)
    }

    /// The first key at or after `from` that is attached to `lease`.
    pub(crate) fn key_from(&self, lease: LeaseId, from: &[u8]) -> Option<&Bytes> {
        self.keys_from(lease, from).next()
    }

    /// The first key at or after `from` that is attached to any lease.
    pub(crate) fn attached_from(&self, from: &[u8]) -> Option<&Bytes> {
        let stored = |from: &[u8]| first_key_from(&self.attached, from).into_iter();
        let recreated = self.deleted.as_ref().and_then(|it| first_key_from(&it.attached, from));
        deleted_range::visible(self.deleted.as_ref(), from, stored, recreated.into_iter()).next()
    }

    /// Attaches a key to the lease that its newest record references, if any.
    pub(crate) fn attach(&mut self, key: &[u8], lease: LeaseId) {
        self.detach(key);
        if lease == LeaseId::NONE {
            return;
        }
        // Copy the key, so that it does not keep its request's buffer alive.
        let key = Bytes::copy_from_slice(key);
        let found = self.leases.get_mut(&lease).expect("the put's lease was validated");
        found.is_placeholder = false;
        if let Some(deleted) = self.deleted.as_mut().filter(|deleted| deleted.contains(&key)) {
            return deleted.attach(key, lease);
        }
        found.keys.insert(key.clone());
        self.keys_size_bytes += key.len();
        self.attached.insert(key, lease);
    }

    /// Detaches a key that is deleted or overwritten.
    pub(crate) fn detach(&mut self, key: &[u8]) {
        match &mut self.deleted {
            Some(deleted) if deleted.contains(key) => deleted.detach(key),
            _ => self.remove_stored(key),
        }
    }

    /// Removes a key from `leases` and `attached`, even if it is hidden.
    pub(crate) fn remove_stored(&mut self, key: &[u8]) {
        if self.attached.is_empty() {
            return;
        }
        let Some(lease) = self.attached.remove(key) else { return };
        // The lease of a hidden key may have been revoked.
        if let Some(found) = self.leases.get_mut(&lease) {
            found.keys.remove(key);
        }
        self.keys_size_bytes = self.keys_size_bytes.saturating_sub(key.len());
    }

    /// Detaches all keys of a range tombstone at once. Its expansion must pass each of them to
    /// [`Self::remove_stored`], and then call [`Self::finish_range_deletion`].
    pub(crate) fn begin_range_deletion(&mut self, keys: KeyRange) {
        self.deleted = Some(DeletedRange::new(keys));
    }

    pub(crate) fn finish_range_deletion(&mut self) {
        for (key, lease) in self.deleted.take().into_iter().flat_map(|deleted| deleted.attached) {
            self.attach(&key, lease);
        }
    }

    pub(crate) fn load(&mut self, key: &[u8], value: &[u8]) -> Result<(), DecodeError> {
        let (lease, time) = decode(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value))?;
        self.insert(lease, time);
        Ok(())
    }

    /// Adds a lease with the maximum TTL for a salvage, unless it exists. Writes no row.
    pub(crate) fn add_placeholder(&mut self, lease: LeaseId) {
        if !self.contains(lease) {
            self.insert(lease, LeaseTime::full(LEASE_TTL_S_MAX));
            self.leases.entry(lease).and_modify(|added| added.is_placeholder = true);
        }
    }

    fn remove_unused_placeholder(&mut self, lease: LeaseId) {
        if let Some(known) = self.leases.get(&lease)
            && known.is_placeholder
        {
            self.digest = self.digest.wrapping_sub(digest(lease, known.time));
            self.leases.remove(&lease);
        }
    }

    /// Attaches keys to the leases that their newest records reference. Call after loading all
    /// leases.
    pub(crate) fn load_attached(
        &mut self,
        attached: BTreeMap<Bytes, LeaseId>,
    ) -> Result<(), Damage> {
        for (key, lease) in attached {
            if !self.contains(lease) {
                let what = format!("lease {lease:x}");
                return Err(lost(what, "missing, though a key is attached to it"));
            }
            self.attach(&key, lease);
        }
        Ok(())
    }

    /// The number of attached keys, and their total size.
    pub(crate) fn attached_totals(&self) -> (u64, u64) {
        (self.attached.len() as u64, self.keys_size_bytes as u64)
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        let overhead =
            self.leases.len() * LEASE_MEMORY_BYTES + self.attached.len() * KEY_MEMORY_BYTES;
        overhead + self.keys_size_bytes
    }

    pub(crate) fn totals(&self) -> Totals {
        Totals { count: self.leases.len(), digest: self.digest }
    }
}

fn keys_from<'a>(keys: &'a BTreeSet<Bytes>, from: &[u8]) -> btree_set::Range<'a, Bytes> {
    keys.range::<[u8], _>((Bound::Included(from), Bound::Unbounded))
}

fn first_key_from<'a>(attached: &'a BTreeMap<Bytes, LeaseId>, from: &[u8]) -> Option<&'a Bytes> {
    let from = (Bound::Included(from), Bound::Unbounded);
    attached.range::<[u8], _>(from).next().map(|(key, _)| key)
}

fn digest(lease: LeaseId, time: LeaseTime) -> u64 {
    mix(mix(mix(lease.0.cast_unsigned()) ^ time.ttl_s.cast_unsigned()) ^ time.left_ms)
}

pub(crate) fn row_key(lease: LeaseId) -> Bytes {
    Bytes::copy_from_slice(&lease.0.to_be_bytes())
}

pub(crate) fn encode(LeaseTime { ttl_s, left_ms }: LeaseTime) -> Bytes {
    let mut writer = Writer::new();
    writer.u8(VERSION).i64(ttl_s).u64(left_ms);
    writer.finish()
}

pub(crate) fn decode(key: Bytes, value: Bytes) -> Result<(LeaseId, LeaseTime), DecodeError> {
    let mut reader = Reader::new(key);
    let id = reader.take("lease", size_of::<i64>())?;
    reader.finish()?;
    let lease = i64::from_be_bytes(id.as_ref().try_into().expect("eight bytes were taken"));
    let mut reader = Reader::new(value);
    check_version(&mut reader, "lease version", VERSION)?;
    let time = LeaseTime { ttl_s: reader.i64("lease ttl")?, left_ms: reader.u64("time left")? };
    reader.finish()?;
    Ok((LeaseId(lease), time))
}

const VERSION: u8 = 1;
