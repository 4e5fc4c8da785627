//! Reads the records of a backup without restoring it.
//!
//! A restore would need the disk space of the whole backup, and memory for each key with a lease.

mod sorted;

use std::ops::RangeInclusive;

use anyhow::{Context as _, Result, ensure};
use kvraft_backup::{BackupError, EtcdFile};
use kvraft_base::Revision;
use kvraft_kv::Record;

pub(crate) use self::sorted::{LatestRows, SortedRows};
use crate::{
    Progress, Reporter,
    advice::Request,
    location::Location,
    restore::{RestorePoint, summary},
};

/// The keys with `first <= key < end`.
#[derive(Debug)]
pub(crate) struct KeyRange {
    first: Vec<u8>,
    end: Option<Vec<u8>>,
}

impl KeyRange {
    /// `key` and `range_end` work as in etcd.
    pub(crate) fn new(key: &[u8], range_end: &[u8]) -> Self {
        let end = match range_end {
            b"" => Some([key, b"\0"].concat()),
            b"\0" => None,
            end => Some(end.to_vec()),
        };
        Self { first: key.to_vec(), end }
    }

    fn contains(&self, key: &[u8]) -> bool {
        *self.first <= *key && self.end.as_deref().is_none_or(|end| key < end)
    }

    pub(crate) fn covers(&self, other: &Self) -> bool {
        let covers_end = |end| other.end.as_ref().is_some_and(|other| other <= end);
        self.first <= other.first && self.end.as_ref().is_none_or(covers_end)
    }
}

/// A callback that receives a key and its encoded `KeyValue`, or `None` for a deletion.
type Visitor<'a> = dyn FnMut(&[u8], Option<&[u8]>) -> Result<()> + 'a;

/// Verifies a backup, and visits the range's records up to the requested state in revision order.
/// Returns the oldest retained revision and the revision of that state.
pub(crate) fn read(
    request: Request<'_>,
    range: &KeyRange,
    reporter: &dyn Reporter,
    visit: &mut Visitor<'_>,
) -> Result<RangeInclusive<i64>> {
    let name = || request.path.display().to_string();
    let location = Location::open(request)?;
    // Only keys are read, and they are exact even if users and roles are approximate.
    let chosen = location.choose(true)?;
    let source = location.source(chosen.as_ref().map(|(changes, _)| changes.base()), reporter)?;
    let mut file = EtcdFile::open(&*source.file).with_context(name)?;
    source.check(&file, reporter)?;
    let first = file.compacted.0.max(1);
    let last = file.revision().with_context(name)?.0;
    let wanted = match (&chosen, request.point) {
        (Some((changes, note)), point) => {
            if matches!(point, Some(RestorePoint::Time(_))) {
                reporter.warn(summary::end_of_changes(changes).trim_end());
            }
            note.lines().for_each(|line| reporter.warn(line));
            file = file.with_changes(changes).with_context(name)?;
            changes.revision().0
        }
        (None, Some(RestorePoint::Revision(wanted))) => {
            let is_held = (first..=last).contains(&wanted.0);
            ensure!(is_held, "{} holds revisions {first} to {last}, but not {wanted}", name());
            wanted.0
        }
        (None, None | Some(RestorePoint::Time(_))) => {
            request.reject_point()?;
            last
        }
    };
    let mut progress = reporter.step("reading", file.size_bytes());
    let mut visited = Ok(());
    let outcome = file.records(&mut |record, row| {
        if record.revision.0 <= wanted && range.contains(record.key) {
            visited = visit(record.key, (!record.is_tombstone).then_some(row));
        }
        let is_continued = visited.is_ok() && progress(row.len() as u64);
        if is_continued { Ok(()) } else { Err(BackupError::Cancelled) }
    });
    visited?;
    outcome.with_context(name)?;
    Ok(first..=wanted)
}

/// Visits each change whose preceding revision the backup has, in revision order. Returns the oldest
/// revision. The checksum of a snapshot is not verified.
pub(crate) fn read_history(
    request: Request<'_>,
    reporter: &dyn Reporter,
    visit: &mut dyn FnMut(Record<'_>, &[u8]) -> Result<()>,
) -> Result<Revision> {
    let location = Location::open(request)?;
    location.stop_spooling();
    let mut visited = Ok(());
    let mut take = |record: Record<'_>, row: &[u8], progress: &mut Progress| {
        visited = visit(record, row);
        let is_continued = visited.is_ok() && progress(row.len() as u64);
        if is_continued { Ok(()) } else { Err(BackupError::Cancelled) }
    };
    let oldest;
    let outcome = if let Some(archive) = &location.archive {
        oldest = archive.bases().first().copied().unwrap_or_default();
        let mut progress = reporter.step("searching", archive.size_bytes_after(oldest)?);
        archive.changes(&mut |record, row| take(record, row, &mut progress))
    } else {
        let source = location.source(None, reporter)?;
        let file = EtcdFile::open(&*source.file).with_context(|| location.describe())?;
        oldest = file.compacted.max(Revision(1));
        let mut progress = reporter.step("searching", file.size_bytes());
        file.records(&mut |record, row| match record.revision > oldest {
            true => take(record, row, &mut progress),
            false => Ok(()),
        })
    };
    visited?;
    outcome.with_context(|| location.describe())?;
    Ok(oldest)
}
