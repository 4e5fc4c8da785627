//! Test programs in Go: compiled once, run against any server, and counted.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::processes::Guard;
use crate::run::{line, output, run, target_folder, wait_for};

/// How long the test programs may take: a test that hangs ends itself much earlier.
const TIME_MAX: Duration = Duration::from_secs(45 * 60);

/// What a test says when it wants servers to be killed.
const IS_UNDER_LOAD: &str = "under load";

/// Lines before a failure that say what was wrong.
const REASON_LINE_COUNT: usize = 12;

/// The Go module in `conformance`, and where its programs and their logs are put.
pub(crate) struct Go {
    module: PathBuf,
    programs: PathBuf,
    /// Another `go.mod` than the module's own.
    requirements: Option<PathBuf>,
}

/// A compiled test program.
pub(crate) struct Tests {
    pub(crate) program: PathBuf,
    /// Where its tests expect to be run.
    pub(crate) folder: PathBuf,
}

/// What a server achieves.
#[derive(Default)]
pub(crate) struct Score {
    pub(crate) passed: usize,
    pub(crate) skipped: usize,
    /// Each with what was printed before it.
    pub(crate) failed: Vec<String>,
}

impl Go {
    /// Fails when Go is missing, and says how to install it.
    pub(crate) fn find(root: &Path) -> Result<Self> {
        let version = output(Command::new("go").arg("version"));
        version.context("these checks need Go 1.26 or newer on PATH: see https://go.dev/dl")?;
        let programs = target_folder(root)?.join("conformance");
        fs::create_dir_all(&programs)?;
        Ok(Self { module: root.join("conformance"), programs, requirements: None })
    }

    /// This module with one file of another one replaced by ours. Why a copy of that module: Go
    /// does not replace files that it has downloaded.
    pub(crate) fn with_replaced(&self, module: &str, file: &str, ours: &str) -> Result<Self> {
        let copy = self.copy(&self.downloaded(module)?, &module.replace('/', "-"))?;
        fs::copy(self.module.join(ours), copy.join(file)).with_context(|| file.to_owned())?;
        let requirements = self.programs.join("go.mod");
        fs::copy(self.module.join("go.mod"), &requirements)?;
        fs::copy(self.module.join("go.sum"), self.programs.join("go.sum"))?;
        let replacement = format!("-replace={module}={}", copy.display());
        output(self.command("mod").args(["edit", &replacement]).arg(&requirements))?;
        let (module, programs) = (self.module.clone(), self.programs.clone());
        Ok(Self { module, programs, requirements: Some(requirements) })
    }

    /// Works in a copy of etcd's module `name`, in the release of our `go.mod`, after `change` has
    /// edited it. Its own `go.mod` replaces modules by folders of etcd's repository. Those lines are
    /// removed, and `packages` can then be compiled.
    pub(crate) fn with_etcd_module(
        &self,
        name: &str,
        packages: &[&str],
        change: impl FnOnce(&Path) -> Result<()>,
    ) -> Result<Self> {
        let server = "go.etcd.io/etcd/server/v3";
        let version = output(self.command("list").args(["-m", "-f", "{{.Version}}", server]))?;
        let module = format!("go.etcd.io/etcd/{name}/v3@{}", version.trim());
        let copy = self.copy(&self.downloaded(&module)?, &format!("etcd-{name}"))?;
        change(&copy)?;
        let requirements = copy.join("go.mod");
        let told = output(self.command("mod").args(["edit", "-json"]).arg(&requirements))?;
        let told: Value = serde_json::from_str(&told)?;
        let mut edit = self.command("mod");
        edit.args(["edit", "-toolchain=none"]);
        for replaced in told["Replace"].as_array().into_iter().flatten() {
            let path = replaced["Old"]["Path"].as_str().context("a replaced module has no path")?;
            edit.arg(format!("-dropreplace={path}"));
        }
        output(edit.arg(&requirements))?;
        let go = Self { module: copy, programs: self.programs.clone(), requirements: None };
        // Adds the checksums of what was replaced.
        let mut list = go.command("list");
        output(list.args(["-mod=mod", "-deps", "-test", "-tags=e2e"]).args(packages))?;
        Ok(go)
    }

    /// Where Go keeps a module, which it downloads if need be.
    fn downloaded(&self, module: &str) -> Result<String> {
        let told = output(self.command("mod").args(["download", "-json", module]))?;
        let told: Value = serde_json::from_str(&told)?;
        Ok(told["Dir"].as_str().context("Go does not say where the module is")?.to_owned())
    }

    /// Copies a folder of Go's into one of ours, where it can be changed.
    fn copy(&self, theirs: &str, name: &str) -> Result<PathBuf> {
        let copy = self.programs.join(name);
        // An earlier run may have left a copy with other changes.
        if copy.exists() {
            fs::remove_dir_all(&copy)?;
        }
        let mut command = Command::new("cp");
        command.args(["--recursive", "--no-preserve=mode", "--no-target-directory"]);
        output(command.arg(theirs).arg(&copy))?;
        Ok(copy)
    }

    /// `go NAME`, which reads the requirements.
    fn command(&self, name: &str) -> Command {
        let mut command = Command::new("go");
        command.current_dir(&self.module).arg(name);
        if let Some(file) = &self.requirements {
            command.arg(format!("-modfile={}", file.display()));
        }
        command
    }

