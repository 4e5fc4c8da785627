//! The log file of a process that may be started several times.

use std::{fs, path::PathBuf};

use anyhow::{Context as _, Result};

const TAIL_LINE_COUNT: usize = 15;

/// A file that keeps the output of all starts.
#[derive(Debug)]
pub struct Log {
    /// The file's path.
    pub path: PathBuf,
    /// The offset at which the output of the latest start begins.
    start: usize,
}

impl Log {
    /// Names the file, which need not exist yet.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self { path: path.into(), start: 0 }
    }

    /// Opens the file for the output of a new start.
    pub fn open(&mut self) -> Result<fs::File> {
        let file = fs::File::options().create(true).append(true).open(&self.path);
        let file = file.with_context(|| format!("cannot create {}", self.path.display()))?;
        self.start = file.metadata()?.len().try_into()?;
        Ok(file)
    }

    /// Returns the output of the latest start.
    pub fn read(&self) -> String {
        let bytes = fs::read(&self.path).unwrap_or_default();
        String::from_utf8_lossy(bytes.get(self.start..).unwrap_or_default()).into_owned()
    }

    /// Returns the [`last_lines`] of the whole file.
    pub fn tail(&self) -> String {
        last_lines(&Self::new(&self.path).read())
    }
}

/// Returns the end of `text`, indented for an error message.
pub fn last_lines(text: &str) -> String {
    let lines = text.lines().rev().take(TAIL_LINE_COUNT).map(|line| format!("    {line}"));
    lines.collect::<Vec<_>>().into_iter().rev().collect::<Vec<_>>().join("\n")
}
