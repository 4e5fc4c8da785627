//! Compiles Go test binaries once, runs them against any server, and counts the results.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::processes::Guard;
use crate::run::{json_output, line, output, run, target_folder, wait_for};
use crate::tools::need;

/// Timeout for a test binary. A hanging test hits its own timeout much earlier.
const TIME_MAX: Duration = Duration::from_secs(45 * 60);

/// The text that a test prints when it is ready for servers to be killed.
const IS_UNDER_LOAD: &str = "under load";

/// The number of output lines kept to explain a failure.
const REASON_LINE_COUNT: usize = 12;

/// The Go module in `tests/conformance`, and the directory for its binaries and logs.
pub(crate) struct Go {
    module: PathBuf,
    programs: PathBuf,
    /// An alternative `go.mod`.
    requirements: Option<PathBuf>,
}

pub(crate) struct Tests {
    pub(crate) program: PathBuf,
    /// The working directory that the tests expect.
    pub(crate) folder: PathBuf,
}

#[derive(Default)]
pub(crate) struct Score {
    pub(crate) passed: usize,
    pub(crate) skipped: usize,
    /// The failures, each with the output that preceded it.
    pub(crate) failed: Vec<String>,
}

impl Go {
    /// Checks that Go is installed, and otherwise fails with installation instructions.
    pub(crate) fn find(root: &Path) -> Result<Self> {
        need(&["go"])?;
        let programs = target_folder(root)?.join("conformance");
        fs::create_dir_all(&programs)?;
        Ok(Self { module: root.join("tests/conformance"), programs, requirements: None })
    }

    /// Returns the module in a subdirectory. Its binaries get a subdirectory of the same name.
    pub(crate) fn nested(&self, path: &str) -> Self {
        let module = self.module.join(path);
        let programs = self.programs.join(path);
        Self { module, programs, requirements: None }
    }

    /// Returns this Go module with `file` in the dependency `module` replaced by our file `ours`.
    /// The dependency is copied first, because Go cannot replace single files of a downloaded
    /// module.
    pub(crate) fn with_replaced(&self, module: &str, file: &str, ours: &str) -> Result<Self> {
        let copy = self.copy(&self.downloaded(module)?, &module.replace('/', "-"))?;
        fs::copy(self.module.join(ours), copy.join(file)).with_context(|| file.to_owned())?;
        let requirements = self.programs.join("go.mod");
        fs::copy(self.module.join("go.mod"), &requirements)?;
        fs::copy(self.module.join("go.sum"), self.programs.join("go.sum"))?;
        let replacement = format!("-replace={module}={}", copy.display());
        output(self.command("mod").args(["edit", &replacement]).arg(&requirements))?;
        let module = self.module.clone();
        let programs = self.programs.clone();
        Ok(Self { module, programs, requirements: Some(requirements) })
    }

