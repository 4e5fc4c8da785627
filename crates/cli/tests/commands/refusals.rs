//! Tests that a refused backup, restore, import, export or recovery has changed no file.

mod advice;

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use kvraft_base::Prng;

use crate::{
    fixtures::{ETCD_3_4, write_etcd_data},
    nodes::{KVRAFT, Node, TEST_TIME_MAX, cluster, folder, found, spawn},
};

const BASE: &str = "saved/base-00000000000000000002.db";
const CHANGES: &str = "saved/changes-00000000000000000002.log";

/// A working directory.
struct Site(PathBuf);

#[derive(PartialEq, Eq)]
enum Entry {
    Folder,
    File(Vec<u8>),
    Link(PathBuf),
    Special,
}

impl Site {
    /// Creates the continuous backup `saved` and the snapshot `saved.db`, which end at revision 6,
    /// and an etcd data directory with v2 keys.
    fn with_backups(server: &Node) -> Self {
        let site = Self(folder("refusals"));
        let log = folder("refusals-log").join("log");
        let target = format!("--endpoints {} --command-timeout 4m", server.client);
        let line = format!("kvraft backup --continuous saved {target}");
        let mut backup = spawn(&mut site.command(&line), &log);
        server.wait_for_text("saved from", || fs::read_to_string(&log).unwrap());
        for revision in 3..=6 {
            site.succeed(&format!("kvraft put key value-{revision} {target}"));
            let verify = || site.run("kvraft backup --verify saved").1;
            server.wait_for_text(&format!("2 to {revision}"), verify);
        }
        backup.stop("TERM", TEST_TIME_MAX).unwrap();
        site.succeed(&format!("kvraft backup saved.db {target}"));
        write_etcd_data(ETCD_3_4, &site.0.join("etcd"));
        site
    }

    /// Returns a new site with copies of these entries.
    fn copy(&self, names: &str) -> Self {
        let copy = Self(folder("refusals-case"));
        self.succeed(&format!("cp -R {names} '{}'", copy.0.display()));
        copy
    }

    fn command(&self, line: &str) -> Command {
        let programs = Path::new(KVRAFT).parent().unwrap().display();
        let mut command = Command::new("sh");
        command.args(["-c", &format!("exec {line}")]).current_dir(&self.0).stdin(Stdio::null());
        command.env("PATH", format!("{programs}:{}", std::env::var("PATH").unwrap()));
        command
    }

    /// Returns the exit code and the output. A command that is not refused may never end.
    fn run(&self, line: &str) -> (Option<i32>, String) {
        let log = tempfile::NamedTempFile::new().unwrap();
        let status = spawn(&mut self.command(line), log.path()).wait_for_end(TEST_TIME_MAX);
        let output = fs::read_to_string(log).unwrap();
        (status.unwrap_or_else(|error| panic!("{line}: {error}: {output}")).code(), output)
    }

    fn succeed(&self, line: &str) -> String {
        let (code, output) = self.run(line);
        assert_eq!(code, Some(0), "{line}: {output}");
        output
    }

    /// Asserts that the command fails and changes nothing, and returns its output.
    fn refuse(&self, line: &str) -> String {
        let before = entries(&self.0);
        let (code, output) = self.run(line);
        assert_eq!(code, Some(1), "{line}: {output}");
        let after = entries(&self.0);
        for path in before.keys().chain(after.keys()) {
            let is_same = before.get(path) == after.get(path);
            assert!(is_same, "{line} changed {}: {output}", path.display());
        }
        output
    }

    fn write(&self, name: &str, text: &str) {
        let path = self.0.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    fn edit(&self, name: impl AsRef<Path>, change: impl FnOnce(&mut Vec<u8>)) {
        let path = self.0.join(name);
        let mut bytes = fs::read(&path).unwrap();
        change(&mut bytes);
        fs::write(path, bytes).unwrap();
    }

    /// Deletes or truncates a file, or changes its bytes from some offset on.
    fn damage(&self, name: impl AsRef<Path>, prng: &mut Prng) {
        let path = self.0.join(name);
        let size_bytes = path.metadata().unwrap().len().max(1);
        let offset = usize::try_from(prng.below(size_bytes)).unwrap();
        match prng.below(4) {
            0 => fs::remove_file(path).unwrap(),
            1 => self.edit(path, |bytes| bytes[offset..].iter_mut().for_each(|byte| *byte ^= 0x55)),
            _ => self.edit(path, |bytes| bytes.truncate(offset)),
        }
    }
}

fn entries(folder: &Path) -> BTreeMap<PathBuf, Entry> {
    let mut found = BTreeMap::new();
    for path in fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
        let entry = if path.is_symlink() {
            Entry::Link(path.read_link().unwrap())
        } else if path.is_dir() {
            found.extend(entries(&path));
            Entry::Folder
        } else if path.is_file() {
            let mut bytes = fs::read(&path).unwrap();
            // Locking a data directory records the process id.
            if path.ends_with("data/LOCK") {
                bytes.retain(|byte| !byte.is_ascii_digit());
            }
            Entry::File(bytes)
        } else {
            Entry::Special
        };
        found.insert(path, entry);
    }
    found
}

fn cases(count: u32) -> impl Iterator<Item = Prng> {
    let seeds = 0..kvraft_fuzzing::seed_count::<u64>(count);
    seeds.inspect(|seed| println!("seed {seed}")).map(Prng::new)
}

