//! Runs the packages and the guides' commands in an emulated Debian guest, with systemd and Docker.
//!
//! Each script in `xtask/vm/steps` gets a fresh guest, which has one CPU. Only the step
//! `kubernetes` has a network device, which leads to an isolated namespace on the host.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::conformance::build_last_release;
use crate::part::Part;
use crate::processes::Guard;
use crate::run::{Step, build_kvraft, empty_folder, output, run, run_all_steps, target_folder};
use crate::tools::{is_root, need};

pub(crate) const TOOLS: &[&str] =
    &["dpkg-deb", "git", "mkfs.ext4", "objdump", "qemu-system-x86_64", "strip"];

const STEPS: [&str; 6] = ["package", "production", "etcd", "memory", "containers", "kubernetes"];

/// Only catches hangs.
const STEP_TIME_MAX: Duration = Duration::from_secs(90 * 60);

#[derive(clap::Args)]
pub(crate) struct VmOptions {
    /// The steps to run
    #[arg(value_parser = STEPS, default_values = STEPS)]
    steps: Vec<String>,
    /// Test this program instead of building one; it must run on Debian 12
    #[arg(long, alias = "binary", value_name = "FILE")]
    kvraft: Option<PathBuf>,
    /// The kvraft that the step `package` upgrades from [default: a build of the last release]
    #[arg(long, value_name = "FILE")]
    older: Option<PathBuf>,
}

impl VmOptions {
    pub(crate) fn of_part(kvraft: &Path, part: Part) -> Result<Self> {
        let steps = part.select(STEPS.map(str::to_owned))?;
        Ok(Self { steps, kvraft: Some(kvraft.to_owned()), older: None })
    }
}

pub(crate) fn check_vm(root: &Path, options: &VmOptions) -> Result<()> {
    need(TOOLS)?;
    if options.steps.iter().any(|step| step == "kubernetes") {
        let control_plane = ["kube-apiserver", "kube-controller-manager", "kube-scheduler"];
        let others = ["coredns", "helm", "ip", "kubectl", "kubelet", "minio"];
        need(&[&control_plane[..], &others].concat())?;
        ensure!(is_root()?, "the step `kubernetes` needs root for its network");
    }
    ensure!(std::env::consts::ARCH == "x86_64", "this check needs an x86-64 host");
    let folder = &target_folder(root)?.join("vm");
    build_guest(root, &folder.join("guest"))?;
    let kvraft = options.kvraft.clone().map_or_else(|| build_kvraft(root, "dist"), Ok)?;
    let kvraft = &std::path::absolute(kvraft)?;
    build_input(root, options, kvraft, &folder.join("input.img"))?;
    let steps = options.steps.iter().map(|name| match name.as_str() {
        "kubernetes" => Step::new(name, move || boot_as_node(root, folder, kvraft)),
        _ => Step::new(name, move || boot(folder, name)),
    });
    run_all_steps(steps.collect())
}

/// Builds the guest's disk and kernel, unless the current script has already built them.
fn build_guest(root: &Path, folder: &Path) -> Result<()> {
    let script = root.join("xtask/vm/build-disk");
    let used_script = folder.join("build-disk");
    if fs::read(&used_script).ok() == Some(fs::read(&script)?) {
        return Ok(());
    }
    ensure!(is_root()?, "building the guest needs root");
    need(&["debootstrap", "dpkg-scanpackages", "unshare"])?;
    empty_folder(folder)?;
    // The script's mounts end with their namespace, even if it is killed.
    run(Command::new("unshare").arg("--mount").arg(&script).current_dir(folder))?;
    fs::copy(script, used_script)?;
    Ok(())
}

/// Builds the disk that the guest mounts at `/input`: parts of the checkout, and the packages.
fn build_input(root: &Path, options: &VmOptions, kvraft: &Path, disk: &Path) -> Result<()> {
    let tree = tempfile::tempdir()?;
    let mut copy = Command::new("cp");
    copy.args(["--recursive", "--parents", "docs", "packaging", "xtask/vm"]);
    output(copy.arg(tree.path()).current_dir(root))?;
    let package = |program: &Path, folder: &str| {
        let folder = tree.path().join(folder);
        fs::create_dir_all(&folder)?;
        let mut build = Command::new(root.join("packaging/debian/build"));
        // Decompression is slow under emulation.
        run(build.arg(program).arg(folder).env("DPKG_DEB_COMPRESSOR_LEVEL", "0"))
    };
    package(kvraft, "target/release-files")?;
    let mut strip = Command::new("strip");
    output(strip.args(["--strip-debug", "-o"]).arg(tree.path().join("kvraft")).arg(kvraft))?;
    if options.steps.iter().any(|step| step == "package") {
        package(&options.older.clone().map_or_else(|| build_last_release(root), Ok)?, "older")?;
    }
    fs::File::create(disk)?.set_len(2 << 30)?;
    run(Command::new("mkfs.ext4").args(["-q", "-d"]).arg(tree.path()).arg(disk))
}

/// The command for a guest that runs the step and powers off. Its writes are discarded.
fn qemu_command(step: &str) -> Command {
    // With `-icount`, the guest's clock counts instructions, so a busy host causes no timeouts.
    let machine = format!(
        "-nodefaults -display none -nic none -accel tcg -cpu Westmere -smp 1 -m 3G -snapshot \
         -icount shift=2 -kernel guest/vmlinuz -initrd guest/initrd.img -device virtio-rng-pci \
         -drive file=guest/disk.img,format=raw,if=virtio \
         -drive file=input.img,format=raw,if=virtio \
         -serial file:{step}-console.log -chardev stdio,id=step,logfile={step}.log \
         -serial chardev:step"
    );
    let kernel = format!(
        "root=/dev/vda rw console=ttyS0 quiet mitigations=off net.ifnames=0 check.step={step}"
    );
    let mut qemu = Command::new("qemu-system-x86_64");
    qemu.args(machine.split(' ')).args(["-append", &kernel]);
    qemu
}

/// Runs the step `kubernetes`, in which a script on the host starts and tests the guest.
fn boot_as_node(root: &Path, folder: &Path, kvraft: &Path) -> Result<()> {
    let qemu = qemu_command("kubernetes");
    let mut script = Command::new("unshare");
    script.args(["--net", "--pid", "--mount-proc", "--kill-child"]);
    script.arg(root.join("xtask/vm/kubernetes/run")).arg(kvraft);
    script.arg(qemu.get_program()).args(qemu.get_args());
    script.env_clear().env("PATH", std::env::var_os("PATH").unwrap_or_default());
    let mut cluster = Guard::spawn(script.current_dir(folder).stdin(Stdio::null()))?;
    cluster.wait(STEP_TIME_MAX).with_context(|| format!("see {}/kubernetes*", folder.display()))
}

fn boot(folder: &Path, step: &str) -> Result<()> {
    let logs = format!("see {}/{step}*.log", folder.display());
    let mut guest = Guard::spawn(qemu_command(step).current_dir(folder).stdin(Stdio::null()))?;
    let status = guest.wait_for_end(STEP_TIME_MAX).with_context(|| logs.clone())?;
    ensure!(status.success(), "QEMU exited with {status}");
    let log = fs::read(folder.join(format!("{step}.log")))?;
    ensure!(log.trim_ascii_end().ends_with(b"step passed"), "the step failed: {logs}");
    Ok(())
}
