//! Operator mistakes: a server that lost its disk, or a file on it, is restarted under its old id.
//!
//! It has lost its votes and acknowledged entries, so it must not participate in Raft. It detects
//! the loss itself or learns of it from its peers, and exits. The operator then replaces it
//! correctly.
//!
//! Invariant: this is done only to a server that the others can permanently do without, and only
//! when every other voter has a log, because a majority of empty disks would bootstrap a new
//! cluster. A sole initial member is such a majority, so it never gets an empty disk.

use kvraft_base::{Disk, MemberId, Prng};

use crate::{
    checks::exemptions,
    types::Counter,
    world::{Lifecycle, World, segments},
};

/// The defect of the disk on which a server is restarted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mistake {
    /// The disk was replaced with an empty one.
    EmptyDisk,
    /// The newest journal file is truncated.
    CutJournal,
    /// The newest journal file is missing.
    MissingJournal,
    /// The newest journal file contains only zeroes.
    BlankJournal,
}

const MISTAKES: [Mistake; 4] =
    [Mistake::EmptyDisk, Mistake::CutJournal, Mistake::MissingJournal, Mistake::BlankJournal];

/// Loses a disk entirely or damages it beyond repair. The server is often restarted on it
/// anyway.
pub(super) fn lose_disk(world: &mut World, id: MemberId, prng: &mut Prng) {
    let mistake = prng.one_of(&MISTAKES);
    let draw = prng.next_u64();
    let is_drawn = prng.chance(1, 2);
    let is_made = is_drawn && may_restart_on_lost_disk(world, id);
    let is_founder = id.0 <= world.config.servers && world.ledger.has_log(id);
    world.counts.add_if(exemptions::QUORUM_NEEDS_DATA, is_drawn && !is_made && is_founder);
    world.destroy(id);
    if !is_made {
        return;
    }
    let is_ready = match mistake {
        Mistake::EmptyDisk => world.empty_disk(id),
        _ => truncate_journal(world, id, mistake, draw),
    };
    if is_ready {
        world.counts.add(Counter::StartWithoutData, 1);
        world.server(id).lifecycle = Lifecycle::DataLost;
        world.start(id);
    }
}

/// Whether this server may be restarted under its old id after losing its data. It must be an
/// initial member, because a server that was added later would not format an empty disk as a
/// member of the initial cluster. The server and all voters must also have a log.
fn may_restart_on_lost_disk(world: &World, id: MemberId) -> bool {
    let (_, agreed) = world.ledger.committed_members();
    let has_log = |id: &MemberId| world.ledger.has_log(*id);
    id.0 <= world.config.servers && has_log(&id) && agreed.voters().iter().all(has_log)
}

fn truncate_journal(world: &mut World, id: MemberId, mistake: Mistake, draw: u64) -> bool {
    // Reboot the disk first. A pending failure or power loss would mask the error expected from
    // the next process, and an earlier failed sync must not be attributed to that process.
    world.servers[&id].disk.sever();
    let disk = world.servers[&id].disk.reboot();
    let Some(newest) = segments(&disk).pop() else { return false };
    let spoil = || {
        if mistake == Mistake::MissingJournal {
            disk.remove(&newest)?;
            return disk.sync_dir("journal");
        }
        let file = disk.open(&newest)?;
        let size = file.size()?;
        file.set_len(match mistake {
            Mistake::CutJournal => draw % size.min(CUT_SIZE_MAX),
            _ => 0,
        })?;
        if mistake == Mistake::BlankJournal {
            file.set_len(size)?;
        }
        file.sync()
    };
    // Removing the newest segment leaves no journal at all if it was the only segment.
    let is_spoiled = spoil().is_ok();
    world.server(id).disk = disk.reboot();
    is_spoiled
}

/// A journal file is truncated to less than this size. Every file is created at least this large,
/// so the truncation is detectable.
const CUT_SIZE_MAX: u64 = 4096;
