//! The directory of a local cluster, and cleanup of abandoned directories.
//!
//! ```text
//! DIR/cluster.toml           marker: size, cluster id, whether it is temporary
//! DIR/cluster.lock           locked as long as a `kvraft cluster` runs here
//! DIR/server-1/server.toml   configuration, written at each start
//! DIR/server-1/data/         the data directory
//! ```
//! Invariant: a directory is removed only if its marker declares it temporary and no lock in it is
//! held.

use std::{
    collections::BTreeSet,
    fs::{self, File, OpenOptions},
    io::ErrorKind,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, bail};
use kvraft_bootstrap::new_cluster_id;
use kvraft_server::UnlockOnDrop;
use kvraft_store::{Identity, LOST_AND_FOUND};
use serde::{Deserialize, Serialize};

const TEMPORARY_PREFIX: &str = "kvraft-cluster-";
pub(super) const SIZE_DEFAULT: u64 = 3;
const MARKER_FILE: &str = "cluster.toml";
const LOCK_FILE: &str = "cluster.lock";

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
struct Marker {
    /// Initial number of servers.
    size: u64,
    cluster_id: u64,
    /// Whether the directory is removed at a clean stop.
    temporary: bool,
    /// Ids of removed members, which are not restarted.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    removed: BTreeSet<u64>,
}

impl Marker {
    fn new(size: u64, temporary: bool) -> Self {
        Self { size, cluster_id: new_cluster_id(), temporary, removed: BTreeSet::new() }
    }
}

/// A directory for one cluster, locked for this process.
#[derive(Debug)]
pub(crate) struct ClusterDirectory {
    root: PathBuf,
    marker: Marker,
    /// Whether the directory already held a cluster.
    pub(crate) used: bool,
    _lock: UnlockOnDrop,
}

/// The kind of data found in the directory `server-N`, where N exceeds the initial cluster size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Added {
    Nothing,
    /// A server that was added to the cluster.
    Member,
    /// A server of another cluster, or a removed member.
    Foreign,
}

#[derive(Clone, Debug)]
pub(crate) struct ServerFiles {
    pub(crate) config: PathBuf,
    pub(crate) data: PathBuf,
}

impl ClusterDirectory {
    /// Creates a directory in the system's temporary directory.
    pub(crate) fn temporary(size: u64) -> Result<Self> {
        let root = std::env::temp_dir().join(format!("{TEMPORARY_PREFIX}{}", std::process::id()));
        fs::create_dir(&root).with_context(|| format!("cannot create {}", root.display()))?;
        let lock = lock(&root)?;
        let marker = Marker::new(size, true);
        write_marker(&root, &marker)?;
        Ok(Self { root, marker, used: false, _lock: lock })
    }

    /// Opens or creates a persistent directory. An existing cluster must match `size`, if given.
    pub(crate) fn persistent(root: &Path, size: Option<u64>) -> Result<Self> {
        fs::create_dir_all(root).with_context(|| format!("cannot create {}", root.display()))?;
        let root =
            root.canonicalize().with_context(|| format!("cannot resolve {}", root.display()))?;
        let before = read_marker(&root)?;
        if before.is_none() && has_files(&root)? {
            bail!("{} is not empty and was not created by `kvraft cluster`", root.display());
        }
        let lock = lock(&root)?;
        let used = before.is_some();
        let mut marker = before.unwrap_or_else(|| Marker::new(size.unwrap_or(SIZE_DEFAULT), false));
        if let Some(size) = size.filter(|size| *size != marker.size) {
            bail!(
                "{} holds a cluster that began with {} servers, not with {size}: leave out -n; \
                 `kvraft server --join` adds servers, and `kvraft member remove` removes them",
                root.display(),
                marker.size,
            );
        }
        remove_unrecovered(&root, &mut marker)?;
        write_marker(&root, &marker)?;
        Ok(Self { root, marker, used, _lock: lock })
    }

    pub(crate) fn root(&self) -> &Path {
        &self.root
    }

    pub(crate) fn cluster_id(&self) -> u64 {
        self.marker.cluster_id
    }

    pub(crate) fn is_temporary(&self) -> bool {
        self.marker.temporary
    }

    /// Initial number of servers.
    pub(crate) fn size(&self) -> u64 {
        self.marker.size
    }

    pub(crate) fn is_removed(&self, member: u64) -> bool {
        self.marker.removed.contains(&member)
    }

    /// Marks a member as removed, so that it is not restarted.
    pub(crate) fn remove(&mut self, member: u64) -> Result<()> {
        self.marker.removed.insert(member);
        write_marker(&self.root, &self.marker)
    }

    /// Inspects the directory of server `number`, which is not an initial member.
    pub(crate) fn added(&self, number: u64) -> Added {
        match identity(&self.root, number) {
            None => Added::Nothing,
            Some(found) if found.cluster.0 != self.marker.cluster_id => Added::Foreign,
            Some(found) if self.is_removed(found.member.0) => Added::Foreign,
            Some(_) => Added::Member,
        }
    }

