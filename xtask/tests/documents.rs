//! Checks that links between documents point to existing files and headings.

use std::path::Path;
use std::process::Command;

#[test]
fn links_lead_somewhere() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the workspace");
    let git = ["-c", "safe.directory=*", "ls-files", "*.md"];
    let listing = Command::new("git").args(git).current_dir(root).output().expect("git runs");
    let listing = String::from_utf8(listing.stdout).expect("names are text");
    assert!(listing.lines().any(|path| path == "README.md"), "git lists the documents: {listing}");
    let mut broken = Vec::new();
    for path in listing.lines() {
        // Treat a file with an uncommitted deletion as empty.
        let text = std::fs::read_to_string(root.join(path)).unwrap_or_default();
        for link in text.split("](").skip(1).filter_map(|rest| rest.split([')', ' ']).next()) {
            if !link.contains("://") && !leads_somewhere(&root.join(path), link) {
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
    let readme = Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("README.md");
    assert!(leads_somewhere(&readme, "#first-steps"));
    assert!(leads_somewhere(&readme, "docs/guides/replacing-etcd.md#with-etcds-flags"));
    for link in ["#no-such-heading", "docs/guides/operations.md#first-steps", "docs/nothing.md"] {
        assert!(!leads_somewhere(&readme, link), "{link}");
    }
}
