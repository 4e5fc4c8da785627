//! Appends to a folder of backups.
//!
//! Invariant: a batch survives any crash once [`ArchiveWriter::append`] has returned.

use kvraft_base::{Disk, DiskFile, Index, Revision};
use kvraft_kv::{Metadata, MetadataContent, MetadataUpdate};

use super::{
    Archive, ArchiveError, Batch, Broken, BrokenKind, Mark, Place, Row, Sequencer, base_name,
    frame::{Frames, HEADER_SIZE_BYTES, Header, encode},
    item::Item,
    log_name,
    timeline::Timeline,
};
use crate::{BackupError, EtcdFile};

/// A new file is started once this many bytes have been appended to the current one.
const FILE_SIZE_BYTES_MAX: u64 = 64 << 20;
/// A new file has this name until its first frame is durable.
pub const UNFINISHED_CHANGES_FILE: &str = "changes.part";

/// Appends batches of changes to a backup archive.
#[derive(Debug)]
pub struct ArchiveWriter {
    disk: Box<dyn Disk>,
    log: LogFile,
    place: Place,
    mark: Mark,
    timeline: Timeline,
    file_size_bytes_max: u64,
    repaired: Option<Broken>,
}

/// The newest changes file.
#[derive(Debug)]
struct LogFile {
    file: Box<dyn DiskFile>,
    /// The revision after which the file's changes begin. It is part of the file name.
    after: Revision,
    /// The end offset of the file's first frame, which holds the metadata snapshot.
    start_bytes: u64,
    size_bytes: u64,
    is_legacy: bool,
}

impl LogFile {
    fn create(
        disk: &dyn Disk,
        place: &Place,
        mark: Mark,
        timeline: &Timeline,
    ) -> Result<Self, ArchiveError> {
        let name = log_name(place.revision);
        if disk.list("")?.contains(&name) {
            return Err(ArchiveError::Exists(name));
        }
        let mut items = vec![Item::Begin(place.clone()), Item::Mark(mark)];
        items.extend(timeline.items());
        let frame = encode(&items, HEADER_SIZE_BYTES);
        let size_bytes = HEADER_SIZE_BYTES + frame.len() as u64;
        let file = disk.create(UNFINISHED_CHANGES_FILE)?;
        Header { durable_size_bytes: size_bytes, has_successor: false }.write(&*file)?;
        file.write_at(HEADER_SIZE_BYTES, &frame)?;
        file.sync()?;
        disk.rename(UNFINISHED_CHANGES_FILE, &name)?;
        disk.sync_dir("")?;
        // Reopened so that errors show the final name.
        let file = disk.open(&name)?;
        let after = place.revision;
        Ok(Self { file, after, start_bytes: size_bytes, size_bytes, is_legacy: false })
    }

    /// Records `size_bytes` as the durable size. The caller must have synced the file.
    fn write_header(&self, has_successor: bool) -> Result<(), ArchiveError> {
        if !self.is_legacy {
            Header { durable_size_bytes: self.size_bytes, has_successor }.write(&*self.file)?;
        }
        Ok(())
    }
}

impl ArchiveWriter {
    /// Starts a new sequence of changes from `update`, the response to a poll from index 0. Used
    /// when the folder has no changes yet, or the cluster has compacted the next revisions.
    ///
    /// # Errors
    /// [`ArchiveError::OtherCluster`] when the folder is ahead of the cluster, and disk failures.
    pub fn start(
        disk: &dyn Disk,
        previous: Option<Self>,
        cluster: u64,
        update: MetadataUpdate,
        wall_ms: u64,
    ) -> Result<Self, ArchiveError> {
        let MetadataUpdate { index: cursor, revision, content } = update;
        let MetadataContent::Full(metadata) = content else {
            return Err(ArchiveError::IncompleteMetadata);
        };
        let is_other = |it: &Self| it.place.cluster != cluster || it.place.revision >= revision;
        let archive = Archive::open(disk)?;
        if previous.as_ref().is_some_and(is_other)
            || archive.bases.last().is_some_and(|base| *base > revision)
        {
            return Err(ArchiveError::OtherCluster);
        }
        let version = match &previous {
            Some(previous) => previous.timeline.version.wrapping_add(1),
            None if archive.logs.is_empty() => 0,
            // The last version is unknown, and reusing one could select an earlier file's metadata.
            None => wall_ms << 16,
        };
        let timeline = Timeline { revision, metadata: Some(metadata), version, cursor, gap: None };
        let place = Place { cluster, revision, newest: None };
        let mark = Mark { revision, wall_ms, metadata_version: Some(version) };
        let log = LogFile::create(disk, &place, mark, &timeline)?;
        let mut file_size_bytes_max = FILE_SIZE_BYTES_MAX;
        if let Some(previous) = previous {
            previous.seal()?;
            file_size_bytes_max = previous.file_size_bytes_max;
        }
        let disk = disk.handle();
        Ok(Self { disk, log, place, mark, timeline, file_size_bytes_max, repaired: None })
    }

    /// Continues after the last valid frame of a folder. Returns `None` if it has no changes.
    ///
    /// # Errors
    /// [`ArchiveError::Damaged`], an unreadable base, and disk failures.
    pub fn resume(disk: &dyn Disk) -> Result<Option<Self>, BackupError> {
        // A killed process may have left directory entries that are not durable yet.
        disk.sync_dir("")?;
        while let Some(after) = Archive::open(disk)?.logs.pop() {
            if let Some(mut writer) = Self::reopen(disk, after)? {
                if writer.timeline.metadata.is_none() {
                    writer.upgrade()?;
                }
                return Ok(Some(writer));
            }
            disk.remove(&log_name(after))?;
            disk.sync_dir("")?;
        }
        Ok(None)
    }

