//! An investigator's questions, with the packaged service's log file and the chart's standard output.

use std::{fs, path::PathBuf, process::Command};

use crate::{
    nodes::{
        KVRAFT, Node, TEST_TIME_MAX, block_on, client_builder, found, nodes, run_with_input, spawn,
        stderr, success, text,
    },
    secure::Files,
};

/// The caller that presents the certificate of [`Files`].
const CERTIFICATE: &str = "(certificate me)";

/// A server that requires certificates, but has no users.
struct Site {
    node: Node,
    files: Files,
    /// The log file, or `None` for standard output.
    file: Option<PathBuf>,
}

impl Site {
    fn start(name: &str, has_file: bool) -> Self {
        let mut nodes = nodes(name, 1);
        let files = Files::write(nodes[0].data.parent().unwrap());
        let file = has_file.then(|| nodes[0].data.with_extension("audit"));
        let destination = file.as_deref().map_or("stdout", text);
        let flags = &mut nodes[0].flags;
        flags.push(format!("--set=audit-log={destination}"));
        flags.push(r#"--set=audit-log-reads=["tokens/", "secrets/"]"#.to_owned());
        flags.extend(files.server_flags().map(str::to_owned));
        found(&mut nodes, &[]);
        Self { node: nodes.remove(0), files, file }
    }

    fn run(&self, line: &str) -> String {
        let arguments = Vec::from_iter(line.split(' ').chain(self.files.client_flags()));
        self.node.wait(&arguments, |_| true)
    }

    fn log(&self) -> String {
        let read = |path| fs::read_to_string(path).unwrap();
        self.file.as_ref().map_or_else(|| self.node.log(), read)
    }

    /// Waits until the first rows of `who` have the expected texts, and returns its warnings.
    fn expect(&self, arguments: &str, expected: &[&str]) -> String {
        let arguments = Vec::from_iter(["who"].into_iter().chain(arguments.split(' ')));
        self.node.wait_for(|| {
            let log = self.log();
            let output =
                run_with_input(&[&arguments[..], &["--from", "-"]].concat(), log.as_bytes());
            let table = String::from_utf8_lossy(&output.stdout).into_owned();
            let mut rows = table.lines().filter(|line| line.starts_with('│')).skip(1);
            let is_next = |text: &&str| rows.next().is_some_and(|row| row.contains(text));
            expected.iter().all(is_next).then(|| stderr(&output)).ok_or(table + &log)
        })
    }

    fn grant_lease(&self, ttl: &str) -> String {
        let granted = self.run(&format!("lease grant {ttl}"));
        granted.split_whitespace().find(|word| word.len() >= 12).unwrap().to_owned()
    }
}

#[test]
fn log_shows_who_read_a_key_and_why_it_is_gone() {
    for (name, has_file) in [("audit-service", true), ("audit-chart", false)] {
        let site = Site::start(name, has_file);
        site.run("put secrets/db v");
        site.run("get secrets/db");
        site.run("get secrets/ --prefix --keys-only");
        site.run("del secrets/db");
        site.expect("secrets/db --reads", &["list keys in a range", "read values"]);
        site.expect("secrets/db --reads", &[CERTIFICATE, CERTIFICATE]);
        site.expect("secrets/db", &["delete", CERTIFICATE]);

        let lease = site.grant_lease("600");
        site.run(&format!("put revoked v --lease {lease}"));
        site.run(&format!("lease revoke {lease}"));
        site.expect("revoked", &[" revoked ┆ revoked", "put"]);
        site.expect("revoked", &[CERTIFICATE]);

        // The put may come too late on a busy machine.
        site.node.wait_for(|| {
            let lease = site.grant_lease("2");
            let put = ["put", "expired", "v", "--lease", &lease];
            let output = site.node.execute(&[&put[..], &site.files.client_flags()].concat());
            output.status.success().then_some(()).ok_or_else(|| stderr(&output))
        });
        let warnings = site.expect("expired", &[" expired ┆ expired", "put"]);
        assert!(!warnings.contains("restore") && !warnings.contains("crashes"), "{warnings}");
    }
}

#[test]
fn changes_after_a_restore_are_the_newest() {
    let mut site = Site::start("audit-restore", true);
    let backup = site.node.data.with_extension("db");
    site.run("put k 1");
    site.run(&format!("backup {}", text(&backup)));
    site.run("put k 2");
    site.run("put k 3");
    site.node.take_process().unwrap().stop("TERM", TEST_TIME_MAX).unwrap();
    fs::remove_dir_all(&site.node.data).unwrap();
    let node = &site.node;
    let mut restore = Command::new(KVRAFT);
    restore.args(["restore", text(&backup), "--data-dir", text(&node.data), "--name", &node.name]);
    restore.arg(format!("--initial-cluster={}={}", node.name, node.peer));
    success(&restore.output().unwrap());
    site.node.start(&[]);
    site.run("del k");
    let warnings = site.expect("k", &["delete", "put", "put", "put"]);
    assert!(warnings.contains("span a restore"), "{warnings}");
    site.expect("k --reads", &["snapshot"]);
}

#[test]
fn own_commands_cause_no_denial_and_an_idle_backup_no_lines() {
    let mut nodes = nodes("audit-quiet", 1);
    let path = nodes[0].data.with_extension("audit");
    found(&mut nodes, &[&format!("--set=audit-log={}", text(&path)), "--set=bcrypt-cost=4"]);
    let node = &mut nodes[0];
    node.put("k", "v");
    let login = ["--user=root:r", "--command-timeout=60s"];
    for line in ["user add root:r", "auth enable", "status", "top", "who k --prefix", "usage"] {
        success(&node.execute(&Vec::from_iter(line.split(' ').chain(login))));
    }
    success(&node.execute(&["status", "-w", "simple"]));

    let backups = node.data.with_extension("backups");
    let mut backup = Command::new(KVRAFT);
    backup.args(["backup", "--continuous", text(&backups), "--endpoints", &node.client]);
    let _backup = spawn(backup.args(login), &node.data.with_extension("out"));
    node.wait_for_text("Maintenance/Snapshot", || fs::read_to_string(&path).unwrap());
    block_on(async {
        let client = client_builder(&node.client).user("root", "r").build().unwrap();
        let full = client.backup_metadata(0).await.unwrap();
        let index = kvraft_kv::MetadataUpdate::decode(full.update).unwrap().index;
        for _ in 0..50 {
            client.backup_metadata(index.0).await.unwrap();
        }
    });
    node.take_process().unwrap().stop("TERM", TEST_TIME_MAX).unwrap();
    let log = fs::read_to_string(&path).unwrap();
    assert!(!log.contains("denied"), "{log}");
    assert!((2..10).contains(&log.matches("Backup/Metadata").count()), "{log}");
}
