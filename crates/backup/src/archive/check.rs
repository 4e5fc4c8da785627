//! Checks all changes files of an archive, and finds the revisions that it can restore.

use std::ops::RangeInclusive;

use kvraft_base::Revision;

use super::{Archive, ArchiveError, BrokenKind, Mark, frame::Frames, item::Item, log_name};
use crate::{BackupError, Progress};

/// The result of [`Archive::check_changes`].
#[derive(Debug, Default)]
pub struct Coverage {
    /// The revisions that can be restored if the bases are intact, ascending.
    pub revisions: Vec<RangeInclusive<Revision>>,
    /// The newest time mark.
    pub newest: Option<Mark>,
    /// Damaged and missing files. History that was compacted before it was saved is not listed.
    pub problems: Vec<String>,
}

impl Archive {
    /// Reads each changes file that a base needs. Only [`Self::choose`] detects that the newest
    /// files are missing.
    ///
    /// # Errors
    /// [`ArchiveError::Empty`], [`BackupError::Cancelled`], and disk failures.
    pub fn check_changes(&self, progress: &mut Progress<'_>) -> Result<Coverage, BackupError> {
        let first = *self.bases.first().ok_or(ArchiveError::Empty)?;
        let mut coverage = Coverage::default();
        let mut spans = Vec::new();
        let mut reached = first;
        let mut was_broken = false;
        for log in &self.logs[self.first_log_at(first)..] {
            let name = log_name(*log);
            let mut frames = Frames::open(&*self.disk, &name)?;
            let mut last = *log;
            let mut is_continuation = false;
            while let Some(item) = frames.next_item()? {
                match item {
                    Item::Begin(place) => is_continuation = place.newest.is_some(),
                    Item::Change { revision, .. } if last.0.checked_add(1) == Some(revision.0) => {
                        last = revision;
                    }
                    Item::Mark(mark) => coverage.newest = Some(mark),
                    _ => {}
                }
            }
            // A legacy file may look like a continuation although it starts at a base.
            is_continuation &= frames.header().is_some() || !self.bases.contains(log);
            if is_continuation && *log > reached && !was_broken {
                coverage.problems.push(format!("the changes file before {name} is missing"));
            }
            let broken = frames.broken()?.filter(|it| it.kind != BrokenKind::TornOrTruncated);
            reached = reached.max(last);
            was_broken = broken.is_some();
            coverage.problems.extend(broken.map(|broken| broken.to_string()));
            merge(&mut spans, *log..=last);
            if !progress(frames.at()) {
                return Err(BackupError::Cancelled);
            }
        }
        for base in &self.bases {
            let span = spans.iter().find(|span| span.contains(base));
            merge(&mut coverage.revisions, *base..=*span.map_or(base, RangeInclusive::end));
        }
        Ok(coverage)
    }
}

/// Appends `next`, or extends the last span if the two overlap.
fn merge(spans: &mut Vec<RangeInclusive<Revision>>, next: RangeInclusive<Revision>) {
    match spans.last_mut().filter(|last| last.contains(next.start())) {
        Some(last) => *last = *last.start()..=*last.end().max(next.end()),
        None => spans.push(next),
    }
}