    /// Returns the paths of server `number`, and creates its directory.
    pub(crate) fn server(&self, number: u64) -> Result<ServerFiles> {
        let directory = self.root.join(format!("server-{number}"));
        fs::create_dir_all(&directory)
            .with_context(|| format!("cannot create {}", directory.display()))?;
        Ok(ServerFiles { config: directory.join("server.toml"), data: directory.join("data") })
    }

    /// Removes the directory if it is temporary. Called after a clean stop. Returns false if a
    /// temporary directory was kept because a server still runs in it.
    pub(crate) fn close(self) -> Result<bool> {
        if !self.marker.temporary {
            return Ok(true);
        }
        if is_served(&self.root) {
            return Ok(false);
        }
        fs::remove_dir_all(&self.root)
            .with_context(|| format!("cannot remove {}", self.root.display()))?;
        Ok(true)
    }
}

/// Reads the identity in the data directory of server `number`, if any.
fn identity(root: &Path, number: u64) -> Option<Identity> {
    let data = root.join(format!("server-{number}")).join("data");
    // Ignore an unreadable identity: the server reports that error when it starts.
    kvraft_server::read_identity(&data).ok().flatten()
}

/// If `kvraft recover` has turned one server into a new cluster, marks all other servers as
/// removed. Starting them would revive the old cluster next to the new one.
fn remove_unrecovered(root: &Path, marker: &mut Marker) -> Result<()> {
    let left = (1..=marker.size).filter(|number| !marker.removed.contains(number));
    let of_others = left.filter_map(|number| {
        let cluster = identity(root, number)?.cluster.0;
        (cluster != marker.cluster_id).then_some((number, cluster))
    });
    match of_others.collect::<Vec<_>>()[..] {
        [] => {}
        [(recovered, cluster)] => {
            marker.removed.extend((1..=marker.size).filter(|number| *number != recovered));
            marker.cluster_id = cluster;
        }
        _ => bail!(
            "{} holds servers of several clusters: start the one that you want with `kvraft server`",
            root.display()
        ),
    }
    Ok(())
}

/// Removes the temporary directories left by killed `kvraft cluster` processes, and returns their
/// paths.
pub(crate) fn remove_abandoned() -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(std::env::temp_dir()) else {
        return Vec::new();
    };
    entries
        .flatten()
        .filter(|entry| entry.file_name().to_string_lossy().starts_with(TEMPORARY_PREFIX))
        // Do not follow symbolic links.
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
        .map(|entry| entry.path())
        .filter(|path| is_abandoned(path))
        // Removal fails if the directory is another user's or still busy. The next start retries.
        .filter(|path| fs::remove_dir_all(path).is_ok())
        .collect()
}

fn is_abandoned(root: &Path) -> bool {
    let temporary = matches!(read_marker(root), Ok(Some(Marker { temporary: true, .. })));
    temporary && !is_locked(&root.join(LOCK_FILE)) && !is_served(root)
}

/// Whether any server runs in `root`, including a manually started one.
fn is_served(root: &Path) -> bool {
    let Ok(entries) = fs::read_dir(root) else {
        return false;
    };
    entries
        .flatten()
        .any(|entry| is_locked(&entry.path().join("data").join(kvraft_server::LOCK_FILE)))
}

fn is_locked(path: &Path) -> bool {
    // A missing file is unlocked. A file that cannot be opened is another user's, and counts as
    // locked.
    match File::open(path) {
        Ok(file) => UnlockOnDrop(file).try_lock_shared().is_err(),
        Err(error) => !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory),
    }
}

fn lock(root: &Path) -> Result<UnlockOnDrop> {
    let path = root.join(LOCK_FILE);
    let file = OpenOptions::new().write(true).create(true).truncate(false).open(&path);
    let file = file.with_context(|| format!("cannot create {}", path.display()))?;
    if file.try_lock().is_err() {
        bail!("another `kvraft cluster` is running in {}", root.display());
    }
    Ok(UnlockOnDrop(file))
}

fn has_files(root: &Path) -> Result<bool> {
    let mut entries =
        fs::read_dir(root).with_context(|| format!("cannot list {}", root.display()))?;
    Ok(entries.any(|entry| !entry.is_ok_and(|entry| entry.file_name() == LOST_AND_FOUND)))
}

fn read_marker(root: &Path) -> Result<Option<Marker>> {
    let path = root.join(MARKER_FILE);
    let text = match fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => {
            return Err(error).with_context(|| format!("cannot read {}", path.display()));
        }
    };
    let marker = toml::from_str(&text).with_context(|| {
        format!("{} is corrupt or from another version of kvraft", path.display())
    })?;
    Ok(Some(marker))
}

fn write_marker(root: &Path, marker: &Marker) -> Result<()> {
    let path = root.join(MARKER_FILE);
    let text = toml::to_string(marker).context("cannot serialize cluster.toml")?;
    let text = format!("# Made by `kvraft cluster`.\n{text}");
    fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests;
