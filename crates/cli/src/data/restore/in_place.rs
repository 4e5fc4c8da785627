//! `kvraft restore --config`: restores a backup as the data of a configured server.
//!
//! Invariants:
//! - the old data is never deleted. It moves aside only once the restored copy is verified;
//! - the old directory is locked from the first check until it has moved;
//! - after a crash, the data directory is the old one, the new one, missing or marked as
//!   unfinished, and the command can be repeated.

use std::{
    fs::{self, File},
    io::ErrorKind,
    os::unix::fs::{MetadataExt as _, chown},
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, ensure};
use kvraft_backup::{NewCluster, Vacancy, members_with_vacancies, survey};
use kvraft_bootstrap::Successor;
use kvraft_migrate::restore::{self, RestoreReport};
use kvraft_server::{ConfigFile, RealDisk, random_u64};
use kvraft_store::{LOST_AND_FOUND, Options, RESTORE_MARKER_PATH};
use tempfile::TempDir;

use super::{RestoreArgs, print_summary, settings};
use crate::data::{
    Terminal,
    recover::{confirm, describe_return},
};

/// The restored data is written beside the old directory, under its name with this extension.
const STAGING_EXTENSION: &str = "restore-staging";

pub(super) fn run(args: &RestoreArgs, config: &Path, is_confirmed: bool) -> Result<()> {
    let file = ConfigFile::read(config)?;
    let data_dir = file.data_dir.clone();
    let version_hold = file.options.get("hold-cluster-version").and_then(|it| it.parse().ok());
    let old = OldData::lock(&data_dir)?;
    let target = old.as_ref().map_or(data_dir.as_path(), |old| old.staging.path());
    // The directory may hold an unfinished restore, which the settings cannot be resolved against.
    let successor = Successor::new(file, &target.join("empty"))?;
    let cluster = plan_cluster(&successor, old.as_ref())?;
    check_stopped(&successor, &cluster)?;
    let (options, mut overrides) = settings(args, !args.has_revision_flag());
    overrides.cluster = Some(successor.cluster);
    overrides.version_hold = overrides.version_hold.or(version_hold).filter(|hold| *hold > 0);
    if let Some(old) = &old {
        println!(
            "The backup replaces the data in {}, and the cluster loses all later writes. The old \
             data moves to {}.",
            data_dir.display(),
            old.destination.display()
        );
        confirm(is_confirmed)?;
    }
    let terminal = Terminal::default();
    let report = restore::run(&args.source, target, &cluster, &options, overrides, &terminal)?;
    old.map(OldData::replace).transpose()?;
    print_report(args, &data_dir, &cluster, &report);
    Ok(())
}

/// Lists the servers that may return. The settings are the last resort, because they name neither
/// the members that were added later nor those that were removed.
fn plan_cluster(successor: &Successor, old: Option<&OldData>) -> Result<NewCluster> {
    let member = successor.member();
    let own = if successor.has_own_data { old } else { None };
    let stored = own.and_then(|old| survey(&old.disk, &Options::default()).ok());
    let id_max = stored.as_ref().map_or(member, |stored| stored.members.id_max());
    let vacancies = if let Some(stored) = stored {
        Vacancy::for_others(&stored.members, stored.member)
    } else {
        let listed = successor.listed_peers().into_iter();
        listed.map(|addresses| Vacancy { addresses, promote: true }).collect()
    };
    let members = members_with_vacancies(member, Some(successor.info()), id_max, &vacancies)?;
    Ok(NewCluster { token: String::new(), member, members, directory: random_u64() | 1 })
}

/// Fails if another server runs. Its clients would see the old data beside the restored one.
fn check_stopped(successor: &Successor, cluster: &NewCluster) -> Result<()> {
    let others = Vacancy::for_others(&cluster.members, cluster.member);
    let addresses = others.iter().flat_map(|other| &other.addresses);
    let addresses: Vec<_> = addresses.map(String::as_str).collect();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let running = runtime.block_on(successor.find_running(&addresses));
    // Do not wait for a name lookup that has timed out.
    runtime.shutdown_background();
    ensure!(
        running.is_empty(),
        "the cluster still runs at {}: stop all its servers first. Restore the backup on one \
         server only; the others copy its data when they start with empty data directories",
        running.join(", ")
    );
    Ok(())
}

