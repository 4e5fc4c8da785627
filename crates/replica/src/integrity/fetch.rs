//! Tracks the damaged records, and requests copies of them from all peers.
//!
//! Records never change, so any peer that has a record has the right value. A peer may lack it
//! because it has not checkpointed it yet, or because a compaction has removed it. The peer's
//! applied index distinguishes the two cases.
//!
//! Invariant: a record stays listed until it is intact or removed, unless the list is full. The
//! next pass of the scrubber then finds it again.

use std::{collections::BTreeMap, ops::Bound};

use bytes::Bytes;
use kvraft_base::{Damage, Index, Instant, Records, TableId};
use kvraft_store::{DamagedRecord, TableView, is_record_damage};

use super::{IntegrityOptions, RecordCopy, message::RECORD_COUNT_MAX};

/// No more records are added to a repair request or response once it has reached this size.
const BATCH_SIZE_BYTES: usize = 1 << 20;
/// The maximum number of damaged records that are tracked. A full list takes about 4 MiB.
const LISTED_COUNT_MAX: usize = 16_384;
/// The scrubber pauses while this many damaged records are waiting for a copy. Records that have
/// waited longer than the repair timeout do not count.
const BACKLOG_COUNT_MAX: usize = LISTED_COUNT_MAX / 4;

#[derive(Debug)]
struct Listed {
    record: DamagedRecord,
    /// The table's applied index when the damage was found. The record is not newer than this.
    applied: Index,
    found_at: Instant,
    overdue_at: Instant,
    /// Whether a peer has removed the record in a compaction. This server will remove it too when
    /// it applies that compaction.
    is_compacted: bool,
}

/// The damaged records of this server.
#[derive(Debug, Default)]
pub(crate) struct DamagedRecords {
    listed: BTreeMap<Bytes, Listed>,
    /// The last key requested. Requests rotate, so that lost records do not starve the others.
    cursor: Bytes,
    request_at: Instant,
}

impl DamagedRecords {
    pub(crate) fn count(&self) -> usize {
        self.listed.len()
    }

    pub(crate) fn deadline(&self) -> Instant {
        if self.listed.is_empty() { Instant::NEVER } else { self.request_at }
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.listed.contains_key(key)
    }

    pub(crate) fn has_backlog(&self, now: Instant) -> bool {
        self.count() - self.overdue(now).count() >= BACKLOG_COUNT_MAX
    }

    /// The keys of the records that are still needed and for which no copy has arrived in time. A
    /// sole member expects no copy.
    pub(crate) fn lost(&self, now: Instant, is_sole: bool) -> impl Iterator<Item = &Bytes> {
        let is_lost = move |it: &&Listed| (is_sole || it.overdue_at <= now) && !it.is_compacted;
        self.listed.values().filter(is_lost).map(|it| &it.record.key)
    }

    /// Shortens the timeouts for a sole member, which waits only for a read error to pass.
    pub(crate) fn expect_no_copies(&mut self, options: &IntegrityOptions) {
        for listed in self.listed.values_mut() {
            listed.overdue_at = listed.found_at + options.query_timeout();
        }
    }

    /// Returns the [`Damage`] error for a record of which no peer has sent a copy in time.
    /// Compacted records count only if `includes_compacted` is set.
    pub(crate) fn overdue_damage(&self, now: Instant, includes_compacted: bool) -> Option<Damage> {
        let found = self.overdue(now).find(|it| includes_compacted || !it.is_compacted)?;
        Some(found.record.clone().into())
    }

    fn overdue(&self, now: Instant) -> impl Iterator<Item = &Listed> {
        self.listed.values().filter(move |it| it.overdue_at <= now)
    }

    /// Adds damaged records to the list. `applied` is the table's applied index when they were
    /// found. Returns the number of newly added records, and the [`Damage`] error for the first.
    pub(crate) fn add(
        &mut self,
        (now, options): (Instant, &IntegrityOptions),
        applied: Index,
        mut found: Vec<DamagedRecord>,
    ) -> Option<(usize, Damage)> {
        found.retain(|record| !self.contains(&record.key));
        let first = found.first()?.clone().into();
        // Make room by dropping overdue records, but keep one so that the loss stays reported.
        let overdue_count = self.overdue(now).count();
        let excess = (self.count() + found.len()).saturating_sub(LISTED_COUNT_MAX);
        let dropped = self.listed.extract_if(.., |_, it| it.overdue_at <= now);
        dropped.take(excess.min(overdue_count.saturating_sub(1))).for_each(drop);
        found.truncate(LISTED_COUNT_MAX - self.count());
        let count = found.len();
        let overdue_at = now + options.repair_timeout();
        for record in found {
            let key = record.key.clone();
            let listed = Listed { record, applied, found_at: now, overdue_at, is_compacted: false };
            self.listed.insert(key, listed);
        }
        self.request_at = now;
        assert!(self.count() <= LISTED_COUNT_MAX, "the list of damaged records is bounded");
        (count > 0).then_some((count, first))
    }

    /// The keys to request now, if a request is due.
    pub(crate) fn take_due(&mut self, now: Instant, options: &IntegrityOptions) -> Vec<Bytes> {
        if now < self.deadline() {
            return Vec::new();
        }
        self.request_at = now + options.retry_interval;
        // Continue after the last request, so that records without a copy cannot starve the rest.
        let cursor = &self.cursor[..];
        let later = self.listed.range::<[u8], _>((Bound::Excluded(cursor), Bound::Unbounded));
        let earlier = self.listed.range::<[u8], _>((Bound::Unbounded, Bound::Included(cursor)));
        let mut keys = Vec::new();
        let mut size_bytes = 0;
        for (key, listed) in later.chain(earlier).take(RECORD_COUNT_MAX) {
            keys.push(key.clone());
            size_bytes += listed.record.size_bytes as usize;
            if size_bytes >= BATCH_SIZE_BYTES {
                break;
            }
        }
        self.cursor = keys.last().cloned().unwrap_or_default();
        keys
    }

    /// Handles the response of a peer whose table is at `applied`. Returns the copies that match a
    /// listed record's checksum.
    pub(crate) fn accept(
        &mut self,
        applied: Index,
        copies: Vec<RecordCopy>,
    ) -> Vec<(Bytes, Bytes)> {
        let mut accepted = Vec::new();
        for (key, value) in copies {
            let Some(listed) = self.listed.get_mut(&key) else { continue };
            match value {
                Some(value) if listed.record.matches(&value) => accepted.push((key, value)),
                Some(_) => {}
                None => listed.is_compacted |= applied >= listed.applied,
            }
        }
        accepted
    }

    /// Stops tracking a record that is intact again or has been removed from the table.
    pub(crate) fn remove(&mut self, key: &[u8]) {
        self.listed.remove(key);
    }

    /// Schedules the next request for copies immediately. Called when records were repaired or
    /// removed.
    pub(crate) fn request_now(&mut self) {
        self.request_at = Instant::ZERO;
    }
}

/// Reads the records that a peer has requested, except those that are damaged here too.
pub(crate) fn read_copies(view: &TableView, keys: Vec<Bytes>) -> Result<Vec<RecordCopy>, Damage> {
    let mut copies = Vec::new();
    let mut size_bytes = 0;
    for key in keys {
        let value = match view.read(TableId::Records, &key) {
            Err(damage) if is_record_damage(&damage) => continue,
            value => value?,
        };
        size_bytes += value.as_ref().map_or(0, Bytes::len);
        copies.push((key, value));
        if size_bytes >= BATCH_SIZE_BYTES {
            break;
        }
    }
    Ok(copies)
}
