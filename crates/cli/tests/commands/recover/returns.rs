//! Follows the guides' recovery and restore with settings that never change. The cluster has TLS
//! and authentication, and no server has a login.

use std::{fs, path::Path, process::Output};

use kvraft_harness::Authority;

use crate::{
    nodes::{Node, assert_fails, assert_succeeds, combined, nodes, run, success, text},
    shell::{code_blocks, run_script, substitute},
};

const OPERATIONS: &str = "docs/guides/operations.md";

/// The settings list the first three servers. The fourth can replace one of them.
pub(super) struct Site {
    pub(super) nodes: Vec<Node>,
    pub(super) authority: Authority,
}

impl Site {
    /// Founds the cluster, and adds `join` to all settings if `has_join`.
    pub(super) fn found(name: &str, has_join: bool) -> Self {
        let nodes = nodes(name, 4);
        let folder = nodes[0].data.parent().unwrap();
        let authority = Authority::create(folder, "authority").unwrap();
        let peers = Authority::create(&folder.join("peers"), "peers").unwrap();
        authority.issue("root").unwrap();
        for node in &nodes {
            authority.issue(&node.name).unwrap();
            peers.issue(&node.name).unwrap();
        }
        let mut site = Self { nodes, authority };
        for at in 0..3 {
            site.configure(at, false);
            site.nodes[at].start(&[]);
        }
        site.add_user("root --no-password");
        site.wait(0, "auth enable", |_| true);
        (0..4).for_each(|at| site.configure(at, has_join || at == 3));
        site
    }

    fn configure(&mut self, at: usize, has_join: bool) {
        let entry = |it: &Node| format!("{{ name = '{}', peer = '{}' }}", it.name, it.peer);
        let listed = if at < 3 { &self.nodes[..3] } else { &self.nodes[3..] };
        let members = listed.iter().map(entry).collect::<Vec<_>>().join(", ");
        let node = &self.nodes[at];
        let mut settings = format!(
            "name = '{name}'\ndata-dir = '{}'\nlisten-client = '{}'\nlisten-peer = '{}'\n\
             cluster-token = 'prod'\nmembers = [{members}]\nauto-rejoin = true\n\
             cert-file = '{name}.crt'\nkey-file = '{name}.key'\ntrusted-ca-file = 'ca.crt'\n\
             client-cert-auth = true\npeer-cert-file = 'peers/{name}.crt'\n\
             peer-key-file = 'peers/{name}.key'\npeer-trusted-ca-file = 'peers/ca.crt'\n",
            text(&node.data),
            node.client,
            node.peer,
            name = node.name,
        );
        if has_join {
            let clients: Vec<_> = self.nodes[..3].iter().map(|it| &it.client).collect();
            let peers: Vec<_> = self.nodes[..3].iter().map(|it| &it.peer).collect();
            settings += &format!("join = {clients:?}\njoin-peers = {peers:?}\n");
        }
        fs::write(self.config(at), settings).unwrap();
        self.nodes[at].flags = vec![format!("--config={}", self.config(at))];
    }

    pub(super) fn path(&self, name: &str) -> String {
        text(&self.authority.folder.join(name)).to_owned()
    }

    pub(super) fn config(&self, at: usize) -> String {
        self.path(&format!("s{at}.toml"))
    }

    /// Repeats a command as root until it succeeds and `until` accepts its output.
    pub(super) fn wait(&self, at: usize, command: &str, until: impl Fn(&str) -> bool) -> String {
        self.as_root(command, |words| self.nodes[at].wait(words, until))
    }

    /// An attempt that has timed out may still have added the user.
    pub(super) fn add_user(&self, arguments: &str) {
        let node = &self.nodes[0];
        let add = |words: &[&str]| combined(&node.execute(words));
        let command = format!("user add {arguments}");
        node.wait_for_text("already exists", || self.as_root(&command, add));
    }

    fn as_root(&self, command: &str, run: impl FnOnce(&[&str]) -> String) -> String {
        let [ca, cert, key] = ["ca.crt", "root.crt", "root.key"].map(|name| self.path(name));
        let words = command.split(' ').chain(["--cacert", &ca, "--cert", &cert, "--key", &key]);
        run(&Vec::from_iter(words))
    }

