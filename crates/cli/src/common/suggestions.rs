//! Builds the flags that direct a suggested command at the cluster of the current one. Without
//! them it would reach the default endpoint, which may belong to another cluster.
//!
//! Invariant: each flag follows a space, is safe to paste into a shell, and contains no password.

use std::{os::unix::ffi::OsStrExt as _, path::Path};

use kvraft_base::shell::quote;
use kvraft_client::Client;

use super::connection::Connection;

/// The flags for a kvraft command in the same shell, which inherits the variables.
pub(crate) fn same_shell_flags(client: &Client, given: &Connection) -> String {
    let mut flags = String::new();
    if given.has_explicit_endpoints() || given.has_coordinator() {
        flags += &endpoints_flag(client);
    }
    flags += &tls_flags(given);
    // The flag would override a variable that includes the password.
    if !given.user.is_from_variable() {
        flags += &user_flag(given);
    }
    flags
}

/// The flags for etcdctl, or for another shell.
pub(crate) fn explicit_flags(client: &Client, given: &Connection) -> String {
    endpoints_flag(client) + &tls_flags(given) + &user_flag(given)
}

fn endpoints_flag(client: &Client) -> String {
    let endpoints: Vec<_> = client.endpoints().map(|(_, name)| name).collect();
    flag("endpoints", endpoints.join(",").as_bytes())
}

fn tls_flags(given: &Connection) -> String {
    let tls = given.tls_settings().unwrap_or_default();
    let mut flags = path_flag("cacert", tls.trusted_ca_file.as_deref());
    flags += &path_flag("cert", tls.cert_file.as_deref());
    flags += &path_flag("key", tls.key_file.as_deref());
    if tls.skip_verify {
        flags += " --insecure-skip-tls-verify";
    }
    flags
}

fn user_flag(given: &Connection) -> String {
    given.user.name().map(|name| flag("user", name.as_bytes())).unwrap_or_default()
}

pub(crate) fn flag(name: &str, value: &[u8]) -> String {
    format!(" --{name}={}", quote_bytes(value))
}

pub(crate) fn path_flag(name: &str, path: Option<&Path>) -> String {
    path.map(|path| flag(name, path.as_os_str().as_bytes())).unwrap_or_default()
}

/// Quotes bytes for a shell. Anything but printable ASCII needs a shell that supports `$'…'`.
pub(crate) fn quote_bytes(bytes: &[u8]) -> String {
    if bytes.iter().all(|byte| (b' '..=b'~').contains(byte)) {
        return quote(&String::from_utf8_lossy(bytes));
    }
    // Quotes are escaped by number too, so that any other shell still sees one word.
    let escape = |byte: &u8| match byte.is_ascii_alphanumeric() || b"/._-".contains(byte) {
        true => char::from(*byte).to_string(),
        false => format!("\\{byte:03o}"),
    };
    format!("$'{}'", bytes.iter().map(escape).collect::<String>())
}
