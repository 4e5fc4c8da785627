//! Verifies the on-disk contents of the journal and of the files `identity`, `peers` and
//! `journal/newest`.
//!
//! Damaged entries are never rewritten. They are needed only until a checkpoint covers them, so the
//! journal continues in a new segment, and releases the damaged one as early as it may.
//!
//! Invariant: a damaged segment is never the active one. The header of its successor records that
//! its entries were durable, so recovery cannot mistake the damage for a torn write.

use bytes::Bytes;
use kvraft_base::{Damage, DiskError, Index};

use super::{
    Journal, Run,
    layout::{SECTOR_BYTES, SegmentHeader, segment_path},
    newest,
};
use crate::directory::{
    identity::{self, IDENTITY_PATH, IDENTITY_SIZE_BYTES_MAX, Identity},
    peers::{self, Directories, PEERS_PATH},
};

/// The result of one call of [`Journal::verify`].
#[derive(Debug, Default)]
pub struct JournalFindings {
    /// The index to continue from, or `None` at the end of the log.
    pub next: Option<Index>,
    /// The bytes read.
    pub size_bytes: u64,
    /// Newly found damage.
    pub damage: Option<Damage>,
}

impl Journal {
    /// Verifies about `size_bytes` of the entries from `first` on. With `first` at 0, also verifies
    /// the segment headers. Segments that are known to be damaged are skipped.
    ///
    /// # Errors
    /// If a new segment cannot be started, after which the journal rejects all further use.
    pub fn verify(&mut self, first: Index, size_bytes: u64) -> Result<JournalFindings, DiskError> {
        // The damage is known, and a new segment would make it permanent.
        if self.deferred.is_some() {
            return Ok(JournalFindings::default());
        }
        let runs = self.next_stretch(first, size_bytes);
        let damaged_header = if first == Index::ZERO { self.damaged_header() } else { None };
        let damaged = damaged_header.or_else(|| self.damaged_batch(&runs));
        if let Some((segment, _)) = damaged {
            self.damaged_segment = Some(segment);
            if segment == self.active().number {
                self.guarded("rotate", Self::rotate)?;
            }
        }
        Ok(JournalFindings {
            next: runs.last().map(|run| run.last.next()),
            size_bytes: runs.iter().map(|run| run.size).sum(),
            damage: damaged.map(|(_, damage)| damage),
        })
    }

    /// The last index that the damaged segments may hold, unless all of them are released.
    #[must_use]
    pub fn damaged_until(&self) -> Option<Index> {
        let damaged = self.damaged_segment?;
        let later = self.segments.partition_point(|segment| segment.number <= damaged);
        let end = self.segments[later..].iter().find_map(|segment| segment.prev)?;
        (later > 0).then_some(end.index)
    }

    /// Whether the log starts with the first entry and is intact, so that replaying it would
    /// rebuild the table. If the log starts there, this verifies all of it.
    ///
    /// # Errors
    /// The same as [`Journal::verify`].
    pub fn can_rebuild_table(&mut self) -> Result<bool, DiskError> {
        const STEP_BYTES: u64 = 1 << 20;
        let mut next = Some(Index::ZERO);
        while self.replacement(Index::ZERO).is_some() && self.damaged_segment.is_none() {
            let Some(first) = next else { return Ok(true) };
            next = self.verify(first, STEP_BYTES)?.next;
        }
        Ok(false)
    }

    /// Writes the files `identity`, `peers` and `journal/newest` again if they are damaged, and
    /// returns that damage. [`Journal::restore_files`] handles missing files.
    ///
    /// # Errors
    /// If a write fails, after which the journal rejects all further use.
    pub fn repair_small_files(
        &mut self,
        own: &Identity,
        known: &Directories,
    ) -> Result<Vec<Damage>, DiskError> {
        self.guarded("repair", |journal| {
            let disk = &*journal.disk;
            let owner = journal.owner;
            let mut repaired = Vec::new();
            let mut is_damaged = |path: &str, is_valid: &dyn Fn(&[u8]) -> bool| {
                let Ok(file) = disk.open(path) else { return false };
                let size = file.size().ok().and_then(|size| usize::try_from(size).ok());
                let bytes = file.read_uncached(0, size.unwrap_or(0).min(IDENTITY_SIZE_BYTES_MAX));
                let is_damaged = !bytes.is_ok_and(|bytes| is_valid(&bytes));
                if is_damaged {
                    repaired.push(lost(path.into(), "unexpected content"));
                }
                is_damaged
            };
            let is_own = |bytes: &[u8]| identity::parse(bytes, "").is_ok_and(|it| it == *own);
            if is_damaged(IDENTITY_PATH, &is_own) {
                identity::write_identity(disk, own)?;
            }
            if is_damaged(PEERS_PATH, &|bytes| peers::decode(bytes, owner).as_ref() == Some(known))
            {
                peers::write_peers(disk, owner, known)?;
            }
            let active = journal.active().number;
            let exists = |bytes: &[u8]| newest::decode(bytes).is_some_and(|it| it <= active);
            if is_damaged(&newest::path(), &exists) {
                // Writing a part of a bad sector would not repair it.
                disk.remove(&newest::path())?;
                newest::write(disk, active)?;
            }
            Ok(repaired)
        })
    }

    fn is_known_damaged(&self, segment: u64) -> bool {
        Some(segment) <= self.damaged_segment
    }

    /// Returns the next batches to verify, from entry `first` on: about `size_bytes` of consecutive
    /// batches in one file. The result is empty only at the end of the log.
    fn next_stretch(&self, first: Index, size_bytes: u64) -> Vec<Run> {
        let is_done = |run: &Run| run.last < first || self.is_known_damaged(run.segment);
        let mut runs = self.runs.range(self.runs.partition_point(is_done)..);
        let Some(mut last) = runs.next() else { return Vec::new() };
        let end = last.offset + size_bytes;
        let mut stretch = vec![*last];
        for run in runs {
            let is_adjacent = run.segment == last.segment && run.offset >= last.offset;
            if !is_adjacent || run.offset + run.size > end {
                break;
            }
            stretch.push(*run);
            last = run;
        }
        stretch
    }

    /// The newest segment whose header is damaged.
    fn damaged_header(&self) -> Option<(u64, Damage)> {
        let in_use = self.segments.iter().filter(|segment| segment.prev.is_some());
        in_use.rev().filter(|segment| !self.is_known_damaged(segment.number)).find_map(|segment| {
            let damage = match segment.file.read_uncached(0, SECTOR_BYTES) {
                Ok(sector) => SegmentHeader::decode(segment.number, &sector.into())
                    .err()
                    .map(|_| lost(segment_path(segment.number), "header checksum mismatch"))?,
                Err(error) => error.into(),
            };
            Some((segment.number, damage))
        })
    }

    fn damaged_batch(&self, runs: &[Run]) -> Option<(u64, Damage)> {
        let (first, last) = runs.first().zip(runs.last())?;
        let offset = |at: u64| usize::try_from(at - first.offset).expect("batches fit in memory");
        let file = &self.segments.iter().find(|segment| segment.number == first.segment)?.file;
        let damage = match file.read_uncached(first.offset, offset(last.offset + last.size)) {
            Ok(bytes) => {
                let bytes = Bytes::from(bytes);
                let batch =
                    |run: &Run| bytes.slice(offset(run.offset)..offset(run.offset + run.size));
                runs.iter().find_map(|run| run.parse(&batch(run)).err())?
            }
            Err(error) => error.into(),
        };
        Some((first.segment, damage))
    }
}

fn lost(what: String, detail: &str) -> Damage {
    Damage::Lost { what, detail: detail.into() }
}
