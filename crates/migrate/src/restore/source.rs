//! The file that a restore reads, and the checks that it holds all of the source's data.

use std::{
    fs::{self, File, TryLockError},
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, bail, ensure};
use kvraft_backup::{BackupError, EtcdFile, missing_in_wal, v2_keys, verify_checksum};
use kvraft_base::{Disk as _, DiskFile};
use kvraft_server::{RealDisk, UnlockOnDrop, is_data_directory};

use crate::{
    Reporter,
    advice::{Request, quote},
    file::{self, is_directory, open, parent_of},
    unix_ms,
};

const V2_KEYS_SHOWN: usize = 10;
const NO_V2_IN_SNAPSHOT: &str = "Warning: this file is from etcd 3.5 or older, and cannot hold \
    keys of the v2 API. If that etcd ran with --enable-v2, import its data directory instead.\n";

/// An opened backup or etcd database.
pub(crate) struct Source<'a> {
    pub(crate) path: PathBuf,
    pub(crate) file: Box<dyn DiskFile>,
    /// The file's modification time, in milliseconds since 1970.
    pub(super) modified_ms: Option<u64>,
    request: Request<'a>,
    /// etcd's WAL directory, if this is a data directory or the database in one.
    wal: Option<PathBuf>,
    /// A shared file lock, which prevents etcd from starting on the database.
    _lock: Option<UnlockOnDrop>,
}

impl<'a> Source<'a> {
    pub(crate) fn open(given: &Path, request: Request<'a>) -> Result<Self> {
        let is_folder = is_directory(given)?;
        let path = if is_folder { given.join("member/snap/db") } else { given.to_owned() };
        let Some(found) = file::metadata(&path)? else {
            ensure!(
                !is_folder || !is_data_directory(given),
                "{} is a kvraft data directory, not a backup: run `kvraft export exported.db \
                 --data-dir {}`, and use that file",
                given.display(),
                quote(given)
            );
            let is_link = file::link_metadata(&path)?.is_some();
            bail!(
                "{} is neither a backup nor an etcd data directory: {} {}",
                given.display(),
                path.display(),
                if is_link { "is a link to a missing file" } else { "does not exist" }
            );
        };
        ensure!(
            found.is_file(),
            "{} is not a regular file: save the backup to a file first",
            path.display()
        );
        let wal = if is_folder { Some(given.join("member/wal")) } else { wal_beside(given)? };
        let modified_ms = found.modified().ok().map(unix_ms);
        let lock = UnlockOnDrop(File::open(&path).with_context(|| path.display().to_string())?);
        match lock.try_lock_shared() {
            Err(TryLockError::WouldBlock) => bail!(
                "etcd is running on {}: stop it first, or run 'etcdctl snapshot save FILE' and \
                 use that file",
                given.display()
            ),
            // Some file systems have no locks.
            Ok(()) | Err(TryLockError::Error(_)) => {}
        }
        Ok(Self { file: open(&path)?, path, modified_ms, request, wal, _lock: Some(lock) })
    }

    pub(crate) fn downloaded(
        url: String,
        file: Box<dyn DiskFile>,
        modified_ms: Option<u64>,
        request: Request<'a>,
    ) -> Self {
        Self { path: url.into(), file, modified_ms, request, wal: None, _lock: None }
    }

    /// Whether this is the database in an etcd data directory, which has no checksum.
    pub(crate) fn is_etcd_directory(&self, file: &EtcdFile<'_>) -> bool {
        self.wal.is_some() && !file.is_kvraft_backup()
    }

    /// Verifies the checksum. An etcd data directory is read as etcd would read it, without one.
    pub(crate) fn verify_checksum(
        &self,
        file: &EtcdFile<'_>,
        reporter: &dyn Reporter,
    ) -> Result<()> {
        if self.is_etcd_directory(file) {
            return Ok(());
        }
        let mut progress = reporter.step("checksum", file.size_bytes());
        verify_checksum(&*self.file, |size| file::sha256(&*self.file, size, &mut progress))
            .map_err(|error| self.explain(error))
    }

