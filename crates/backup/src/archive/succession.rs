//! Decides whether a cluster is the successor of the archived one, after a recovery or a restore.
//!
//! A successor has another cluster id and a far higher revision. Its changes follow the archived
//! ones as after a gap, so restores and expiry treat both clusters as one history.
//!
//! No cluster records its predecessor. The evidence is its id, if that derives from the same token,
//! and the keys that it has inherited, which keep their revisions. A restored copy, as for staging,
//! has that evidence too. It differs only in that the archived cluster kept running beside it.
//!
//! Invariants:
//! - every revision of a successor exceeds all archived ones, so a revision names one state;
//! - an archive never returns to a cluster that it has left.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvraft_base::{DiskError, Revision, checksum};
use kvraft_kv::KeyValue;

use super::{Archive, ArchiveError, Chosen, frame::Frames, item::Item, log_name};
use crate::{BackupError, EtcdFile, KEY, row_error};

/// A recovery or restore raises the revision at least to this one, unless it is told otherwise.
const RAISED_REVISION_MIN: Revision = Revision(1_000_000_000);
/// The tolerated difference between the clocks of the backup and of the recovered server.
const CLOCK_SKEW_MS_MAX: u64 = 5 * 60 * 1000;
const SAMPLE_COUNT_MAX: usize = 1000;
const SAMPLE_SIZE_BYTES_MAX: usize = 1 << 20;

/// The relation between the ids of two clusters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kinship {
    /// Both derive from one token that an operator has chosen.
    SameToken,
    /// Both derive from a default token, which unrelated clusters share.
    DefaultToken,
    /// They have nothing in common, as after an offline restore.
    Unrelated,
}

/// A cluster that has a quorum and another id than the archived one.
#[derive(Clone, Copy, Debug)]
pub struct Candidate {
    /// Its id.
    pub cluster: u64,
    /// Its current revision.
    pub revision: Revision,
    /// A time at which it already existed, if its revision derives from a clock.
    pub existed_at_ms: Option<u64>,
    /// The relation of its id to the archived one.
    pub kinship: Kinship,
    /// Whether a member of the archived cluster still responds, without a quorum.
    pub has_old_member: bool,
}

/// The reason why a [`Candidate`] is not the successor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    /// The archive has left this cluster for its successor.
    #[error("a recovered or restored cluster has already replaced it in this backup")]
    Replaced,
    /// The candidate may reuse archived revisions.
    #[error("no recovery or restore has raised its revision above the saved ones")]
    NotRaised,
    /// The candidate may be a copy, which has taken the address of a removed member.
    #[error("its id is unrelated, and a member of the saved cluster is still running")]
    OldMemberRuns,
    /// The candidate is a copy or a foreign cluster, and lacks the writes since its start.
    #[error("it was restored or recovered while the saved cluster was still running")]
    RanConcurrently,
    /// See [`Evidence::Contradicting`].
    #[error("its keys differ from the saved ones")]
    DifferentKeys,
    /// Neither the id nor the keys show a descent.
    #[error("neither its cluster token nor its keys show that it has the saved data")]
    NoEvidence,
}

/// The result of comparing [`InheritedKeys`] with the archive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Evidence {
    /// The archive has all those keys.
    Matching,
    /// A key differs from the archived state of the same revision.
    Contradicting,
    /// There is no such key, or the archive lacks that revision.
    Inconclusive,
}

impl Candidate {
    /// Runs the checks that need no keys, and returns the last archived revision.
    ///
    /// # Errors
    /// The outer error is a disk failure.
    pub fn check(&self, archive: &Archive) -> Result<Result<Revision, Rejection>, DiskError> {
        for log in &archive.logs {
            if archive.cluster_of(*log)? == Some(self.cluster) {
                return Ok(Err(Rejection::Replaced));
            }
        }
        if self.revision < RAISED_REVISION_MIN {
            return Ok(Err(Rejection::NotRaised));
        }
        if self.kinship == Kinship::Unrelated && self.has_old_member {
            return Ok(Err(Rejection::OldMemberRuns));
        }
        let end = archive.end()?;
        if let Some(existed_at_ms) = self.existed_at_ms
            && let Some(last_poll) = end.mark
            && last_poll.wall_ms > existed_at_ms.saturating_add(CLOCK_SKEW_MS_MAX)
        {
            return Ok(Err(Rejection::RanConcurrently));
        }
        let last_change = end.place.map(|place| place.revision);
        let last_file = archive.bases.last().max(archive.logs.last()).copied();
        let last = last_change.max(last_file).unwrap_or_default();
        Ok(if self.revision > last { Ok(last) } else { Err(Rejection::NotRaised) })
    }

