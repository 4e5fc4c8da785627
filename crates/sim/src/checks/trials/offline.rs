//! Runs the offline commands that replace a directory's data, with a power loss at a random point.

use kvraft_backup::{force_new_cluster, survey};
use kvraft_base::{ClusterId, Position, Prng};
use kvraft_simdisk::SimDisk;
use kvraft_store::Options;

use super::{Tried, cut_power};
use crate::world::{CLUSTER, Findings};

const FORCED: &str = "new cluster forced on a copy";
pub(super) const INTERRUPTED: &str = "restore interrupted on a copy";
pub(crate) const COUNTERS: &[&str] = &[FORCED, INTERRUPTED];

pub(super) const FORCED_CLUSTER: ClusterId = ClusterId(CLUSTER.0 + 1);

/// Slightly more than the number of disk changes in a conversion or a small restore.
const CHANGE_COUNT_MAX: u64 = 60;

/// Runs a command, and cuts the power during or after it. Returns whether it was interrupted.
pub(super) fn interrupt(
    disk: &mut SimDisk,
    prng: &mut Prng,
    command: impl FnOnce(&SimDisk) -> Tried,
) -> Tried<bool> {
    disk.set_crash_point(prng.between(1, CHANGE_COUNT_MAX));
    let result = command(disk);
    let is_interrupted = result.is_err() && disk.has_lost_power();
    *disk = cut_power(disk, prng);
    disk.clear_crash_point();
    if is_interrupted { Ok(true) } else { result.map(|()| false) }
}

/// Forces a new cluster of one server, with a retry after a power loss. Returns the last entry
/// that it keeps from the old cluster.
pub(super) fn force(disk: &mut SimDisk, prng: &mut Prng, out: &mut Findings) -> Tried<Position> {
    let options = Options::default();
    let convert = |disk: &SimDisk| Ok(force_new_cluster(disk, &options, FORCED_CLUSTER).map(drop)?);
    let mut old = survey(disk, &options)?;
    let is_interrupted = interrupt(disk, prng, convert)?;
    let mut new = survey(disk, &options)?;
    if is_interrupted && new.cluster == CLUSTER {
        old = new;
        convert(disk)?;
        new = survey(disk, &options)?;
    }
    out.counts.add(FORCED, 1);
    let continues = new.last.index == old.last.index.next() && new.term > old.term;
    let keeps_ids = new.member == old.member && new.members.id_max() >= old.members.id_max();
    if new.cluster == FORCED_CLUSTER && new.is_alone() && new.is_whole() && continues && keeps_ids {
        return Ok(old.last);
    }
    Err(format!("forcing a new cluster turns {old:?} into {new:?}").into())
}