    /// Reopens a changes file for appending. Returns `None` if the file ends within its first
    /// frame.
    fn reopen(disk: &dyn Disk, after: Revision) -> Result<Option<Self>, ArchiveError> {
        let name = log_name(after);
        let mut frames = Frames::open(disk, &name)?;
        let mut place = None;
        let mut mark = None;
        let mut timeline = Timeline::default();
        let mut start_bytes = None;
        while let Some(item) = frames.next_item()? {
            start_bytes.get_or_insert_with(|| frames.at());
            timeline.apply(&item);
            match (item, &mut place) {
                (Item::Begin(begin), _) => place = Some(begin),
                (Item::Change { revision, rows }, Some(place)) => {
                    place.revision = revision;
                    place.newest = rows.last().map(Row::detached);
                }
                (Item::Mark(newest), _) => mark = Some(newest),
                _ => {}
            }
        }
        let mut repaired = frames.broken()?;
        if let Some(broken) = repaired.take_if(|broken| broken.kind == BrokenKind::Damaged) {
            let reached = place.map_or(after, |place| place.revision);
            return Err(ArchiveError::Damaged { broken, reached });
        }
        let (Some(place), Some(mark), Some(start_bytes)) = (place, mark, start_bytes) else {
            return Ok(None);
        };
        let size_bytes = frames.at();
        let is_legacy = frames.header().is_none();
        let log = LogFile { file: disk.open(&name)?, after, start_bytes, size_bytes, is_legacy };
        log.file.set_len(size_bytes)?;
        log.file.sync()?;
        log.write_header(false)?;
        log.file.sync()?;
        let disk = disk.handle();
        let file_size_bytes_max = FILE_SIZE_BYTES_MAX;
        Ok(Some(Self { disk, log, place, mark, timeline, file_size_bytes_max, repaired }))
    }

    /// Adds users, roles and leases to a legacy changes file, which has none. They are copied from
    /// the newest base (full backup) as the best approximation. The first poll then records all
    /// later changes as a gap.
    fn upgrade(&mut self) -> Result<(), BackupError> {
        let metadata = match Archive::open(&*self.disk)?.bases.last() {
            Some(base) => EtcdFile::open(&*self.disk.open(&base_name(*base))?)?.metadata()?,
            None => Metadata::default(),
        };
        self.append(Batch(vec![Item::Snapshot { version: 0, cursor: Index::ZERO, metadata }]))?;
        Ok(())
    }

    /// Lets [`Self::start`] continue with `successor`, which a [`Candidate`](super::Candidate)'s
    /// checks have accepted. Nothing may be appended before that.
    #[must_use]
    pub fn hand_over(mut self, successor: u64) -> Self {
        self.place.cluster = successor;
        self
    }

    /// Sets the size at which a new file starts. For tests.
    #[must_use]
    pub fn with_file_size(mut self, size_bytes: u64) -> Self {
        self.file_size_bytes_max = size_bytes;
        self
    }

    /// The end of the durable changes.
    #[must_use]
    pub fn place(&self) -> &Place {
        &self.place
    }

    /// The name of the file that receives the next batch.
    #[must_use]
    pub fn file_name(&self) -> String {
        log_name(self.log.after)
    }

    /// The newest durable mark.
    #[must_use]
    pub fn mark(&self) -> Mark {
        self.mark
    }

    /// The truncation that [`Self::resume`] found, if any.
    #[must_use]
    pub fn repaired(&self) -> Option<&Broken> {
        self.repaired.as_ref()
    }

    /// Creates a sequencer whose batches continue after the durable changes.
    #[must_use]
    pub fn sequencer(&self) -> Sequencer {
        Sequencer::new(&self.timeline, self.mark)
    }

    /// Makes a batch durable with one sync, and returns its size in bytes.
    ///
    /// # Errors
    /// When the disk fails. The writer must not be used afterwards.
    pub fn append(&mut self, Batch(items): Batch) -> Result<u64, ArchiveError> {
        let frame = encode(&items, self.log.size_bytes);
        self.log.file.write_at(self.log.size_bytes, &frame)?;
        self.log.file.sync()?;
        self.log.size_bytes += frame.len() as u64;
        // The next sync persists this header. Until then, the old one is a valid lower bound.
        self.log.write_header(false)?;
        for item in items {
            self.timeline.apply(&item);
            match item {
                Item::Change { revision, mut rows } => {
                    self.place.revision = revision;
                    self.place.newest = rows.pop();
                }
                Item::Mark(mark) => self.mark = mark,
                _ => {}
            }
        }
        let is_full = self.log.size_bytes - self.log.start_bytes >= self.file_size_bytes_max;
        // Files are named by revision, so start a new file only once the revision has advanced.
        if (is_full || self.log.is_legacy) && self.place.revision > self.log.after {
            let next = LogFile::create(&*self.disk, &self.place, self.mark, &self.timeline)?;
            self.seal()?;
            self.log = next;
        }
        Ok(frame.len() as u64)
    }

    /// Records that a later file exists, so that a restore notices if that file is missing.
    fn seal(&self) -> Result<(), ArchiveError> {
        self.log.write_header(true)?;
        Ok(self.log.file.sync()?)
    }
}
