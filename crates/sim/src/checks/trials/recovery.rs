//! Recovers from a permanent loss of quorum on a copy of a disk, with power losses.
//!
//! Invariants:
//! - the new cluster has the model's keys and leases, at the raised revision and without history;
//! - a raise that is scheduled before the conversion survives every power loss;
//! - its log cannot rebuild the state, because no entry describes the raise.

use kvraft_backup::{Raise, Vacancy, finish_raise, last_revision, raise_revision, schedule_raise};
use kvraft_base::{Entry, Prng, Revision};
use kvraft_kv::{Kv, Versions};
use kvraft_replica::startup::start_revision_above;
use kvraft_simdisk::SimDisk;
use kvraft_store::Options;

use super::{Tried, offline};
use crate::{
    checks::storage::contents,
    model::State,
    types::Counter,
    world::{Findings, Server, World},
};

pub(super) fn try_recovery(
    world: &World,
    server: &Server,
    prng: &mut Prng,
    out: &mut Findings,
) -> Tried {
    let options = Options::default();
    let mut disk = server.copy_disk();
    // The clock is right or wrong.
    let wall_ms = prng.one_of(&[0, 1_800_000_000_000]);
    let above = Revision(last_revision(&disk, &options)?.0 + 1);
    let start = prng.one_of(&[above, start_revision_above(above, wall_ms)]);
    schedule_raise(&disk, Some(Raise { cluster: offline::FORCED_CLUSTER, start }))?;
    if finish_raise(&disk.copy(), &options)?.is_some() {
        return Err("it raises the revision of a member of the old cluster".into());
    }
    let vacancy = Vacancy { addresses: vec!["former:2380".to_owned()], promote: true };
    let last = offline::force(&mut disk, &[vacancy], prng, out)?.last;
    // At a raised revision, the model would include any later entries.
    if world.ledger.agreed().last().map(Entry::position) != Some(last) {
        return Ok(());
    }
    let state = world.ledger.model.newest();
    if raise_revision(&disk.copy(), &options, Revision(state.revision)).is_ok() {
        return Err("it accepts a revision that clients have seen".into());
    }
    let finish = |disk: &SimDisk| Ok(finish_raise(disk, &options).map(drop)?);
    if offline::interrupt(&mut disk, prng, finish)? {
        finish(&disk)?;
    }
    out.counts.add(Counter::RevisionRaised, 1);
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
