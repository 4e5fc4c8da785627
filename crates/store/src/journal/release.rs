//! Releases whole segments from the start of the journal.
//!
//! Retention is limited in bytes as well as entries, because an entry can range from a few bytes to
//! over a megabyte, and disk space is measured in bytes.
//!
//! Invariants:
//! - required entries are retained, regardless of their size;
//! - optional entries are retained within a size limit, newest first, and not at all on a nearly
//!   full disk. The limit is higher for those that a follower is known to need;
//! - each removal is durable before the next, because a gap in the middle would look like damage.

use kvraft_base::{DiskError, Index, Position};
use serde::{Deserialize, Serialize};

use super::{Journal, Segment, layout::DIR, segment_path};
use crate::{directory::detached::restore_dir, error::found};

/// The factor by which the retention limits rise for entries that a connected follower needs. Under
/// a heavy load, the normal limits last for less than a second, and a snapshot takes much longer.
pub const LAGGING_RETENTION_FACTOR: u64 = 8;

/// The log entries that must be retained, and those that are only useful to lagging followers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetentionBounds {
    /// Entries after this index are required, for this server's next start or by a follower that is
    /// receiving a snapshot.
    pub after: Index,
    /// Entries after this index and up to `after` are optional, and may help slightly lagging
    /// followers. They are limited by [`crate::Options::retained_size_bytes`], or by
    /// [`LAGGING_RETENTION_FACTOR`] times that.
    pub useful_after: Index,
    /// Whether the disk is nearly full. If so, segments are small.
    pub is_scarce: bool,
}

impl Journal {
    /// Releases entries that are no longer needed. Entries kept only for lagging followers are
    /// released too, oldest first, if they exceed the retention limit. Returns the position after
    /// which the log now begins.
    ///
    /// `lagging_match` is the match index of a connected follower. The entries after it have a
    /// limit that is [`LAGGING_RETENTION_FACTOR`] times as high.
    ///
    /// # Errors
    /// Disk errors, after which the journal rejects all further use.
    pub fn trim(
        &mut self,
        needs: RetentionBounds,
        lagging_match: Option<Index>,
    ) -> Result<Position, DiskError> {
        self.guarded("release", |journal| journal.try_trim(needs, lagging_match))
    }

    /// Whether [`Journal::trim`] may release entries of an undamaged log.
    ///
    /// # Errors
    /// When the size of a segment cannot be read.
    pub fn may_trim(&self, needs: RetentionBounds) -> Result<bool, DiskError> {
        Ok(needs.is_scarce || self.releasable(needs, needs.after)?.is_some())
    }

    /// Releases as many of the entries up to `upto` as possible, however small the journal is.
    ///
    /// # Errors
    /// The same as [`Journal::trim`].
    pub fn release_all(&mut self, upto: Index) -> Result<Position, DiskError> {
        self.guarded("release", |journal| {
            journal.is_scarce = true;
            // A quorum has a newer state, which replaces any entries behind damage.
            journal.write_deferred_segment()?;
            if journal.released.index < upto && journal.last().index == upto {
                journal.rotate()?;
            }
            journal.try_trim(
                RetentionBounds { after: upto, useful_after: upto, is_scarce: true },
                None,
            )
        })
    }

    fn try_trim(
        &mut self,
        needs: RetentionBounds,
        lagging_match: Option<Index>,
    ) -> Result<Position, DiskError> {
        self.is_scarce = needs.is_scarce;
        if self.deferred.is_some() {
            return Ok(self.released);
        }
        if needs.is_scarce {
            self.rotate_if_obsolete(needs.after)?;
        }
        // Damaged segments are of no use to a lagging follower.
        let damaged = self.damaged_until().filter(|until| *until <= needs.after);
        let damaged = damaged.unwrap_or_default();
        // A follower that has the entries up to `needs.after` raises no limit.
        let lagging_match = lagging_match.unwrap_or(needs.after).max(damaged);
        let useful_after = needs.useful_after.min(lagging_match).max(damaged);
        if let Some((count, released)) =
            self.releasable(RetentionBounds { useful_after, ..needs }, lagging_match)?
        {
            self.release_segments(count, released)?;
        }
        Ok(self.released)
    }

