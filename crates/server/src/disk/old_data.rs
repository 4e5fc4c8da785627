//! Moves the data of a replaced member out of the way.
//!
//! The files are moved within the data directory, since that is often a mount point. Files that
//! kvraft has not created stay where they are.
//!
//! Invariants:
//! - moving data needs a [`SetAsideProof`], and overwrites nothing. Only [`delete_replaced`]
//!   deletes data, with a [`DeleteProof`];
//! - the journal moves first and the identity last. After a crash, the directory is therefore
//!   unchanged, unusable or empty, and the next start replaces the member again.

use std::{
    fs, io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use kvraft_base::{Disk as _, DiskError, DiskErrorKind};
use kvraft_replica::startup::{DeleteProof, Provenance, SetAsideProof};

use super::{
    RealDisk, failure, identity,
    layout::{exists, remove_guard, state_directory},
    own_files::{member_files, remove_all, remove_if_empty},
    parent_of, refusal,
};

/// The folder beside a server's files that holds the data of the last replaced member.
pub const REPLACED_DIRECTORY: &str = "replaced";

/// The files are collected here, and the folder is renamed once it is complete.
pub(super) const STAGING_DIRECTORY: &str = "replaced.new";

/// A folder that is in the way of a later member's files gets this name, followed by a number.
const SUPERSEDED_PREFIX: &str = "replaced.earlier-";

/// A folder with the files of a replaced member.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct OldData {
    pub(crate) path: PathBuf,
    /// Whether the files of a later member were set aside too.
    pub(crate) is_superseded: bool,
}

/// Identifies the contents of a data directory, to detect that another volume was mounted there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fingerprint {
    directory: Option<u64>,
    /// The device and inode of the journal's folder, for a volume without a readable identity.
    journal: Option<(u64, u64)>,
}

impl Fingerprint {
    pub(crate) fn of(data_dir: &Path) -> Self {
        let directory = identity::try_read(data_dir).map(|it| it.directory);
        let journal =
            state_directory(data_dir).ok().and_then(|it| it.join("journal").metadata().ok());
        let journal = journal.map(|it| (it.dev(), it.ino()));
        Self { directory, journal }
    }

    /// Fails if the directory has other contents now. They must not be replaced, because the quorum
    /// or another cluster may need them, and using them requires resolving the settings again.
    pub(crate) fn check(self, data_dir: &Path) -> Result<(), DiskError> {
        if Self::of(data_dir) == self {
            return Ok(());
        }
        let detail = "its contents changed while this server was waiting, perhaps because a volume \
                      was mounted; start this server again";
        Err(refusal(data_dir, &detail))
    }
}

/// Reads the ids in a directory. One that does not exist has no data.
pub(crate) fn read_provenance(path: &Path) -> Result<Provenance, DiskError> {
    match RealDisk::inspect(path) {
        Err(error) if error.kind == DiskErrorKind::NotFound => Ok(Provenance::default()),
        disk => Ok(Provenance::read(&disk?)),
    }
}

/// Moves the member's files into [`REPLACED_DIRECTORY`], and returns that folder. The files of a
/// member that never had data are deleted instead, so that they do not supersede real data.
pub(crate) fn set_aside(
    data_dir: &Path,
    expected: Fingerprint,
    _: SetAsideProof,
) -> Result<Option<PathBuf>, DiskError> {
    expected.check(data_dir)?;
    let disk = RealDisk::open(data_dir)?;
    let folder = disk.path();
    let is_interrupted = !member_files(&folder.join(STAGING_DIRECTORY)).is_empty();
    let is_kept = is_interrupted || Provenance::read(&disk).has_data;
    let failed = |error| failure("move the old data in", folder, &error);
    if is_kept {
        move_files(folder).map_err(failed)?;
    }
    let (journal, others): (Vec<_>, Vec<_>) =
        member_files(folder).into_iter().partition(|name| name == "journal");
    // A guard would make the emptied folder look like an incomplete copy, and its absence
    // beside a journal like a reset.
    remove_all(folder, &journal)?;
    remove_guard(data_dir, folder)?;
    remove_all(folder, &others)?;
    Ok(is_kept.then(|| folder.join(REPLACED_DIRECTORY)))
}

/// The folders of old data, with the superseded ones first. A crash may have left one in
/// [`STAGING_DIRECTORY`].
pub(crate) fn find_replaced(data_dir: &Path) -> Vec<OldData> {
    let entries = state_directory(data_dir).ok().and_then(|folder| folder.read_dir().ok());
    let has_files = |path: &Path| exists(&path.join("identity")) || !member_files(path).is_empty();
    let classify = |entry: fs::DirEntry| {
        let name = entry.file_name().into_string().ok()?;
        let path = entry.path();
        let number = name.strip_prefix(SUPERSEDED_PREFIX);
        let is_superseded = number.is_some_and(|it| it.parse::<u32>().is_ok());
        let is_old = is_superseded || name == REPLACED_DIRECTORY || name == STAGING_DIRECTORY;
        (is_old && has_files(&path)).then_some(OldData { path, is_superseded })
    };
    let mut found: Vec<_> = entries.into_iter().flatten().flatten().filter_map(classify).collect();
    found.sort_by_key(|old| (!old.is_superseded, old.path.clone()));
    found
}

