//! etcd's files in a data directory: reads them, converts them, and replaces them with the result.
//!
//! The copy is built in the folder [`STAGING`] inside `member`, so that it is on the same file
//! system, and disappears if a script replaces `member`. The commit renames it to [`ADOPTED`], and
//! then moves etcd's `snap` into it, which is the commit point. After that, [`RealDisk::open`]
//! moves etcd's files out of `member`, and the copy's files into it.
//!
//! Invariants:
//! - etcd's files are never modified or deleted, and they do not move before the commit point;
//! - no file is created after the commit point, except the lock, so a full disk cannot strand it;
//! - a copy is valid only while etcd's files are unchanged since the conversion.

mod background_sync;
pub(crate) mod progress;

use std::{
    fs::{self, File, TryLockError},
    io::{self, ErrorKind},
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::OnceLock,
    thread,
};

use kvraft_backup::{BackupError, Digest, EtcdFile, summarize_member};
use kvraft_base::{Disk, DiskError, DiskErrorKind, DiskFile};
use kvraft_kv::AlarmKind;
use kvraft_replica::startup::{Conversion, EtcdData, EtcdState};
use kvraft_store::Identity;
use tokio_util::sync::CancellationToken;

use self::{background_sync::with_background_sync, progress::track};
use super::{
    LOCK_FILE, RealDisk, RealFile,
    directory::{Lookup, look_up},
    failure,
    guard::{self, Form},
    layout::{MEMBER, SNAP, WAL, exists},
    make_directory, refusal, remove_durably, rename, sync_directory,
};
use crate::os::random_u64;

/// The folder in a data directory to which etcd's files move. A later adoption appends a number.
pub(crate) const ETCD_DIRECTORY: &str = "etcd-before-kvraft";

const STAGING: &str = "kvraft.new";
pub(super) const ADOPTED: &str = "kvraft.adopted";
/// A database that was fetched from a peer, beside [`STAGING`].
const FETCHED: &str = "kvraft.fetched";
/// In the copy: the file that marks it as complete, and names its origin and its seed.
const RECORD: &str = "adoption";
/// In the copy: the folder that collects etcd's files.
const COLLECTED: &str = "etcd";

/// A data directory with etcd's data. Neither etcd nor another server can open it meanwhile.
#[derive(Debug)]
pub(crate) struct EtcdDirectory {
    data_dir: PathBuf,
    member: PathBuf,
    /// The database, locked as etcd locks it.
    database: RealFile,
    /// The size of its records, from which progress is estimated.
    records_size_bytes: OnceLock<u64>,
}

impl Drop for EtcdDirectory {
    fn drop(&mut self) {
        // Closing the file is not enough: see `UnlockOnDrop`.
        drop(self.database.file.unlock());
    }
}

/// The result of a conversion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Converted {
    /// The copy is complete and durable.
    Staged,
    /// The fetched database contradicts the local one, so there is no copy.
    Contradiction,
}

