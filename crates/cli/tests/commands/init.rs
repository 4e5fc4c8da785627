//! `kvraft init` with wrong input, repeated commands and lost disks. `production.rs` follows the
//! guides.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::{Command, Output},
};

use kvraft_client::TlsSettings;
use kvraft_launcher::{Guard, Log};

use crate::{
    evidence::wait_for,
    nodes::{KVRAFT, assert_fails, assert_succeeds, block_on, combined, folder, spawn, success},
    shell::repository_path,
};

/// The cluster's folder `prod`, and a root directory for each machine.
struct Site {
    root: PathBuf,
    /// The first port of each of the servers `a` to `d`.
    ports: BTreeMap<&'static str, u16>,
    running: BTreeMap<&'static str, Guard>,
}

impl Site {
    fn new(names: &[&str]) -> Self {
        let ports = ["a", "b", "c", "d"].map(|name| (name, kvraft_ports::free_ports(3).unwrap()));
        let site = Self { root: folder("init"), ports: ports.into(), running: BTreeMap::new() };
        let servers: Vec<_> = names.iter().map(|name| site.server(name)).collect();
        success(&site.run(&format!("init prod {}", servers.join(" "))));
        site
    }

    /// Sets up a cluster, and waits until it has stored a key.
    fn started(names: &[&'static str]) -> Self {
        let mut site = Self::new(names);
        for name in names {
            success(&site.install(name, "--new-cluster"));
            site.start(name);
        }
        site.wait("put first 1", names[0], "OK");
        site
    }

    fn server(&self, name: &str) -> String {
        format!("{name}=127.0.0.1:{}", self.ports[name])
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(KVRAFT);
        command.args(line.split_whitespace()).current_dir(&self.root);
        command
    }

    fn run(&self, line: &str) -> Output {
        self.command(line).output().unwrap()
    }

    fn shell(&self, script: &str) -> String {
        success(&Command::new("sh").args(["-ec", script]).current_dir(&self.root).output().unwrap())
    }

    /// Copies a folder to the machine of the same name, and installs it.
    fn install(&self, name: &str, flags: &str) -> Output {
        self.shell(&format!("mkdir -p {name}; cp -r prod/{name} {name}/"));
        self.install_on(name, &format!("{name}/{name} {flags}"))
    }

    fn install_on(&self, machine: &str, arguments: &str) -> Output {
        let user = self.shell("id -un");
        self.run(&format!("init install {arguments} --root {machine} --owner {user}"))
    }

    fn server_command(name: &str) -> String {
        format!(
            "server --config {name}/etc/kvraft/server.toml --data-dir {name}/var/lib/kvraft/data"
        )
    }

    fn start(&mut self, name: &'static str) {
        let process = spawn(&mut self.command(&Self::server_command(name)), &self.root.join("log"));
        self.running.insert(name, process);
    }

    fn lose_disk(&mut self, name: &str) {
        self.running.remove(name);
        self.shell(&format!("rm -r {name}/var"));
    }

    /// Runs a command against one server, with the certificate and key `prod/{stem}.*`.
    fn run_as(&self, stem: &str, line: &str, server: &str) -> Output {
        let port = self.ports[server];
        self.run(&format!(
            "{line} --endpoints https://127.0.0.1:{port} --cacert prod/admin/ca.crt \
             --cert prod/{stem}.crt --key prod/{stem}.key"
        ))
    }

    fn wait_for_output(&self, expected: &str, run: impl Fn() -> Output) -> Output {
        wait_for(&Log::new(self.root.join("log")), || match run() {
            output if combined(&output).contains(expected) => Ok(output),
            output => Err(combined(&output)),
        })
    }

    /// Repeats a command as root until it prints `expected`.
    fn wait(&self, line: &str, server: &str, expected: &str) {
        self.wait_for_output(expected, || self.run_as("admin/root", line, server));
    }

    /// Waits until these servers are the only members and all vote, and returns their ids.
    fn wait_for_voters(&self, names: &[&str]) -> BTreeMap<String, u64> {
        wait_for(&Log::new(self.root.join("log")), || {
            let output = self.run_as("admin/root", "member list -w json", names[0]);
            let list: serde_json::Value =
                serde_json::from_slice(&output.stdout).unwrap_or_default();
            let members = list["members"].as_array().cloned().unwrap_or_default();
            let voters = members.iter().filter(|member| member["isLearner"] != true);
            let voters =
                voters.filter_map(|it| Some((it["name"].as_str()?.into(), it["ID"].as_u64()?)));
            let ids: BTreeMap<String, u64> = voters.collect();
            let is_complete = ids.keys().eq(names) && members.len() == names.len();
            if is_complete { Ok(ids) } else { Err(combined(&output)) }
        })
    }

    /// The contents of all files below `folder`. Asserts that they are private.
    fn private_files(&self, folder: &str) -> BTreeMap<PathBuf, String> {
        let mut files = BTreeMap::new();
        for path in self.shell(&format!("find {folder}")).lines().map(Path::new) {
            let metadata = self.root.join(path).metadata().unwrap();
            assert_eq!(metadata.permissions().mode() & 0o077, 0, "{}", path.display());
            if metadata.is_file() {
                files.insert(path.into(), fs::read_to_string(self.root.join(path)).unwrap());
            }
        }
        files
    }
}

#[test]
fn invalid_names_and_addresses_create_nothing() {
    let site = Site::new(&["a"]);
    for (arguments, expected) in [
        ("new", "NAME=HOST"),
        ("new 10.0.0.1", "expected NAME=HOST"),
        ("new admin=h", "reserved"),
        ("new root=h", "reserved"),
        ("new ../x=h", "starts with a letter"),
        ("new 1=h", "starts with a letter"),
        ("new a=", "neither an IP address nor a host name"),
        ("new a=10.0.0.256", "neither an IP address nor a host name"),
        ("new a=h\"x", "neither an IP address nor a host name"),
        ("new a=-h", "neither an IP address nor a host name"),
        ("new a=https://h", "without a scheme"),
        ("new a=[::]:2379", "cannot connect to ::"),
        ("new a=h:65534", "from 1 to 65533"),
        ("new a=h a=i", "the same name"),
        ("new a=h b=H:2381", "share a port"),
        ("new a=127.0.0.1 b=h", "loopback"),
        ("new a=a b=b c=c d=d e=e f=f g=g h=h", "at most 7"),
        ("new%i a=h", "cannot name a cluster"),
        ("prod/a a=h", "neither new nor empty"),
        ("prod a=h", "other servers"),
        ("client prod root --prefix x", "reserved"),
        ("client prod web", "--prefix"),
        ("renew prod/a", "not a cluster's folder"),
        ("install prod", "neither a server's folder"),
    ] {
        assert_fails(&site.run(&format!("init {arguments}")), &[expected]);
    }
    assert_eq!(site.shell("ls -A"), "prod\n");
}

#[test]
fn files_are_private_and_never_lost() {
    let site = Site::new(&["a", "b"]);
    let created = site.private_files("prod");
    let repeat = format!("init prod {} {}", site.server("a"), site.server("b"));
    assert_succeeds(&site.run(&repeat), &["unchanged"]);
    assert_eq!(site.private_files("prod"), created);
    let keys = created.iter().filter(|(_, text)| text.contains("PRIVATE KEY"));
    let mut keys: Vec<_> = keys.map(|(_, key)| key).collect();
    keys.sort();
    keys.dedup();
    assert_eq!(keys.len(), 7, "two for the CAs and for each server, and root's, each in one file");
    assert_eq!(site.shell("grep -l PRIVATE prod/a/*"), "prod/a/peer.key\nprod/a/server.key\n");

    site.shell("mkdir a; cp -r prod/a a/; chmod -R a+rX a/a");
    success(&site.install("a", ""));
    site.shell("echo 'leader-priority = 2' | tee -a prod/a/server.toml >>prod/b/server.toml");
    success(&site.install("a", ""));
    site.shell("grep leader-priority a/etc/kvraft/server.toml");
    site.shell("echo 'log-level = \"warn\"' >>a/etc/kvraft/server.toml");
    let before = [site.private_files("prod"), site.private_files("a/etc/kvraft/*")];
    success(&site.run("init renew prod"));
    for _ in 0..2 {
        assert_succeeds(&site.install("a", ""), &["Kept your edited server.toml"]);
    }
    site.shell("grep log-level a/etc/kvraft/server.toml; grep leader-priority prod/b/server.toml");
    site.shell("cmp prod/a/peer.crt a/etc/kvraft/peer.crt");
    let after = [site.private_files("prod"), site.private_files("a/etc/kvraft/*")];
    for (before, after) in before.iter().zip(&after) {
        assert_ne!(before, after);
        assert!(before.values().all(|old| after.values().any(|kept| kept == old)));
    }

    // An interrupted renewal or copy can leave a certificate beside another key.
    site.shell(
        "cp prod/previous/1/a/peer.key prod/a; cp prod/previous/1/admin/root.key prod/admin",
    );
    assert_fails(&site.install("a", ""), &["peer.key"]);
    assert_fails(&site.install("admin", ""), &["root.key"]);
    assert_eq!(site.private_files("a/etc/kvraft/*"), after[1]);
    success(&site.run("init renew prod"));
    success(&site.install("a", ""));
    success(&site.install("admin", ""));

    success(&site.run("init other a=localhost"));
    assert_fails(&site.install_on("admin", "other/admin"), &["backs up another cluster"]);
}

#[test]
fn each_certificate_has_only_its_own_access_from_the_first_request_on() {
    let mut site = Site::new(&["a", "b"]);
    // This certificate has no user.
    site.shell("mkdir -p prod/clients/early");
    success(&site.run("init renew prod"));
    for name in ["a", "b"] {
        success(&site.install(name, "--new-cluster"));
    }
    // The first server restarts before the cluster has formed, and after it has used its permission.
    site.start("a");
    let marker = site.root.join("a/var/lib/kvraft/data/new-cluster.pending");
    let is_used = || if marker.exists() { Err("the marker remains".to_owned()) } else { Ok(()) };
    wait_for(&Log::new(site.root.join("log")), is_used);
    site.running.clear();
    site.start("a");
    site.start("b");
    site.wait_for_output("permission denied", || {
        let output = site.run_as("clients/early/early", "put key value", "a");
        assert_fails(&output, &[]);
        output
    });

    for _ in 0..2 {
        success(&site.run("init client prod web --prefix web/ --read-prefix shared/"));
    }
    let as_web = |line| site.run_as("clients/web/web", line, "a");
    site.wait_for_output("OK", || as_web("put web/key value"));
    success(&as_web("get shared/key --command-timeout 4m"));
    for line in ["put shared/key value", "get other", "user list"] {
        site.wait_for_output("permission denied", || as_web(line));
    }
    for stem in ["b/server", "b/peer"] {
        site.wait_for_output("certificate", || {
            let output = site.run_as(stem, "member list --command-timeout 500ms", "a");
            assert_fails(&output, &[]);
            output
        });
    }
    let ask_peer_port = |stem: &str| {
        let tls = TlsSettings {
            trusted_ca_file: Some(site.root.join("prod/a/peer-ca.crt")),
            cert_file: Some(site.root.join(format!("prod/{stem}.crt"))),
            key_file: Some(site.root.join(format!("prod/{stem}.key"))),
            ..TlsSettings::default()
        };
        block_on(kvraft_server::ask_members(&format!("127.0.0.1:{}", site.ports["a"] + 1), &tls))
    };
    wait_for(&Log::new(site.root.join("log")), || ask_peer_port("b/peer"));
    for stem in ["admin/root", "clients/web/web", "b/server"] {
        assert!(ask_peer_port(stem).is_err(), "{stem}");
    }
}

#[test]
fn installing_again_brings_back_no_empty_voter_and_no_second_cluster() {
    let names = ["a", "b", "c"];
    let mut site = Site::started(&names);
    let before = site.wait_for_voters(&names);
    assert_succeeds(&site.install("a", "--new-cluster"), &["A running server"]);
    assert_fails(&site.install_on("a", "prod/b"), &["the data of another server"]);
    // The system is reinstalled, and the data volume survives.
    site.shell("mv a/etc a/etc.old");
    assert_fails(&site.install_on("a", "prod/b"), &["the data of another server"]);
    success(&site.install("a", ""));

    // The administrator's folder still permits founding, but the peers know better.
    site.lose_disk("c");
    assert_fails(&site.install_on("c", "c/c --new-cluster"), &["cannot found a cluster"]);
    success(&site.install("c", "--new-cluster"));
    site.start("c");
    site.wait("get first", "c", "first\n1");
    assert_ne!(site.wait_for_voters(&names)["c"], before["c"]);

    success(&site.run("init client prod web --prefix web/"));
    for name in names {
        site.lose_disk(name);
        assert_fails(&site.install(name, "--new-cluster"), &["cannot found a cluster"]);
        success(&site.install(name, ""));
        let check = format!("{} --check-config", Site::server_command(name));
        assert_succeeds(&site.run(&check), &["this server joins the cluster"]);
    }
}

#[test]
fn unreadable_data_is_not_reported_as_foreign() {
    let site = Site::new(&["a"]);
    site.shell("mkdir -p a/var/lib/kvraft/data; echo damaged >a/var/lib/kvraft/data/identity");
    assert_fails(&site.install("a", "--new-cluster"), &["cannot identify the data"]);
    site.shell("test ! -e a/etc");
}

#[test]
fn server_and_backup_run_as_different_users_of_the_package() {
    let site = Site::new(&["a"]);
    let users = fs::read_to_string(repository_path("packaging/debian/kvraft.sysusers")).unwrap();
    let user_of = |unit: PathBuf| {
        let unit = fs::read_to_string(unit).unwrap();
        let user = unit.lines().find_map(|line| line.strip_prefix("User=")).unwrap();
        assert!(users.contains(&format!("u {user} ")), "{user}");
        user.to_owned()
    };
    let server = user_of(repository_path("packaging/kvraft.service"));
    let backup = user_of(site.root.join("prod/admin/kvraft-backup.service"));
    assert_ne!(server, backup);

    // This `id` knows no user, so that the error names the default owner.
    site.shell("mkdir bin; ln -s /bin/false bin/id");
    for (folder, user) in [("a", server), ("admin", backup)] {
        let mut install = site.command(&format!("init install prod/{folder} --root machine"));
        let output = install.env("PATH", site.root.join("bin")).output().unwrap();
        assert_fails(&output, &[&format!("the user {user:?} does not exist")]);
    }
    success(&site.install_on("machine", "prod/a"));
    let shared = site.root.join("machine/etc/kvraft").metadata().unwrap();
    assert_eq!(shared.permissions().mode() & 0o777, 0o755);
}

#[test]
fn one_owner_for_the_server_and_the_backup_is_reported_in_either_order() {
    let site = Site::new(&["a"]);
    for (machine, first, second) in [("one", "a", "admin"), ("two", "admin", "a")] {
        success(&site.install_on(machine, &format!("prod/{first}")));
        let output = site.install_on(machine, &format!("prod/{second}"));
        assert_succeeds(&output, &[]);
        assert!(combined(&output).contains("can read root's key"), "{}", combined(&output));
    }
}

#[test]
fn repeated_new_ca_reports_that_it_keeps_the_cas() {
    let site = Site::new(&["a"]);
    success(&site.run("init renew prod --new-ca"));
    let before = site.private_files("prod/ca");
    assert_succeeds(&site.run("init renew prod --new-ca"), &["creates no further CAs"]);
    assert_eq!(site.private_files("prod/ca"), before);
}

#[test]
fn expired_permission_founds_no_cluster() {
    let site = Site::new(&["a", "b"]);
    let check = format!("{} --check-config", Site::server_command("a"));
    let data_dir = "a/var/lib/kvraft/data";
    // The marker was hidden under a mount point for two hours, or the clock was reset.
    for offset in ["- 7200", "+ 7200"] {
        success(&site.install("a", "--new-cluster"));
        success(&site.install_on("a", "a/a --new-cluster"));
        assert_eq!(site.shell(&format!("ls -A {data_dir}")), "new-cluster.pending\n");
        assert_succeeds(&site.run(&check), &["founds an empty cluster"]);

        site.shell(&format!("echo $(($(date +%s) {offset})) >{data_dir}/new-cluster.pending"));
        assert_succeeds(&site.run(&check), &["this server joins the cluster"]);
        assert_fails(&site.install_on("a", "a/a --new-cluster"), &["cannot found a cluster"]);
    }
}

#[test]
fn single_server_grows_and_outlives_its_first_member() {
    let mut site = Site::started(&["a"]);
    let add = |site: &Site, name, flags| {
        site.run(&format!("init add prod {} {flags}", site.server(name)))
    };
    assert_fails(&add(&site, "b", "--replace x"), &["no server has that name"]);
    assert_fails(&site.run("init add prod a=localhost"), &["--replace a"]);
    for (name, members) in [("b", &["a", "b"][..]), ("c", &["a", "b", "c"])] {
        // An interrupted command has changed the cluster, but not the folder.
        site.shell("cp prod/cluster.toml plan");
        success(&add(&site, name, ""));
        site.shell(&format!("cp plan prod/cluster.toml; rm -r prod/{name}"));
        success(&add(&site, name, ""));
        assert_fails(&site.install(name, "--new-cluster"), &["cannot found a cluster"]);
        success(&site.install(name, ""));
        site.start(name);
        site.wait_for_voters(members);
    }

    site.running.remove("a");
    site.wait("put second 2", "b", "OK");
    for _ in 0..2 {
        site.wait_for_output("The cluster has a member", || add(&site, "d", "--replace a"));
    }
    success(&site.install("d", ""));
    site.start("d");
    let before = site.wait_for_voters(&["b", "c", "d"]);

    // The settings of `c` still list `a`, and not `d`.
    site.lose_disk("c");
    site.start("c");
    site.wait("get first", "c", "first\n1");
    assert_ne!(site.wait_for_voters(&["b", "c", "d"])["c"], before["c"]);

    success(&site.run("init renew prod --new-ca"));
    for name in ["b", "c"] {
        success(&site.install(name, ""));
    }
    let drop_old = || site.run("init renew prod --drop-old-ca --command-timeout 2s");
    assert_fails(&site.wait_for_output("server d is down, or does not use", drop_old), &[]);
    // The restarted server presents only the new CA's certificates to `d`.
    site.running.remove("c");
    site.running.remove("b");
    site.start("b");
    site.wait("put third 3", "b", "OK");
}
