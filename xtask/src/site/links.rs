//! Checks that the site's pages link to existing files and anchors, and load nothing from another
//! host. The pages are generated, so every attribute is in double quotes.
//!
//! Not covered: links to other sites, and links that scripts add, which the browser tests follow.

use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};
use kvraft_harness::files_below;

pub(super) fn check(site: &Path) -> Result<()> {
    let site = site.canonicalize()?;
    let mut broken = Vec::new();
    let is_page = |file: &&std::path::PathBuf| file.extension().is_some_and(|it| it == "html");
    for page in files_below(&site)?.iter().filter(is_page) {
        let text = fs::read_to_string(page)?;
        for tag in text.split('<').filter_map(|rest| Some(rest.split_once('>')?.0)) {
            let link = |name| tag.split_once(name)?.1.split('"').next();
            for link in [" href=\"", " src=\""].into_iter().filter_map(link) {
                let is_outbound = tag.starts_with("a ") && link.contains("://");
                if !is_outbound && !link.starts_with("data:") && !exists(&site, page, link) {
                    broken.push(format!("{}: {link}", page.display()));
                }
            }
        }
    }
    ensure!(broken.is_empty(), "these links are not within the site:\n{}", broken.join("\n"));
    Ok(())
}

fn exists(site: &Path, page: &Path, link: &str) -> bool {
    let (address, anchor) = link.split_once('#').unwrap_or((link, ""));
    let file = match address.split('?').next().unwrap_or_default() {
        "" => page.to_owned(),
        path => page.with_file_name(path),
    };
    let has_anchor = |text: String| text.contains(&format!(" id=\"{anchor}\""));
    file.canonicalize().is_ok_and(|file| file.starts_with(site) && file.is_file())
        && (anchor.is_empty() || fs::read_to_string(file).is_ok_and(has_anchor))
}

#[cfg(test)]
mod tests {
    #[test]
    fn missing_targets_and_foreign_resources_are_rejected() {
        let site = tempfile::tempdir().unwrap();
        for (html, is_valid) in [
            (r#"<a id="x" href="a.html?q#x"><a href="https://example.com/">"#, true),
            (r#"<a href="a.html#x">"#, false),
            (r#"<a href="b.html">"#, false),
            (r#"<a href="/a.html">"#, false),
            (r#"<img src="https://example.com/a.png">"#, false),
            (r#"<link href="https://example.com/a.css">"#, false),
        ] {
            std::fs::write(site.path().join("a.html"), html).unwrap();
            assert_eq!(super::check(site.path()).is_ok(), is_valid, "{html}");
        }
    }
}
