//! Reads configuration files. Flags take precedence over them.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use serde::de::DeserializeOwned;

use crate::common::tls_args::ServiceTls;

/// The flags that select a command's configuration file.
#[derive(clap::Args, Debug)]
pub(crate) struct ConfigArgs {
    /// Read the configuration from this file; flags take precedence
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Read the configuration from a folder that all processes share, such as `samples`. Each
    /// command reads its own file: `tracing_server.toml`, `coord.toml`, `server.toml` or `client.toml`
    #[arg(long, value_name = "DIR", conflicts_with = "config")]
    pub(crate) config_dir: Option<PathBuf>,
}

impl ConfigArgs {
    /// The selected file. `name` is the command's file in a shared folder.
    pub(crate) fn path(&self, name: &str) -> Option<PathBuf> {
        let shared = self.config_dir.as_ref().map(|folder| folder.join(name));
        shared.or_else(|| self.config.clone())
    }
}

/// Overwrites the listed fields of `$settings` with those of `$flags` that are `Some`.
macro_rules! overlay {
    ($settings:ident, $flags:ident; $($field:ident),+) => {
        $(if let Some(value) = &$flags.$field {
            $settings.$field = Clone::clone(value).into();
        })+
    };
}
pub(crate) use overlay;

/// Reads the file at `path`, or returns the defaults if there is no path.
///
/// # Errors
/// Fails if the file is unreadable or invalid. The error names the file and the problem.
pub(crate) fn read<T: DeserializeOwned + Default>(path: Option<&Path>) -> Result<T> {
    let Some(path) = path else { return Ok(T::default()) };
    parse(&read_text(path)?, path)
}

fn read_text(path: &Path) -> Result<String> {
    kvraft_server::read_settings(path).with_context(|| format!("cannot read {}", path.display()))
}

fn parse<T: DeserializeOwned>(text: &str, path: &Path) -> Result<T> {
    toml::from_str(text).with_context(|| invalid(path))
}

fn invalid(path: &Path) -> String {
    format!("invalid configuration file {}", path.display())
}

/// Like [`read`], but also returns the file's TLS settings.
pub(crate) fn read_secure<T: DeserializeOwned + Default>(
    path: Option<&Path>,
) -> Result<(T, ServiceTls)> {
    let Some(path) = path else { return Ok(Default::default()) };
    // Read the file once and reuse the text, because `path` may be a pipe.
    let text = read_text(path)?;
    let mut keys: toml::Table = parse(&text, path)?;
    let directory = path.parent().unwrap_or_else(|| Path::new(""));
    let count = keys.len();
    let tls = ServiceTls::take(&mut keys, directory).with_context(|| invalid(path))?;
    // If no TLS keys were removed, parse the original text, so that errors have line numbers.
    let settings = if keys.len() == count {
        parse(&text, path)?
    } else {
        keys.try_into().with_context(|| invalid(path))?
    };
    Ok((settings, tls))
}