/// The free space on the directory's file system, if that reports one.
pub(crate) fn free_bytes(data_dir: &Path) -> Option<u64> {
    RealDisk::inspect(data_dir).and_then(|disk| disk.free_bytes()).ok()
}

/// Deletes the member's files in a folder of old data. Those with its ids go last, so that an
/// interrupted deletion can be verified and repeated.
pub(crate) fn delete_replaced(kept: &Path, _: DeleteProof) -> Result<(), DiskError> {
    remove_all(kept, &member_files(kept))?;
    remove_if_empty(kept)
}

/// Collects the member's files in [`STAGING_DIRECTORY`], and renames that to
/// [`REPLACED_DIRECTORY`].
fn move_files(data_dir: &Path) -> io::Result<()> {
    let staging = data_dir.join(STAGING_DIRECTORY);
    let kept = data_dir.join(REPLACED_DIRECTORY);
    // Each file moves atomically, so a name that exists twice belongs to two members.
    if member_files(data_dir).iter().any(|name| exists(&staging.join(name))) {
        supersede(&staging)?;
    }
    fs::create_dir_all(&staging)?;
    for name in member_files(data_dir) {
        fs::rename(data_dir.join(&name), staging.join(&name))?;
        sync(&staging)?;
        sync(data_dir)?;
    }
    if exists(&kept) {
        supersede(&kept)?;
    }
    fs::rename(&staging, &kept)?;
    sync(data_dir)
}

/// Renames `folder` to the first unused name with [`SUPERSEDED_PREFIX`].
fn supersede(folder: &Path) -> io::Result<()> {
    let mut paths =
        (1..u32::MAX).map(|at| folder.with_file_name(format!("{SUPERSEDED_PREFIX}{at}")));
    let unused = paths.find(|path| !exists(path)).ok_or(io::ErrorKind::AlreadyExists)?;
    fs::rename(folder, unused)?;
    sync(parent_of(folder))
}

