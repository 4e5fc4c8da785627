//! The certificate that `auto-tls` presents to clients, in the files where etcd keeps it. Clients
//! can trust it, because it stays the same across restarts.

use std::path::{Path, PathBuf};

use kvraft_base::{DiskError, DiskFile as _};

use super::{
    RealFile, give_to_owner, make_directory, parent_of, remove_durably, rename, sync_directory,
};

#[derive(Debug)]
pub(crate) struct StoredCertificate {
    pub(crate) cert_file: PathBuf,
    pub(crate) key_file: PathBuf,
}

impl StoredCertificate {
    pub(crate) fn of(data_dir: &Path) -> Self {
        let folder = data_dir.join("fixtures/client");
        Self { cert_file: folder.join("cert.pem"), key_file: folder.join("key.pem") }
    }

    pub(crate) fn exists(&self) -> bool {
        self.cert_file.exists() && self.key_file.exists()
    }

    /// Writes both files durably. The certificate is last, so that it never lacks its key.
    pub(crate) fn write(&self, certificate: &str, key: &str) -> Result<(), DiskError> {
        let folder = parent_of(&self.cert_file);
        make_directory(folder)?;
        // After a crash, a leftover certificate and the new key would pass for a complete pair.
        remove_durably(&self.cert_file)?;
        for (path, text) in [(&self.key_file, key), (&self.cert_file, certificate)] {
            let file = RealFile::create(path.with_extension("new"))?;
            give_to_owner(file.path());
            file.write_at(0, text.as_bytes())?;
            file.sync()?;
            rename(file.path(), path)?;
            sync_directory(folder)?;
        }
        Ok(())
    }
}
