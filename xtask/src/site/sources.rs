//! Publishes linked files of the tree as `source/PATH.html`, so that a link always shows the code
//! from which the site was built.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use kvraft_harness::files_below;
use kvraft_tour::source::{folder_page, text_page};

use super::write;

/// The address of a file's page, without `.html`. Web hosts omit hidden folders such as `.github`.
pub(super) fn page_name(path: &Path) -> String {
    format!("source/{}", path.to_string_lossy().trim_start_matches('.'))
}

/// Publishes a file, or a folder with all its files. `path` is relative to `root`.
pub(super) fn publish(root: &Path, path: &Path, out: &Path) -> Result<()> {
    let file = root.join(path);
    let name = page_name(path);
    let page = out.join(format!("{name}.html"));
    if !file.is_dir() {
        let bytes = fs::read(&file).with_context(|| format!("reading {}", file.display()))?;
        return write(&page, text_page(&name, str::from_utf8(&bytes).unwrap_or("(binary file)")));
    }
    let mut links = Vec::new();
    for child in files_below(&file)? {
        publish(root, child.strip_prefix(root)?, out)?;
        let link = child.strip_prefix(file.parent().context("the folder has no parent")?)?;
        links.push(link.to_string_lossy().into_owned());
    }
    write(&page, folder_page(&name, &links))
}
