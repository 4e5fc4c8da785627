//! Divides a range of any size into parts, for the `RangeStream` call.
//!
//! Invariant: together, the parts equal the response to the whole range at the first part's
//! revision.

use bytes::Bytes;
use kvraft_base::{DecodeError, Revision};

use crate::{
    api::{
        request::{Query, RangeRequest},
        response::RangeResponse,
    },
    types::{key_value::KeyValue, span::successor},
};

/// The key count of the first part, before record sizes are known.
const FIRST_COUNT: i64 = 10;
/// Maximum key count of a part.
const COUNT_MAX: i64 = 10_000;

/// The usual size of the tag and length before a pair.
const FIELD_HEAD_SIZE_BYTES: usize = 3;

/// The progress of a streamed range.
#[derive(Clone, Debug)]
pub struct RangeStream {
    /// The request for the next part.
    range: RangeRequest,
    part_size_bytes: usize,
    /// The maximum number of keys in all parts.
    limit: i64,
    sent_count: i64,
    /// The store's revision and the key count of the whole range, from the first part.
    totals: Option<(Revision, i64)>,
}

impl RangeStream {
    /// Starts to stream a range in ascending key order without filters, in parts of about
    /// `part_size_bytes`.
    #[must_use]
    pub fn new(mut range: RangeRequest, part_size_bytes: usize) -> Self {
        let limit = if range.limit > 0 { range.limit } else { i64::MAX };
        range.limit = limit.min(FIRST_COUNT);
        Self { range, part_size_bytes, limit, sent_count: 0, totals: None }
    }

    /// Whether the next part is the first.
    #[must_use]
    pub fn is_at_start(&self) -> bool {
        self.totals.is_none()
    }

    /// The query for the next part, and whether it must be linearizable.
    #[must_use]
    pub fn next_query(&self) -> (Query, bool) {
        match self.is_at_start() {
            true => (Query::Range(self.range.clone()), !self.range.serializable),
            false => (Query::RangePage(self.range.clone()), false),
        }
    }

    /// Advances past a part, whose encoded pairs are `rows`. After the last part, returns the
    /// remaining fields of the response.
    ///
    /// # Errors
    /// [`DecodeError`] if the last row is not a pair.
    pub fn on_part(
        &mut self,
        found: &RangeResponse,
        rows: &[Bytes],
    ) -> Result<Option<RangeResponse>, DecodeError> {
        let (revision, count) = *self.totals.get_or_insert((found.revision, found.count));

        // Read all later parts at the revision of the first.
        if self.range.revision.0 <= 0 {
            self.range.revision = revision;
        }
        self.sent_count += rows.len() as i64;
        let is_last_part = rows.is_empty() || !found.more || self.sent_count >= self.limit;
        if is_last_part {
            // A page that ends at its size limit has `more` even if no key follows.
            let more = count > self.sent_count && !self.range.count_only;
            return Ok(Some(RangeResponse { revision, count, more, ..RangeResponse::default() }));
        }

        let last = rows.last().expect("an empty part is the last");
        self.range.key = successor(&KeyValue::decode(last.clone())?.key).into();

        // Size the next part on the assumption that its pairs are as large as these.
        let size_bytes: usize = rows.iter().map(|row| FIELD_HEAD_SIZE_BYTES + row.len()).sum();
        let fitting = rows.len() * self.part_size_bytes / size_bytes;
        self.range.limit = (fitting as i64).clamp(1, COUNT_MAX).min(self.limit - self.sent_count);
        Ok(None)
    }
}
