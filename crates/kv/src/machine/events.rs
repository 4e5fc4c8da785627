//! Reads a piece of a large watch response again, for the stream that is about to send it.
//!
//! Invariant: the result has exactly the size that the response has announced, or the read fails.

use std::ops::ControlFlow;

use bytes::Bytes;
use kvraft_base::{Records, Writer};

use crate::{
    api::{
        changes::{Cursor, EventRange},
        request_error::RequestError,
    },
    machine::kv::Kv,
    read::view::ReadError,
    types::{damage::undecodable, event::encode_event, key_value::Fields, work_budget::WorkBudget},
};

/// The progress of reading an [`EventRange`].
#[derive(Clone, Debug)]
pub(super) struct EventCursor {
    range: EventRange,
    /// The sub-revision of the next change.
    sub: u32,
    encoded: Writer,
}

impl EventCursor {
    pub(super) fn new(range: &EventRange) -> Self {
        let encoded = Writer::with_capacity(range.size_bytes);
        Self { range: range.clone(), sub: range.subs.start, encoded }
    }

    pub(super) fn size_bytes(&self) -> usize {
        self.encoded.len()
    }
}

impl Kv {
    /// Returns the encoded events, or `None` when the budget is spent.
    pub(super) fn read_events(
        &self,
        records: &dyn Records,
        cursor: &mut EventCursor,
        budget: &mut WorkBudget,
    ) -> Result<Option<Bytes>, ReadError> {
        let range = &cursor.range;
        // A compaction at the revision itself keeps its changes, but not their previous values.
        let oldest_needed = range.revision - i64::from(cursor.sub < range.previous_end);
        if oldest_needed < self.readable_from() {
            return Err(RequestError::Compacted.into());
        }
        let mut is_paused = false;
        let from = Cursor { revision: range.revision, sub: cursor.sub };
        self.visit_records(records, from, &mut |rev, row| {
            if rev.main != range.revision {
                return Ok(ControlFlow::Break(()));
            }
            budget.spend_put(row.len());
            let fields = Fields::decode(&row).map_err(|error| undecodable("record", &error))?;
            if range.interest.matches(fields.key, rev.tombstone) {
                let with_prev = |_: &[u8]| rev.sub < range.previous_end;
                let change = self.change(records, &with_prev, (rev, row), budget)?;
                if change.lost.is_some() {
                    return Ok(ControlFlow::Break(()));
                }
                let prev_kv = change.prev_kv.as_ref();
                encode_event(change.is_delete, &change.kv, prev_kv, &mut cursor.encoded);
            }
            cursor.sub = rev.sub + 1;
            if cursor.sub >= range.subs.end {
                return Ok(ControlFlow::Break(()));
            }
            is_paused = budget.is_spent();
            Ok(if is_paused { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        })?;
        if is_paused {
            return Ok(None);
        }
        // A record was removed or lost after the hub had measured it. The client resumes its watch,
        // and then learns which of the two has happened.
        if cursor.sub != range.subs.end || cursor.encoded.len() != range.size_bytes {
            return Err(RequestError::Compacted.into());
        }
        Ok(Some(std::mem::take(&mut cursor.encoded).finish()))
    }
}
