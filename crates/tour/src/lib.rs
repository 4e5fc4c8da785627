//! The files of the tour, which `kvraft tour` serves and `cargo xtask site` writes to a folder.
//!
//! Runs without a bug are embedded as plans, which the host simulates with the current code. Runs
//! with a planted bug are embedded as recordings, so no bug is compiled into the program. A
//! recording's times and seed may differ from those of the current code.

pub mod source;

use std::collections::BTreeMap;

use kvraft_trace::run::{Run, site_page};

/// Paths within this crate's folder, and their contents.
const EMBEDDED: &[(&str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/files.rs"));

/// The origin of a file's contents.
pub enum File {
    Stored(Vec<u8>),
    /// The host simulates the plan, and passes the run to [`Plan::encode`].
    Simulated(Plan),
}

/// The plan of a lesson's run.
#[derive(Clone)]
#[non_exhaustive]
pub struct Plan {
    pub name: &'static str,
    pub text: String,
}

impl Plan {
    /// Encodes a run of this plan, with the command that reproduces it.
    #[must_use]
    pub fn encode(&self, mut run: Run) -> Vec<u8> {
        run.title = format!("{}.plan", self.name);
        run.command = format!("kvraft sim --plan {}.plan --html run.html", self.name);
        run.encode()
    }
}

/// Returns the files by their relative URL paths.
#[must_use]
pub fn files() -> BTreeMap<String, File> {
    let mut files = BTreeMap::new();
    for (url_path, contents) in stored_files() {
        files.insert(url_path, File::Stored(contents));
    }
    for plan in plans() {
        files.insert(format!("runs/{}.run", plan.name), File::Simulated(plan));
    }
    files
}

/// Returns the plans in `site/plans`.
pub fn plans() -> impl Iterator<Item = Plan> {
    embedded("site/plans/").filter_map(|(path, contents)| {
        let name = path.strip_suffix(".plan")?;
        Some(Plan { name, text: String::from_utf8_lossy(contents).into_owned() })
    })
}

fn stored_files() -> Vec<(String, Vec<u8>)> {
    let live = "<meta name=\"kvraft-live\">\n";
    let mut files = vec![
        viewer_page("tour", "Tour", ""),
        viewer_page("exercise", "Exercise", live),
        viewer_page("simulator", "Simulator", live),
    ];
    for (path, contents) in embedded("site/public/") {
        files.push((path.to_owned(), contents.to_vec()));
    }
    for (path, contents) in embedded("source/") {
        files.push(text_page(&format!("source/{path}"), contents));
    }
    for (path, contents) in embedded("site/plans/").chain(embedded("site/recordings/")) {
        let url_path = format!("runs/{path}");
        if path.ends_with(".plan") {
            files.push(text_page(&url_path, contents));
        }
        files.push((url_path, contents.to_vec()));
    }
    files
}

/// Lists the files below `folder`, with paths that are relative to it.
fn embedded(folder: &'static str) -> impl Iterator<Item = (&'static str, &'static [u8])> {
    EMBEDDED.iter().filter_map(move |&(path, bytes)| Some((path.strip_prefix(folder)?, bytes)))
}

fn text_page(name: &str, contents: &[u8]) -> (String, Vec<u8>) {
    let page = source::text_page(name, &String::from_utf8_lossy(contents));
    (format!("{name}.html"), page.into_bytes())
}

/// Renders `NAME.html`: the viewer, controlled by `NAME.js` and styled by `NAME.css`.
fn viewer_page(name: &str, title: &str, meta: &str) -> (String, Vec<u8>) {
    let head = format!(
        "{meta}<link rel=\"icon\" href=\"data:,\">\n\
         <link rel=\"stylesheet\" href=\"viewer.css\">\n\
         <link rel=\"stylesheet\" href=\"{name}.css\">\n\
         <script type=\"module\" src=\"{name}.js\"></script>\n"
    );
    (format!("{name}.html"), site_page(title, &head).into_bytes())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn exactly_the_linked_sources_are_embedded() {
        let files = files();
        let mut linked = BTreeSet::new();
        for (lesson, contents) in embedded("site/public/") {
            let literals = str::from_utf8(contents).unwrap().split('"');
            for link in literals.filter(|it| it.starts_with("source/")) {
                let (url_path, anchor) = link.split_once('#').unwrap_or((link, ""));
                let Some(File::Stored(page)) = files.get(url_path) else {
                    panic!("{lesson}: add a symbolic link for {url_path} in crates/tour");
                };
                let has_anchor = str::from_utf8(page).unwrap().contains(&format!("\"{anchor}\""));
                assert!(anchor.is_empty() || has_anchor, "{lesson}: {link} does not exist");
                linked.insert(url_path);
            }
        }
        let sources = files.keys().map(String::as_str).filter(|it| it.starts_with("source/"));
        assert_eq!(linked, BTreeSet::from_iter(sources));
    }

    #[test]
    fn embedded_files_are_small() {
        let size_bytes: usize = EMBEDDED.iter().map(|(_, contents)| contents.len()).sum();
        assert!(size_bytes < 512 * 1024, "{size_bytes} bytes");
    }
}
