//! Finds the end of an archive without changing it.

use bytes::Bytes;
use kvraft_base::{DiskError, Revision};
use kvraft_kv::Record;

use super::{
    Archive, Broken, BrokenKind, Mark, Place, Row, base_name, frame::Frames, item::Item, log_name,
};
use crate::{BackupError, EtcdFile, KEY, row_error};

/// The end of the readable changes.
#[derive(Debug, Default)]
pub struct End {
    /// The last revision, or `None` if no changes file is readable.
    pub place: Option<Place>,
    /// The last time mark.
    pub mark: Option<Mark>,
    /// The files that have lost later changes, newest first.
    pub broken: Vec<Broken>,
}

impl Archive {
    /// Reads the newest changes file that has a valid frame.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn end(&self) -> Result<End, DiskError> {
        let mut end = End::default();
        for log in self.logs.iter().rev() {
            let file = log_name(*log);
            let mut frames = Frames::open(&*self.disk, &file)?;
            while let Some(item) = frames.next_item()? {
                match (item, &mut end.place) {
                    (Item::Begin(begin), _) => end.place = Some(begin),
                    (Item::Change { revision, rows }, Some(place)) => {
                        place.revision = revision;
                        place.newest = rows.last().map(Row::detached);
                    }
                    (Item::Mark(mark), _) => end.mark = Some(mark),
                    _ => {}
                }
            }
            end.broken.extend(frames.broken()?);
            let has_successor = frames.header().is_some_and(|header| header.has_successor);
            if has_successor && end.broken.is_empty() {
                let kind = BrokenKind::SuccessorMissing;
                end.broken.push(Broken { file, at: frames.at(), kind });
            }
            if end.place.is_some() {
                break;
            }
        }
        Ok(end)
    }

    /// The last change of revision `base` in the base of that name, unless it was compacted.
    ///
    /// # Errors
    /// [`BackupError`] if the base cannot be read.
    pub fn last_change_in(&self, base: Revision) -> Result<Option<Row>, BackupError> {
        let file = self.disk.open(&base_name(base))?;
        let bolt = EtcdFile::open(&*file)?.bolt;
        let bucket = bolt.bucket(KEY).ok_or(BackupError::NoBucket(KEY))?;
        let Some((key, row)) = bolt.last(bucket)? else { return Ok(None) };
        let record = Record::decode(&key, &row).map_err(row_error(KEY, &key))?;
        if record.revision != base {
            return Ok(None);
        }
        Ok(Some(Row { is_tombstone: record.is_tombstone, bytes: Bytes::copy_from_slice(&row) }))
    }
}
