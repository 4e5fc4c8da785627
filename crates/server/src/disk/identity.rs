//! Reads a data directory's identity, and resolves settings whose ids depend on it.

use std::path::Path;

use kvraft_base::{DiskError, DiskErrorKind};
use kvraft_store::{Identity, OpenError};

use super::RealDisk;
use crate::config::{ConfigError, ConfigFile, IdSalt, ServerConfig};

/// Reads the identity without locking the directory. `None` if the directory is not initialized.
pub(crate) fn read<E>(data_dir: &Path) -> Result<Option<Identity>, E>
where
    E: From<DiskError> + From<OpenError>,
{
    let disk = match RealDisk::inspect(data_dir) {
        Err(error) if error.kind == DiskErrorKind::NotFound => return Ok(None),
        opened => opened?,
    };
    if kvraft_store::is_formatted(&disk)? {
        return Ok(Some(kvraft_store::read_identity(&disk)?));
    }
    kvraft_store::refuse_unfinished(&disk)?;
    Ok(None)
}

/// Like `read`, but ignores errors, because the server reports them when it starts.
pub(super) fn try_read(data_dir: &Path) -> Option<Identity> {
    read::<OpenError>(data_dir).ok().flatten()
}

impl ConfigFile {
    /// Fills in the defaults and validates the result.
    ///
    /// # Errors
    /// [`ConfigError`], which names the key.
    pub fn resolve(self) -> Result<ServerConfig, ConfigError> {
        let stored = try_read(&self.data_dir);
        self.resolve_with(stored.as_ref())
    }
}

impl ServerConfig {
    /// Reads and validates a file.
    ///
    /// # Errors
    /// [`ConfigError`], which names the file and the line.
    pub fn from_toml(path: &Path) -> Result<Self, ConfigError> {
        let mut file = ConfigFile::read(path)?;
        let stored = try_read(&file.data_dir);
        if let Some(stored) = &stored {
            IdSalt::of_directory(&file, stored).apply(&mut file);
        }
        file.resolve_with(stored.as_ref())
    }
}

#[cfg(test)]
mod tests {
    use kvraft_base::{ClusterId, MemberId, Members};

    use super::*;
    use crate::config::derived_id;

    /// All Unicode normalization forms of a text give the same ids, but an existing data directory
    /// keeps the ids of its form.
    #[test]
    fn normalization_forms_give_the_same_ids() {
        let short = "gr\u{fc}n";
        let long = "gru\u{308}n";
        let directory = tempfile::tempdir().unwrap();
        let resolve = |text: &str| {
            let data_dir = directory.path().display();
            let file = format!(
                "name = \"{text}\"\ncluster-token = \"{text}\"\ndata-dir = \"{data_dir}\"\n\
                 listen-client = \"localhost:1\"\nlisten-peer = \"127.0.0.1:2\"\n\
                 members = [{{ name = \"{text}\", peer = \"x:1\" }}]"
            );
            let config = ConfigFile::parse(&file).unwrap().resolve().unwrap();
            (config.cluster, config.member)
        };
        let ids = |text| (ClusterId(derived_id(text, "")), MemberId(derived_id(text, text)));
        assert_eq!((resolve(short), resolve(long)), (ids(short), ids(short)));

        let (cluster, member) = ids(long);
        let members = Members::new([member]).unwrap();
        let identity = Identity { cluster, member, members, directory: 1 };
        let disk = RealDisk::open(directory.path()).unwrap();
        kvraft_store::format(&disk, &identity).unwrap();
        assert_eq!((resolve(short), resolve(long)), (ids(long), ids(long)));
    }
}
