//! Compares the data directories that survive a loss of quorum: which one to continue with, and
//! which writes only the others have.
//!
//! The reference is the log that ends in the highest position that any directory has seen. It has
//! every entry that was committed up to that term (leader completeness, Raft §5.4.3). No directory
//! needs to hold all of it, because the entries behind a damaged part of a journal count too.
//!
//! Invariants:
//! - no directory is changed;
//! - each index of the reference that the chosen log lacks is either replayed or reported as lost.

mod positions;
mod replay;

use std::{collections::BTreeMap, ops::RangeInclusive};

use kvraft_base::{Disk, Entry, Index, Position};
use kvraft_kv::StateHeader;
use kvraft_store::{DumpItem, OpenError, Options, dump, read_identity};

use self::positions::{Log, Positions};
pub use self::replay::{Change, Difference};
use crate::{
    BackupError, RecoverError, Survey,
    force_new_cluster::{open, survey_opened},
};

/// The limit for the entries that are replayed in memory.
const MISSING_SIZE_BYTES_MAX: usize = 256 << 20;

/// One server's data directory.
#[derive(Debug)]
pub struct Survivor {
    disk: Box<dyn Disk>,
    cluster: u64,
    /// 0 if it is unknown.
    founding: u64,
    positions: Positions,
    /// The state from which a recovery would continue, or the reason why it cannot.
    pub survey: Result<Survey, RecoverError>,
}

/// The reason why directories cannot be compared.
#[derive(Debug, thiserror::Error)]
pub enum CompareError {
    /// See [`Survivor::is_of_same_cluster`].
    #[error("the directories belong to different clusters")]
    DifferentClusters,
    /// The differences exceed the memory limit.
    #[error("the other directories have more than 256 MiB of further entries")]
    TooLarge,
    /// A directory cannot be read.
    #[error(transparent)]
    Read(#[from] BackupError),
}

/// The differences between the chosen directory and the reference log.
#[derive(Debug, Default)]
pub struct Differences {
    /// The writes that the chosen directory lacks, in log order.
    pub missing: Vec<Difference>,
    /// Its writes that a later leader has replaced. A recovery commits them anyway.
    pub replaced: Vec<Difference>,
}

impl Survivor {
    /// Reads the directory of a stopped server.
    ///
    /// # Errors
    /// If the directory has no identity, or the disk fails.
    pub fn read(disk: &dyn Disk) -> Result<Self, OpenError> {
        let cluster = read_identity(disk)?.cluster.0;
        let mut positions = Positions::default();
        dump(disk, &mut |item| positions.add_item(&item))?;
        let mut founding = 0;
        let survey = open(disk, &Options::default()).and_then(|opened| {
            founding = StateHeader::read_founding(&opened.table.reader()).unwrap_or(0);
            survey_opened(&opened)
        });
        if let Ok(survey) = &survey {
            positions.add(survey.last);
        }
        Ok(Self { disk: disk.handle(), cluster, founding, positions, survey })
    }

    /// Whether the positions of both logs are comparable.
    #[must_use]
    pub fn is_of_same_cluster(&self, other: &Self) -> bool {
        let is_founding_known = self.founding != 0 && other.founding != 0;
        self.cluster == other.cluster && (!is_founding_known || self.founding == other.founding)
    }

    /// The index of the directory with the most complete usable log, or `None` if none is usable.
    /// Among equals, it prefers an undamaged log, and then the first.
    #[must_use]
    pub fn choose(survivors: &[Self]) -> Option<usize> {
        let usable = survivors.iter().enumerate().rev();
        let usable = usable.filter_map(|(at, survivor)| Some((at, survivor.survey.as_ref().ok()?)));
        usable.max_by_key(|(_, survey)| (survey.last, survey.is_whole())).map(|(at, _)| at)
    }

    /// Compares this directory with all `survivors`, of which it is one.
    ///
    /// # Errors
    /// [`CompareError`].
    pub fn differences(&self, survivors: &[Self]) -> Result<Differences, CompareError> {
        if !survivors.iter().all(|other| self.is_of_same_cluster(other)) {
            return Err(CompareError::DifferentClusters);
        }
        let opened = open(&*self.disk, &Options::default()).map_err(BackupError::from)?;
        let reference = Positions::newest_log(survivors.iter().map(|it| &it.positions));
        let last = opened.recovered.last;
        // The table has only committed entries, which every later log has too.
        let applied = opened.recovered.applied.index;
        let common = reference.common_prefix(&self.positions, last).max(applied);
        let tail = &opened.recovered.tail;
        let (shared, own) = tail.split_at(tail.partition_point(|entry| entry.index <= common));
        let mut differences = Differences::default();
        if !own.is_empty() {
            let own = own.iter().map(|entry| (entry.index, entry.clone())).collect();
            differences.replaced = replay::run(&opened, shared, &own, last.index)?;
        }
        let missing = read_entries(survivors, &reference, common.next()..=reference.end())?;
        // A damaged log can show that the reference went on, although no entry is left.
        let attested = survivors.iter().filter_map(|survivor| {
            let survey = survivor.survey.as_ref().ok()?;
            let is_lost = !survey.is_whole() && survey.attested > survivor.positions.last().index;
            (is_lost && reference.contains(survivor.positions.last())).then_some(survey.attested)
        });
        let end = attested.fold(reference.end(), Index::max);
        if end > common {
            differences.missing = replay::run(&opened, shared, &missing, end)?;
        }
        Ok(differences)
    }
}

/// Collects the intact copies of the reference's entries at `wanted`.
fn read_entries(
    survivors: &[Survivor],
    reference: &Log,
    wanted: RangeInclusive<Index>,
) -> Result<BTreeMap<Index, Entry>, CompareError> {
    let mut entries = BTreeMap::new();
    let mut size_bytes = 0;
    let is_wanted = |at: Position| wanted.contains(&at.index) && reference.contains(at);
    for survivor in survivors {
        let mut add = |item| {
            if let DumpItem::Entry { mut entry, .. } = item
                && is_wanted(entry.position())
                && !entries.contains_key(&entry.index)
                && size_bytes <= MISSING_SIZE_BYTES_MAX
            {
                size_bytes += size_of::<Entry>() + entry.payload.len();
                // The payload would keep its whole segment in memory.
                entry.payload = entry.payload.to_vec().into();
                entries.insert(entry.index, entry);
            }
        };
        dump(&*survivor.disk, &mut add).map_err(BackupError::from)?;
    }
    if size_bytes > MISSING_SIZE_BYTES_MAX { Err(CompareError::TooLarge) } else { Ok(entries) }
}
