//! Tests with popular etcd clients in other languages. Our tests in each language cover the
//! client's whole API. They must also pass against etcd, which shows that they are not too strict.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};

use crate::cluster::{Cluster, WAIT_TIME_MAX};
use crate::processes::Guard;
use crate::run::{Step, line, npm, run, target_folder, wait_for};

/// Timeout for one client's test suite. A hanging test hits its own timeout first.
const TIME_MAX: Duration = Duration::from_secs(10 * 60);

/// The authentication and transport security that clients need.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Access {
    Open,
    Password,
    PasswordAndTls,
}

/// The two usual configurations: no security, and passwords with TLS.
pub(crate) const BOTH: &[Access] = &[Access::Open, Access::PasswordAndTls];

/// Tests the Python clients. With `quick`, uses only servers without authentication.
pub(crate) fn python<'a>(root: &'a Path, servers: &'a [PathBuf], quick: bool) -> Step<'a> {
    Step::new("Python's clients: etcd3gw, etcd3, aetcd", move || {
        let tests = root.join("tests/conformance/python");
        let programs = install_python(root, "python", "python3")?;
        let program = |name| {
            let mut command = Command::new(programs.join(name));
            command.current_dir(&tests).env("PYTHONDONTWRITEBYTECODE", "1");
            command
        };
        let sources = ["--config", "pyproject.toml", ".", "../mistakes", "../table"];
        run(program("ruff").args(["check", "--quiet"]).args(sources))?;
        run(program("ruff").args(["format", "--quiet", "--diff"]).args(sources))?;
        run(program("ty").args(["check", "--quiet", "../mistakes", "../table"]))?;
        let test = |client: &str, cluster: &Cluster| {
            let file = format!("test_{client}.py");
            run_suite(program("pytest").args(["--verbose", "--no-header", &file]), cluster)
        };
        on_each(servers, &[Access::Open], |cluster| {
            ["etcd3gw", "etcd3", "aetcd"].iter().try_for_each(|client| test(client, cluster))
        })?;
        if quick {
            return Ok(());
        }
        on_each(servers, &[Access::PasswordAndTls], |cluster| {
            ["etcd3gw", "etcd3"].iter().try_for_each(|client| test(client, cluster))
        })?;
        // aetcd does not support TLS.
        on_each(servers, &[Access::Password], |cluster| test("aetcd", cluster))
    })
}

pub(crate) fn node<'a>(root: &'a Path, servers: &'a [PathBuf]) -> Step<'a> {
    Step::new("Node's client: etcd3", || {
        let tests = install_node(root)?;
        run(&mut npm(&tests, "run --silent lint"))?;
        on_each(servers, BOTH, |cluster| run_suite(&mut npm(&tests, "run --silent test"), cluster))
    })
}

pub(crate) fn java<'a>(root: &'a Path, servers: &'a [PathBuf]) -> Step<'a> {
    Step::new("Java's client: jetcd", || {
        let libraries = target_folder(root)?.join("conformance/maven");
        on_each(servers, BOTH, |cluster| {
            let mut command = Command::new("mvn");
            command.current_dir(root.join("tests/conformance/java"));
            command.args(["--batch-mode", "--no-transfer-progress", "test"]);
            let libraries = format!("-Dmaven.repo.local={}", libraries.display());
            run_suite(command.arg(libraries), cluster)
        })
    })
}

/// Copies `tests/conformance/node` into the target directory, installs its packages there, and
/// returns the copy. Node needs `node_modules` next to the programs.
pub(crate) fn install_node(root: &Path) -> Result<PathBuf> {
    let copy = target_folder(root)?.join("conformance/node");
    fs::create_dir_all(&copy)?;
    for file in fs::read_dir(root.join("tests/conformance/node"))? {
        let file = file?;
        fs::copy(file.path(), copy.join(file.file_name()))?;
    }
    run(&mut npm(&copy, "ci --no-audit --no-fund --loglevel=error"))?;
    Ok(copy)
}

/// Compiles a Java file with a release of jetcd, below `parent`, and returns its command line.
pub(crate) fn compile_with_jetcd(
    root: &Path,
    version: &str,
    source: &Path,
    parent: &Path,
) -> Result<Vec<OsString>> {
    let folder = parent.join(format!("jetcd-{version}"));
    let mut maven = Command::new("mvn");
    maven.current_dir(root.join("tests/conformance/mistakes/jetcd"));
    maven.args(["--batch-mode", "--quiet", "dependency:copy-dependencies"]);
    maven.arg(format!("-Djetcd.version={version}"));
    run(maven.arg(format!("-DoutputDirectory={}", folder.display())))?;
    let classes = format!("{0}:{0}/*", folder.display());
    let mut javac = Command::new("javac");
    javac.args(["-Xlint:all,-processing,-classfile,-path", "-Werror", "-cp", &classes]);
    run(javac.arg("-d").arg(&folder).arg(source))?;
    let class = source.file_stem().context("the Java file has no name")?.to_string_lossy();
    let line = ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", &classes, &class];
    Ok(line.map(OsString::from).into())
}

/// Installs `tests/conformance/NAME/requirements.txt` into a virtual environment and returns its
/// `bin` directory.
pub(crate) fn install_python(root: &Path, name: &str, python: &str) -> Result<PathBuf> {
    let environment = target_folder(root)?.join("conformance").join(name);
    run(Command::new(python).args(["-m", "venv"]).arg(&environment))
        .context("if it lacks ensurepip: install the Debian package python3-venv")?;
    let programs = environment.join("bin");
    let mut install = Command::new(programs.join("pip"));
    install.args(["install", "--quiet", "--disable-pip-version-check", "--requirement"]);
    run(install.arg(root.join("tests/conformance").join(name).join("requirements.txt")))?;
    Ok(programs)
}

/// Runs `work` on a three-server cluster for each server binary and access mode.
pub(crate) fn on_each(
    servers: &[PathBuf],
    modes: &[Access],
    work: impl Fn(&mut Cluster) -> Result<()>,
) -> Result<()> {
    for server in servers {
        for &access in modes {
            let name = format!("{} ({access:?})", server.display());
            println!("with {name}:");
            let folder = tempfile::tempdir()?;
            let mut cluster = Cluster::new(server, folder.path(), 0, &[])?;
            if access == Access::PasswordAndTls {
                cluster.enable_client_tls(folder.path())?;
            }
            cluster.start_all()?;
            if access != Access::Open {
                cluster.enable_auth()?;
            }
            wait_until_reconfigurable(&cluster)?;
            work(&mut cluster).context(name)?;
        }
    }
    Ok(())
}

/// Waits until members can be added, which etcd rejects in its first seconds.
fn wait_until_reconfigurable(cluster: &Cluster) -> Result<()> {
    let add = ["member", "add", "probe", "--learner", "--peer-urls=http://127.0.0.1:1"];
    let added = wait_for("the cluster to accept a member", WAIT_TIME_MAX, || cluster.ask(&add))?;
    let id = added["member"]["ID"].as_u64().context("the member has no id")?;
    cluster.etcdctl(&["member", "remove", &format!("{id:x}")]).map(drop)
}

/// Runs a test suite to completion. The tests read endpoints and credentials from etcdctl's
/// environment variables.
fn run_suite(command: &mut Command, cluster: &Cluster) -> Result<()> {
    println!("$ {}", line(command));
    command.env("ETCDCTL_ENDPOINTS", cluster.endpoints());
    Guard::spawn(cluster.add_credentials(command))?.wait(TIME_MAX).with_context(|| line(command))
}
