//! Recovers from a permanent loss of quorum on a copy of a disk, with power losses.
//!
//! Invariants:
//! - the new cluster has the model's keys and leases, at the raised revision and without history;
//! - its log cannot rebuild the state, because no entry describes the raise.

use kvraft_backup::{BackupError, raise_revision};
use kvraft_base::{Entry, Prng, Revision};
use kvraft_kv::{Kv, Versions};
use kvraft_simdisk::SimDisk;
use kvraft_store::Options;

use super::{Tried, offline};
use crate::{
    checks::storage::contents,
    model::State,
    world::{Findings, Server, World},
};

const RAISED: &str = "revision raised on a copy";
pub(crate) const COUNTERS: &[&str] = &[RAISED];

pub(super) fn try_recovery(
    world: &World,
    server: &Server,
    prng: &mut Prng,
    out: &mut Findings,
) -> Tried {
    let options = Options::default();
    let mut disk = server.copy_disk();
    let last = offline::force(&mut disk, prng, out)?.last;
    // At a raised revision, the model would include any later entries.
    if world.ledger.agreed().last().map(Entry::position) != Some(last) {
        return Ok(());
    }
    let state = world.ledger.model.newest();
    if raise_revision(&disk.copy(), &options, Revision(state.revision)).is_ok() {
        return Err("it accepts a revision that clients have seen".into());
    }
    let start = Revision(state.revision + prng.one_of(&[1, 1 << 40]));
    if offline::interrupt(&mut disk, prng, |disk| Ok(raise_revision(disk, &options, start)?))? {
        match raise_revision(&disk, &options, start) {
            // The first attempt may have completed.
            Ok(()) | Err(BackupError::StartTooLow { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
    out.counts.add(RAISED, 1);
    check_raised(world, &disk, &State { revision: start.0, compacted: start.0, ..state.clone() })
}

fn check_raised(world: &World, disk: &SimDisk, expected: &State) -> Tried {
    if !kvraft_store::salvage(disk)?.entries.is_empty() {
        return Err("the log keeps entries from before the raise".into());
    }
    let table = kvraft_store::open(disk, &Options::default(), None)?.table;
    let kv = Kv::load(&table.reader(), Versions::OF_BUILD)?;
    if kv.compacted().0 != expected.compacted {
        return Err(format!("the history begins at revision {}", kv.compacted()).into());
    }
    Ok(contents::compare(&kv, &table.reader(), &world.ledger.model, expected)?)
}