    /// Waits until exactly these servers are members, all vote, and all have `value`.
    fn await_voters(&self, voters: &[usize], value: &str) {
        let is_voter = |line: &str| line.contains(", started, ") && line.ends_with("false");
        let is_done =
            |list: &str| list.lines().count() == voters.len() && list.lines().all(is_voter);
        for at in voters {
            self.wait(*at, "member list", is_done);
            let printed = self.wait(*at, "get key --print-value-only", |_| true);
            assert_eq!(printed.trim_end(), value);
        }
    }

    fn stop_all(&mut self) {
        self.nodes.iter_mut().for_each(|node| node.kill());
    }

    /// Checks the cluster before and after a restart of all its servers.
    fn check(&mut self, voters: &[usize], value: &str) {
        self.await_voters(voters, value);
        self.stop_all();
        voters.iter().for_each(|at| self.nodes[*at].start(&[]));
        self.await_voters(voters, value);
    }

    fn replace_third_server(&mut self) {
        self.await_voters(&[0, 1, 2], "");
        self.wait(0, "member remove s2", |_| true);
        self.nodes[2].wipe().unwrap();
        self.wait(0, &format!("member add s3 --peer {}", self.nodes[3].peer), |_| true);
        self.nodes[3].start(&[]);
        self.await_voters(&[0, 1, 3], "");
    }

    /// Runs the guide's line that contains `words`, with a confirmation.
    fn follow(&self, guide: &str, words: &str, replacements: &[(&str, &str)]) -> String {
        let blocks = code_blocks(guide, "sh").concat();
        let line = blocks.lines().find(|line| line.contains(words)).unwrap();
        let line = substitute(line, &[&[("sudo ", "")], replacements].concat());
        run_script(&self.authority.folder, &format!("{line} --yes"))
    }

    fn recover(&self, at: usize) -> String {
        let data = ("/var/lib/kvraft/data", text(&self.nodes[at].data));
        self.follow(OPERATIONS, "sudo kvraft recover", &[data])
    }

    fn restore(&self, at: usize, backup: &str, more: &[&str]) -> Output {
        run(&[&["restore", &self.path(backup), "--config", &self.config(at)], more].concat())
    }

    fn start_empty(&mut self, servers: &[usize]) {
        for at in servers {
            self.nodes[*at].wipe().unwrap();
            self.nodes[*at].start(&[]);
        }
    }
}

/// The id that a command has printed for the server at `peer`.
fn awaited_id<'a>(printed: &'a str, peer: &str) -> &'a str {
    let line = printed.lines().find(|line| line.ends_with(peer)).expect(printed);
    line.split_whitespace().next().unwrap()
}

fn recover_and_restore_with_outdated_lists(name: &str, has_join: bool) {
    let mut site = Site::found(name, has_join);
    site.replace_third_server();
    site.wait(3, "put key saved", |_| true);
    site.wait(3, &format!("backup {}", site.path("saved.db")), |_| true);

    // No other server's settings name the survivor.
    site.stop_all();
    site.recover(3);
    site.start_empty(&[0, 1]);
    site.nodes[3].start(&[]);
    site.check(&[0, 1, 3], "saved");

    site.wait(0, "put key lost", |_| true);
    assert_fails(&site.restore(0, "saved.db", &["--yes"]), &["stop its server first"]);
    site.nodes[0].kill();
    assert_fails(&site.restore(0, "saved.db", &["--yes"]), &["still runs at"]);
    site.stop_all();
    assert_fails(&site.restore(0, "saved.db", &[]), &["add --yes"]);
    assert_fails(&site.restore(0, "ca.crt", &["--yes"]), &["ca.crt"]);
    let kept = format!("{}.before-restore-1", text(&site.nodes[0].data));
    assert!(!Path::new(&kept).exists());
    // A killed restore has left its copy.
    let staging = site.nodes[0].data.with_added_extension("restore-staging");
    fs::create_dir_all(staging.join("journal")).unwrap();
    assert_succeeds(&site.restore(0, "saved.db", &["--yes"]), &[&kept, &site.nodes[3].peer]);
    assert!(!staging.exists());
    assert!(success(&run(&["log", &kept])).contains("lost"));
    // A server that still has its old data stays outside.
    site.nodes[1].start(&[]);
    site.nodes[0].start(&[]);
    site.start_empty(&[3]);
    site.nodes[1].wait_for_text("it holds data of cluster", || site.nodes[1].log());
    site.start_empty(&[1]);
    site.check(&[0, 1, 3], "saved");

    // The survivor has an id that the restored cluster has assigned, and one machine is gone.
    site.wait(1, "put key new", |_| true);
    site.stop_all();
    let printed = site.recover(1);
    site.nodes[1].start(&[]);
    site.start_empty(&[0]);
    site.wait(1, &format!("member remove {}", awaited_id(&printed, &site.nodes[3].peer)), |_| true);
    site.check(&[0, 1], "new");
}

