//! The revision at which a restored or recovered cluster starts.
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
/// The least increase if the clock is wrong. etcd's recovery guide suggests the same bump.
const FALLBACK_BUMP_MIN: u64 = 1_000_000_000;
/// The period after which the increase under a wrong clock repeats.
const FALLBACK_PERIOD_MS: u64 = 24 * 60 * 60 * 1000;

/// The start revision of a restore at `wall_ms` since the Unix epoch, or `None` if a correct clock
/// cannot show that time.
#[must_use]
pub fn start_revision_at(wall_ms: u64) -> Option<Revision> {
    let elapsed_ms = wall_ms.checked_sub(EPOCH_MS)?;
    let revision = elapsed_ms.checked_mul(REVISIONS_PER_MS)?.checked_add(EPOCH_REVISION)?;
    let revision = Revision(i64::try_from(revision).ok()?);
    (revision <= START_REVISION_MAX).then_some(revision)
}

/// The inverse of [`start_revision_at`], or `None` if no clock yields such a revision. A cluster
/// that took its start revision from the clock, and has reached `revision`, existed at that time.
#[must_use]
pub fn time_of_revision(revision: Revision) -> Option<u64> {
    let increase = u64::try_from(revision.0).ok()?.checked_sub(EPOCH_REVISION)?;
    Some(EPOCH_MS + increase / REVISIONS_PER_MS)
}

/// The start revision for data that ends at `last`, even if the clock is wrong.
///
/// A clock is wrong if it gives no revision above `last`. The revision then rises by a large
/// amount, which grows with the time of day, so that a second attempt does not repeat the first.
#[must_use]
pub fn start_revision_above(last: Revision, wall_ms: u64) -> Revision {
    let bump = FALLBACK_BUMP_MIN + wall_ms % FALLBACK_PERIOD_MS * REVISIONS_PER_MS;
    let by_clock = start_revision_at(wall_ms).filter(|start| *start > last);
    by_clock.unwrap_or_else(|| Revision(last.0.saturating_add_unsigned(bump)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The value is pinned, because a later release must not start below an earlier one.
    #[test]
    fn revision_follows_the_clock_unless_that_is_implausible() {
        assert_eq!(start_revision_at(1_798_761_600_000), Some(Revision(8_884_000_000_000)));
        assert_eq!(time_of_revision(Revision(8_884_000_000_249)), Some(1_798_761_600_000));
        assert_eq!(time_of_revision(Revision(1_000_000_007)), None);
        for wrong_ms in [0, EPOCH_MS - 1, 20 * EPOCH_MS, u64::MAX] {
            assert_eq!(start_revision_at(wrong_ms), None, "{wrong_ms}");
        }
    }

    #[test]
    fn wrong_clock_still_raises_the_revision_and_a_later_attempt_raises_it_further() {
        let now_ms = EPOCH_MS + 5000;
        assert_eq!(Some(start_revision_above(Revision(7), now_ms)), start_revision_at(now_ms));
        for (last, wall_ms) in [(7, 0), (7, 20 * EPOCH_MS), (START_REVISION_MAX.0, now_ms)] {
            let first = start_revision_above(Revision(last), wall_ms);
            let second = start_revision_above(Revision(last), wall_ms + 1000);
            assert!(first.0 >= last + 1_000_000_000, "{first}");
            assert!(second.0 >= first.0 + 250_000 && second.0 < 1 << 53, "{second}");
        }
    }
}
