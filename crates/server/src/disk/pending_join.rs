//! The file that makes a server continue an interrupted join.
//!
//! Some supervisors pass the settings for joining only to the first start, or only while the data
//! directory is empty. Without them, the next start would found a cluster. The file is directly in
//! the data directory, because it is written before the layout is chosen.
//!
//! Invariant: the file exists from before the join creates any other file until the directory is
//! formatted. It is written in place, because a temporary file would be such a file.

use std::{
    io::ErrorKind,
    path::{Path, PathBuf},
};

use kvraft_base::{DiskError, DiskFile as _};
use kvraft_input::Limit;
use serde::{Deserialize, Serialize};

use super::{
    RealFile, failure, give_to_owner, make_directory, parent_of, refusal, remove_durably,
    sync_directory,
};
use crate::config::ConfigFile;

/// The record of a join that has begun in a data directory.
#[derive(Clone, Debug)]
pub struct PendingJoin(PathBuf);

/// The contents of the file. `learner` is last and required, so a truncated file is invalid.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
struct JoinSettings {
    join: Vec<String>,
    join_peers: Vec<String>,
    cluster_token: Option<String>,
    learner: bool,
}

impl PendingJoin {
    /// The record in `data_dir`, which need not exist.
    #[must_use]
    pub fn of(data_dir: &Path) -> Self {
        Self(data_dir.join("join.pending"))
    }

    /// The path of the file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Durably records the settings with which a server joins.
    ///
    /// # Errors
    /// [`DiskError`] if the file cannot be written.
    pub fn write(&self, settings: &ConfigFile) -> Result<(), DiskError> {
        let ConfigFile { join, join_peers, cluster_token, learner, .. } = settings.clone();
        let text = toml::to_string(&JoinSettings { join, join_peers, cluster_token, learner });
        let text = text.expect("TOML can represent strings and booleans");
        make_directory(parent_of(&self.0))?;
        let file = RealFile::create(self.0.clone())?;
        give_to_owner(file.path());
        file.write_at(0, text.as_bytes())?;
        file.sync()?;
        sync_directory(parent_of(&self.0))
    }

    /// Copies the recorded settings into `settings`. Returns false if there is no record.
    ///
    /// # Errors
    /// [`DiskError`] if the file exists, but is unreadable or incomplete.
    pub fn apply(&self, settings: &mut ConfigFile) -> Result<bool, DiskError> {
        let bytes = match Limit::CONFIG.read_file(&self.0) {
            Ok(bytes) => bytes,
            Err(it) if matches!(it.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
                return Ok(false);
            }
            Err(error) => return Err(failure("read", &self.0, &error)),
        };
        let stored = toml::from_slice::<JoinSettings>(&bytes).ok();
        let Some(stored) = stored.filter(|stored| !stored.join.is_empty()) else {
            let problem = format!(
                "an earlier start began to join a cluster, but did not store its addresses. Start \
                 with --join ENDPOINTS again (with etcd's flags: \
                 --initial-cluster-state=existing). To found a new cluster instead, delete {}",
                self.0.display()
            );
            return Err(refusal(parent_of(&self.0), &problem));
        };
        settings.join = stored.join;
        settings.join_peers = stored.join_peers;
        settings.cluster_token = stored.cluster_token;
        settings.learner = stored.learner;
        Ok(true)
    }

    /// Durably removes the record, if there is one.
    ///
    /// # Errors
    /// [`DiskError`] if the file cannot be removed.
    pub fn remove(&self) -> Result<(), DiskError> {
        if self.0.exists() { remove_durably(&self.0) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::config::ServerConfig;

    #[test]
    fn record_that_is_cut_at_any_byte_is_refused_or_complete() {
        let folder = tempfile::tempdir().unwrap();
        let address = ([127, 0, 0, 1], 1).into();
        let plain = ConfigFile::from(&ServerConfig::alone(folder.path().into(), address, address));
        let joining = ConfigFile {
            join: vec!["a:1".to_owned()],
            join_peers: vec!["a:2".to_owned()],
            cluster_token: Some("prod".to_owned()),
            learner: true,
            ..plain.clone()
        };
        let record = PendingJoin::of(folder.path());
        assert!(!record.apply(&mut plain.clone()).unwrap());
        record.write(&joining).unwrap();
        let text = fs::read_to_string(record.path()).unwrap();
        for size in 0..=text.len() {
            fs::write(record.path(), &text[..size]).unwrap();
            let mut settings = plain.clone();
            match record.apply(&mut settings) {
                Ok(is_pending) => assert!(is_pending && settings == joining, "{size}"),
                Err(error) => assert!(size < text.trim_end().len(), "{error}"),
            }
        }
    }
}
