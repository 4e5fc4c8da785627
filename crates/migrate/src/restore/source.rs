//! The file that a restore reads, and the checks that it holds all of the source's data.

use std::{
    fs::{self, File, TryLockError},
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, bail, ensure};
use kvraft_backup::{BackupError, Checksum, EtcdFile, missing_in_wal, v2_keys, verify_checksum};
use kvraft_base::{Disk as _, DiskFile};
use kvraft_bootstrap::data_dir::is_data_directory;
use kvraft_server::RealDisk;

use crate::{
    Reporter,
    file::{open, parent_of},
};

const V2_KEYS_SHOWN: usize = 10;
const NO_CHECKSUM: &str = "Warning: the file has no checksum, so it is a copy of etcd's database \
    and not a snapshot. If etcd was running or had been killed, data may be missing.\n";
const NO_V2_IN_SNAPSHOT: &str = "Warning: this file is from etcd 3.5 or older, and cannot hold \
    keys of the v2 API. If that etcd ran with --enable-v2, import its data directory instead.\n";

/// An opened backup or etcd database.
pub(crate) struct Source {
    pub(crate) path: PathBuf,
    pub(crate) file: Box<dyn DiskFile>,
    /// etcd's WAL directory, if this is a data directory or the database in one.
    wal: Option<PathBuf>,
    /// A shared file lock, which prevents etcd from starting on the database.
    _lock: Option<File>,
}

impl Source {
    pub(crate) fn open(given: &Path) -> Result<Self> {
        let inside = given.join("member/snap/db");
        let (path, wal) = match given.is_dir() {
            true => (inside, Some(given.join("member/wal"))),
            false => (given.to_path_buf(), wal_beside(given)),
        };
        ensure!(
            path.is_file() || !given.is_dir() || !is_data_directory(given),
            "{} is a kvraft data directory: start a server on it, or save its data with 'kvraft \
             export FILE --data-dir {0}', and restore that file",
            given.display()
        );
        ensure!(
            path.is_file(),
            "{} is neither a backup nor an etcd data directory: {} does not exist",
            given.display(),
            path.display()
        );
        let lock = File::open(&path).with_context(|| path.display().to_string())?;
        match lock.try_lock_shared() {
            Err(TryLockError::WouldBlock) => bail!(
                "etcd is running on {}: stop it first, or run 'etcdctl snapshot save' and \
                 restore that file",
                given.display()
            ),
            // Some file systems have no locks.
            Ok(()) | Err(TryLockError::Error(_)) => {}
        }
        Ok(Self { file: open(&path)?, path, wal, _lock: Some(lock) })
    }

    pub(crate) fn downloaded(url: String, file: Box<dyn DiskFile>) -> Self {
        Self { path: url.into(), file, wal: None, _lock: None }
    }

    /// Verifies the checksum, and returns a warning if the file legitimately has none.
    pub(crate) fn verify_checksum(
        &self,
        file: &EtcdFile<'_>,
        reporter: &dyn Reporter,
    ) -> Result<Option<&'static str>> {
        // A database in an etcd data directory has no checksum. Its WAL shows whether it is
        // complete.
        if self.wal.is_some() && !file.is_kvraft_backup() {
            return Ok(None);
        }
        match verify_checksum(&*self.file, &mut reporter.step("checksum", file.size_bytes())) {
            Ok(Checksum::Verified) => Ok(None),
            Ok(Checksum::RawDatabase) => Ok(Some(NO_CHECKSUM)),
            Err(error @ (BackupError::WrongChecksum | BackupError::NoChecksum)) => bail!(
                "{}: {error}. Use another backup, or add --skip-hash-check to restore data that \
                 may be corrupt",
                self.path.display()
            ),
            Err(error) => Err(error).with_context(|| self.path.display().to_string()),
        }
    }

    /// Fails on keys of the v2 API unless `skip` is set. Returns a warning about them.
    pub(super) fn check_v2(&self, file: &EtcdFile<'_>, skip: bool) -> Result<Option<String>> {
        let Some(wal) = &self.wal else {
            return Ok(file.is_of_etcd_with_v2()?.then(|| NO_V2_IN_SNAPSHOT.to_owned()));
        };
        let snaps = open_all(parent_of(&self.path), ".snap")?;
        let segments = if wal.is_dir() { open_all(wal, ".wal")? } else { Vec::new() };
        let keys = v2_keys(&snaps, &segments)?;
        if keys.is_empty() {
            return Ok(None);
        }
        let shown: Vec<String> =
            keys.iter().take(V2_KEYS_SHOWN).map(|key| format!("{key:?}")).collect();
        let more = if keys.len() > shown.len() { ", ..." } else { "" };
        let found = format!("keys of the v2 API ({}: {}{more})", keys.len(), shown.join(", "));
        ensure!(
            skip,
            "this etcd has {found}, and kvraft serves only the v3 API. Move their clients and data \
             to v3 first, or add --skip-v2 to import without these keys"
        );
        Ok(Some(format!("Warning: the import omitted {found}.\n")))
    }

    /// Fails if the WAL has requests that the database lacks, as after etcd was killed.
    pub(crate) fn check_wal(&self, file: &EtcdFile<'_>) -> Result<()> {
        let Some(wal) = &self.wal else { return Ok(()) };
        ensure!(
            wal.is_dir(),
            "{} is missing, so the database may be out of date. If it is current, add --skip-wal",
            wal.display()
        );
        let missing = missing_in_wal(&open_all(wal, ".wal")?, file.consistent_index).context(
            "cannot check that etcd's database is up to date; to import it anyway, add --skip-wal",
        )?;
        let Some(missing) = missing else {
            return Ok(());
        };
        bail!(
            "etcd's WAL has {} requests, up to index {}, that may be missing from its database. \
             Start etcd, and either run 'etcdctl snapshot save' or stop it with SIGTERM. After \
             SIGTERM, etcd 3.4 still leaves requests that changed nothing. In that case, or to \
             continue without these requests, add --skip-wal",
            missing.count,
            missing.last
        )
    }
}

/// Returns the WAL directory of a database that is inside an etcd data directory.
fn wal_beside(database: &Path) -> Option<PathBuf> {
    let database = fs::canonicalize(database).ok()?;
    let log = database.parent()?.with_file_name("wal");
    (database.ends_with("snap/db") && log.is_dir()).then_some(log)
}

/// Opens the files of a directory that have this suffix, sorted by name.
fn open_all(directory: &Path, suffix: &str) -> Result<Vec<Box<dyn DiskFile>>> {
    let disk = RealDisk::inspect_folder(directory)?;
    let names = disk.list("")?;
    names.iter().filter(|name| name.ends_with(suffix)).map(|name| Ok(disk.open(name)?)).collect()
}
