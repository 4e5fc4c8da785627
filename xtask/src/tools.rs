//! Checks for the programs that a command needs, so that it fails before it builds anything.

use std::collections::BTreeSet;
use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::run::{cargo, output, run, target_folder};

/// Fails with a list of all missing programs, and how to install them.
pub(crate) fn need(programs: &[&str]) -> Result<()> {
    let mut missing = BTreeSet::new();
    for program in programs {
        if find(program).is_none() {
            missing.insert(format!("{program} is not on PATH: {}", installation(program)));
        }
    }
    ensure!(missing.is_empty(), "{}", Vec::from_iter(missing).join("\n"));
    Ok(())
}

/// Looks up a program on `PATH`.
pub(crate) fn find(program: &str) -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    env::split_paths(&path).map(|folder| folder.join(program)).find(|file| file.is_file())
}

pub(crate) fn is_root() -> Result<bool> {
    Ok(output(Command::new("id").arg("-u"))?.trim() == "0")
}

/// Finds a tool of the compiler's LLVM version, since the format of counters changes with it.
pub(crate) fn find_llvm_tool(name: &str) -> Result<PathBuf> {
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
             install llvm-tools={major} from conda-forge"
        )
    })
}

/// Returns this version of a program from `PATH`, or else installs it below the target folder.
/// `package` is a name for `cargo install`, with any flags.
pub(crate) fn find_or_install(
    root: &Path,
    package: &str,
    program: &str,
    version: &str,
) -> Result<PathBuf> {
    let found = output(Command::new(program).arg("--version")).unwrap_or_default();
    if found.split_whitespace().any(|word| word.trim_start_matches('v') == version) {
        return Ok(program.into());
    }
    // Cargo does nothing if this version is already installed there.
    let folder = target_folder(root)?.join("tools/cargo");
    let mut install = cargo(root);
    install.args(["install", "--debug", "--no-default-features", "--version", version]);
    install.args(package.split(' ')).args(["--bin", program]);
    run(install.env("CARGO_PROFILE_DEV_DEBUG", "false").arg("--root").arg(&folder))?;
    Ok(folder.join("bin").join(program))
}

fn installation(program: &str) -> String {
    let debian = |package: &str| format!("install the Debian package {package}");
    let conda = |package: &str| format!("install {package} from conda-forge");
    match program {
        "aarch64-linux-gnu-gcc" => debian("gcc-aarch64-linux-gnu"),
        "actionlint" | "coredns" => conda(program),
        "cargo-mutants" => "run `cargo install cargo-mutants`".to_owned(),
        "cargo-zigbuild" => "run `pip install cargo-zigbuild ziglang`".to_owned(),
        "docker" => debian("docker.io"),
        "dpkg-deb" => debian("dpkg"),
        "dpkg-scanpackages" => debian("dpkg-dev"),
        "etcdctl" => debian("etcd-client"),
        "go" => "install Go 1.27 or newer from https://go.dev/dl".to_owned(),
        "helm" => "install Helm 4 from https://helm.sh".to_owned(),
        "ip" => debian("iproute2"),
        "javac" => "install Java 25 or newer from https://adoptium.net".to_owned(),
        "kube-apiserver" | "kube-controller-manager" | "kube-scheduler" => {
            conda("kubernetes-server")
        }
        "kubectl" => conda("kubernetes-client"),
        "kubelet" => conda("kubernetes-node"),
        "minio" => conda("minio-server"),
        "mkfs.ext4" => debian("e2fsprogs"),
        "mvn" => "install Maven 3.10 or newer from https://maven.apache.org".to_owned(),
        "node" | "npm" => "install Node.js 26 or newer from https://nodejs.org".to_owned(),
        "objdump" | "size" | "strip" => debian("binutils"),
        "nsenter" | "prlimit" | "setpriv" | "unshare" => debian("util-linux"),
        "promtool" => debian("promtool (in Debian 12: prometheus)"),
        "protoc" => debian("protobuf-compiler"),
        "psql" => debian("postgresql-client"),
        "python3" => "install Python 3.15 or newer from https://www.python.org".to_owned(),
        "qemu-aarch64" => debian("qemu-user"),
        "qemu-system-x86_64" => debian("qemu-system-x86"),
        "script" => debian("bsdutils"),
        "sha256sum" => debian("coreutils"),
        "systemd-analyze" => debian("systemd"),
        "weed" => conda("seaweedfs"),
        _ => debian(program),
    }
}