    /// Copies etcd's module `name`, at the release in our `go.mod`, and lets `change` edit it.
    /// Drops its `replace` directives, which point into etcd's repository, so that `packages`
    /// compile.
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
        let info = json_output(self.command("mod").args(["edit", "-json"]).arg(&requirements))?;
        let mut edit = self.command("mod");
        edit.args(["edit", "-toolchain=none"]);
        for replaced in info["Replace"].as_array().into_iter().flatten() {
            let path = replaced["Old"]["Path"].as_str().context("a replaced module has no path")?;
            edit.arg(format!("-dropreplace={path}"));
        }
        output(edit.arg(&requirements))?;
        let go = Self { module: copy, programs: self.programs.clone(), requirements: None };
        // `go.sum` lacks the modules whose `replace` directives were dropped. `go list -mod=mod`
        // adds them.
        let mut list = go.command("list");
        output(list.args(["-mod=mod", "-deps", "-test", "-tags=e2e"]).args(packages))?;
        Ok(go)
    }

    /// Returns a module's directory in the module cache, downloading it if necessary.
    fn downloaded(&self, module: &str) -> Result<String> {
        let info = json_output(self.command("mod").args(["download", "-json", module]))?;
        Ok(info["Dir"].as_str().context("go mod download printed no directory")?.to_owned())
    }

    /// Makes a writable copy of a directory in the module cache.
    fn copy(&self, theirs: &str, name: &str) -> Result<PathBuf> {
        let copy = self.programs.join(name);
        // An earlier run may have left a copy with other changes.
        kvraft_harness::remove_folder(&copy)?;
        let mut command = Command::new("cp");
        command.args(["--recursive", "--no-preserve=mode", "--no-target-directory"]);
        output(command.arg(theirs).arg(&copy))?;
        Ok(copy)
    }

    /// Builds `go NAME`, using the alternative `go.mod` if there is one.
    pub(super) fn command(&self, name: &str) -> Command {
        let mut command = Command::new("go");
        command.current_dir(&self.module).arg(name);
        if let Some(file) = &self.requirements {
            command.arg(format!("-modfile={}", file.display()));
        }
        command
    }

    /// Checks our code with `gofmt` and `go vet`, and runs its unit tests. Does not vet the
    /// packages that depend on Kubernetes, to avoid compiling it.
    pub(crate) fn check(&self) -> Result<()> {
        let unformatted = output(Command::new("gofmt").arg("-l").arg(&self.module))?;
        ensure!(unformatted.is_empty(), "gofmt would change\n{unformatted}");
        run(self.command("vet").args([
            "./bench",
            "./certificates",
            "./client",
            "./interfaces",
            "./launcher",
            "./mistakes",
            "./mixes",
            "./options",
            "./outages",
            "./runbooks",
            "./table/go",
        ]))?;
        run(self.command("test").arg("./mixes"))
    }

    /// Compiles a program that is one of the module's tools.
    pub(crate) fn tool(&self, name: &str, package: &str) -> Result<PathBuf> {
        let program = self.programs.join(name);
        run(self.command("build").arg("-o").arg(&program).arg(package))?;
        Ok(program)
    }

    /// Builds the etcd release pinned in `go.mod`.
    pub(crate) fn etcd(&self) -> Result<PathBuf> {
        self.tool("etcd", "go.etcd.io/etcd/server/v3")
    }

    pub(crate) fn etcdctl(&self) -> Result<PathBuf> {
        self.tool("etcdctl", "go.etcd.io/etcd/etcdctl/v3")
    }

    pub(crate) fn etcdutl(&self) -> Result<PathBuf> {
        self.tool("etcdutl", "go.etcd.io/etcd/etcdutl/v3")
    }

    pub(crate) fn tests(&self, package: &str) -> Result<Tests> {
        self.tests_with(package, &[])
    }

    /// Compiles the tests of a package with extra compiler flags.
    pub(crate) fn tests_with(&self, package: &str, flags: &[&str]) -> Result<Tests> {
        let name = package.rsplit('/').next().unwrap_or(package);
        let program = self.programs.join(format!("{name}.test"));
        run(self.command("test").arg("-c").args(flags).arg("-o").arg(&program).arg(package))?;
        let folder = output(self.command("list").args(["-f", "{{.Dir}}", package]))?;
        Ok(Tests { program, folder: folder.trim().into() })
    }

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

/// Runs tests to completion and writes all their output to `log`.
pub(crate) fn score(command: &mut Command, log: &Path) -> Result<Score> {
    score_while(command, log, || Ok(()))
}

/// Runs a test whose load starts before `work` and ends after it.
pub(crate) fn score_under_load(
    command: &mut Command,
    log: &Path,
    work: impl FnOnce() -> Result<()>,
) -> Result<Score> {
    score_while(command.arg("-load-until-eof"), log, || {
        wait_for("a test under load", TIME_MAX / 10, || {
            let text = fs::read(log)?;
            let text = String::from_utf8_lossy(&text);
            // Also stop waiting at `FAIL`, because the test may have failed before starting its
            // load.
            let is_under_load = text.contains(IS_UNDER_LOAD) || text.contains("\nFAIL");
            ensure!(is_under_load, "the load has not started");
            Ok(())
        })?;
        work()
    })
}

/// Runs tests, keeping their stdin open until `work` returns.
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
    let is_complete = status.success() || !score.failed.is_empty();
    ensure!(is_complete, "{} exited with {status}: see {}", line(command), log.display());
    ensure!(score.passed + score.failed.len() > 0, "no test ran: see {}", log.display());
    score.print(log, start.elapsed().as_secs_f64());
    Ok(score)
}

impl Score {
    /// Counts the results in a test binary's output. Subtests count as part of their parent.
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
        let passed = self.passed;
        let failed = self.failed.len();
        let skipped = self.skipped;
        println!("{name}: {passed} passed, {failed} failed, {skipped} skipped in {seconds:.1} s");
    }
}

#[cfg(test)]
mod tests {
    use super::Score;

    #[test]
    fn subtests_are_not_counted() {
        let text = "=== RUN   TestA\n--- PASS: TestA (0.1s)\n    --- PASS: TestA/b (0.1s)\n\
                    === RUN   TestC\n    c.go:1: wrong\n--- FAIL: TestC (0.1s)\nFAIL\n";
        let score = Score::read(text);
        assert_eq!((score.passed, score.skipped, score.failed.len()), (1, 0, 1));
        assert!(score.failed[0].ends_with("    c.go:1: wrong\n--- FAIL: TestC (0.1s)"));
    }
}
