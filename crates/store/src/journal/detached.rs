//! Restores the journal's segments and the small files after they were deleted or replaced. See
//! [`crate::detached`].
//!
//! Invariant: `journal/newest` is restored first, and segments oldest first. After an interruption,
//! recovery then finds that the tail is missing, instead of accepting a shorter log.

use kvraft_base::{Damage, DiskError, DiskErrorKind};

use super::{
    Journal,
    layout::{DIR, segment_path, temp_path},
    newest,
};
use crate::directory::{
    detached::{copy, damage, keep_foreign, restore_dir, unless_postponed},
    identity::{IDENTITY_PATH, Identity, write_identity},
    peers::{Directories, PEERS_PATH, write_peers},
};

impl Journal {
    /// The damage of each segment that was deleted or replaced, and of each missing small file.
    /// `known` is the content of the file `peers`.
    #[must_use]
    pub fn detached_files(&self, known: &Directories) -> Vec<Damage> {
        let segments = self.segments.iter().filter(|segment| segment.file.is_detached());
        let segments = segments.map(|segment| segment_path(segment.number));
        let peers = (!known.is_empty()).then(|| PEERS_PATH.to_owned());
        let small = [newest::path(), IDENTITY_PATH.to_owned()].into_iter().chain(peers);
        let small = small.chain(self.bounds.paths());
        segments.chain(small.filter(|path| self.is_missing(path))).map(damage).collect()
    }

    fn is_missing(&self, path: &str) -> bool {
        self.disk.open(path).is_err_and(|error| error.kind == DiskErrorKind::NotFound)
    }

    /// Writes [`Journal::detached_files`] again, up to the first that cannot be written now.
    ///
    /// # Errors
    /// Disk errors, after which the journal rejects all further use.
    pub fn restore_files(&mut self, own: &Identity, known: &Directories) -> Result<(), DiskError> {
        self.guarded("restore", |journal| {
            journal.try_sync()?;
            if unless_postponed(journal.restore_newest())?.is_none() {
                return Ok(());
            }
            for at in 0..journal.segments.len() {
                if journal.segments[at].file.is_detached() && !journal.restore_segment(at)? {
                    return Ok(());
                }
            }
            if !known.is_empty() && journal.is_missing(PEERS_PATH) {
                unless_postponed(write_peers(&*journal.disk, journal.owner, known))?;
            }
            if journal.is_missing(IDENTITY_PATH) {
                unless_postponed(write_identity(&*journal.disk, own))?;
            }
            Ok(())
        })
    }

    fn restore_newest(&self) -> Result<(), DiskError> {
        if self.is_missing(&newest::path()) {
            restore_dir(&*self.disk, DIR)?;
            newest::write(&*self.disk, self.active().number)?;
        }
        self.bounds.restore(&*self.disk)
    }

    /// Returns false if the segment cannot be written now.
    fn restore_segment(&mut self, at: usize) -> Result<bool, DiskError> {
        let disk = &*self.disk;
        let segment = &mut self.segments[at];
        let temp = temp_path(segment.number);
        let path = segment_path(segment.number);
        let copied = copy(disk, &*segment.file, &temp)
            .and_then(|_| keep_foreign(disk, &path))
            .and_then(|()| disk.rename(&temp, &path));
        if unless_postponed(copied)?.is_none() {
            return Ok(false);
        }
        // From here on every error is fatal, because the copy would lack all later writes.
        disk.sync_dir(DIR)?;
        segment.file = disk.open(&path)?;
        Ok(true)
    }
}
