//! Builds the files of a release, and checks the packages for crates.io. Nothing is published.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};

use crate::cluster::Cluster;
use crate::run::{cargo, output, run, target_folder};

/// Writes the tarball, the Debian package and their checksums to `target/release-files`.
pub(crate) fn release(root: &Path, kvraft: &Path) -> Result<()> {
    let version = env!("CARGO_PKG_VERSION");
    let built = output(Command::new(kvraft).arg("--version"))?;
    ensure!(
        built.trim() == format!("kvraft {version}"),
        "{} is not version {version}",
        built.trim()
    );
    let changelog = fs::read_to_string(root.join("CHANGELOG.md"))?;
    ensure!(
        changelog.contains(&format!("\n## {version} (")),
        "CHANGELOG.md has no entry for {version}"
    );

    let folder = empty_folder(root, "release-files")?;
    let name = format!("kvraft-{version}-{}-{}", std::env::consts::OS, std::env::consts::ARCH);
    let tree = tempfile::tempdir()?;
    run(Command::new(root.join("packaging/install")).arg(kvraft).arg(tree.path().join(&name)))?;
    let mut tar = Command::new("tar");
    tar.args(["--owner=0", "--group=0", "--sort=name", "-czf"]);
    run(tar.arg(folder.join(format!("{name}.tar.gz"))).arg("-C").arg(tree.path()).arg(&name))?;
    run(Command::new(root.join("packaging/debian/build")).arg(kvraft).arg(&folder))?;

    let files = fs::read_dir(&folder)?.map(|file| Ok(file?.file_name()));
    let mut files = files.collect::<Result<Vec<_>>>()?;
    files.sort();
    let sums = output(Command::new("sha256sum").current_dir(&folder).args(files))?;
    fs::write(folder.join("SHA256SUMS"), &sums)?;
    println!("{sums}wrote these files and SHA256SUMS to {}", folder.display());
    Ok(())
}

/// Packages the crates, builds the program from those packages alone, runs a cluster with it, and
/// makes it write a viewer page.
pub(crate) fn check_crates(root: &Path) -> Result<()> {
    let (target, version) = (target_folder(root)?, env!("CARGO_PKG_VERSION"));
    // Skip cargo's verification, which would build each crate separately. The build below covers
    // all of them at once.
    run(cargo(root).args(["package", "--workspace", "--no-verify", "--allow-dirty"]))?;
    // Build outside the checkout, so that the build fails if a crate refers to a file outside its
    // own package.
    let folder = tempfile::tempdir()?;
    let metadata = cargo_metadata::MetadataCommand::new().current_dir(root).no_deps().exec()?;
    let mut build = cargo(&folder.path().join(format!("kvraft-{version}")));
    build.args(["build", "--target-dir"]).arg(target.join("crates"));
    for package in metadata.packages.iter().filter(|package| package.publish.is_none()) {
        let name = format!("{}-{version}", package.name);
        let archive = target.join(format!("package/{name}.crate"));
        output(Command::new("tar").arg("-xmzf").arg(archive).current_dir(folder.path()))?;
        if package.name != "kvraft" {
            build.arg(format!("--config=patch.crates-io.{}.path='../{name}'", package.name));
        }
    }
    run(&mut build)?;

    let kvraft = target.join("crates/debug/kvraft");
    let mut cluster = Cluster::start(&kvraft, folder.path(), 0, &[])?;
    cluster.kvraft(&["put", "color", "blue"])?;
    ensure!(cluster.kvraft(&["get", "color"])?.contains("blue"), "the cluster lost a put");
    cluster.stop()?;
    let page = folder.path().join("run.html");
    run(Command::new(&kvraft).args(["sim", "--seed", "1", "--html"]).arg(&page))?;
    let module = r#""viewer/main.js":"data:text/javascript;base64,"#;
    ensure!(fs::read_to_string(&page)?.contains(module), "the page lacks the viewer's code");
    Ok(())
}

fn empty_folder(root: &Path, name: &str) -> Result<PathBuf> {
    let folder = target_folder(root)?.join(name);
    if folder.exists() {
        fs::remove_dir_all(&folder)?;
    }
    fs::create_dir_all(&folder)?;
    Ok(folder)
}
