//! Reads LLVM's source coverage.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::run::{empty_folder, output};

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
        Ok(Self { folder, profdata: find_tool("llvm-profdata")?, cov: find_tool("llvm-cov")? })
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
        let (raw, merged) = (self.folder.join("raw"), self.folder.join("merged.profdata"));
        output(Command::new(&self.profdata).args(["merge", "-o"]).arg(&merged).arg(raw))?;
        let mut export = Command::new(&self.cov);
        export.args(["export", "-format=lcov", "-skip-functions", "-instr-profile"]);
        let lcov = output(export.arg(merged).arg(program))?;
        std::fs::write(self.lcov_path(), &lcov)?;
        Ok(parse_lcov(&lcov))
    }
}

/// Finds a tool of the compiler's LLVM version, since the format of counters changes with it.
fn find_tool(name: &str) -> Result<PathBuf> {
    let rustc = |argument| output(Command::new("rustc").arg(argument));
    let version = rustc("-vV")?;
    let major = version.split_once("LLVM version: ").and_then(|(_, it)| it.split('.').next());
    let major = major.context("`rustc -vV` prints no LLVM version")?;
    let of_rustup = Path::new(rustc("--print=target-libdir")?.trim()).join("../bin").join(name);
    let is_matching = |tool: &PathBuf| {
        output(Command::new(tool).arg("--version"))
            .is_ok_and(|text| text.contains(&format!("version {major}.")))
    };
    let tools = [of_rustup, format!("{name}-{major}").into(), name.into()];
    tools.into_iter().find(is_matching).with_context(|| {
        format!(
            "{name} of LLVM {major} is missing: run `rustup component add llvm-tools`, or \
             `.ci/run coverage`"
        )
    })
}

fn parse_lcov(text: &str) -> BTreeSet<(String, usize)> {
    let (mut file, mut lines) = ("", BTreeSet::new());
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