#[test]
fn backup_of_another_cluster_leaves_a_damaged_folder_unchanged() {
    let mut servers = cluster("refusals-backup", 1);
    let original = Site::with_backups(&servers[0]);
    // The new cluster has the same id, and another history.
    servers[0].kill();
    servers[0].wipe().unwrap();
    found(&mut servers, &[]);
    servers[0].put("other", "1");
    let target = format!("--endpoints {} --command-timeout 4m", servers[0].client);
    for mut prng in cases(96) {
        let site = original.copy("saved");
        site.damage(prng.one_of(&[CHANGES, CHANGES, BASE]), &mut prng);
        site.write(prng.one_of(&["saved/base.part", "saved/accounts.part", "saved/notes"]), "mine");
        if prng.chance(1, 2) {
            fs::remove_file(site.0.join("saved/LOCK")).unwrap();
        }
        if prng.chance(1, 3) {
            servers[0].put("key", "other");
        }
        site.refuse(&format!("kvraft backup --continuous saved {target}"));
    }
    for name in ["LOCK", "base.part", "accounts.part", "changes.part"] {
        let site = Site(folder("refusals-foreign"));
        site.write(name, "mine");
        assert!(site.refuse(&format!("kvraft backup --continuous . {target}")).contains(name));
    }
    symlink("missing", original.0.join("link")).unwrap();
    original.succeed("mkfifo pipe");
    for destination in ["saved.db", "link", "pipe --overwrite", "saved --overwrite", "no/a.db"] {
        original.refuse(&format!("kvraft backup {destination} {target}"));
    }
}

#[test]
fn refused_restore_leaves_its_source_and_its_directory_unchanged() {
    let original = Site::with_backups(&cluster("refusals-restore", 1)[0]);
    for mut prng in cases(200) {
        let site = original.copy("saved saved.db");
        let has_leftovers = prng.chance(1, 2);
        if has_leftovers {
            site.write("new/data/restore", "A restore into this directory has not finished.\n");
            site.write("new/data/LOCK", "1\n");
            site.write("new/data/table.new", "rows");
        } else if prng.chance(1, 2) {
            fs::create_dir_all(site.0.join("new/data")).unwrap();
        }
        let source = match prng.below(7) {
            0 => {
                site.damage(prng.one_of(&[BASE, CHANGES]), &mut prng);
                "saved"
            }
            1 => {
                site.damage("saved.db", &mut prng);
                "saved.db"
            }
            2 => prng.one_of(&["saved --revision 99", "saved.db --revision 2", "/dev/null"]),
            3 => "saved --start-revision 3",
            _ => {
                let names = ["restore", "LOCK", "journal/monday", "records/a/b", "table/legs", "a"];
                for _ in 0..prng.between(1, 2) {
                    site.write(&format!("new/data/{}", prng.one_of(&names)), "mine");
                }
                "saved.db"
            }
        };
        site.refuse(&format!("kvraft restore {source} --data-dir new/data"));
    }
    original.refuse("kvraft import etcd --data-dir etcd/new/data");
    original.write(".hidden.restoring/notes", "mine");
    symlink("missing", original.0.join("link")).unwrap();
    for (name, text) in [("copied/restore", ""), ("copied/LOCK", "1\n"), ("copied/table", "mine")] {
        original.write(name, text);
    }
    for data in ["copied", "hidden", "link", "saved", "saved.db"] {
        original.refuse(&format!("kvraft restore saved.db --data-dir {data}"));
    }
}

#[test]
fn refused_export_or_recovery_leaves_a_damaged_directory_unchanged() {
    let mut servers = cluster("refusals-stopped", 2);
    servers.iter_mut().for_each(|server| server.kill());
    let original = Site(folder("refusals-data"));
    original.succeed(&format!("cp -R '{}' data", servers[0].data.display()));
    original.succeed("rm -rf data/flight data/reserve");
    original.write("old.db", "mine");
    for name in ["restore", "member --overwrite", "table.damaged.2"] {
        original.refuse(&format!("kvraft export data/{name} --data-dir data"));
    }
    for mut prng in cases(16) {
        let site = original.copy("data old.db");
        let mut files = Vec::from_iter(entries(&site.0.join("data")).into_keys());
        files.retain(|path| path.is_file() && !path.ends_with("LOCK"));
        site.damage(prng.pick(&files).unwrap(), &mut prng);
        site.write(prng.one_of(&["data/table.new", "data/journal/notes", "data/notes"]), "mine");
        site.refuse("kvraft recover --force-new-cluster --data-dir data");
        let file = prng.one_of(&["old.db", "old.db --salvage", "data/table --overwrite", "no/a"]);
        site.refuse(&format!("kvraft export {file} --data-dir data"));
        site.write("data/table", "damaged");
        site.refuse("kvraft export old.db --overwrite --data-dir data");
        site.refuse("kvraft recover --force-new-cluster --yes --data-dir data");
        fs::remove_dir_all(site.0).unwrap();
    }
}

/// A loop of links stands in for missing permissions, which would not stop root.
#[test]
fn inaccessible_path_is_reported_with_its_cause() {
    let site = Site(folder("refusals-cause"));
    symlink("member", site.0.join("member")).unwrap();
    for command in ["restore --data-dir data", "backup --verify", "usage --from"] {
        for source in ["member/a.db", "."] {
            let output = site.refuse(&format!("kvraft {command} {source}"));
            assert!(output.contains("symbolic links"), "{output}");
        }
    }
}