impl EtcdDirectory {
    /// Locks etcd's database, and undoes a commit that stopped before its commit point.
    pub(crate) fn open(data_dir: &Path) -> Result<Self, DiskError> {
        let member = data_dir.join(MEMBER);
        let snap = member.join(SNAP);
        let path = member.join(SNAP).join("db");
        let refuse = |problem: &str| Err(refusal(data_dir, &problem));
        let file = match File::open(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return refuse(
                    "it holds etcd's files, but member/snap/db is missing. Restore a backup; to \
                     start without any data, delete the folder 'member'",
                );
            }
            opened => opened.map_err(|error| failure("open", &path, &error))?,
        };
        // Some file systems have no locks.
        if matches!(file.try_lock(), Err(TryLockError::WouldBlock)) {
            return refuse("etcd or another process is using its database: stop it first");
        }
        // From here on, an error drops this, which releases the lock.
        let directory = Self {
            data_dir: data_dir.to_owned(),
            member: member.clone(),
            database: RealFile::new(file, path),
            records_size_bytes: OnceLock::new(),
        };
        // The commit renames `snap`, which cannot cross file systems.
        let device = |metadata: io::Result<fs::Metadata>| metadata.ok().map(|it| it.dev());
        if device(snap.symlink_metadata()) != device(member.metadata()) {
            return refuse("member/snap is a mount point: mount that volume at 'member' instead");
        }
        guard::release(&member)?;
        let adopted = member.join(ADOPTED);
        if exists(&adopted) {
            // etcd may have run since, so the copy must be checked and agreed on again.
            let collected = fs::read_dir(adopted.join(COLLECTED));
            let has_collected_nothing = collected.is_ok_and(|mut entries| entries.next().is_none());
            if !has_collected_nothing {
                return refuse(
                    "etcd has run here after an interrupted adoption, which left its earlier files \
                     in member/kvraft.adopted/etcd or in etcd-before-kvraft. Put the files to \
                     serve into 'member', and move member/kvraft.adopted away",
                );
            }
            rename(&adopted, &member.join(STAGING))?;
        }
        Ok(directory)
    }

    pub(crate) fn database(&self) -> &dyn DiskFile {
        &self.database
    }

    /// Fails if the database was moved or replaced since it was opened.
    pub(crate) fn check_location(&self) -> Result<(), DiskError> {
        match look_up(rustix::fs::CWD, self.database.path(), &self.database.file) {
            Lookup::Same => Ok(()),
            _ => {
                Err(refusal(&self.data_dir, &"etcd's files have changed; start this server again"))
            }
        }
    }

    /// Summarizes etcd's files. `wal_dir` replaces `member/wal`.
    pub(crate) fn read(
        &self,
        wal_dir: Option<&Path>,
        cancelled: &CancellationToken,
    ) -> Result<EtcdData, DiskError> {
        let unreadable = |error: BackupError| {
            let advice = "start etcd again, and stop it cleanly. If that fails or does not help, \
                          replace this member, or restore a backup";
            refusal(&self.data_dir, &format_args!("etcd's data is unreadable: {error}; {advice}"))
        };
        let file = EtcdFile::open(&self.database).map_err(unreadable)?;
        let wal_dir = wal_dir.map_or_else(|| self.member.join(WAL), Path::to_owned);
        let segments = open_all(&wal_dir, ".wal")?;
        let snaps = open_all(&self.member.join(SNAP), ".snap")?;
        let wal_size = segments.iter().map(|it| it.size()).sum::<Result<u64, _>>()?;
        let (summary, digest) = thread::scope(|scope| {
            let digest = scope.spawn(|| {
                let file = EtcdFile::open(&self.database)?;
                file.digest(&mut track("checking etcd's database", file.size_bytes(), cancelled))
            });
            let progress = &mut track("checking etcd's WAL", wal_size, cancelled);
            let summary = summarize_member(&file, &snaps, &segments, progress);
            (summary, digest.join().expect("damage is an error, not a panic"))
        });
        let summary = summary.map_err(unreadable)?;
        let digest = digest.map_err(unreadable)?;
        self.records_size_bytes.get_or_init(|| digest.size_bytes);
        let members = Some(summary.members).filter(|members| !members.infos.is_empty());
        let members = members.map(|draft| draft.finish()).transpose().map_err(|error| {
            let advice = "start etcd again, and change its members";
            refusal(
                &self.data_dir,
                &format_args!("etcd's members are unsupported: {error}; {advice}"),
            )
        })?;
        let alarms = file.alarms().map_err(unreadable)?;
        let mut data = EtcdData {
            ids: summary.ids,
            is_restored: summary.is_restored,
            members,
            state: state_of(&file, digest),
            last_request: summary.last_request,
            last_committed_request: summary.last_committed_request,
            reached: summary.reached,
            has_v2_keys: summary.has_v2_keys,
            has_corrupt_alarm: alarms.iter().any(|alarm| alarm.kind == AlarmKind::Corrupt),
            is_contradicted: false,
            staged: None,
        };
        // Reuse an earlier process's copy only if it was made from the same state of etcd's files.
        let record = fs::read_to_string(self.member.join(STAGING).join(RECORD)).unwrap_or_default();
        let seed = record.strip_prefix(&record_prefix(&data)).and_then(|it| it.strip_suffix('\n'));
        data.staged = seed.and_then(|seed| seed.parse().ok());
        Ok(data)
    }

    /// Deletes the copy and any fetched database.
    pub(crate) fn discard_copy(&self) -> Result<(), DiskError> {
        let staging = self.member.join(STAGING);
        for path in [staging.join(RECORD), staging, self.member.join(FETCHED)] {
            remove_durably(&path)?;
        }
        Ok(())
    }

    /// Fails if the server could accept no write with the space that is left.
    pub(crate) fn check_space(&self, reserve_bytes: u64) -> Result<(), DiskError> {
        if super::free_bytes(&self.member)? >= reserve_bytes {
            return Ok(());
        }
        let reason = io::Error::other("the copy leaves less free space than disk-reserve");
        Err(failure("convert", self.database.path(), &reason))
    }

    /// Creates the file for a peer's database.
    pub(crate) fn create_fetched(&self) -> Result<RealFile, DiskError> {
        RealFile::create(self.member.join(FETCHED))
    }

    /// Writes the copy, from `fetched` or else from the local database. `own` describes the latter.
    pub(crate) fn convert(
        &self,
        own: &EtcdData,
        conversion: &Conversion,
        fetched: Option<RealFile>,
        cancelled: &CancellationToken,
    ) -> Result<Converted, DiskError> {
        let failed = |error: BackupError| {
            let path = self.database.path().display().to_string();
            let detail = error.to_string();
            DiskError { kind: DiskErrorKind::Failed, operation: "convert", path, detail }
        };
        let size = self.records_size_bytes.get().copied().unwrap_or_default();
        // A peer's database must be the one that it reported, and must continue the local one.
        if let Some(fetched) = &fetched {
            let file = EtcdFile::open(fetched).map_err(failed)?;
            let progress = &mut track("comparing etcd's databases", 2 * size, cancelled);
            if state_of(&file, file.digest(progress).map_err(failed)?) != conversion.state {
                let reason =
                    io::Error::other("it differs from the database that the peer reported");
                return Err(failure("fetch", &self.member.join(FETCHED), &reason));
            }
            let local = EtcdFile::open(&self.database).map_err(failed)?;
            if !file.continues(&local, progress).map_err(failed)? {
                return Ok(Converted::Contradiction);
            }
        }
        let Conversion { cluster, member, members, position, .. } = conversion.clone();
        let identity = Identity { cluster, member, members, directory: random_u64() | 1 };
        let disk = RealDisk::open(&self.member.join(STAGING))?;
        let seed = conversion.seed();
        let write = |disk: &dyn Disk| {
            let progress = &mut track("converting etcd's data", size, cancelled);
            let file = EtcdFile::open(fetched.as_ref().unwrap_or(&self.database))?;
            let restored = kvraft_backup::adopt(disk, &file, &identity, position, seed, progress)?;
            if let Some(fetched) = fetched {
                let path = fetched.path();
                fs::remove_file(path).map_err(|error| failure("remove", path, &error))?;
            }
            let progress = &mut track("verifying the converted data", size, cancelled);
            kvraft_backup::verify_without_hash(disk, &restored, progress)
        };
        with_background_sync(&disk, |disk| write(disk).map_err(failed))?;
        finish_copy(&disk, &format!("{}{seed}\n", record_prefix(own)))?;
        Ok(Converted::Staged)
    }

    /// Writes an empty copy for a learner.
    pub(crate) fn format(&self, identity: &Identity) -> Result<(), DiskError> {
        let disk = RealDisk::open(&self.member.join(STAGING))?;
        kvraft_store::format(&disk, identity).map_err(|error| refusal(&self.data_dir, &error))?;
        finish_copy(&disk, "")
    }

    /// Opens the complete copy. The commit keeps the files that are added to it.
    pub(crate) fn open_copy(&self) -> Result<RealDisk, DiskError> {
        RealDisk::open(&self.member.join(STAGING))
    }

    /// Replaces etcd's files with the copy.
    pub(crate) fn commit(&self) -> Result<(), DiskError> {
        self.check_location()?;
        rename(&self.member.join(STAGING), &self.member.join(ADOPTED))?;
        sync_directory(&self.member)?;
        let snap = self.member.join(SNAP);
        let collected = self.member.join(ADOPTED).join(COLLECTED);
        // This move is the commit point. Opening the directory then completes the adoption.
        move_durably(&snap, &collected.join(SNAP)).map_err(|it| failure("move", &snap, &it))?;
        RealDisk::open(&self.data_dir).map(drop)
    }
}

