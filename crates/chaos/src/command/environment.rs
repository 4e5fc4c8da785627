//! Passes the cluster's endpoints to a user's command, in its arguments and its environment.

use std::{
    ffi::{OsStr, OsString},
    fs::File,
    io::Read as _,
    net::SocketAddr,
    path::Path,
};

use anyhow::{Context as _, Result};
use tokio::process::Command;

/// The text in a command's arguments that is replaced with the comma-separated endpoints.
pub(crate) const ENDPOINTS_PLACEHOLDER: &str = "{endpoints}";
const URLS_PLACEHOLDER: &str = "{urls}";
const REPLICA_PLACEHOLDER: &str = "{replica}";

const ETCDCTL_VARIABLE: &str = "ETCDCTL_ENDPOINTS";
pub(crate) const ENDPOINT_VARIABLES: [&str; 3] =
    [ETCDCTL_VARIABLE, "ETCD_ENDPOINTS", "KVRAFT_ENDPOINTS"];

/// Variables with which etcdctl and kvraft would discover another cluster.
const DISCOVERY_VARIABLES: [&str; 2] = ["ETCDCTL_DISCOVERY_SRV", "KVRAFT_COORD"];

const SCRIPT_SIZE_BYTES_MAX: u64 = 256 * 1024;

/// The values that a command receives in placeholders and environment variables.
#[derive(Clone, Copy, Debug)]
pub struct Environment<'a> {
    /// The client address of each server.
    pub endpoints: &'a [SocketAddr],
    /// An empty directory that all commands of the run share.
    pub directory: &'a Path,
    /// The number of this copy of the command, from 1. It is 0 for the user's check.
    pub replica: usize,
    /// Whether the user requested replicas. Otherwise `{replica}` is not a placeholder.
    pub is_replicated: bool,
}

impl Environment<'_> {
    pub(crate) fn command(&self, words: &[OsString]) -> Result<Command> {
        let (program, arguments) = words.split_first().context("the command is empty")?;
        let list = |scheme| {
            self.endpoints.iter().map(|it| format!("{scheme}{it}")).collect::<Vec<_>>().join(",")
        };
        let endpoints = list("");
        let urls = list("http://");
        let replica = self.replica.to_string();
        let mut command = Command::new(program);
        command.args(arguments.iter().map(|word| match word.to_str() {
            Some(text) => {
                let text = substitute(text, ENDPOINTS_PLACEHOLDER, &endpoints);
                let text = substitute(&text, URLS_PLACEHOLDER, &urls);
                match self.is_replicated {
                    true => substitute(&text, REPLICA_PLACEHOLDER, &replica).into(),
                    false => text.into(),
                }
            }
            None => word.clone(),
        }));
        command.envs(ENDPOINT_VARIABLES.map(|name| (name, &endpoints)));
        command.env("CHAOS_REPLICA", replica).env("CHAOS_DIR", self.directory);
        for name in DISCOVERY_VARIABLES {
            command.env_remove(name);
        }
        let line = words.join(OsStr::new(" "));
        let scripts = words.iter().take(2).filter_map(|word| read_script(Path::new(word)));
        let text: Vec<_> =
            [line.to_string_lossy().into_owned()].into_iter().chain(scripts).collect();
        if passes_endpoints_to_etcdctl(&text.join("\n")) {
            command.env_remove(ETCDCTL_VARIABLE);
        }
        Ok(command)
    }
}

/// Replaces `placeholder`, except after a `$`, where it names a shell variable.
fn substitute(text: &str, placeholder: &str, value: &str) -> String {
    let variable = format!("${placeholder}");
    let parts: Vec<_> = text.split(&variable).map(|it| it.replace(placeholder, value)).collect();
    parts.join(&variable)
}

fn read_script(path: &Path) -> Option<String> {
    let file = path.is_file().then(|| File::open(path).ok())??;
    let mut text = String::new();
    file.take(SCRIPT_SIZE_BYTES_MAX).read_to_string(&mut text).ok()?;
    (text.starts_with("#!") || path.extension().is_some_and(|it| it == "sh")).then_some(text)
}

/// Whether every call of etcdctl in a command line or script has the flag `--endpoints`, which
/// etcdctl rejects while its variable is set. The variable stays in all other cases: without
/// either, etcdctl would contact a real cluster at its default address.
fn passes_endpoints_to_etcdctl(text: &str) -> bool {
    let text = text.replace("\\\n", " ");
    let lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
    let commands = lines.flat_map(|line| line.split([';', '&', '|']));
    // A longer name, a directory and the definition of a shell function are not calls.
    let is_name = |it: char| it.is_alphanumeric() || "_/(".contains(it);
    let calls = commands.flat_map(|it| it.split("etcdctl").skip(1));
    let mut calls = calls.filter(|rest| !rest.starts_with(is_name)).peekable();
    // The words after `--` belong to another command, as in `etcdctl lock NAME -- COMMAND`.
    let has_flag = |rest: &str| {
        let mut words = rest.split_whitespace().take_while(|word| *word != "--");
        words.any(|word| word.contains("--endpoints"))
    };
    !text.contains(ETCDCTL_VARIABLE) && calls.peek().is_some() && calls.all(has_flag)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shell_variable_is_not_a_placeholder() {
        assert_eq!(substitute("{urls} ${urls} a={urls}", "{urls}", "x"), "x ${urls} a=x");
    }

    #[test]
    fn variable_is_dropped_only_if_etcdctl_gets_the_flag() {
        for (text, expected) in [
            ("/bin/etcdctl --endpoints {endpoints} get k", true),
            ("sh -c ctl() { etcdctl --endpoints=$1 get k; }", true),
            ("app --endpoints {endpoints} & etcdctl get k", false),
            ("etcdctl --endpoints {endpoints} get a; etcdctl del b", false),
            ("etcdctl --endpoints {endpoints} put a $(etcdctl get b)", false),
            ("etcdctl lock name -- app --endpoints {endpoints}", false),
            ("etcdctl \\\n --endpoints {endpoints} get a", true),
            ("app --endpoints {endpoints}", false),
            ("etcdctl() { :; }; etcdctl --endpoints {urls}", true),
            ("# etcdctl --endpoints\netcdctl get k", false),
            ("e=$ETCDCTL_ENDPOINTS; etcdctl --endpoints $e get k", false),
        ] {
            assert_eq!(passes_endpoints_to_etcdctl(text), expected, "{text}");
        }
    }
}
