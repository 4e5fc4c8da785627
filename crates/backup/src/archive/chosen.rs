//! Selects the state to restore from an archive: a base (a full backup), the key changes after it,
//! and the metadata.

use std::collections::BTreeMap;

use kvraft_base::{LeaseId, Revision};
use kvraft_kv::{Accounts, Metadata, Record, record_key};

use super::{
    Archive, ArchiveError, Broken, BrokenKind, Mark, Place, Row, TimeError, base_name,
    frame::Frames, item::Item, log_name, timeline::Timeline,
};
use crate::{AUTH, BackupError, KEY, RowSink, row_error};

/// The TTL for restoring a lease that has keys, but ended before the backup could read its TTL.
const UNKNOWN_LEASE_TTL_S: i64 = 60;

/// A state to restore with [`with_changes`](super::super::EtcdFile::with_changes).
#[derive(Debug)]
pub struct Chosen<'a> {
    archive: &'a Archive,
    pub(crate) base: Revision,
    revision: Revision,
    mark: Option<Mark>,
    accuracy: Accuracy,
    pub(crate) accepts_approximate_auth: bool,
    /// Accounts, and the TTL of each lease. If `None`, they are read from the base.
    pub(crate) metadata: Option<(Accounts, BTreeMap<LeaseId, i64>)>,
    /// TTLs of leases that are restored only if a key is attached to them.
    other_ttls: BTreeMap<LeaseId, i64>,
}

/// How accurate the users, roles and leases of a restored state are. Keys are always exact.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Accuracy {
    /// Users, roles and leases are exact.
    Exact,
    /// The backup did not observe the metadata changes between two revisions. A lease is restored
    /// if it has keys or existed at both revisions.
    Gap {
        /// The last revision before the gap that can be restored exactly.
        from: Revision,
        /// The first revision after the gap that can be restored exactly.
        until: Revision,
        /// Whether users, roles or the authentication switch changed during the gap.
        has_auth_changed: bool,
    },
    /// The changes are in the legacy format. Users, roles and keyless leases are taken from the
    /// base.
    Legacy,
}

/// The last revision that the changes after a base (a full backup) reach, and why they end there.
struct ScanResult {
    reached: Revision,
    /// The last time mark up to `reached`.
    mark: Option<Mark>,
    broken: Option<Broken>,
    /// The revision at which changes resume, if some are missing.
    beyond_gap: Option<Revision>,
}