fn print_report(args: &RestoreArgs, data_dir: &Path, cluster: &NewCluster, report: &RestoreReport) {
    print_summary(args, data_dir, &report.restored, report.hash);
    if report.restored.user_count == 0 {
        println!("The backup has no users, so authentication is off.");
    }
    print!("{}", report.notes);
    println!(
        "\nStart this server with its usual settings. Restore no other server: it would become a \
         separate cluster."
    );
    print!("{}", describe_return(&cluster.members));
}

/// A data directory that the restore replaces.
struct OldData {
    path: PathBuf,
    /// Holds the lock.
    disk: RealDisk,
    /// Receives the restored data. It is deleted unless [`Self::replace`] succeeds.
    staging: TempDir,
    destination: PathBuf,
}

impl OldData {
    /// Returns `None` if the backup can be restored directly into `data_dir`.
    fn lock(data_dir: &Path) -> Result<Option<Self>> {
        let named = || format!("data directory {}", data_dir.display());
        if !is_occupied(data_dir).with_context(named)? {
            return Ok(None);
        }
        // A link stays in place, and the data stays on its volume.
        let path = data_dir.canonicalize().with_context(named)?;
        let disk =
            RealDisk::open(&path).context("cannot replace the data; stop its server first")?;
        let parent = path.parent().with_context(named)?;
        let metadata = path.metadata().with_context(named)?;
        ensure!(
            metadata.dev() == parent.metadata()?.dev(),
            "{} is a mount point, which cannot be renamed: move its contents away, and run this \
             command again",
            named()
        );
        let staging = path.with_added_extension(STAGING_EXTENSION);
        let staging = create_staging(&staging)
            .with_context(|| format!("cannot create {}", staging.display()))?;
        // The restored files get the owner of their directory.
        chown(staging.path(), Some(metadata.uid()), None).with_context(named)?;
        // A user who is not in the old group keeps their own.
        drop(chown(staging.path(), None, Some(metadata.gid())));
        fs::set_permissions(staging.path(), metadata.permissions()).with_context(named)?;
        let destination = unused_destination(&path)?;
        Ok(Some(Self { path, disk, staging, destination }))
    }

    /// Moves the old data aside, and the restored data into its place.
    fn replace(self) -> Result<()> {
        for (from, to) in [(&*self.path, &self.destination), (self.staging.path(), &self.path)] {
            let failed = || format!("cannot rename {} to {}", from.display(), to.display());
            fs::rename(from, to).with_context(failed)?;
            File::open(to.parent().with_context(failed)?)?.sync_all().with_context(failed)?;
        }
        drop(self.staging.keep());
        println!("The old data is now in {}.", self.destination.display());
        Ok(())
    }
}

/// Creates an empty directory at `path`. The caller's lock excludes a concurrent restore, so any
/// existing one is left from a killed restore, and would waste the space of a whole copy.
fn create_staging(path: &Path) -> std::io::Result<TempDir> {
    if path.symlink_metadata().is_ok() {
        fs::remove_dir_all(path)?;
    }
    let name = path.file_name().expect("the path has an extension");
    tempfile::Builder::new().prefix(name).rand_bytes(0).tempdir_in(path.with_file_name(""))
}

/// Whether a directory has other contents than an unfinished restore.
fn is_occupied(directory: &Path) -> std::io::Result<bool> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
        entries => entries?,
    };
    let names: Vec<_> =
        entries.map(|entry| Ok(entry?.file_name())).collect::<std::io::Result<_>>()?;
    let is_unfinished = names.iter().any(|name| name == RESTORE_MARKER_PATH);
    Ok(!is_unfinished && names.iter().any(|name| name != LOST_AND_FOUND))
}

/// The first of `PATH.before-restore-1`, `PATH.before-restore-2` and so on that does not exist.
fn unused_destination(path: &Path) -> Result<PathBuf> {
    let numbered = |number| path.with_added_extension(format!("before-restore-{number}"));
    let unused = (1..10_000).map(numbered).find(|path| path.symlink_metadata().is_err());
    unused.with_context(|| format!("too many old copies are beside {}", path.display()))
}
