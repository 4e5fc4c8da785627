//! Builds the files of a release, and checks the packages for crates.io. Nothing is published.

use std::env::consts::{ARCH, OS};
use std::fs;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};

use crate::chart::package_chart;
use crate::cluster::Cluster;
use crate::pgo::build_with_pgo;
use crate::run::{
    PACKAGED_FEATURES, build_kvraft, cargo, empty_folder, output, run, target_folder,
};
use crate::tools::need;

const VERSION: &str = env!("CARGO_PKG_VERSION");
const FOLDER: &str = "release-files";
const CHECKSUMS: &str = "SHA256SUMS";

/// The released architectures, as Rust and Debian name them.
const ARCHITECTURES: [(&str, &str); 2] = [("x86_64", "amd64"), ("aarch64", "arm64")];

#[derive(clap::Args)]
pub(crate) struct ReleaseOptions {
    /// Package this program instead of building one
    #[arg(long, alias = "binary", value_name = "FILE")]
    kvraft: Option<PathBuf>,
    /// Skip profile-guided optimization: build once, without llvm-profdata
    #[arg(long, conflicts_with = "kvraft")]
    no_pgo: bool,
    /// Also build the image with Docker. The other packages then contain the image's program
    #[arg(long)]
    image: bool,
    /// Also package the Helm chart
    #[arg(long)]
    chart: bool,
    /// Fail unless this tag names the version, and the checkout is at that tag and unmodified
    #[arg(long)]
    tag: Option<String>,
}

/// Writes this machine's packages and their checksums to `target/release-files`.
pub(crate) fn release(root: &Path, options: &ReleaseOptions) -> Result<()> {
    let mut tools = vec!["dpkg-deb", "gzip", "objdump", "sha256sum", "strip", "tar"];
    if options.image {
        tools.push("docker");
    }
    if options.chart {
        tools.push("helm");
    }
    need(&tools)?;
    if let Some(tag) = &options.tag {
        check_tag(root, tag)?;
    }
    let changelog = fs::read_to_string(root.join("CHANGELOG.md"))?;
    let heading = format!("\n## {VERSION} (");
    ensure!(changelog.contains(&heading), "CHANGELOG.md has no entry for {VERSION}");

    let folder = target_folder(root)?.join(FOLDER);
    empty_folder(&folder)?;
    if options.chart {
        package_chart(root, &folder)?;
    }
    let scratch = tempfile::tempdir()?;
    let kvraft = match &options.kvraft {
        _ if options.image => build_image(root, options, scratch.path(), &folder)?,
        Some(given) => std::path::absolute(given)?,
        None if options.no_pgo => build_kvraft(root, "dist")?,
        None => build_with_pgo(root)?,
    };
    let built = output(Command::new(&kvraft).arg("--version"))?;
    let version = built.split_whitespace().nth(1);
    ensure!(version == Some(VERSION), "{} is not version {VERSION}", built.trim());

    check_tarball(&build_tarball(root, &kvraft, &folder)?)?;
    run(Command::new(root.join("packaging/debian/build")).arg(&kvraft).arg(&folder))?;
    write_checksums(&folder)
}

/// Checks that `target/release-files` has the packages of all architectures, and adds the chart
/// and the checksums.
pub(crate) fn assemble_release(root: &Path) -> Result<()> {
    let folder = target_folder(root)?.join(FOLDER);
    for (rust, debian) in ARCHITECTURES {
        let tarball = format!("{}.tar.gz", tree_name("linux", rust));
        for name in [tarball, image_name(rust), format!("kvraft_{VERSION}_{debian}.deb")] {
            ensure!(
                folder.join(&name).is_file(),
                "{} lacks {name}: build it on {rust} with `cargo xtask release --image`",
                folder.display()
            );
        }
    }
    package_chart(root, &folder)?;
    write_checksums(&folder)
}

fn tree_name(system: &str, architecture: &str) -> String {
    format!("kvraft-{VERSION}-{system}-{architecture}")
}

fn image_name(architecture: &str) -> String {
    format!("kvraft-image-{VERSION}-{architecture}.tar.gz")
}

fn check_tag(root: &Path, tag: &str) -> Result<()> {
    ensure!(tag == format!("v{VERSION}"), "the tag is {tag}, but Cargo.toml requires v{VERSION}");
    let git = |arguments: &[&str]| output(Command::new("git").args(arguments).current_dir(root));
    let tags = git(&["tag", "--points-at", "HEAD"])?;
    ensure!(tags.lines().any(|line| line == tag), "the checkout is not at the tag {tag}");
    let changes = git(&["status", "--porcelain"])?;
    ensure!(changes.is_empty(), "the checkout has uncommitted changes:\n{changes}");
    Ok(())
}

/// Writes the image's archive to `folder`. Returns a copy of its program in `scratch`.
fn build_image(
    root: &Path,
    options: &ReleaseOptions,
    scratch: &Path,
    folder: &Path,
) -> Result<PathBuf> {
    let image = format!("kvraft:{VERSION}");
    let mut build = Command::new(root.join("packaging/build-image"));
    build.env("PGO", if options.no_pgo { "0" } else { "1" });
    run(build.arg(&image).args(&options.kvraft))?;
    let archive = folder.join(image_name(ARCH)).with_extension("");
    run(Command::new("docker").args(["save", &image, "--output"]).arg(&archive))?;
    run(Command::new("gzip").arg("--no-name").arg(archive))?;

    let program = scratch.join("kvraft");
    let file = fs::File::options().write(true).create_new(true).mode(0o755).open(&program)?;
    let print = ["run", "--rm", "--log-driver=none", &image, "cat", "/usr/local/bin/kvraft"];
    run(Command::new("docker").args(print).stdout(file))?;
    Ok(program)
}

