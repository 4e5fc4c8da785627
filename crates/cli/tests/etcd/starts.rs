//! Tests that a start carries out its settings or refuses them, and that `--check-config` agrees.

mod checks;
mod second_clusters;
mod spares;
mod table;

use std::fs;

use crate::{
    launch::{Launch, Process},
    site::Site,
};

const RESTORE: &str = "restore-from = 'old.db'";
const REJOIN: &str = "auto-rejoin = true";
const TOKEN: &str = "cluster-token = 'prod'";

/// A server of a [`Site`] with a configuration file.
struct Configured<'a> {
    site: &'a Site,
    server: u16,
}

/// Writes a server's file. Each of `settings` overrides the keys before it.
fn configure<'a>(site: &'a Site, server: u16, settings: &[&str]) -> Configured<'a> {
    let usual = format!(
        "name = 'm{server}'\ndata-dir = 'm{server}.etcd'\nlisten-client = '{}'\n\
         listen-peer = '{}'\nheartbeat-interval = '50ms'\nelection-timeout = '500ms'",
        site.client(server),
        site.peer(server)
    );
    let mut keys: toml::Table = usual.parse().unwrap();
    for setting in settings {
        keys.extend(setting.parse::<toml::Table>().unwrap());
    }
    fs::write(site.folder.join(format!("m{server}.toml")), keys.to_string()).unwrap();
    fs::create_dir_all(site.folder.join("cwd")).unwrap();
    Configured { site, server }
}

/// The setting `members`, and the token from which their ids derive.
fn members(site: &Site, servers: &[u16]) -> String {
    let entry = |it: &u16| format!("{{ name = 'm{it}', peer = '{}' }}", site.peer(*it));
    format!("{TOKEN}\nmembers = [{}]", servers.iter().map(entry).collect::<Vec<_>>().join(", "))
}

fn join(site: &Site) -> String {
    format!("join = ['{}']", site.client(0))
}

fn join_peers(site: &Site) -> String {
    format!("join-peers = ['{}']", site.peer(0))
}

pub(crate) fn assert_color(site: &Site, server: u16, process: &Process, expected: &str) {
    let color = process.wait_for(|| site.run(server, "get color --print-value-only"));
    assert_eq!(color.trim(), expected, "server {server}");
}

/// The ids of the members, according to server 0.
fn member_ids(site: &Site, process: &Process) -> Vec<String> {
    let list = process.wait_for(|| site.run(0, "member list -w simple"));
    list.lines().map(|line| line.split(',').next().unwrap().to_owned()).collect()
}

impl Configured<'_> {
    /// The command, for the working directory `cwd`, which is not the file's folder.
    fn launch(&self, flags: &str) -> Launch {
        Launch::new(&format!("kvraft server --config ../m{}.toml {flags}", self.server), &[])
    }

    fn start(&self) -> Process {
        self.launch("").start(&self.site.folder.join("cwd"), &format!("m{}", self.server))
    }

    /// Starts the server, and checks the value of the key `color`.
    fn serve(&self, color: &str) -> Process {
        let process = self.start();
        assert_color(self.site, self.server, &process, color);
        process
    }

    fn check(&self) -> Result<String, String> {
        let mut command = self.launch("--check-config").to_command(&self.site.folder.join("cwd"));
        let output = command.output().unwrap();
        match output.status.success() {
            true => Ok(String::from_utf8(output.stdout).unwrap()),
            false => Err(String::from_utf8(output.stderr).unwrap()),
        }
    }

    /// Asserts that the check and a start both fail for this reason.
    fn assert_refused(&self, reason: &str) {
        let error = self.check().unwrap_err();
        assert!(error.contains(reason), "{reason:?} is not in {error}");
        self.start().assert_fails(reason);
    }
}
