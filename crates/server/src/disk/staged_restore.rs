//! The files of a restore that has not been committed, in the folder [`RESTORE_DIRECTORY`].
//!
//! The commit renames the copy to [`ADOPTED`], from where [`RealDisk::open`] moves its files into
//! place, as after an adoption. Until that rename, the data directory counts as empty.
//!
//! Invariants:
//! - [`RECORD`] names a copy only while that is complete and durable;
//! - the folder is durably deleted before a server starts, so its directory id is never reported
//!   after its member may have voted.

use std::path::{Path, PathBuf};

use kvraft_base::{DiskError, DiskErrorKind, DiskFile as _, Reader, Writer, checksum};
use kvraft_replica::startup::RestoredCopy;
use kvraft_store::{Identity, OpenError};

use super::{
    RealDisk, RealFile,
    etcd::ADOPTED,
    guard::{self, Form},
    layout::{MEMBER, exists, remove_guard},
    make_directory, own_files, remove_durably, rename, sync_directory,
};
use crate::os::random_u64;

/// The folder in a data directory that holds the files of `restore-from` until they are complete.
pub const RESTORE_DIRECTORY: &str = "kvraft.restore";

/// The folder of the restored data.
const COPY: &str = "copy";
/// `u32 checksum | u8 version | u64 directory id | RestoredCopy, if there is one`
const RECORD: &str = "record";
const RECORD_TEMP: &str = "record.new";
const RECORD_VERSION: u8 = 1;
const RECORD_SIZE_BYTES_MAX: u64 = 1 << 10;
/// The text that states where the copy's data ends. A resumed restore logs it again.
const NOTES: &str = "notes";
const NOTES_SIZE_BYTES_MAX: u64 = 64 << 10;

/// An empty data directory that is locked for a restore.
#[derive(Debug)]
pub(crate) struct StagedRestore {
    data_dir: PathBuf,
    disk: RealDisk,
    folder: PathBuf,
    /// The random id of the data directory.
    pub(crate) directory: u64,
    /// The complete copy.
    pub(crate) copy: Option<RestoredCopy>,
}

impl StagedRestore {
    /// Resumes an earlier process's restore, or begins one.
    pub(crate) fn open(data_dir: &Path) -> Result<Self, DiskError> {
        let disk = RealDisk::open(data_dir)?;
        let folder = folder_in(data_dir);
        let (directory, copy) = read_record(&folder)?.unwrap_or_else(|| (random_u64() | 1, None));
        let copy = if exists(&folder.join(COPY)) { copy } else { None };
        let mut staged = Self { data_dir: data_dir.to_owned(), disk, folder, directory, copy };
        if copy.is_none() {
            make_directory(&staged.folder)?;
            staged.discard_copy()?;
        } else {
            tracing::info!(folder = %staged.folder.display(), "resuming a restore; to read the backup again, restart without this folder");
        }
        // The earlier process may have been killed before it synced the record's name.
        sync_directory(&staged.folder)?;
        Ok(staged)
    }

    /// Fails if another volume was mounted at the data directory.
    pub(crate) fn check_location(&self) -> Result<(), DiskError> {
        self.disk.check_location()
    }

    pub(crate) fn copy_path(&self) -> PathBuf {
        self.folder.join(COPY)
    }

    pub(crate) fn discard_copy(&mut self) -> Result<(), DiskError> {
        // The record must stop naming the copy before any of its files is deleted.
        if self.copy.is_some() {
            self.write_record(None)?;
        }
        // Before any write, because an incomplete copy may have filled the disk.
        remove_durably(&self.copy_path())?;
        self.write_record(None)
    }

    /// Stores the notes on a new copy. [`Self::finish_copy`] makes the file's name durable.
    pub(crate) fn write_notes(&self, notes: &str) -> Result<(), DiskError> {
        remove_durably(&self.folder.join(NOTES))?;
        let file = RealFile::create(self.folder.join(NOTES))?;
        file.write_at(0, notes.as_bytes())?;
        file.sync()
    }

    pub(crate) fn read_notes(&self) -> Result<String, DiskError> {
        let file = RealFile::open(self.folder.join(NOTES))?;
        let size = usize::try_from(file.size()?.min(NOTES_SIZE_BYTES_MAX)).expect("it is bounded");
        Ok(String::from_utf8_lossy(&file.read_vec(0, size)?).into_owned())
    }

