//! The options that are paths. In a configuration file, they are relative to that file.
//!
//! Earlier builds resolved them against the working directory. A path that names something
//! else there is therefore rejected, but only when it is read: an unused one stays harmless.

use std::path::{Path, absolute};

use super::{AuditTarget, ConfigError, ServerOptions};

impl ServerOptions {
    /// Resolves relative paths against `folder`, which holds the configuration file.
    pub(in crate::config) fn resolve_paths(&mut self, folder: &Path) {
        if let AuditTarget::Path(path) = &mut self.0.audit_log {
            *path = folder.join(path.as_str()).display().to_string();
        }
        let values = &mut self.0;
        for (key, path) in [
            ("etcd-wal-dir", &mut values.etcd_wal_dir),
            ("restore-from", &mut values.restore_from),
            ("root-password-file", &mut values.root_password_file),
        ] {
            if path.is_empty() || path.contains("://") || Path::new(path).is_absolute() {
                continue;
            }
            let resolved = folder.join(path.as_str()).display().to_string();
            values.relative_paths.insert(key, std::mem::replace(path, resolved));
        }
    }

    /// An option's value before its path was resolved.
    pub(crate) fn get_as_written(&self, key: &str) -> Option<String> {
        self.0.relative_paths.get(key).cloned().or_else(|| self.get(key))
    }

    /// Fails if the path in the option `key` is ambiguous.
    pub(crate) fn check_path(&self, key: &str) -> Result<(), ConfigError> {
        let Some(written) = self.0.relative_paths.get(key) else { return Ok(()) };
        let Ok(in_working_directory) = Path::new(written).canonicalize() else { return Ok(()) };
        let resolved = self.get(key).unwrap_or_default();
        if Path::new(&resolved).canonicalize().is_ok_and(|path| path == in_working_directory) {
            return Ok(());
        }
        let resolved = absolute(&resolved).unwrap_or_else(|_| resolved.into());
        let why = format!(
            "the relative path {written:?} is ambiguous: it means {} beside the configuration \
             file, but earlier releases read {} in the working directory. Use an absolute path",
            resolved.display(),
            in_working_directory.display()
        );
        Err(ConfigError::of(key, &why))
    }
}