fn build_tarball(root: &Path, kvraft: &Path, folder: &Path) -> Result<PathBuf> {
    let name = tree_name(OS, ARCH);
    let tree = tempfile::tempdir()?;
    run(Command::new(root.join("packaging/install")).arg(kvraft).arg(tree.path().join(&name)))?;
    let tarball = folder.join(format!("{name}.tar.gz"));
    let mut tar = Command::new("tar");
    tar.args(["--owner=0", "--group=0", "--sort=name", "-czf"]);
    run(tar.arg(&tarball).arg("-C").arg(tree.path()).arg(&name))?;
    Ok(tarball)
}

/// Unpacks the tarball outside the checkout, and runs its program.
fn check_tarball(tarball: &Path) -> Result<()> {
    let prefix = tempfile::tempdir()?;
    let mut tar = Command::new("tar");
    run(tar.args(["--strip-components=1", "-xzf"]).arg(tarball).current_dir(prefix.path()))?;
    check_program(&prefix.path().join("bin/kvraft"), prefix.path())
}

/// Checks a temporary tarball of this program.
pub(crate) fn check_new_tarball(root: &Path, kvraft: &Path) -> Result<()> {
    let folder = tempfile::tempdir()?;
    check_tarball(&build_tarball(root, kvraft, folder.path())?)
}

/// Installs the last commit with `cargo install --git`, and runs it outside the checkout.
pub(crate) fn check_install(root: &Path) -> Result<()> {
    let prefix = tempfile::tempdir()?;
    let url = format!("file://{}", root.display());
    let mut install = cargo(prefix.path());
    install.args(["install", "--locked", PACKAGED_FEATURES, "--git", &url, "kvraft"]);
    run(install.arg("--root").arg(prefix.path()))?;
    check_program(&prefix.path().join("bin/kvraft"), prefix.path())
}

fn write_checksums(folder: &Path) -> Result<()> {
    let files = fs::read_dir(folder)?.map(|file| Ok(file?.file_name()));
    let mut files = files.collect::<Result<Vec<_>>>()?;
    files.retain(|name| name != CHECKSUMS);
    files.sort();
    let sums = output(Command::new("sha256sum").current_dir(folder).args(files))?;
    fs::write(folder.join(CHECKSUMS), &sums)?;
    println!("{sums}wrote these files and {CHECKSUMS} to {}", folder.display());
    Ok(())
}

/// Packages the crates, builds the program from those packages alone, runs a cluster with it, and
/// makes it write a viewer page.
pub(crate) fn check_crates(root: &Path) -> Result<()> {
    need(&["tar"])?;
    let target = target_folder(root)?;
    let metadata = cargo_metadata::MetadataCommand::new().current_dir(root).no_deps().exec()?;
    // `publish = false` is an empty list of registries.
    let private = metadata.packages.iter().filter(|package| package.publish.is_some());
    let excluded = private.map(|package| format!("--exclude={}", package.name));
    // Skip cargo's verification, which would build each crate separately. The build below covers
    // all of them at once.
    run(cargo(root)
        .args(["package", "--workspace", "--no-verify", "--allow-dirty"])
        .args(excluded))?;
    // Build outside the checkout, so that the build fails if a crate refers to a file outside its
    // own package.
    let folder = tempfile::tempdir()?;
    let mut build = cargo(&folder.path().join(format!("kvraft-{VERSION}")));
    build.args(["build", "--target-dir"]).arg(target.join("crates"));
    for package in metadata.packages.iter().filter(|package| package.publish.is_none()) {
        let name = format!("{}-{VERSION}", package.name);
        let archive = target.join(format!("package/{name}.crate"));
        output(Command::new("tar").arg("-xmzf").arg(archive).current_dir(folder.path()))?;
        if package.name != "kvraft" {
            build.arg(format!("--config=patch.crates-io.{}.path='../{name}'", package.name));
        }
    }
    run(&mut build)?;
    check_program(&target.join("crates/debug/kvraft"), folder.path())
}

/// Runs a cluster and a simulation in `folder`.
fn check_program(kvraft: &Path, folder: &Path) -> Result<()> {
    let mut cluster = Cluster::new(kvraft, folder, 0, &[])?;
    cluster.start_all_without_etcdctl()?;
    cluster.kvraft(&["put", "color", "blue"])?;
    ensure!(cluster.kvraft(&["get", "color"])?.contains("blue"), "the cluster lost a put");
    cluster.stop()?;
    let page = folder.join("run.html");
    run(Command::new(kvraft)
        .current_dir(folder)
        .args(["sim", "--seed", "1", "--html"])
        .arg(&page))?;
    let module = r#""viewer/main.js":"data:text/javascript;base64,"#;
    ensure!(fs::read_to_string(&page)?.contains(module), "the page lacks the viewer's code");
    Ok(())
}
