//! Planted bugs: the patches in `bugs/*.patch`, their headers, and the copy of the tree that they
//! are applied to. The tree itself is never modified.
//!
//! Planted bugs show that the simulator can find bugs. Without that, a passing simulation would
//! prove little.

pub(crate) mod switches;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::run::{cargo, output, run, target_folder};

#[derive(Clone, Debug)]
pub(crate) struct Bug {
    pub(crate) name: String,
    patch: PathBuf,
    /// The check of the simulator that must find it.
    pub(crate) check: Option<String>,
    /// The rule of the model checker that must find it.
    pub(crate) rule: Option<String>,
    /// The check of `kvraft chaos` that must find it, in real and in virtual time.
    pub(crate) chaos_check: Option<String>,
    /// The test in virtual time that must fail.
    pub(crate) test: Option<String>,
}

impl Bug {
    fn read(patch: &Path) -> Result<Self> {
        let name = patch.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        let text = fs::read_to_string(patch).with_context(|| name.clone())?;
        let header = || text.lines().take_while(|line| !line.starts_with("diff "));
        let value = |key: &str| header().find_map(|line| line.strip_prefix(key)).map(str::to_owned);
        let check = value("check: ");
        let rule = value("model: ");
        let chaos_check = value("chaos: ");
        let test = value("test: ");
        ensure!(
            check.is_some() || rule.is_some() || chaos_check.is_some() || test.is_some(),
            "{name}: the header has no 'check:', 'model:', 'chaos:' or 'test:' line"
        );
        Ok(Self { name, patch: patch.to_path_buf(), check, rule, chaos_check, test })
    }

    pub(crate) fn needs_whole_servers(&self) -> bool {
        self.chaos_check.is_some() || self.test.is_some()
    }

    /// Applies the patch to the files in `folder`.
    pub(crate) fn apply(&self, folder: &Path) -> Result<()> {
        self.git_apply(folder, &[])
    }

    pub(crate) fn revert(&self, folder: &Path) -> Result<()> {
        self.git_apply(folder, &["--reverse"])
    }

    fn git_apply(&self, folder: &Path, flags: &[&str]) -> Result<()> {
        let mut command = Command::new("git");
        command.arg("apply").args(flags).arg(&self.patch).current_dir(folder);
        // The folder may be inside the repository. `GIT_CEILING_DIRECTORIES` stops git from finding
        // that repository and resolving the patch's paths against its root.
        let parent = folder.parent().context("the folder has no parent")?;
        output(command.env("GIT_CEILING_DIRECTORIES", parent)).map(drop)
    }
}

/// Returns all planted bugs, or the named ones.
pub(crate) fn planted(root: &Path, names: &[String]) -> Result<Vec<Bug>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(root.join("bugs")).context("reading bugs")? {
        paths.push(entry?.path());
    }
    paths.retain(|path| !path.ends_with("README.md"));
    paths.sort();
    let mut bugs = paths.iter().map(|path| Bug::read(path)).collect::<Result<Vec<_>>>()?;
    for name in names {
        ensure!(bugs.iter().any(|bug| bug.name == *name), "unknown bug {name}: see bugs/");
    }
    bugs.retain(|bug| names.is_empty() || names.contains(&bug.name));
    Ok(bugs)
}

/// The text of source files, by path from the root of the tree.
pub(crate) type Sources = BTreeMap<String, String>;

/// A copy of the tree in the target directory. It reuses the tree's compiled dependencies.
pub(crate) struct Scratch {
    root: PathBuf,
    pub(crate) folder: PathBuf,
    target: PathBuf,
}

impl Scratch {
    /// Creates the copy and synchronizes it with the tree.
    pub(crate) fn new(root: &Path) -> Result<Self> {
        Self::with_sources(root, &Sources::new())
    }

    /// Like [`Self::new`], with `sources` in place of the tree's files.
    pub(crate) fn with_sources(root: &Path, sources: &Sources) -> Result<Self> {
        let target = target_folder(root)?;
        let scratch = Self { root: root.to_path_buf(), folder: target.join("planted"), target };
        scratch.synchronize(sources)?;
        Ok(scratch)
    }

    /// Resets the copy to the tracked files.
    pub(crate) fn restore(&self) -> Result<()> {
        self.synchronize(&Sources::new())
    }

    /// Writes only changed files, to keep rebuilds short.
    fn synchronize(&self, sources: &Sources) -> Result<()> {
        let git = ["-c", "safe.directory=*", "ls-files", "-z"];
        let listing = output(Command::new("git").args(git).current_dir(&self.root))?;
        let files = self.folder.join("FILES");
        let copied = fs::read_to_string(&files).unwrap_or_default();
        let paths: BTreeSet<&str> = listing.split_terminator('\0').collect();
        // A file that was deleted from the tree would still be compiled, and cargo rejects the
        // empty folder of a deleted crate.
        for stale in copied.split_terminator('\0').filter(|path| !paths.contains(path)) {
            let stale = self.folder.join(stale);
            if stale.symlink_metadata().is_ok() {
                fs::remove_file(&stale)?;
            }
            for folder in stale.ancestors().skip(1) {
                if fs::remove_dir(folder).is_err() {
                    break;
                }
            }
        }
        fs::create_dir_all(&self.folder)?;
        fs::write(files, &listing)?;
        for path in paths {
            let from = self.root.join(path);
            let to = self.folder.join(path);
            // Git tracks no directories, so a listed path that is one must be a symbolic link
            // within the tree. Recreate the link.
            if from.is_dir() {
                if !to.is_symlink() {
                    fs::create_dir_all(to.parent().context("the path has no parent")?)?;
                    std::os::unix::fs::symlink(fs::read_link(&from)?, &to)?;
                }
                continue;
            }
            let contents = match sources.get(path) {
                Some(text) => text.clone().into_bytes(),
                None => fs::read(&from).with_context(|| format!("reading {path}"))?,
            };
            if fs::read(&to).ok().as_ref() != Some(&contents) {
                fs::create_dir_all(to.parent().context("the path has no parent")?)?;
                fs::write(&to, contents)?;
            }
        }
        Ok(())
    }

    /// Resets the copy and applies this bug's patch.
    pub(crate) fn plant(&self, bug: &Bug) -> Result<()> {
        self.restore()?;
        bug.apply(&self.folder)
    }

    /// Builds a binary from the copy and returns its path. The next build overwrites it.
    pub(crate) fn build(&self, package: &str, binary: &str) -> Result<PathBuf> {
        run(self.cargo("build", package).arg("--profile=quick"))?;
        Ok(self.target.join("quick").join(binary))
    }

    /// Returns a cargo command for a package of the copy.
    pub(crate) fn cargo(&self, verb: &str, package: &str) -> Command {
        let mut command = cargo(&self.folder);
        command.args([verb, "--quiet", "--locked", "--package", package]);
        // Build incrementally, because each bug recompiles a few crates.
        command.env("CARGO_INCREMENTAL", "1").env("CARGO_TARGET_DIR", &self.target);
        command
    }
}

#[cfg(test)]
mod tests {
    use crate::run::{output, workspace_root};

    /// Detects code changes that break a patch.
    #[test]
    fn every_patch_applies_and_names_a_check() {
        let root = workspace_root();
        let mut wrong = Vec::new();
        for bug in super::planted(&root, &[]).unwrap() {
            let mut git = std::process::Command::new("git");
            let applies = git.args(["apply", "--check"]).arg(&bug.patch).current_dir(&root);
            wrong.extend(output(applies).err().map(|error| format!("{error:#}")));
        }
        assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    }
}