fn state_of(file: &EtcdFile<'_>, digest: Digest) -> EtcdState {
    EtcdState { index: file.consistent_index, hash: digest.hash, checksum: digest.checksum }
}

/// The beginning of [`RECORD`], which changes if etcd runs again.
fn record_prefix(data: &EtcdData) -> String {
    let (cluster, member) = data.ids.unwrap_or_default();
    let EtcdState { index, checksum, .. } = data.state;
    format!("{cluster:x} {member:x} {index} {checksum:x} {} ", data.last_request)
}

/// Creates the entries that the commit needs, and then marks the copy as complete.
fn finish_copy(disk: &RealDisk, record: &str) -> Result<(), DiskError> {
    make_directory(&disk.path().join(COLLECTED))?;
    guard::write(disk.path(), Form::Folder)?;
    let file = disk.create(RECORD)?;
    file.write_at(0, record.as_bytes())?;
    file.sync()?;
    disk.sync_dir("")
}

/// Opens the files of a folder that have this suffix, sorted by name. A missing folder has none.
fn open_all(folder: &Path, suffix: &str) -> Result<Vec<Box<dyn DiskFile>>, DiskError> {
    if !exists(folder) {
        return Ok(Vec::new());
    }
    let disk = RealDisk::inspect_folder(folder)?;
    disk.list("")?.iter().filter(|name| name.ends_with(suffix)).map(|it| disk.open(it)).collect()
}

