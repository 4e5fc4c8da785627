//! The options that are paths. In a configuration file, they are relative to that file.

use std::path::Path;

use super::{AuditTarget, ServerOptions};
use crate::config::{SettingKind, value::Value};

/// A path or a URL. It is empty if the option is unset.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FilePath {
    /// The text in the settings, which is the same on servers whose files are in different folders.
    written: String,
    resolved: String,
}

impl FilePath {
    /// The path, unless the option is unset.
    #[must_use]
    pub fn get(&self) -> Option<&Path> {
        self.is_set().then(|| Path::new(&self.resolved))
    }

    /// Whether the option has a value.
    #[must_use]
    pub fn is_set(&self) -> bool {
        !self.written.is_empty()
    }

    pub(crate) fn as_written(&self) -> &str {
        &self.written
    }

    fn resolve(&mut self, folder: &Path) {
        if self.is_set() && !self.written.contains("://") {
            self.resolved = folder.join(&self.written).display().to_string();
        }
    }
}

impl Value for FilePath {
    const KIND: SettingKind = SettingKind::Text;

    fn parse(text: &str) -> Result<Self, String> {
        Ok(Self { written: text.to_owned(), resolved: text.to_owned() })
    }

    fn to_toml(&self) -> toml::Value {
        self.resolved.as_str().into()
    }
}

impl ServerOptions {
    /// Resolves relative paths against `folder`, which holds the configuration file.
    pub(in crate::config) fn resolve_paths(&mut self, folder: &Path) {
        if let AuditTarget::Path(path) = &mut self.audit_log {
            *path = folder.join(path.as_str()).display().to_string();
        }
        self.etcd_wal_dir.resolve(folder);
        self.restore_from.resolve(folder);
        self.root_password_file.resolve(folder);
    }
}