#[test]
fn servers_with_join_return_after_each_recovery_and_restore() {
    recover_and_restore_with_outdated_lists("returns-join", true);
}

#[test]
fn servers_without_join_return_after_each_recovery_and_restore() {
    recover_and_restore_with_outdated_lists("returns-listed", false);
}

#[test]
fn cluster_is_restored_after_the_loss_of_all_disks_and_ignores_leftover_settings() {
    let mut site = Site::found("returns-all-lost", true);
    site.wait(0, "put key saved", |_| true);
    site.wait(0, &format!("backup {}", site.path("saved.db")), |_| true);
    site.nodes[..3].iter_mut().for_each(|node| node.wipe().unwrap());
    for (at, leftover) in [
        (0, "restore-at = '2026-12-20T14:05:00Z'"),
        (1, "restore-revision = 2"),
        (2, "restore-from = 'deleted.db'"),
    ] {
        let settings = fs::read_to_string(site.config(at)).unwrap();
        fs::write(site.config(at), format!("{settings}{leftover}\n")).unwrap();
    }
    let config = site.config(0);
    let paths = [("restore prod", "restore saved.db"), ("/etc/kvraft/server.toml", &config)];
    let point = (" --at 2026-12-20T14:05:00Z", "");
    site.follow("docs/guides/backups.md", "restore prod", &[paths[0], paths[1], point]);
    (0..3).for_each(|at| site.nodes[at].start(&[]));
    site.check(&[0, 1, 2], "saved");
}

/// No token yields this cluster's id, as after an adoption, or a recovery by an earlier release.
#[test]
fn restore_is_refused_while_a_cluster_with_a_stated_id_runs() {
    let mut nodes = nodes("returns-stated", 2);
    let entry = |it: &Node| format!("{{ name = '{}', peer = '{}' }}", it.name, it.peer);
    let members = nodes.iter().map(entry).collect::<Vec<_>>().join(", ");
    let configure = |node: &Node, more: &str| {
        let path = node.data.with_extension("toml");
        let settings = format!(
            "name = '{}'\ndata-dir = '{}'\nlisten-client = '{}'\nlisten-peer = '{}'\n\
             cluster-token = 'prod'\nmembers = [{members}]\n{more}",
            node.name,
            text(&node.data),
            node.client,
            node.peer,
        );
        fs::write(&path, settings).unwrap();
        format!("--config={}", text(&path))
    };
    for node in &mut nodes {
        node.flags = vec![configure(node, "cluster = 0x1234")];
        node.start(&[]);
    }
    let backup = nodes[0].data.with_extension("db");
    nodes[0].wait(&["backup", text(&backup)], |_| true);
    nodes[0].wipe().unwrap();
    let restore = |config: &str| run(&["restore", text(&backup), config, "--yes"]);
    assert_fails(&restore(&nodes[0].flags[0]), &["remove it on all servers"]);
    let config = configure(&nodes[0], "");
    assert_fails(&restore(&config), &["still runs at", &nodes[1].peer]);
    nodes[1].kill();
    assert_succeeds(&restore(&config), &[&nodes[1].peer]);
}
