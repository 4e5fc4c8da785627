//! Enforces [`Command::deletion_bytes_max`](crate::Command::deletion_bytes_max).
//!
//! Invariants:
//! - a deletion over its limit is rejected before any change;
//! - the rejection names a part that takes at most three quarters of the limit, so that the part
//!   still fits if the next limit is slightly lower.

use bytes::Bytes;
use kvraft_base::LeaseId;

use crate::{
    api::{request::DeleteRangeRequest, request_error::RequestError},
    read::view::{ReadError, View},
    state::leases::Leases,
    types::{
        disk_cost,
        span::{Span, successor},
        work_budget::WorkBudget,
    },
};

/// The disk space that the deletions of one entry may take, and their cost so far.
#[derive(Clone, Debug)]
pub(crate) struct DeletionLimit {
    bytes_max: u64,
    used_bytes: u64,
    /// The last key counted in the current range, or empty if there is none.
    last_key: Vec<u8>,
    /// The key at which the current range continues.
    from: Vec<u8>,
    /// The rejection to return if the limit is exceeded, once it is known.
    rejection: Option<RequestError>,
}

impl DeletionLimit {
    pub(crate) fn new(bytes_max: u64) -> Self {
        Self { bytes_max, used_bytes: 0, last_key: Vec::new(), from: Vec::new(), rejection: None }
    }

    /// Whether `count` more keys that total `keys_size_bytes` stay within the limit.
    pub(crate) fn admits(&self, count: u64, keys_size_bytes: u64) -> bool {
        self.used_bytes + disk_cost::deletions(count, keys_size_bytes) <= self.bytes_max
    }

    fn part_bytes_max(&self) -> u64 {
        self.bytes_max / 4 * 3
    }

    /// Counts the keys of a range. Returns false if the budget runs out first.
    pub(crate) fn add_range(
        &mut self,
        view: &View<'_>,
        delete: &DeleteRangeRequest,
        budget: &mut WorkBudget,
    ) -> Result<bool, ReadError> {
        let span = Span::new(&delete.key, &delete.range_end);
        let mut walk = view.walk(span, &self.from, view.revision, budget)?;
        while let Some((key, found)) = walk.next_key()? {
            budget.spend_key();
            if found.is_some() {
                self.add_key(delete, key)?;
            }
            if budget.is_spent() {
                self.from = successor(key);
                return Ok(false);
            }
        }

        // If a later range exceeds the limit, suggest the first range that has keys and fits.
        if !std::mem::take(&mut self.last_key).is_empty() {
            let key = delete.key.clone();
            let range_end = delete.range_end.clone();
            self.rejection.get_or_insert(RequestError::DeletionTooLarge { key, range_end });
        }
        self.from.clear();
        Ok(true)
    }

    /// Counts a key. The suggested part ends before the first key that exceeds `part_bytes_max`.
    fn add_key(&mut self, delete: &DeleteRangeRequest, key: &[u8]) -> Result<(), RequestError> {
        self.used_bytes += disk_cost::deletion(key);
        if self.rejection.is_none() && self.used_bytes > self.part_bytes_max() {
            self.rejection = Some(match self.last_key.is_empty() {
                true => RequestError::NoSpaceToDelete,
                false => RequestError::DeletionTooLarge {
                    key: delete.key.clone(),
                    range_end: separator(&self.last_key, key),
                },
            });
        }
        key.clone_into(&mut self.last_key);
        if self.used_bytes > self.bytes_max
            && let Some(rejection) = self.rejection.take()
        {
            return Err(rejection);
        }
        Ok(())
    }

    /// Counts the keys of a lease, unless they exceed the limit.
    pub(crate) fn add_lease(
        &mut self,
        leases: &Leases,
        lease: LeaseId,
    ) -> Result<(), RequestError> {
        let mut used_bytes = self.used_bytes;
        let mut key_count = 0;
        for key in leases.keys(lease) {
            used_bytes += disk_cost::deletion(key);
            key_count += u64::from(used_bytes <= self.part_bytes_max());
            if used_bytes > self.bytes_max {
                return Err(match key_count {
                    0 => RequestError::NoSpaceToDelete,
                    _ => RequestError::RevocationTooLarge { key_count },
                });
            }
        }
        self.used_bytes = used_bytes;
        Ok(())
    }
}

/// The shortest prefix of `next` that sorts after `last` and does not end within a UTF-8 character.
fn separator(last: &[u8], next: &[u8]) -> Bytes {
    let size = last.iter().zip(next).take_while(|(last, next)| last == next).count() + 1;
    let continuation_count = next[size..].iter().take_while(|byte| **byte >> 6 == 0b10).count();
    Bytes::copy_from_slice(&next[..size + continuation_count])
}