/// Whether an adoption or a restore has passed its commit point, but is not complete.
pub(super) fn is_committing(member: &Path) -> bool {
    exists(&member.join(ADOPTED)) && !guard::has_etcd_snap(member)
}

/// Completes a committed adoption or restore. The caller holds the lock in `member`.
pub(super) fn complete_adoption(data_dir: &Path, member: &Path) -> Result<(), DiskError> {
    let adopted = member.join(ADOPTED);
    if exists(&adopted.join(COLLECTED)) {
        move_etcd_files(data_dir, member)?;
    }
    // The guard must be durable before the identity.
    for name in [SNAP, WAL] {
        let from = adopted.join(name);
        let to = member.join(name);
        if exists(&from) && !exists(&to) {
            move_durably(&from, &to).map_err(|error| failure("move", &from, &error))?;
        }
    }
    let names = RealDisk::inspect_folder(&adopted)?.list("")?;
    for name in names.iter().filter(|name| ![RECORD, LOCK_FILE, WAL].contains(&name.as_str())) {
        rename(&adopted.join(name), &member.join(name))?;
    }
    sync_directory(member)?;
    sync_directory(&adopted)?;
    fs::remove_dir_all(&adopted).map_err(|error| failure("remove", &adopted, &error))?;
    sync_directory(member)
}

/// Puts the copy's guard in the place of etcd's `snap` and `wal`, and moves etcd's files to
/// [`ETCD_DIRECTORY`]. Skips the steps that an interrupted call has completed.
fn move_etcd_files(data_dir: &Path, member: &Path) -> Result<(), DiskError> {
    let adopted = member.join(ADOPTED);
    let collected = adopted.join(COLLECTED);
    let failed = |path: &Path| {
        let path = path.to_owned();
        move |error| failure("move", &path, &error)
    };
    let snap = member.join(SNAP);
    let wal = member.join(WAL);
    if exists(&adopted.join(SNAP)) {
        move_durably(&adopted.join(SNAP), &snap).map_err(failed(&snap))?;
    }
    if guard::has_etcd_wal(member) {
        match move_durably(&wal, &collected.join(WAL)) {
            // The WAL has a volume of its own, which stays mounted here.
            Err(error) if error.kind() == ErrorKind::ResourceBusy => {}
            result => result.map_err(failed(&wal))?,
        }
    }
    if !exists(&wal) && exists(&adopted.join(WAL)) {
        move_durably(&adopted.join(WAL), &wal).map_err(failed(&wal))?;
    }
    let mut target = unused_name(data_dir);
    let mut result = move_durably(&collected, &target);
    if result.as_ref().is_err_and(|error| error.kind() == ErrorKind::CrossesDevices) {
        // `member` is a volume of its own, so the files must stay on it.
        target = unused_name(member);
        result = move_durably(&collected, &target);
    }
    result.map_err(failed(&collected))?;
    tracing::warn!(
        path = %target.display(),
        "moved etcd's files aside; delete them once you no longer need to return to etcd"
    );
    Ok(())
}

fn move_durably(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    [to, from].iter().try_for_each(|path| File::open(super::parent_of(path))?.sync_all())
}

/// The path of [`ETCD_DIRECTORY`] in `folder`, with a number appended if that name is taken.
fn unused_name(folder: &Path) -> PathBuf {
    let numbered = (2_u64..).map(|number| format!("{ETCD_DIRECTORY}.{number}"));
    let mut paths =
        [ETCD_DIRECTORY.to_owned()].into_iter().chain(numbered).map(|it| folder.join(it));
    paths.find(|path| !exists(path)).expect("a folder has finitely many entries")
}

#[cfg(test)]
mod tests;