    /// Fails if the data may be that of a diverged member.
    pub(crate) fn check_alarms(&self, file: &EtcdFile<'_>) -> Result<()> {
        match file.has_corrupt_alarm().map_err(|error| self.explain(error))? {
            true => Err(self.explain(BackupError::CorruptAlarm)),
            false => Ok(()),
        }
    }

    /// Runs the checks of a command that has no flags to skip them.
    pub(crate) fn check(&self, file: &EtcdFile<'_>, reporter: &dyn Reporter) -> Result<()> {
        self.verify_checksum(file, reporter)?;
        self.check_wal(file)?;
        self.check_alarms(file)
    }

    /// Adds the file's name and the fix to an error.
    pub(super) fn explain(&self, error: BackupError) -> anyhow::Error {
        self.request.explain(error).context(self.path.display().to_string())
    }

    /// Fails on keys of the v2 API unless `skip` is set. Returns a warning about them.
    pub(super) fn check_v2(&self, file: &EtcdFile<'_>, skip: bool) -> Result<Option<String>> {
        let Some(wal) = &self.wal else {
            return Ok(file.is_of_etcd_with_v2()?.then(|| NO_V2_IN_SNAPSHOT.to_owned()));
        };
        let snaps = open_all(parent_of(&self.path), ".snap")?;
        let segments = if is_directory(wal)? { open_all(wal, ".wal")? } else { Vec::new() };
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
             to v3 first. To import without these keys, {}",
            self.request.advise_flag("--skip-v2")
        );
        Ok(Some(format!("Warning: the import omitted {found}.\n")))
    }

    /// Returns a warning about the requests that skipping the WAL leaves out.
    pub(super) fn describe_skipped_wal(&self, file: &EtcdFile<'_>) -> Option<String> {
        let segments = open_all(self.wal.as_ref()?, ".wal");
        match segments.and_then(|segments| Ok(missing_in_wal(&segments, file.consistent_index)?)) {
            Ok(None) => None,
            Ok(Some(missing)) => Some(format!(
                "Warning: {} requests in etcd's WAL, up to index {}, were left out.\n",
                missing.count, missing.last
            )),
            Err(error) => Some(format!(
                "Warning: etcd's WAL was left out, so the newest writes may be missing: \
                 {error:#}.\n"
            )),
        }
    }

    /// Fails if the WAL has requests that the database lacks, as after etcd was killed.
    pub(crate) fn check_wal(&self, file: &EtcdFile<'_>) -> Result<()> {
        let Some(wal) = &self.wal else { return Ok(()) };
        let skip = self.request.advise_flag("--skip-wal");
        ensure!(
            is_directory(wal)?,
            "{} is missing, so the database may be out of date. If it is current, {skip}",
            wal.display()
        );
        let missing = missing_in_wal(&open_all(wal, ".wal")?, file.consistent_index);
        let missing = missing.map_err(|error| self.request.explain(error));
        let missing = missing.context("cannot check that etcd's database is up to date")?;
        let Some(missing) = missing else {
            return Ok(());
        };
        bail!(
            "etcd's WAL has {} requests, up to index {}, that may be missing from its database. \
             Start etcd, and either run 'etcdctl snapshot save FILE' or stop it with SIGTERM. \
             After SIGTERM, etcd 3.4 still leaves requests that changed nothing. In that case, or \
             to continue without these requests, {skip}",
            missing.count,
            missing.last
        )
    }
}

/// Returns the WAL directory of a database that is inside an etcd data directory.
fn wal_beside(database: &Path) -> Result<Option<PathBuf>> {
    // A relative path can be readable below a folder that is not, and then cannot be resolved.
    let database = fs::canonicalize(database).unwrap_or_else(|_| database.to_owned());
    if !database.ends_with("snap/db") {
        return Ok(None);
    }
    let wal = parent_of(&database).with_file_name("wal");
    Ok(is_directory(&wal)?.then_some(wal))
}

/// Opens the files of a directory that have this suffix, sorted by name.
fn open_all(directory: &Path, suffix: &str) -> Result<Vec<Box<dyn DiskFile>>> {
    let disk = RealDisk::inspect_folder(directory)?;
    let names = disk.list("")?;
    names.iter().filter(|name| name.ends_with(suffix)).map(|name| Ok(disk.open(name)?)).collect()
}
