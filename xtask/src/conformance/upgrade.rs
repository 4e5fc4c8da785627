//! Tests a rolling upgrade from an older build under load, and the rollback.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use super::{CHANGE_PAUSE_MAX, on_cluster};
use crate::cluster::Cluster;
use crate::load::{Load, Writer, check};
use crate::run::{Step, cargo, run, target_folder};

/// The oldest build whose data and peer protocol all later builds must support.
const OLDEST_COMMIT: &str = "47c66c8ac7ee635c849ddb8995730cd08fdc1ef9";

/// Upgrades from `older`, or else from a build of the oldest supported commit.
pub(super) fn step<'a>(root: &'a Path, binary: &'a Path, older: Option<&'a Path>) -> Step<'a> {
    Step::new("a rolling upgrade under load, and back", move || {
        let older = older.map_or_else(|| build_oldest(root), |path| Ok(path.to_owned()))?;
        on_cluster(&older, 0, &[], |cluster| roll(cluster, &older, binary))
    })
}

fn build_oldest(root: &Path) -> Result<PathBuf> {
    let folder = target_folder(root)?.join("oldest");
    std::fs::create_dir_all(&folder)?;
    let archive = folder.join("source.tar");
    let mut git = Command::new("git");
    run(git.current_dir(root).args(["archive", OLDEST_COMMIT, "--output"]).arg(&archive))?;
    run(Command::new("tar").current_dir(&folder).arg("-xf").arg(&archive))?;
    run(cargo(&folder).args("build --locked --package kvraft --target-dir target".split(' ')))?;
    Ok(folder.join("target/debug/kvraft"))
}

/// Upgrades two servers, rolls them back, then upgrades all three. Rollback is possible only while
/// an old server keeps the cluster version from advancing.
fn roll(cluster: &mut Cluster, older: &Path, newer: &Path) -> Result<()> {
    let writers = [Writer::Kvraft, Writer::Kvraft, Writer::Etcdctl(10)];
    let written = Load::run(newer, cluster, &writers, |cluster, load| {
        for (program, count) in [(newer, 2), (older, 2), (newer, 3)] {
            for at in 0..count {
                load.wait_for_more(100)?;
                cluster.restart_as(at, program)?;
                println!("{} runs {}", cluster.servers[at].name, program.display());
                // Make the restarted server the leader, so that each version leads followers of the
                // other version.
                cluster.kvraft(&["move-leader", &cluster.servers[at].name])?;
            }
        }
        load.wait_for_more(100)
    })?;
    check(cluster, &written, CHANGE_PAUSE_MAX)
}
