//! Gives each command a backup that it refuses, and follows the advice as it is printed.

use std::fs;

use super::{BASE, CHANGES, Site};
use crate::nodes::{Node, TEST_TIME_MAX, cluster, nodes, spawn};

const LATE: &str = "2100-01-01T00:00:00Z";

#[derive(Clone, Copy, Debug)]
enum Problem {
    NoChecksum,
    BaseWithoutChecksum,
    TruncatedChanges,
    NoChanges,
    NoWal,
    DataDirectory,
}

impl Problem {
    const ALL: [Self; 6] = [
        Self::NoChecksum,
        Self::BaseWithoutChecksum,
        Self::TruncatedChanges,
        Self::NoChanges,
        Self::NoWal,
        Self::DataDirectory,
    ];

    /// Returns a site whose source has this problem, under a name that needs quotes.
    fn create(self, original: &Site) -> Site {
        let source = match self {
            Self::NoChecksum => "saved.db",
            Self::NoWal => "etcd",
            Self::DataDirectory => "stopped",
            _ => "saved",
        };
        let site = original.copy(source);
        let shorten = |name| site.edit(name, |bytes| bytes.truncate(bytes.len() - 10));
        match self {
            Self::NoChecksum => shorten(source),
            Self::BaseWithoutChecksum => shorten(BASE),
            Self::TruncatedChanges => shorten(CHANGES),
            Self::NoChanges => fs::remove_file(site.0.join(CHANGES)).unwrap(),
            Self::NoWal => fs::remove_dir_all(site.0.join("etcd/member/wal")).unwrap(),
            Self::DataDirectory => {}
        }
        fs::rename(site.0.join(source), site.0.join("my backup")).unwrap();
        site
    }
}

/// Returns the word after `start`.
fn word_after<'a>(text: &'a str, start: &str) -> Option<&'a str> {
    text.split_once(start)?.1.split_whitespace().next()
}

/// Removes a flag or a setting, with its value.
fn without_option(line: &str, option: &str) -> String {
    let line = line.replace(&format!("{option} "), &format!("{option}="));
    let is_option =
        |word: &str| word.trim_start_matches("--set=").starts_with(&format!("{option}="));
    Vec::from_iter(line.split(' ').filter(|word| !is_option(word))).join(" ")
}

/// Runs a command, and follows each refusal until it succeeds.
fn follow(site: &Site, mut line: String, run: &dyn Fn(&str) -> Result<String, String>) -> String {
    for _ in 0..4 {
        let refusal = match run(&line) {
            Ok(output) => return output,
            Err(refusal) => refusal,
        };
        println!("{line}\n{refusal}");
        let commands = Vec::from_iter(refusal.split('`').skip(1).step_by(2));
        for command in &commands {
            follow(site, (*command).to_owned(), &|line| attempt(site, line));
        }
        for start in ["instead of ", ", without ", ", remove "] {
            if let Some(option) = word_after(&refusal, start) {
                line = without_option(&line, option);
            }
        }
        if let Some(file) = word_after(&refusal, "`kvraft export ") {
            line = line.replace("'my backup'", file);
        } else if !commands.is_empty() {
            // The advised command replaces this one.
            return String::new();
        } else if let Some(flag) = word_after(&refusal, " add ") {
            line = format!("{line} {flag}");
        } else if let Some(setting) = word_after(&refusal, ", set ") {
            line = format!("{line} --set={setting}");
        } else if let Some(flag) = word_after(&refusal, ", use ") {
            line = format!("{line} {flag} {}", word_after(&refusal, flag).unwrap());
        }
    }
    panic!("the advice does not lead to success: {line}");
}

fn attempt(site: &Site, line: &str) -> Result<String, String> {
    match site.run(line) {
        (Some(0), output) => Ok(output),
        (Some(1), output) => Err(output),
        (code, output) => panic!("{line}: exit code {code:?}: {output}"),
    }
}

/// Returns the log of a server that has served a write, or else its last line.
fn attempt_start(site: &Site, line: &str, node: &Node) -> Result<String, String> {
    let log = tempfile::NamedTempFile::new().unwrap();
    let read_log = || fs::read_to_string(&log).unwrap();
    let mut server = spawn(&mut site.command(line), log.path());
    let has_exited = node.wait_for(|| match server.child.try_wait().unwrap() {
        Some(_) => Ok(true),
        None => read_log().contains("restored the backup").then_some(false).ok_or_else(read_log),
    });
    if has_exited {
        return Err(read_log().lines().last().unwrap().to_owned());
    }
    node.put("new", "1");
    Ok(read_log())
}

#[test]
fn advice_works_for_the_command_that_prints_it() {
    let source = cluster("advice-source", 1).remove(0);
    let original = Site::with_backups(&source);
    original.succeed("kvraft restore saved.db --data-dir stopped");
    let node = nodes("advice-restored", 1).remove(0);
    let server = format!(
        "server --data-dir data --name a --listen-client {} --listen-peer {1} \
         --initial-cluster a={1} --initial-cluster-token t --set=restore-from=",
        node.client, node.peer
    );
    let revert =
        format!("revert key --dry-run --command-timeout 4m --endpoints {} --from ", source.client);
    for (command, time_option) in [
        ("restore --data-dir data ", None),
        ("restore --data-dir data ", Some("--at")),
        (&server, Some("--set=restore-at")),
        (&revert, Some("--at")),
        ("usage --from ", None),
        ("backup --verify ", None),
    ] {
        for problem in Problem::ALL {
            let site = problem.create(&original);
            let time = time_option.map(|option| format!("{option}={LATE}")).unwrap_or_default();
            let line = format!("kvraft {command}'my backup' {time}");
            let run = |line: &str| match command == server {
                true => attempt_start(&site, line, &node),
                false => attempt(&site, line),
            };
            assert!(run(&line).is_err(), "{problem:?}: {line}");
            let output = follow(&site, line, &run);
            let is_restore = command.contains("restore");
            assert!(!is_restore || output.contains("The data ends at revision"), "{output}");
        }
    }
    let site = Problem::NoWal.create(&original);
    let output = site.succeed("kvraft import 'my backup' --skip-wal --skip-v2");
    assert!(output.contains("Warning: etcd's WAL was left out"), "{output}");
}

#[test]
fn backup_continues_once_its_damaged_file_is_moved_away() {
    let server = cluster("advice-backup", 1).remove(0);
    let original = Site::with_backups(&server);
    let line = format!("kvraft backup --continuous saved --endpoints {}", server.client);
    for name in [BASE, CHANGES] {
        let site = original.copy("saved");
        site.edit(name, |bytes| bytes[30..].fill(1));
        let refusal = site.refuse(&line);
        let is_named = refusal.contains(name.trim_start_matches("saved/"));
        assert!(is_named && refusal.contains("Move the damaged file away"), "{refusal}");
        site.succeed(&format!("mv {name} ."));
        let log = site.0.join("log");
        let mut backup = spawn(&mut site.command(&line), &log);
        server.wait_for_text("saved from", || fs::read_to_string(&log).unwrap());
        backup.stop("TERM", TEST_TIME_MAX).unwrap();
        assert!(site.succeed("kvraft restore saved").contains("ends at revision 6, as of"));
    }
}
