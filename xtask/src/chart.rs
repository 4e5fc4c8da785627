//! Lints the Helm chart, and generates `packaging/kubernetes.yml` from it.
//!
//! The chart's defaults keep the released names and selectors, so an existing installation can
//! apply the manifest. Objects are therefore selected by `app` instead of Helm's usual labels.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};

use crate::run::{output, run};
use crate::tools::need;

const CHART: &str = "packaging/chart";
const MANIFEST: &str = "packaging/kubernetes.yml";

const MANIFEST_HEADER: &str = "\
# Generated from packaging/chart by `cargo xtask manifest`.
#
# Three servers in Kubernetes. Clients inside the cluster reach them at kvraft:2379.
#
#   kubectl apply -f packaging/kubernetes.yml
#
# Set `image` to where you have pushed the image. There is no TLS: let in only pods that you trust.
# If your own NetworkPolicies protect the servers, remove the one below, which admits all clients.
";

/// Checks the chart, its version, and that the manifest is current.
pub(crate) fn check_chart(root: &Path) -> Result<()> {
    run(helm(root)?.args(["lint", "--quiet", "--strict", CHART, "--set=image=kvraft"]))?;
    let metadata = fs::read_to_string(root.join(CHART).join("Chart.yaml"))?;
    for key in ["version", "appVersion"] {
        let expected = format!("{key}: {}", env!("CARGO_PKG_VERSION"));
        ensure!(metadata.lines().any(|line| line == expected), "Chart.yaml lacks `{expected}`");
    }
    let is_current = fs::read_to_string(root.join(MANIFEST))? == render_manifest(root)?;
    ensure!(is_current, "{MANIFEST} differs from the chart: run `cargo xtask manifest`");
    Ok(())
}

pub(crate) fn write_manifest(root: &Path) -> Result<()> {
    Ok(fs::write(root.join(MANIFEST), render_manifest(root)?)?)
}

pub(crate) fn package_chart(root: &Path, folder: &Path) -> Result<()> {
    check_chart(root)?;
    run(helm(root)?.args(["package", CHART, "--destination"]).arg(folder))
}

fn render_manifest(root: &Path) -> Result<String> {
    let text = output(helm(root)?.args(["template", "kvraft", CHART, "--set=image=kvraft"]))?;
    // Releases of Helm differ in their empty lines.
    let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with("# Source: "));
    let lines: Vec<_> = lines.skip_while(|line| *line == "---").collect();
    Ok(format!("{MANIFEST_HEADER}{}\n", lines.join("\n")))
}

fn helm(root: &Path) -> Result<Command> {
    need(&["helm"])?;
    let mut command = Command::new("helm");
    command.current_dir(root);
    Ok(command)
}