impl Archive {
    /// Selects the last state at revision `wanted`, or the newest state if `wanted` is `None`.
    ///
    /// # Errors
    /// A [`BackupError`], usually one that wraps an [`ArchiveError`].
    pub fn choose(&self, wanted: Option<Revision>) -> Result<Chosen<'_>, BackupError> {
        let mut chosen = self.choose_keys(wanted)?;
        match self.timeline_at(chosen.revision, None)? {
            // Use the replayed metadata, except at the revision of a base (a full backup) that lies
            // within a metadata gap: the base's own metadata is exact.
            Some(timeline) if chosen.revision > chosen.base || !is_within_gap(&timeline) => {
                chosen.set_metadata(&timeline)?;
            }
            _ if chosen.revision > chosen.base => chosen.accuracy = Accuracy::Legacy,
            _ => {}
        }
        Ok(chosen)
    }

    /// Selects the last state that was observed up to a time, in milliseconds since 1970. Fails
    /// for a time after the last mark, because the state may have changed by then.
    ///
    /// # Errors
    /// A [`BackupError`], usually one that wraps an [`ArchiveError`].
    pub fn choose_at(&self, wall_ms: u64) -> Result<Chosen<'_>, BackupError> {
        let (mark, is_last) = self.find_mark(wall_ms)?;
        if is_last {
            // This call also returns an error if the end of the backup is damaged or missing.
            let newest = self.choose(None)?.revision;
            if wall_ms > mark.wall_ms {
                let error = match newest > mark.revision {
                    true => TimeError::NotRunning { before: mark, after: None },
                    false => TimeError::AfterEnd(mark),
                };
                return Err(ArchiveError::from(error).into());
            }
        }
        let mut chosen = self.choose_keys(Some(mark.revision))?;
        chosen.mark = Some(mark);
        if mark.metadata_version.is_some() {
            let timeline = self.timeline_at(mark.revision, mark.metadata_version)?;
            chosen.set_metadata(&timeline.ok_or(ArchiveError::NoMetadata(mark.revision))?)?;
        } else {
            chosen.accuracy = Accuracy::Legacy;
        }
        Ok(chosen)
    }

    /// Passes each change to `take` whose preceding revision can be restored, in revision order.
    ///
    /// # Errors
    /// Disk failures, and the first error of `take`.
    pub fn changes(
        &self,
        take: &mut impl FnMut(Record<'_>, &[u8]) -> Result<(), BackupError>,
    ) -> Result<(), BackupError> {
        let mut take = |key: &[u8], row: &[u8]| {
            take(Record::decode(key, row).map_err(row_error(KEY, key))?, row)
        };
        for (at, base) in self.bases.iter().enumerate() {
            let next = self.bases.get(at + 1).copied().unwrap_or(Revision(i64::MAX));
            self.walk(*base, next, &mut BTreeMap::new(), &mut take)?;
        }
        Ok(())
    }

    fn choose_keys(&self, wanted: Option<Revision>) -> Result<Chosen<'_>, BackupError> {
        let first = *self.bases.first().ok_or(ArchiveError::Empty)?;
        let last = wanted.unwrap_or(Revision(i64::MAX));
        let later = self.bases.partition_point(|base| *base <= last);
        let too_early = ArchiveError::TooEarly { wanted: last, first };
        let base = self.bases[later.checked_sub(1).ok_or(too_early)?];
        // Without changes files the base may be stale, so the caller must name its revision.
        if wanted.is_none() && self.logs.is_empty() {
            return Err(ArchiveError::NoChanges(base).into());
        }
        let mut other_ttls = BTreeMap::new();
        let ScanResult { reached, mark, broken, beyond_gap } =
            self.walk(base, last, &mut other_ttls, &mut |_, _| Ok(()))?;
        if let Some(wanted) = wanted.or(beyond_gap).filter(|wanted| reached < *wanted) {
            let next = self.bases.get(later).copied();
            return Err(ArchiveError::Missing { wanted, base, reached, broken, next }.into());
        }
        // Damage after the wanted revision does not matter.
        if let (Some(broken), None) = (broken, wanted) {
            return Err(ArchiveError::Damaged { broken, reached }.into());
        }
        Ok(Chosen {
            archive: self,
            base,
            revision: reached,
            mark,
            accuracy: Accuracy::Exact,
            accepts_approximate_auth: false,
            metadata: None,
            other_ttls,
        })
    }

    /// Passes the key changes after revision `base` to `take`. Stops at revision `last`, or earlier
    /// if the archived changes end or have a gap.
    fn walk(
        &self,
        base: Revision,
        last: Revision,
        ttls: &mut BTreeMap<LeaseId, i64>,
        take: &mut RowSink<'_>,
    ) -> Result<ScanResult, BackupError> {
        let mut walked = ScanResult { reached: base, mark: None, broken: None, beyond_gap: None };
        for log in &self.logs[self.first_log(base)..] {
            let file = log_name(*log);
            let mut frames = Frames::open(&*self.disk, &file)?;
            while let Some(item) = frames.next_item()? {
                let reached = walked.reached;
                match item {
                    Item::Change { revision, rows }
                        if reached.0.checked_add(1) == Some(revision.0) =>
                    {
                        if reached == last {
                            return Ok(walked);
                        }
                        copy_rows(revision, &rows, take)?;
                        walked.reached = revision;
                        walked.broken = None;
                    }
                    Item::Change { revision, .. } | Item::Begin(Place { revision, .. })
                        if reached < revision =>
                    {
                        return Ok(ScanResult { beyond_gap: Some(revision), ..walked });
                    }
                    // This file continues at the revision reached so far, so damage in an earlier
                    // file lost no revision.
                    Item::Begin(place) if place.revision == reached => walked.broken = None,
                    Item::Mark(mark) if mark.revision <= reached => walked.mark = Some(mark),
                    Item::LegacyLease { id, ttl_s } if ttl_s > 0 => drop(ttls.insert(id, ttl_s)),
                    _ => {}
                }
            }
            let has_successor = frames.header().is_some_and(|header| header.has_successor);
            let is_last = self.logs.last() == Some(log);
            let missing = Broken { file, at: frames.at(), kind: BrokenKind::SuccessorMissing };
            let missing = (has_successor && is_last).then_some(missing);
            walked.broken = frames.broken()?.or(missing).or(walked.broken);
        }
        Ok(walked)
    }

    /// Replays the metadata changes up to `revision`. Several metadata versions can share a
    /// revision: `version` selects one, and `None` selects the last.
    fn timeline_at(
        &self,
        revision: Revision,
        version: Option<u64>,
    ) -> Result<Option<Timeline>, ArchiveError> {
        let is_match = |timeline: &Timeline| {
            let is_version = version.is_none_or(|version| version == timeline.version);
            timeline.revision == revision && timeline.metadata.is_some() && is_version
        };
        let mut found = None;
        let logs = &self.logs[self.first_log_at(revision)..];
        for log in logs.iter().take_while(|log| **log <= revision) {
            let mut timeline = Timeline::default();
            let mut frames = Frames::open(&*self.disk, &log_name(*log))?;
            while let Some(item) = frames.next_item()? {
                if matches!(item, Item::Change { revision: next, .. } if next > revision) {
                    break;
                }
                timeline.apply(&item);
                if version.is_some() && is_match(&timeline) {
                    return Ok(Some(timeline));
                }
            }
            found = Some(timeline).filter(is_match).or(found);
        }
        Ok(found)
    }
}