/// Removes a file or a folder with its contents, if it exists. Does not sync.
pub(super) fn remove(path: &Path) -> io::Result<()> {
    let removed = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

fn sync(folder: &Path) -> io::Result<()> {
    fs::File::open(folder)?.sync_all()
}

#[cfg(test)]
mod tests {
    use kvraft_base::{ClusterId, MemberId, MemberInfo, Members};
    use kvraft_replica::startup::{
        DiskState, ListedMember, Outcome, ReclaimConditions, ReclaimStep, Responses, RunningPeer,
        Settings, Startup,
    };
    use kvraft_store::Identity;

    use super::*;

    fn format(data_dir: &Path, member: MemberId) {
        let members = Members::new([member]).unwrap();
        let identity = Identity { cluster: ClusterId(1), member, members, directory: 1 };
        kvraft_store::format(&RealDisk::open(data_dir).unwrap(), &identity).unwrap();
    }

    fn owner(data_dir: &Path) -> Option<MemberId> {
        identity::try_read(data_dir).map(|identity| identity.member)
    }

    /// Creates a directory whose table is damaged, so that it counts as holding data.
    fn format_with_data(data_dir: &Path, member: MemberId) {
        format(data_dir, member);
        fs::write(data_dir.join("table"), "damaged").unwrap();
    }

    /// The settings of a joining server, and a leader that lists its address and knows its data.
    fn cluster() -> (Settings, Responses) {
        let addresses = vec!["a:1".to_owned()];
        let info = MemberInfo {
            name: "a".into(),
            peer_addresses: addresses.clone(),
            ..Default::default()
        };
        let mut leader = RunningPeer { cluster: ClusterId(1), ..RunningPeer::default() };
        leader.members.push(ListedMember { id: MemberId(1), info, is_learner: false });
        leader.identity.is_current_leader = true;
        leader.identity.directories.insert(MemberId(1), 1);
        let settings = Settings { addresses, auto_rejoin: true, ..Settings::default() };
        (settings, Responses { running: vec![leader], ..Responses::default() })
    }

    fn set_aside_proof() -> SetAsideProof {
        let (settings, responses) = cluster();
        let outcome = Startup::new(settings, DiskState::Empty).decide(&responses);
        let Outcome::Replace(targets) = outcome else { panic!("{outcome:?}") };
        targets[0].on_committed()
    }

    fn delete_proof(folder: &Path) -> DeleteProof {
        let (settings, responses) = cluster();
        let conditions = ReclaimConditions {
            may_have_leader: true,
            is_current_leader: false,
            is_superseded: false,
            free_bytes: Some(0),
            reserve_bytes: 0,
        };
        let data = read_provenance(folder).unwrap();
        let step = conditions.decide(&data, ClusterId(1), &responses.reports(&settings));
        let ReclaimStep::Delete(proof) = step else { panic!("{step:?}") };
        proof
    }

    fn is_set_aside(data_dir: &Path) -> bool {
        set_aside(data_dir, Fingerprint::of(data_dir), set_aside_proof()).unwrap().is_some()
    }

    /// The owner of each folder of old data, and whether the folder is superseded.
    fn old_owners(data_dir: &Path) -> Vec<(u64, bool)> {
        let describe = |old: OldData| (owner(&old.path).unwrap().0, old.is_superseded);
        find_replaced(data_dir).into_iter().map(describe).collect()
    }

    #[test]
    fn files_of_every_member_with_data_are_kept() {
        let folder = tempfile::tempdir().unwrap();
        let data_dir = folder.path();
        let kept = folder.path().join(REPLACED_DIRECTORY);
        fs::write(data_dir.join("peers.pem"), "key").unwrap();
        for member in [1, 2, 3].map(MemberId) {
            format_with_data(data_dir, member);
            assert!(is_set_aside(data_dir));
            assert!(!is_set_aside(data_dir));
            format(data_dir, MemberId(9));
            assert!(!is_set_aside(data_dir));
            assert_eq!((owner(data_dir), owner(&kept)), (None, Some(member)));
        }
        assert_eq!(old_owners(data_dir), [(1, true), (2, true), (3, false)]);
        let left = RealDisk::inspect(data_dir).unwrap().list("").unwrap();
        assert_eq!(left, ["peers.pem", "replaced", "replaced.earlier-1", "replaced.earlier-2"]);
    }

    /// Leaves the directory as a crash does after `count` of the member's files have moved.
    fn interrupt_move(data_dir: &Path, count: usize) {
        let staging = data_dir.join(STAGING_DIRECTORY);
        fs::create_dir(&staging).unwrap();
        for name in member_files(data_dir).into_iter().take(count) {
            fs::rename(data_dir.join(&name), staging.join(&name)).unwrap();
        }
    }

    #[test]
    fn interrupted_move_is_completed_and_keeps_the_earlier_data() {
        for count in 0..=4 {
            let folder = tempfile::tempdir().unwrap();
            let data_dir = folder.path();
            let kept = folder.path().join(REPLACED_DIRECTORY);
            format_with_data(data_dir, MemberId(1));
            assert!(is_set_aside(data_dir));
            format_with_data(data_dir, MemberId(2));
            let names = member_files(data_dir);
            assert!(names.len() <= 4, "{names:?}");
            interrupt_move(data_dir, count);
            assert!(is_set_aside(data_dir));
            assert_eq!(old_owners(data_dir), [(1, true), (2, false)]);
            assert_eq!(member_files(&kept), names);
        }
    }

    /// After its last file has moved, the directory is empty, so the next start simply joins.
    #[test]
    fn data_that_a_crash_left_in_the_staging_folder_is_found_and_not_overwritten() {
        let folder = tempfile::tempdir().unwrap();
        let data_dir = folder.path();
        format_with_data(data_dir, MemberId(1));
        interrupt_move(data_dir, usize::MAX);
        format_with_data(data_dir, MemberId(2));
        assert_eq!(old_owners(data_dir), [(1, false)]);
        assert!(is_set_aside(data_dir));
        assert_eq!(old_owners(data_dir), [(1, true), (2, false)]);
    }

    #[test]
    fn volume_that_is_mounted_during_the_request_is_not_moved() {
        let folder = tempfile::tempdir().unwrap();
        let empty = Fingerprint::of(folder.path());
        format_with_data(folder.path(), MemberId(1));
        fs::remove_file(folder.path().join("identity")).unwrap();
        set_aside(folder.path(), empty, set_aside_proof()).unwrap_err();
        assert!(folder.path().join("table").exists());
        let provenance = read_provenance(folder.path()).unwrap();
        assert_eq!((provenance.has_data, provenance.cluster), (true, Some(ClusterId(1))));
    }

    #[test]
    fn old_data_that_exceeds_the_free_space_is_kept() {
        let folder = tempfile::tempdir().unwrap();
        let data_dir = folder.path();
        let kept = folder.path().join(REPLACED_DIRECTORY);
        format_with_data(data_dir, MemberId(1));
        // The file is sparse, so it takes no space.
        let large = fs::File::create(data_dir.join("table.part")).unwrap();
        large.set_len(free_bytes(data_dir).unwrap() + (1 << 30)).unwrap();
        assert!(is_set_aside(data_dir) && kept.join("table.part").exists());
        delete_replaced(&kept, delete_proof(&kept)).unwrap();
        assert!(RealDisk::inspect(data_dir).unwrap().list("").unwrap().is_empty());
    }
}
