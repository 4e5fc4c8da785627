//! Renders the tree's Markdown files with mdBook, in the site's folder `manual`.
//!
//! The lists in [`CONTENTS`] give the chapters, and the other files follow them. Links to
//! anything but documents and images lead to [`sources`].

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};

use super::{sources, tools, write};
use crate::run::{output, run};

const CONTENTS: &str = "docs/contents.md";

pub(super) fn build(root: &Path, out: &Path) -> Result<()> {
    let root = root.canonicalize()?;
    let book = tempfile::tempdir()?;
    let text_folder = book.path().join("src");
    let mut summary = summary(&fs::read_to_string(root.join(CONTENTS))?)?;
    let git = ["-c", "safe.directory=*", "ls-files", "*.md", "docs/images"];
    for path in output(Command::new("git").args(git).current_dir(&root))?.lines() {
        if !path.ends_with(".md") {
            write(&text_folder.join(path), fs::read(root.join(path))?)?;
            continue;
        }
        let text = fs::read_to_string(root.join(path))?;
        if !summary.contains(&format!("]({path})")) {
            let title = text.lines().find_map(|line| line.strip_prefix("# ")).unwrap_or(path);
            summary.push_str(&format!("- [{title}]({path})\n"));
        }
        write(&text_folder.join(path), link_sources(&root, path, &text, out)?)?;
    }
    write(&text_folder.join("SUMMARY.md"), summary)?;
    for file in ["book.toml", "home.js"] {
        fs::copy(root.join("site/manual").join(file), book.path().join(file))?;
    }
    let mut mdbook = Command::new(tools::mdbook(&root)?);
    run(mdbook.arg("build").arg(book.path()).arg("--dest-dir").arg(out.join("manual")))
}

/// Turns each section of the contents into a part of the book, and each list item into a chapter.
fn summary(contents: &str) -> Result<String> {
    let mut summary = "# Summary\n\n[Overview](README.md)\n".to_owned();
    for line in contents.lines() {
        if let Some(part) = line.strip_prefix("## ") {
            summary.push_str(&format!("\n# {part}\n\n"));
        } else if line.starts_with("- ") {
            let parts = line.split_once(".md): ");
            let (link, _) = parts.with_context(|| format!("{CONTENTS} has no page in: {line}"))?;
            // The summary is one folder above the contents.
            let link = link.replace("](", "](docs/").replace("docs/../", "");
            summary.push_str(&format!("{link}.md)\n"));
        }
    }
    Ok(summary + "\n# Other\n\n")
}

/// Publishes the source files that `document` links to, and returns its text with their addresses.
fn link_sources(root: &Path, document: &str, text: &str, out: &Path) -> Result<String> {
    let mut parts: Vec<String> = text.split("](").map(str::to_owned).collect();
    for part in parts.iter_mut().skip(1) {
        let link = part.split([')', ' ', '#']).next().unwrap_or_default();
        if link.is_empty() || link.contains("://") || link.ends_with(".md") {
            continue;
        }
        let file = root.join(document).with_file_name(link).canonicalize();
        let file = file.with_context(|| format!("{document} links to {link}"))?;
        let path = file.strip_prefix(root)?;
        if !path.starts_with("docs/images") {
            sources::publish(root, path, out)?;
            let top = "../".repeat(document.split('/').count());
            part.replace_range(..link.len(), &format!("{top}{}.html", sources::page_name(path)));
        }
    }
    Ok(parts.join("]("))
}

#[cfg(test)]
mod tests {
    #[test]
    fn contents_give_the_chapters() {
        let contents = std::fs::read_to_string(crate::run::workspace_root().join(super::CONTENTS));
        let summary = super::summary(&contents.unwrap()).unwrap();
        assert!(summary.contains("# Internals\n\n- [Architecture](docs/architecture.md)\n"));
        assert!(summary.contains("- [Contributing](CONTRIBUTING.md)\n"));
        assert!(super::summary("- [Examples](../crates/client/examples): not a page").is_err());
    }
}