    /// Fails when our code is not as `gofmt` and `go vet` want it. What needs Kubernetes is not
    /// vetted: that would compile it.
    pub(crate) fn check(&self) -> Result<()> {
        let unformatted = output(Command::new("gofmt").arg("-l").arg(&self.module))?;
        ensure!(unformatted.is_empty(), "gofmt would change\n{unformatted}");
        run(self.command("vet").args(["./certificates", "./client", "./options"]))
    }

    /// Compiles a program that is one of the module's tools.
    pub(crate) fn tool(&self, name: &str, package: &str) -> Result<PathBuf> {
        let program = self.programs.join(name);
        run(self.command("build").arg("-o").arg(&program).arg(package))?;
        Ok(program)
    }

    /// Builds etcd, in the release that `go.mod` names.
    pub(crate) fn etcd(&self) -> Result<PathBuf> {
        self.tool("etcd", "go.etcd.io/etcd/server/v3")
    }

    /// Compiles the tests of a package.
    pub(crate) fn tests(&self, package: &str) -> Result<Tests> {
        self.tests_with(package, &[])
    }

    /// Builds the tests of a package with more flags for the compiler.
    pub(crate) fn tests_with(&self, package: &str, flags: &[&str]) -> Result<Tests> {
        let name = package.rsplit('/').next().unwrap_or(package);
        let program = self.programs.join(format!("{name}.test"));
        run(self.command("test").arg("-c").args(flags).arg("-o").arg(&program).arg(package))?;
        let folder = output(self.command("list").args(["-f", "{{.Dir}}", package]))?;
        Ok(Tests { program, folder: folder.trim().into() })
    }

    /// Where to keep what a test program prints.
    pub(crate) fn log(&self, name: &str) -> PathBuf {
        self.programs.join(format!("{name}.log"))
    }
}

impl Tests {
    /// A command that runs the tests, and prints the name of each.
    pub(crate) fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.program);
        command.current_dir(&self.folder).args(["-test.v", "-test.timeout=40m"]).args(arguments);
        command
    }
}

/// Runs tests from beginning to end. All that they print goes to `log`.
pub(crate) fn score(command: &mut Command, log: &Path) -> Result<Score> {
    score_while(command, log, || Ok(()))
}

/// Runs a test under load. Its load begins before `work` does, and ends afterwards.
pub(crate) fn score_under_load(
    command: &mut Command,
    log: &Path,
    work: impl FnOnce() -> Result<()>,
) -> Result<Score> {
    score_while(command.arg("-load-until-eof"), log, || {
        wait_for("a test under load", TIME_MAX / 10, || {
            let text = fs::read(log)?;
            let text = String::from_utf8_lossy(&text);
            // It may have failed before.
            let is_under_load = text.contains(IS_UNDER_LOAD) || text.contains("\nFAIL");
            ensure!(is_under_load, "there is no load yet");
            Ok(())
        })?;
        work()
    })
}

/// Standard input stays open while `work` is done.
fn score_while(
    command: &mut Command,
    log: &Path,
    work: impl FnOnce() -> Result<()>,
) -> Result<Score> {
    let start = Instant::now();
    let file = File::create(log).with_context(|| format!("creating {}", log.display()))?;
    command.stdin(Stdio::piped()).stdout(file.try_clone()?).stderr(file);
    let mut running = Guard::spawn(command)?;
    let worked = work();
    drop(running.child.stdin.take());
    worked?;
    let status = running.wait_for_end(TIME_MAX)?;
    let text = fs::read(log)?;
    let score = Score::read(&String::from_utf8_lossy(&text));
    let is_whole = status.success() || !score.failed.is_empty();
    ensure!(is_whole, "{} ended with {status}: see {}", line(command), log.display());
    ensure!(0 < score.passed + score.failed.len(), "no test ran: see {}", log.display());
    score.print(log, start.elapsed().as_secs_f64());
    Ok(score)
}

impl Score {
    /// Counts the tests of a program's output; tests within tests belong to the outer one.
    pub(crate) fn read(text: &str) -> Self {
        let mut score = Self::default();
        let mut since_last = Vec::new();
        for line in text.lines() {
            if line.starts_with("=== ") {
                continue;
            }
            since_last.push(line);
            if line.starts_with("--- PASS: ") {
                score.passed += 1;
            } else if line.starts_with("--- SKIP: ") {
                score.skipped += 1;
            } else if line.starts_with("--- FAIL: ") {
                let first = since_last.len().saturating_sub(REASON_LINE_COUNT);
                score.failed.push(since_last[first..].join("\n"));
            } else {
                continue;
            }
            since_last.clear();
        }
        score
    }

    fn print(&self, log: &Path, seconds: f64) {
        for failure in &self.failed {
            println!("{failure}");
        }
        let name = log.file_stem().unwrap_or_default().to_string_lossy();
        let (passed, failed, skipped) = (self.passed, self.failed.len(), self.skipped);
        println!("{name}: {passed} passed, {failed} failed, {skipped} skipped in {seconds:.1} s");
    }
}

#[cfg(test)]
mod tests {
    use super::Score;

    #[test]
    fn outer_tests_are_counted() {
        let text = "=== RUN   TestA\n--- PASS: TestA (0.1s)\n    --- PASS: TestA/b (0.1s)\n\
                    === RUN   TestC\n    c.go:1: wrong\n--- FAIL: TestC (0.1s)\nFAIL\n";
        let score = Score::read(text);
        assert_eq!((score.passed, score.skipped, score.failed.len()), (1, 0, 1));
        assert!(score.failed[0].ends_with("    c.go:1: wrong\n--- FAIL: TestC (0.1s)"));
    }
}
