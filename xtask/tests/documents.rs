//! Checks that links between documents point to existing files and headings, and that quoted code
//! and commands match their sources.

use std::path::Path;
use std::process::Command;

use kvraft_harness::repository_path;

/// Returns the tracked files that match `pattern`, one on each line. `*` also matches `/`.
fn tracked_files(pattern: &str) -> String {
    let mut git = Command::new("git");
    git.args(["-c", "safe.directory=*", "ls-files", pattern]).current_dir(repository_path("."));
    String::from_utf8(git.output().expect("git runs").stdout).expect("names are text")
}

#[test]
fn paths_that_releases_name_lead_somewhere() {
    let readme = repository_path("README.md");
    let listing = read("testdata/released/documents.txt");
    let links = listing.lines().filter(|line| !line.starts_with('#'));
    let broken: Vec<_> = links.filter(|link| !leads_somewhere(&readme, link)).collect();
    assert!(broken.is_empty(), "released programs and packages name these: {broken:?}");
}

#[test]
fn links_lead_somewhere() {
    let listing = tracked_files("*.md");
    assert!(listing.lines().any(|path| path == "README.md"), "git lists the documents: {listing}");
    let mut broken = Vec::new();
    for path in listing.lines() {
        // Treat a file with an uncommitted deletion as empty.
        let text = std::fs::read_to_string(repository_path(path)).unwrap_or_default();
        for link in text.split("](").skip(1).filter_map(|rest| rest.split([')', ' ']).next()) {
            if !link.contains("://") && !leads_somewhere(&repository_path(path), link) {
                broken.push(format!("{path}: {link}"));
            }
        }
    }
    assert!(broken.is_empty(), "{}", broken.join("\n"));
}

/// Whether the file and heading of a link in `document` exist.
fn leads_somewhere(document: &Path, link: &str) -> bool {
    let (file, heading) = link.split_once('#').unwrap_or((link, ""));
    let target = match file {
        "" => document.to_owned(),
        file => document.with_file_name(file),
    };
    if heading.is_empty() {
        return target.exists();
    }
    let text = std::fs::read_to_string(target).unwrap_or_default();
    text.lines().filter(|line| line.starts_with('#')).any(|line| anchor(line) == heading)
}

/// Returns a heading's anchor. GitHub drops the punctuation and joins the words with hyphens.
fn anchor(line: &str) -> String {
    let words = line.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
    words.chars().filter(|c| c.is_alphanumeric() || "-_".contains(*c)).collect()
}

#[test]
fn a_link_needs_its_heading() {
    let readme = repository_path("README.md");
    assert!(leads_somewhere(&readme, "#run"));
    assert!(leads_somewhere(&readme, "docs/guides/replacing-etcd.md#with-etcds-flags"));
    for link in ["#no-such-heading", "docs/guides/operations.md#first-steps", "docs/nothing.md"] {
        assert!(!leads_somewhere(&readme, link), "{link}");
    }
}

fn read(path: &str) -> String {
    std::fs::read_to_string(repository_path(path)).expect(path)
}

#[test]
fn every_alert_links_to_a_procedure() {
    let rules = read("packaging/alerts.yml");
    let (_, alerts) = rules.split_once("- alert: ").expect("the file has alerts");
    for alert in alerts.split("- alert: ") {
        let link = alert.lines().find_map(|line| line.trim().strip_prefix("runbook: "));
        let exists = link.is_some_and(|link| leads_somewhere(&repository_path("README.md"), link));
        assert!(exists, "the annotation `runbook` is missing or broken in {alert}");
    }
}

/// `cargo xtask check-vm` follows the guide.
#[test]
fn readme_replaces_etcd_with_the_commands_of_the_guide() {
    let readme = read("README.md");
    let section = readme.split("\n## ").find(|it| it.starts_with("Replace etcd"));
    let commands: Vec<_> = section.expect("the section").split('`').skip(1).step_by(2).collect();
    assert!(!commands.is_empty());
    let guide = read("docs/guides/replacing-etcd.md");
    let mut lines = guide.lines();
    for command in commands {
        assert!(lines.any(|line| line.trim() == command), "not the guide's next step: {command}");
    }
}

/// Each excerpt must be in a file that its step links to.
#[test]
fn raft_excerpts_match_the_code() {
    let without_spaces = |text: &str| text.split_whitespace().collect::<String>();
    let page = read("docs/internals/raft.md");
    let parts: Vec<_> = page.split("```").collect();
    assert!(parts.len() > 1, "the page has no excerpt");
    for [text, code] in parts.as_chunks().0 {
        let step = text.trim_end().lines().next_back().expect("text precedes an excerpt");
        let excerpt = without_spaces(code.trim_start_matches("rust"));
        let mut files = step.split("](../../").skip(1).filter_map(|rest| rest.split(')').next());
        assert!(files.any(|file| without_spaces(&read(file)).contains(&excerpt)), "{}", code);
    }
}

#[test]
fn diffs_of_the_first_change_apply() {
    let path = "docs/internals/first-change.md";
    let page = read(path);
    let diffs: Vec<_> = page.split("```").filter_map(|it| it.strip_prefix("diff\n")).collect();
    assert!(!diffs.is_empty(), "the page has no diff");
    for diff in diffs {
        // A reader who follows the page has applied the diff already.
        let is_current = git_can_apply(diff, &[]) || git_can_apply(diff, &["--reverse"]);
        assert!(is_current, "update this diff in {path}:\n{diff}");
    }
}

fn git_can_apply(diff: &str, flags: &[&str]) -> bool {
    let patch = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(patch.path(), diff).expect("the file is writable");
    let mut git = Command::new("git");
    git.args(["-c", "safe.directory=*", "apply", "--check"]).args(flags).arg(patch.path());
    git.current_dir(repository_path(".")).output().expect("git runs").status.success()
}
