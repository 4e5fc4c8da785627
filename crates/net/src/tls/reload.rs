//! A value that is loaded from files, and loaded again when they change.

use std::{
    fmt,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::{Mutex, MutexGuard};

use crate::tls::TlsError;

/// Minimum time between two checks for changed files.
pub const LOOK_INTERVAL: Duration = Duration::from_secs(1);

type Load<T> = Box<dyn Fn() -> Result<T, TlsError> + Send + Sync>;

pub(crate) struct Reloading<T> {
    files: Vec<PathBuf>,
    load: Load<T>,
    /// The effect of a failed reload, for the log.
    consequence: &'static str,
    state: Mutex<State<T>>,
}

struct State<T> {
    value: Arc<T>,
    checked_at: Instant,
    /// The files' metadata at the last attempt to load them, for detecting changes.
    versions: Vec<Option<Version>>,
    /// The error of the last attempt.
    failure: Option<String>,
    is_failure_logged: bool,
}

/// File metadata that changes whenever the file is written or replaced. It uses ctime, which unlike
/// mtime cannot be set back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Version {
    inode: u64,
    size: u64,
    changed: (i64, i64),
}

impl<T> Reloading<T> {
    pub(crate) fn new(
        files: &[&Option<PathBuf>],
        consequence: &'static str,
        load: impl Fn() -> Result<T, TlsError> + Send + Sync + 'static,
    ) -> Result<Self, TlsError> {
        let files: Vec<_> = files.iter().copied().flatten().cloned().collect();
        // Read the files' metadata before loading them, so that the next check detects a change
        // made during the load.
        let versions = versions(&files);
        let value = Arc::new(load()?);
        let checked_at = Instant::now();
        let state = State { value, checked_at, versions, failure: None, is_failure_logged: false };
        Ok(Self { files, load: Box::new(load), consequence, state: Mutex::new(state) })
    }

    /// The last value that could be loaded.
    pub(crate) fn last_valid(&self) -> Arc<T> {
        Arc::clone(&self.refresh().value)
    }

    /// Returns the value loaded from the files as they are now, or the error if they cannot be
    /// loaded.
    pub(crate) fn current(&self) -> Result<Arc<T>, String> {
        let state = self.refresh();
        state.failure.clone().map_or_else(|| Ok(Arc::clone(&state.value)), Err)
    }

    fn refresh(&self) -> MutexGuard<'_, State<T>> {
        let mut state = self.state.lock();
        let is_due = state.checked_at.elapsed() >= LOOK_INTERVAL;
        // After a failure, check on every call, so that a repair takes effect immediately.
        if !is_due && state.failure.is_none() {
            return state;
        }
        let versions = versions(&self.files);
        let has_changed = versions != state.versions;
        if is_due || has_changed {
            state.checked_at = Instant::now();
        }
        // Unchanged files are retried, because the cause may be transient, such as `EMFILE`.
        if has_changed || is_due && state.failure.is_some() {
            state.versions = versions;
            self.reload(&mut state, has_changed);
        }
        state
    }

    fn reload(&self, state: &mut State<T>, has_changed: bool) {
        match (self.load)() {
            Ok(value) => {
                tracing::info!(files = ?self.files, "reloaded TLS files");
                state.value = Arc::new(value);
                state.failure = None;
            }
            Err(error) => {
                // Log only if the same files fail twice. One failure is normal while a certificate
                // and its key are replaced one after the other.
                if !has_changed && !state.is_failure_logged {
                    tracing::warn!(%error, "cannot reload TLS files; {}", self.consequence);
                }
                state.failure = Some(error.to_string());
                state.is_failure_logged = !has_changed;
            }
        }
    }
}

fn versions(files: &[PathBuf]) -> Vec<Option<Version>> {
    files.iter().map(|path| version(path)).collect()
}

fn version(path: &Path) -> Option<Version> {
    let found = path.metadata().ok()?;
    let changed = (found.ctime(), found.ctime_nsec());
    Some(Version { inode: found.ino(), size: found.size(), changed })
}

impl<T> fmt::Debug for Reloading<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reloading").field("files", &self.files).finish_non_exhaustive()
    }
}
