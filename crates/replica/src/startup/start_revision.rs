//! The revision at which a restored cluster starts.
//!
//! It must exceed every revision that clients have seen, also from an earlier restore of the same
//! backup. No record of those survives the loss of all disks, so it is derived from the time.
//!
//! A counter in the bucket would need write access, and would not cover a copied backup. With the
//! time, revisions have 13 digits or more, and a majority of the clocks must be right.
//!
//! Invariant: `revision <= start_revision_at(now)` in every cluster that started at or below that
//! bound, and has since averaged at most [`REVISIONS_PER_MS`].

use kvraft_base::Revision;

/// The highest start revision. Clients that read numbers as doubles need revisions below 2^53.
pub const START_REVISION_MAX: Revision = Revision(1 << 52);

/// 2026-01-01T00:00:00Z. A clock that shows an earlier time is wrong.
const EPOCH_MS: u64 = 1_767_225_600_000;
/// The revision at [`EPOCH_MS`], which leaves room for a thousand bumps by the customary 10^9.
const EPOCH_REVISION: u64 = 1_000_000_000_000;
/// A higher rate would soon need more than the 14 digits with which Lua's clients format numbers.
const REVISIONS_PER_MS: u64 = 250;

/// The start revision of a restore at `wall_ms` since the Unix epoch, or `None` if a correct clock
/// cannot show that time.
#[must_use]
pub fn start_revision_at(wall_ms: u64) -> Option<Revision> {
    let elapsed_ms = wall_ms.checked_sub(EPOCH_MS)?;
    let revision = elapsed_ms.checked_mul(REVISIONS_PER_MS)?.checked_add(EPOCH_REVISION)?;
    let revision = Revision(i64::try_from(revision).ok()?);
    (revision <= START_REVISION_MAX).then_some(revision)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The value is pinned, because a later release must not start below an earlier one.
    #[test]
    fn revision_follows_the_clock_unless_that_is_implausible() {
        assert_eq!(start_revision_at(1_798_761_600_000), Some(Revision(8_884_000_000_000)));
        for wrong_ms in [0, EPOCH_MS - 1, 20 * EPOCH_MS, u64::MAX] {
            assert_eq!(start_revision_at(wrong_ms), None, "{wrong_ms}");
        }
    }
}
