//! Decides which messages the JSON gateway sends in one piece.
//!
//! etcd always does, so some clients parse each HTTP chunk as a document. But a message in one
//! piece must be in memory whole, whereas any other is converted as fast as its client reads.

use std::time::Duration;

/// A message that has waited this long for [`Pool::Json`](super::Pool::Json) is sent in pieces, so
/// that slow clients cannot block the others. Stalled clients are evicted much sooner.
pub const JSON_WAIT_TIME_MAX: Duration = Duration::from_secs(30);

/// The size up to which a JSON message is sent in one piece.
#[derive(Clone, Copy, Debug)]
pub struct JsonBudget {
    size_bytes_max: usize,
}

impl JsonBudget {
    /// Derives the size from the setting `unread-size`.
    #[must_use]
    pub fn new(unread_size_bytes: usize) -> Self {
        Self { size_bytes_max: unread_size_bytes / 4 * 3 }
    }

    /// Estimates the JSON for `size_bytes` of protobuf. Base64 adds a third, and field names add
    /// some more.
    #[must_use]
    pub fn estimate(size_bytes: usize) -> usize {
        size_bytes + size_bytes / 2 + 256
    }

    /// The memory for a message in one piece, or `None` if it does not fit. So far,
    /// `converted_bytes` of its `size_bytes` of protobuf have become `json_bytes`.
    #[must_use]
    pub fn whole_bytes(
        self,
        size_bytes: usize,
        converted_bytes: usize,
        json_bytes: usize,
    ) -> Option<usize> {
        let missing_bytes = size_bytes - converted_bytes;
        if json_bytes + missing_bytes / 3 * 4 > self.size_bytes_max {
            return None;
        }
        // Small pairs grow several times, and the rest of a message usually resembles its start.
        let extrapolated = json_bytes.saturating_mul(missing_bytes).checked_div(converted_bytes);
        let rest_bytes = Self::estimate(missing_bytes).max(extrapolated.unwrap_or(0));
        Some(json_bytes.saturating_add(rest_bytes).min(self.size_bytes_max))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_follows_the_converted_part_until_the_message_cannot_fit() {
        let budget = JsonBudget::new(40_000);
        assert_eq!(budget.whole_bytes(6_000, 0, 0), Some(9_256));
        assert_eq!(budget.whole_bytes(6_000, 1_000, 4_000), Some(24_000));
        assert_eq!(
            budget.whole_bytes(9_000, 1_000, 4_000),
            Some(30_000),
            "large values may follow"
        );
        assert_eq!(budget.whole_bytes(9_000, 7_000, 28_000), None);
        assert_eq!(budget.whole_bytes(23_000, 0, 0), None);
    }
}
