//! The variables `ETCD_ROOT_PASSWORD` and `ETCD_ROOT_PASSWORD_FILE`.
//!
//! Invariant: a command that starts servers uses such a variable, or warns that it does not.

use anyhow::{Context as _, Result};
use kvraft_server::{ServerOptions, Severity, log_unfiltered};

const PASSWORD: &str = "ETCD_ROOT_PASSWORD";
const PASSWORD_FILE: &str = "ETCD_ROOT_PASSWORD_FILE";

/// Takes the root password from the environment, unless the settings name one.
pub(super) fn apply_variables(options: &mut ServerOptions) -> Result<()> {
    if options.has_root_password() {
        return Ok(());
    }
    let value = |name| std::env::var_os(name).filter(|value| !value.is_empty());
    if let Some(path) = value(PASSWORD_FILE) {
        let path = path.to_str().with_context(|| format!("{PASSWORD_FILE} is not UTF-8"))?;
        options.set("root-password-file", path)?;
    } else if value(PASSWORD).is_some() {
        PASSWORD.clone_into(&mut options.root_password_variable);
    }
    Ok(())
}

/// Warns of each source of a root password that a server with these options does not read.
pub(super) fn warn_of_unused(options: &ServerOptions) {
    let file = options.root_password_file.get();
    let variable = Some(options.root_password_variable.as_str()).filter(|name| !name.is_empty());
    let warn = |name: &str, reason: &str| {
        log_unfiltered(Severity::Warning, &format!("{name} is ignored, because {reason}"));
    };
    if file.is_some() && variable.is_some() {
        warn("root-password-variable", "root-password-file is set");
    }
    for (name, value) in std::env::vars_os() {
        let name = name.to_string_lossy();
        let is_used = match file {
            Some(path) => name == PASSWORD_FILE && value == path.as_os_str(),
            None => variable == Some(&name),
        };
        if is_used || !is_password_variable(&name) {
            continue;
        }
        let reason = if name != PASSWORD && name != PASSWORD_FILE {
            "only ETCD_ROOT_PASSWORD and ETCD_ROOT_PASSWORD_FILE set a root password"
        } else if value.is_empty() {
            "it is empty"
        } else if file.is_some() || variable.is_some() {
            "another root password takes precedence"
        } else {
            "this command needs --set root-password-file=FILE"
        };
        warn(&name, reason);
    }
}

/// Also matches likely misspellings.
fn is_password_variable(name: &str) -> bool {
    name.starts_with("ETCD_ROOT_PASS") || name.starts_with("KVRAFT_ROOT_PASS")
}