    /// Returns the number of oldest segments to release, and the position before the remaining log.
    fn releasable(
        &self,
        needs: RetentionBounds,
        lagging_match: Index,
    ) -> Result<Option<(usize, Position)>, DiskError> {
        // The size limit for the segments up to `prev`. It is higher if the follower needs them.
        let limit = |prev: Position| {
            if lagging_match < prev.index {
                self.retained_size.saturating_mul(LAGGING_RETENTION_FACTOR)
            } else {
                self.retained_size
            }
        };
        // If the journal began with segment `first`, it would keep `behind` bytes that only lagging
        // followers need.
        let (mut first, mut behind) = self.location_after(needs.after);
        let mut chosen = None;
        for (count, prev) in self.boundaries(needs.after) {
            behind += self.size_between(count, first)?;
            first = first.min(count);
            if chosen.is_some_and(|(_, newer)| limit(newer) < behind) {
                return Ok(chosen);
            }
            chosen = Some((count, prev));
            if prev.index <= needs.useful_after {
                return Ok(chosen);
            }
        }
        behind += self.size_between(0, first)?;
        Ok(chosen.filter(|(_, prev)| limit(*prev) < behind))
    }

    /// The segment boundaries at or before `upto` at which the log could begin, newest first. A
    /// boundary is excluded if a later batch truncated the log to before it. It is also excluded if
    /// it precedes the log's current start, which can lie in the middle of a damaged segment.
    fn boundaries(&self, upto: Index) -> impl Iterator<Item = (usize, Position)> {
        let mut floor = Index(u64::MAX);
        self.segments.iter().enumerate().skip(1).rev().filter_map(move |(at, segment)| {
            floor = floor.min(segment.floor);
            let prev = segment.prev?;
            let is_within = self.released.index <= prev.index && prev.index <= upto;
            (is_within && prev.index <= floor).then_some((at, prev))
        })
    }

    /// Total file size of the segments `first..end`.
    fn size_between(&self, first: usize, end: usize) -> Result<u64, DiskError> {
        let segments = self.segments.get(first..end).unwrap_or_default();
        segments.iter().map(|segment| segment.file.size()).sum()
    }

    /// The segment and offset of the first entry after `index`, or the journal's end if there is
    /// none.
    fn location_after(&self, index: Index) -> (usize, u64) {
        let at = self.runs.partition_point(|run| run.last <= index);
        let Some(run) = self.runs.get(at) else {
            return (self.segments.len() - 1, self.end);
        };
        (self.segments.partition_point(|segment| segment.number < run.segment), run.offset)
    }

    fn release_segments(&mut self, count: usize, released: Position) -> Result<(), DiskError> {
        assert!(self.released.index <= released.index, "the released index must not decrease");
        let first_kept = self.segments[count].number;
        self.released = released;
        self.configurations.release(released.index);
        self.runs.retain(|run| first_kept <= run.segment);
        for segment in self.segments.drain(..count).collect::<Vec<_>>() {
            self.retire(segment)?;
        }
        Ok(())
    }

    /// Removes a segment. Its file is not reused, because [`super::tail`] relies on blank space.
    fn retire(&self, segment: Segment) -> Result<(), DiskError> {
        if segment.file.is_detached() {
            // Another program has deleted or replaced the file, and perhaps the directory.
            restore_dir(&*self.disk, DIR)?;
        }
        found(self.disk.remove(&segment_path(segment.number)))?;
        if self.is_scarce {
            // Some file systems free a closed file's space only when its directory is synced.
            drop(segment);
            return self.disk.sync_dir(DIR);
        }
        // The removal must be durable first, or a crash could leave a truncated segment.
        self.disk.sync_dir(DIR)?;
        segment.file.close_gradually();
        Ok(())
    }

    /// Rotates the active segment if much of it is obsolete, since only whole segments can be
    /// released.
    fn rotate_if_obsolete(&mut self, upto: Index) -> Result<(), DiskError> {
        let (segment, offset) = self.location_after(upto);
        let is_active = segment + 1 == self.segments.len();
        if is_active && self.segment_size_limit() < offset { self.rotate() } else { Ok(()) }
    }

    pub(super) fn segment_size_limit(&self) -> u64 {
        let most = if self.is_scarce { LOW_SPACE_SEGMENT_BYTES } else { u64::MAX };
        self.segment_size.min(most)
    }

    /// Size in bytes of the batches that hold the entries after `index`.
    #[must_use]
    pub fn size_after(&self, index: Index) -> u64 {
        let at = self.runs.partition_point(|run| run.last <= index);
        self.runs.range(at..).map(|run| run.size).sum()
    }
}

const LOW_SPACE_SEGMENT_BYTES: u64 = 4 * 1024 * 1024;
