//! Reads LLVM's source coverage.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use crate::run::{empty_folder, output};
use crate::tools::find_llvm_tool;

/// The counters of all processes so far.
pub(super) struct Profile {
    folder: PathBuf,
    profdata: PathBuf,
    cov: PathBuf,
}

impl Profile {
    /// Finds LLVM's tools, and empties `folder`.
    pub(super) fn new(folder: PathBuf) -> Result<Self> {
        empty_folder(&folder.join("raw"))?;
        let profdata = find_llvm_tool("llvm-profdata")?;
        let cov = find_llvm_tool("llvm-cov")?;
        Ok(Self { folder, profdata, cov })
    }

    /// The file for the counters of the process that starts at `seed`.
    pub(super) fn raw_path(&self, seed: u32) -> PathBuf {
        self.folder.join(format!("raw/{seed}.profraw"))
    }

    pub(super) fn lcov_path(&self) -> PathBuf {
        self.folder.join("lcov.info")
    }

    /// The lines that `program` has executed, with their paths below `crates`.
    pub(super) fn executed_lines(&self, program: &Path) -> Result<BTreeSet<(String, usize)>> {
        let raw = self.folder.join("raw");
        let merged = self.folder.join("merged.profdata");
        output(Command::new(&self.profdata).args(["merge", "-o"]).arg(&merged).arg(raw))?;
        let mut export = Command::new(&self.cov);
        export.args(["export", "-format=lcov", "-skip-functions", "-instr-profile"]);
        let lcov = output(export.arg(merged).arg(program))?;
        std::fs::write(self.lcov_path(), &lcov)?;
        Ok(parse_lcov(&lcov))
    }
}

fn parse_lcov(text: &str) -> BTreeSet<(String, usize)> {
    let mut file = "";
    let mut lines = BTreeSet::new();
    for line in text.lines() {
        if let Some(path) = line.strip_prefix("SF:") {
            file = path.rsplit("crates/").next().unwrap_or(path);
        } else if let Some((number, count)) =
            line.strip_prefix("DA:").and_then(|it| it.split_once(','))
            && count != "0"
        {
            lines.extend(number.parse().map(|number| (file.to_owned(), number)));
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_lines_with_a_count_are_executed() {
        let lines = super::parse_lcov("SF:/crates/x/crates/kv/src/a.rs\nDA:1,0\nDA:2,10\nLF:2\n");
        assert_eq!(lines, [("kv/src/a.rs".to_owned(), 2)].into());
    }
}