    /// Gives the durable table in [`Self::copy_path`] this server's identity, and records the copy.
    pub(crate) fn finish_copy(
        &mut self,
        copy: RestoredCopy,
        identity: &Identity,
    ) -> Result<(), OpenError> {
        let disk = RealDisk::open(&self.copy_path())?;
        // The reader of a backup creates these with placeholder ids.
        remove_durably(&disk.path().join("identity"))?;
        remove_durably(&disk.path().join("journal"))?;
        kvraft_store::claim_state(&disk, identity)?;
        Ok(self.write_record(Some(copy))?)
    }

    /// Makes the copy the server's data. `form` is the guard's, if the layout has the folder
    /// `member`.
    pub(crate) fn commit(self, wants_member_directory: bool, form: Form) -> Result<(), DiskError> {
        self.check_location()?;
        let copy = self.copy_path();
        let Self { data_dir, disk, folder, .. } = self;
        let member = data_dir.join(MEMBER);
        let is_flat = !wants_member_directory && !member.is_dir();
        // An interrupted format leaves files without data.
        remove_guard(&data_dir, disk.path())?;
        own_files::remove_all(disk.path(), &own_files::member_files(disk.path()))?;
        let target = if is_flat { &data_dir } else { &member };
        // After the commit point, an entry that is in the way would strand the copy.
        own_files::check(&data_dir, target)?;
        if !is_flat {
            guard::write(&copy, form)?;
            make_directory(&member)?;
        }
        rename(&copy, &target.join(ADOPTED))?;
        sync_directory(target)?;
        sync_directory(&folder)?;
        if !is_flat {
            own_files::remove_lock(&data_dir)?;
            sync_directory(&data_dir)?;
        }
        drop(disk);
        clean_up(&data_dir)
    }

    /// Replaces [`RECORD`] atomically and durably.
    fn write_record(&mut self, copy: Option<RestoredCopy>) -> Result<(), DiskError> {
        let mut body = Writer::new();
        body.u8(RECORD_VERSION).u64(self.directory);
        if let Some(copy) = copy {
            copy.encode(&mut body);
        }
        let mut record = Writer::new();
        record.u32(checksum(body.as_slice())).raw(body.as_slice());
        let file = RealFile::create(self.folder.join(RECORD_TEMP))?;
        file.write_at(0, record.as_slice())?;
        file.sync()?;
        rename(file.path(), &self.folder.join(RECORD))?;
        self.copy = copy;
        sync_directory(&self.folder)
    }
}

/// Completes a committed restore, or deletes one that was abandoned.
pub(crate) fn clean_up(data_dir: &Path) -> Result<(), DiskError> {
    let folder = folder_in(data_dir);
    if !exists(&folder) {
        return Ok(());
    }
    let _lock = RealDisk::open(data_dir)?;
    for name in [RECORD, RECORD_TEMP, NOTES, COPY] {
        remove_durably(&folder.join(name))?;
    }
    own_files::remove_if_empty(&folder)
}

/// Deletes a failed restore and its lock file, so that `kvraft restore` accepts the directory.
pub(crate) fn abandon(data_dir: &Path) -> Result<(), DiskError> {
    clean_up(data_dir)?;
    let disk = RealDisk::open(data_dir)?;
    own_files::remove_lock(disk.path())
}

/// The path of [`RESTORE_DIRECTORY`]. It must be on the file system of `member`, which may be a
/// volume of its own.
fn folder_in(data_dir: &Path) -> PathBuf {
    let outer = data_dir.join(RESTORE_DIRECTORY);
    let member = data_dir.join(MEMBER);
    if member.is_dir() && !exists(&outer) { member.join(RESTORE_DIRECTORY) } else { outer }
}

/// Reads the directory id and the copy. A damaged record counts as missing, so the restore starts
/// over.
fn read_record(folder: &Path) -> Result<Option<(u64, Option<RestoredCopy>)>, DiskError> {
    let file = match RealFile::open(folder.join(RECORD)) {
        Err(error) if error.kind == DiskErrorKind::NotFound => return Ok(None),
        opened => opened?,
    };
    let size = usize::try_from(file.size()?.min(RECORD_SIZE_BYTES_MAX)).expect("it is bounded");
    Ok(decode_record(&file.read_vec(0, size)?))
}

fn decode_record(bytes: &[u8]) -> Option<(u64, Option<RestoredCopy>)> {
    let (sum, body) = bytes.split_first_chunk()?;
    let mut reader = Reader::new(body.to_vec().into());
    if u32::from_le_bytes(*sum) != checksum(body) || reader.u8("version").ok()? != RECORD_VERSION {
        return None;
    }
    Some((reader.u64("directory").ok()?, RestoredCopy::decode(&mut reader).ok()))
}

#[cfg(test)]
mod tests;