    /// Completes [`Self::check`].
    ///
    /// # Errors
    /// [`Rejection`].
    pub fn check_keys(&self, evidence: Evidence) -> Result<(), Rejection> {
        match evidence {
            Evidence::Matching => Ok(()),
            Evidence::Inconclusive if self.kinship == Kinship::SameToken => Ok(()),
            Evidence::Inconclusive => Err(Rejection::NoEvidence),
            Evidence::Contradicting => Err(Rejection::DifferentKeys),
        }
    }
}

impl Archive {
    /// The id of the cluster whose changes were saved last, if any changes file is readable.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn cluster(&self) -> Result<Option<u64>, DiskError> {
        self.logs.iter().rev().find_map(|log| self.cluster_of(*log).transpose()).transpose()
    }

    fn cluster_of(&self, log: Revision) -> Result<Option<u64>, DiskError> {
        let items = Frames::first(&*self.disk, &log_name(log))?.unwrap_or_default();
        Ok(match items.first() {
            Some(Item::Begin(place)) => Some(place.cluster),
            _ => None,
        })
    }
}

/// A sample of a cluster's keys that were created up to the last archived revision.
///
/// If the cluster descends from the archived one, all these keys existed at `newest`, and
/// those that were last written up to then had their current value.
#[derive(Debug)]
pub struct InheritedKeys {
    last_archived: Revision,
    keys: BTreeMap<Bytes, Fingerprint>,
    size_bytes: usize,
    /// The highest revision in `keys`.
    newest: Revision,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Fingerprint {
    created: Revision,
    /// The revision and the checksum of the value, unless it is newer than the archive.
    written: Option<(Revision, u32)>,
}

impl InheritedKeys {
    /// Creates an empty sample.
    #[must_use]
    pub fn new(last_archived: Revision) -> Self {
        Self { last_archived, keys: BTreeMap::new(), size_bytes: 0, newest: Revision(0) }
    }

    /// Whether further keys are unnecessary.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.keys.len() >= SAMPLE_COUNT_MAX || self.size_bytes >= SAMPLE_SIZE_BYTES_MAX
    }

    /// Adds one of the cluster's current keys, unless it is newer than the archive.
    pub fn add(&mut self, pair: &KeyValue) {
        let created = pair.create_revision;
        if created > self.last_archived {
            return;
        }
        let is_unchanged = pair.mod_revision <= self.last_archived;
        let written = is_unchanged.then(|| (pair.mod_revision, checksum(&pair.value)));
        self.newest = self.newest.max(if is_unchanged { pair.mod_revision } else { created });
        self.size_bytes += pair.key.len();
        self.keys.insert(Bytes::copy_from_slice(&pair.key), Fingerprint { created, written });
    }

    /// Selects the state for [`Self::compare`], or returns `None` if the evidence is inconclusive.
    /// If the sample's own revision has expired, the next base may still have its keys.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn choose<'a>(&self, archive: &'a Archive) -> Result<Option<Chosen<'a>>, BackupError> {
        if self.keys.is_empty() {
            return Ok(None);
        }
        let later = self.newest..=self.last_archived;
        let next_base = archive.bases.iter().copied().find(|base| later.contains(base));
        for revision in [self.newest].into_iter().chain(next_base) {
            match archive.choose(Some(revision)) {
                Ok(mut chosen) => {
                    chosen.accept_approximate_auth();
                    return Ok(Some(chosen));
                }
                Err(BackupError::Archive(ArchiveError::Disk(error))) => {
                    return Err(error.into());
                }
                Err(BackupError::Archive(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    /// Compares the sample with the `chosen` state, whose base is `base`.
    ///
    /// # Errors
    /// [`BackupError`] if a file is damaged.
    pub fn compare<'f>(
        &self,
        base: EtcdFile<'f>,
        chosen: &'f Chosen<'f>,
    ) -> Result<Evidence, BackupError> {
        let mut matching = BTreeSet::new();
        base.with_changes(chosen)?.records(&mut |record, row| {
            let Some((key, expected)) = self.keys.get_key_value(record.key) else { return Ok(()) };
            let pair = KeyValue::decode(Bytes::copy_from_slice(row));
            let pair = pair.map_err(row_error(KEY, record.key))?;
            let written = (pair.mod_revision, checksum(&pair.value));
            let is_match = !record.is_tombstone
                && pair.create_revision == expected.created
                && expected.written.is_none_or(|expected| expected == written);
            if is_match {
                matching.insert(key);
            } else {
                matching.remove(key);
            }
            Ok(())
        })?;
        Ok(if matching.len() == self.keys.len() {
            Evidence::Matching
        } else if chosen.revision() == self.newest {
            Evidence::Contradicting
        } else {
            // The cluster may descend from a state before that base.
            Evidence::Inconclusive
        })
    }
}