fn is_within_gap(timeline: &Timeline) -> bool {
    timeline.gap.as_ref().is_some_and(|gap| timeline.revision > gap.from)
}

/// Passes the changes of one revision to `take`, as rows of etcd's `key` bucket.
fn copy_rows(revision: Revision, rows: &[Row], take: &mut RowSink<'_>) -> Result<(), BackupError> {
    (0..)
        .zip(rows)
        .try_for_each(|(sub, row)| take(&record_key(revision, sub, row.is_tombstone), &row.bytes))
}

impl Chosen<'_> {
    fn set_metadata(&mut self, timeline: &Timeline) -> Result<(), BackupError> {
        let split = |timeline: &Timeline| {
            let none = Metadata::default();
            let metadata = timeline.metadata.as_ref().unwrap_or(&none);
            let accounts = metadata.accounts().map_err(row_error(AUTH, b""))?;
            Ok::<_, BackupError>((accounts, metadata.leases().clone()))
        };
        let (mut accounts, mut leases) = split(timeline)?;
        if let Some(gap) = timeline.gap.as_ref()
            && is_within_gap(timeline)
        {
            let (later_accounts, later_leases) = split(&timeline.after_gap())?;
            let has_auth_changed = accounts.status != later_accounts.status;
            self.accuracy = Accuracy::Gap { from: gap.from, until: gap.until, has_auth_changed };
            // Fail closed: restore with authentication enabled if it was enabled at either end of
            // the gap.
            if later_accounts.status.enabled || !accounts.status.enabled {
                accounts = later_accounts;
            }
            self.other_ttls.extend(leases.iter().chain(&later_leases));
            leases.retain(|id, _| later_leases.contains_key(id));
        }
        self.metadata = Some((accounts, leases));
        Ok(())
    }

    /// Allows a restore within a gap in which users or roles changed. The restore uses the accounts
    /// from the end of the gap, unless authentication was enabled only at its start.
    pub fn accept_approximate_auth(&mut self) {
        self.accepts_approximate_auth = true;
    }

    /// The file name of the base.
    #[must_use]
    pub fn base(&self) -> String {
        base_name(self.base)
    }

    /// The selected revision.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// The last time at which the backup observed the selected state, or else an earlier one.
    #[must_use]
    pub fn mark(&self) -> Option<Mark> {
        self.mark
    }

    /// The accuracy of the restored users, roles and leases.
    #[must_use]
    pub fn accuracy(&self) -> Accuracy {
        self.accuracy
    }

    /// The TTL for a lease that is attached to a key but missing from the metadata.
    pub(crate) fn ttl_of_attached(&self, lease: LeaseId) -> i64 {
        self.other_ttls.get(&lease).copied().unwrap_or(UNKNOWN_LEASE_TTL_S)
    }

    /// Passes the records after the base to `take`.
    pub(crate) fn records(&self, take: &mut RowSink<'_>) -> Result<(), BackupError> {
        let base = self.base;
        let wanted = self.revision;
        let ScanResult { reached, broken, .. } =
            self.archive.walk(base, wanted, &mut BTreeMap::new(), take)?;
        // The files may have changed since the state was selected.
        if reached != wanted {
            return Err(ArchiveError::Missing { wanted, base, reached, broken, next: None }.into());
        }
        Ok(())
    }
}
