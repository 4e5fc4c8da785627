//! Decides which messages the JSON gateway sends in one piece.
//!
//! etcd always does, so some clients parse each HTTP chunk as a document. But a message in one
//! piece must be in memory whole, whereas any other is converted as fast as its client reads.
//!
//! Those clients silently skip a partial document, so a message that fits is sent whole, although
//! its first byte then comes later.

use std::time::Duration;

/// A message that has waited this long for [`Pool::Json`](super::Pool::Json) is sent in pieces, so
/// that slow clients cannot block the others. Stalled clients are evicted much sooner.
pub const JSON_WAIT_TIME_MAX: Duration = Duration::from_secs(30);

/// The bytes to convert before extrapolating. The header expands far more in JSON than the pairs.
const SAMPLE_SIZE_BYTES_MIN: usize = 16 << 10;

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
    /// `converted_bytes` of its `size_bytes` of protobuf have become `json_bytes`, in a buffer of
    /// `capacity_bytes`.
    ///
    /// The old and the new buffer coexist while it grows. It therefore grows only if the message is
    /// expected to overflow it, and then with a margin.
    #[must_use]
    pub fn whole_bytes(
        self,
        size_bytes: usize,
        converted_bytes: usize,
        json_bytes: usize,
        capacity_bytes: usize,
    ) -> Option<usize> {
        let missing_bytes = size_bytes - converted_bytes;
        if json_bytes + missing_bytes / 3 * 4 > self.size_bytes_max {
            return None;
        }
        let mut whole_bytes = capacity_bytes.max(Self::estimate(size_bytes));
        if converted_bytes >= SAMPLE_SIZE_BYTES_MIN {
            // Small pairs grow several times, and a message's rest usually resembles its start.
            let expected_bytes = json_bytes.saturating_mul(size_bytes) / converted_bytes;
            if expected_bytes > whole_bytes {
                whole_bytes = expected_bytes + expected_bytes / 8;
            }
        }
        Some(whole_bytes.min(self.size_bytes_max))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_follows_the_converted_part_until_the_message_cannot_fit() {
        let budget = JsonBudget::new(4_000_000);
        assert_eq!(budget.whole_bytes(600_000, 0, 0, 0), Some(900_256));
        assert_eq!(budget.whole_bytes(600_000, 100_000, 400_000, 900_256), Some(2_700_000));
        assert_eq!(
            budget.whole_bytes(900_000, 100_000, 400_000, 1_350_256),
            Some(3_000_000),
            "large values may follow"
        );
        assert_eq!(budget.whole_bytes(900_000, 700_000, 2_800_000, 3_000_000), None);
        assert_eq!(budget.whole_bytes(2_300_000, 0, 0, 0), None);
    }

    #[test]
    fn buffer_grows_neither_for_a_header_nor_for_a_slightly_higher_estimate() {
        let budget = JsonBudget::new(4_000_000);
        assert_eq!(budget.whole_bytes(600_000, 25, 110, 900_256), Some(900_256));
        assert_eq!(budget.whole_bytes(600_000, 200_000, 810_000, 2_700_000), Some(2_700_000));
    }
}
