//! Reads LLVM's source coverage.

use std::collections::BTreeSet;
use std::path::PathBuf;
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

    /// Writes the C file that `instrument-all.sh` links into each program, and returns its path.
    pub(super) fn write_name_source(&self) -> Result<PathBuf> {
        // `%m` gives all processes of a program one file, and `%c` updates it continuously.
        let name = self.folder.join("raw/%m%c.profraw");
        let source = self.folder.join("name.c");
        std::fs::write(&source, format!("char __wrap___llvm_profile_filename[] = {name:?};\n"))?;
        Ok(source)
    }

    pub(super) fn lcov_path(&self) -> PathBuf {
        self.folder.join("lcov.info")
    }

    /// The lines that `programs` have executed, with their paths below `crates`.
    pub(super) fn executed_lines(
        &self,
        programs: impl IntoIterator<Item = PathBuf>,
    ) -> Result<BTreeSet<(String, usize)>> {
        let raw = self.folder.join("raw");
        let merged = self.folder.join("merged.profdata");
        output(Command::new(&self.profdata).args(["merge", "-o"]).arg(&merged).arg(raw))?;
        let mut lcov = String::new();
        // In a joint export, one program's unused copy of an inline function hides another's calls.
        for program in programs {
            let mut export = Command::new(&self.cov);
            export.args(["export", "-format=lcov", "-skip-functions", "-instr-profile"]);
            match output(export.arg(&merged).arg(program)) {
                Ok(text) => lcov += &text,
                // The test program of a crate without functions.
                Err(error) if error.to_string().contains("no coverage data found") => {}
                Err(error) => return Err(error),
            }
        }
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
