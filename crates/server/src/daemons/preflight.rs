//! Predicts the failures of a start. These checks change nothing, and work beside a running server.

use std::{io::ErrorKind, path::Path};

use kvraft_store::OpenError;
use rustix::fs::{Access, AtFlags, CWD, accessat};

use super::{
    root_password,
    server::{check_socket_paths, check_tls, check_tokens, read_identity},
};
use crate::{
    config::{ConfigError, ListenAddress, ServerConfig},
    disk::{RealDisk, old_data::read_provenance},
    net::listener::tcp,
    observe::audit,
    runtime::start_error::StartError,
};

/// Checks the sockets, certificates, keys and password that the settings name.
///
/// # Errors
/// [`StartError`], which names the file.
pub fn check_files(config: &ServerConfig) -> Result<(), StartError> {
    check_socket_paths(config)?;
    check_tls(config)?;
    root_password::check(config)?;
    check_tokens(config)
}

/// Checks that this machine has the listen addresses, and that this user may write the data
/// directory. An address that is in use is only logged, because the server may still be running.
///
/// # Errors
/// [`StartError`], which names the address or the setting.
pub fn check_machine(config: &ServerConfig) -> Result<(), StartError> {
    audit::check(&config.options)?;
    config.check_distinct_listeners()?;
    for (role, address) in config.listeners_by_role() {
        let ListenAddress::Tcp(address) = address else { continue };
        match tcp::check_address(address) {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::AddrInUse => {
                tracing::warn!(role, %address, "address is in use; a start fails until it is free");
            }
            Err(error) => return Err(StartError::Listen { role, address, error }),
        }
    }
    Ok(check_writable(&config.data_dir)?)
}

/// Checks the access to the server's folder or, if that is missing, to its closest existing
/// ancestor.
fn check_writable(data_dir: &Path) -> Result<(), ConfigError> {
    let folder = match RealDisk::inspect(data_dir) {
        Ok(disk) => disk.path().to_owned(),
        // "." is the last ancestor of a relative path.
        Err(_) => Path::new(".").join(data_dir),
    };
    let existing = folder.ancestors().find(|path| path.symlink_metadata().is_ok());
    let existing = existing.unwrap_or(&folder);
    let access = accessat(CWD, existing, Access::WRITE_OK | Access::EXEC_OK, AtFlags::EACCESS);
    access.map_err(|error| {
        ConfigError::of("data-dir", &format!("cannot write to {}: {error}", existing.display()))
    })
}

/// Checks that a directory with a member's data has a readable identity.
///
/// # Errors
/// As [`read_identity`], and also if the file is missing.
pub fn check_identity(data_dir: &Path) -> Result<(), StartError> {
    if read_identity(data_dir)?.is_none() && read_provenance(data_dir)?.has_data {
        let detail = "no such file, though the directory holds a member's data".to_owned();
        return Err(OpenError::IdentityLost { path: "identity".into(), detail }.into());
    }
    Ok(())
}
